//! Spread jobs with checkpoints: their processes are on several nodes, and go on together when one of these is lost.

use crate::steps::{as_user, node_of};
use systest::lab::{Lab, Running, wait_for};

/// Starts `workers.py` as the job `w`. `rest` follows the command. Returns after its first round.
fn start(lab: &Lab, prefix: &str, options: &str, rest: &str) -> Running {
    lab.put("jobs/workers.py", include_str!("../../../programs/recovery/spread/workers.py"));
    let command =
        format!("{prefix} mosrun -J w --spread -A 1h -C saved {options} /usr/bin/python3 workers.py");
    let job = lab.start_job("w", &format!("cd /srv/jobs; ({command}; echo status $?) {rest}"));
    run_round(lab, 0);
    job
}

fn run_round(lab: &Lab, round: usize) {
    lab.put(&format!("jobs/go{round}"), "");
    lab.await_text("jobs/said", &format!("step {}\n", round * 3 + 2));
}

/// The PIDs of so many processes that run `command` in one job, oldest first. `old` ones are left out.
pub fn await_processes(lab: &Lab, command: &str, count: usize, old: &[i64]) -> Vec<i64> {
    wait_for("the job's processes", || {
        let mut all = lab.processes("node1");
        all.retain(|one| {
            one["command"].as_str().is_some_and(|it| it.starts_with(command)) && one["state"] != "lost"
        });
        let mut pids =
            Vec::from_iter(all.iter().filter_map(|one| one["pid"].as_i64()).filter(|pid| !old.contains(pid)));
        pids.sort();
        (pids.len() == count).then_some(pids)
    })
}

/// Moves processes, and takes a checkpoint of their job, after which they are where they were.
pub fn place_and_save(lab: &Lab, places: &[(i64, &str)]) {
    places.iter().for_each(|(pid, node)| drop(lab.until("node1", &format!("migrate {pid} {node}"))));
    lab.sh("node1", &format!("mosctl checkpoint {}", places[0].0)).ok();
    places.iter().for_each(|&(pid, node)| assert_eq!(node_of(lab, pid).expect("it runs"), node));
}

/// Waits until the job `w` has started again, and has come as far as it was. Returns its processes.
fn await_restart(lab: &Lab, old_job: &serde_json::Value, steps: usize) -> Vec<i64> {
    let is_new = |one: &serde_json::Value| one["job_id"] != old_job["job_id"];
    wait_for("a new job", || lab.processes("node1").into_iter().filter(is_new).nth(4));
    lab.until(
        "node1",
        &format!("mosctl checkpoint job:w && test $(cat /srv/jobs/common | wc -l) = {}", steps * 3),
    );
    await_processes(lab, "/usr/bin/python3", 4, &[])
}

/// Ends the job. Returns the lines of `mosrun`, and wants all else to be as without a loss.
fn finish(lab: &Lab, job: Running, signal_after: usize) -> String {
    run_round(lab, 3);
    job.end().ok();
    let (steps, said) =
        (|line: &dyn Fn(usize) -> String| String::from_iter((0..12).map(line)), lab.read("jobs/said"));
    let (told, own): (Vec<_>, Vec<_>) =
        said.split_inclusive('\n').partition(|line| line.starts_with(['m', ' ']));
    let wanted =
        steps(&|step| format!("step {step}\n{}", if step == signal_after { "signal\n" } else { "" }));
    assert_eq!(own.concat(), wanted + "status 7\n", "{said}");
    assert_eq!(lab.read("jobs/common"), steps(&|step| format!("{step} 0\n{step} 1\n{step} 2\n")));
    (0..3).for_each(|worker| {
        assert_eq!(lab.read(&format!("jobs/own{worker}")), steps(&|step| format!("{step}\n")))
    });
    (0..12).for_each(|step| assert_eq!(lab.read(&format!("jobs/step{step}/field")), "012"));
    told.concat()
}

#[test]
fn files_a_pipe_and_signals_are_right_after_two_losses() {
    let lab = still_lab!(3);
    let job = start(&lab, &as_user(&lab), "", "2>&1 | cat >said");
    let mut pids = await_processes(&lab, "/usr/bin/python3", 4, &[]);
    for (round, places) in [(1, ["node2", "node3", "node1"]), (2, ["node3", "node2", "node2"])] {
        place_and_save(&lab, &Vec::from_iter(pids[1..].iter().copied().zip(places)));
        run_round(&lab, round);
        let old = lab.job("node1", "w").expect("it runs");
        lab.kill_host_shepherds("node2");
        pids = await_restart(&lab, &old, round * 3 + 3);
    }
    // The job is idle, so the signal's line has the same place both times.
    place_and_save(&lab, &[(pids[1], "node2")]);
    lab.sh("node1", "pkill -USR1 -x mosrun").ok();
    lab.await_text("jobs/said", "signal");
    let old = lab.job("node1", "w").expect("it runs");
    lab.kill_host_shepherds("node2");
    await_restart(&lab, &old, 9);
    assert_eq!(finish(&lab, job, 8).matches("the job goes on from its checkpoint").count(), 3);
}

#[test]
fn a_file_gets_each_line_once_and_what_the_shell_adds() {
    let lab = still_lab!(2);
    let job = start(&lab, "", "", ">said 2>&1");
    let pids = await_processes(&lab, "/usr/bin/python3", 4, &[]);
    // The whole job is away.
    place_and_save(&lab, &[(pids[0], "node2")]);
    run_round(&lab, 1);
    let old = lab.job("node1", "w").expect("it runs");
    lab.kill_host_shepherds("node2");
    await_restart(&lab, &old, 6);
    run_round(&lab, 2);
    assert!(finish(&lab, job, 12).contains("node2, where it ran, was lost"));
}

#[test]
fn checkpoints_come_by_themselves_and_a_job_that_is_not_to_restart_names_the_last() {
    let lab = still_lab!(2);
    lab.put("jobs/job.sh", "sleep 1000 & wait");
    let job =
        lab.start_job("w", "cd /srv/jobs; mosrun -J w --spread -A 300ms --restart never -C saved sh job.sh");
    let child = await_processes(&lab, "sleep", 1, &[])[0];
    lab.until("node1", &format!("migrate {child} node2"));
    let is_back = |one: &serde_json::Value| {
        one["cause"] == "checkpoint" && one["to"] == "node2" && one["phase"] == "done"
    };
    wait_for("two checkpoints", || lab.moves().into_iter().filter(is_back).nth(1));
    // The process may be at home for a checkpoint just then.
    lab.until("node1", &format!("! kill -0 {child} || {{ migrate {child} node2; pkill -KILL -f 'shepherd home.* --pid {child} '; false; }}"));
    job.end().fails(121, "go on from its last checkpoint: mosrun -R /srv/jobs/saved/w-node1-");
}

#[test]
fn the_keeper_passes_on_what_a_job_without_it_would_give() {
    let lab = still_lab!(1);
    let said = |script: &str| {
        lab.sh("node1", &format!("cd /srv; m='mosrun --spread -A 1h -C saved'; {script}")).stdout
    };
    assert_eq!(said("$m sh -c 'exit 121'; echo $?"), "121\n");
    assert_eq!(said("$m sh -c 'kill -TERM $$'; echo $?"), "143\n");
    assert_eq!(said("env --ignore-signal=CHLD $m sh -c 'exit 3'; echo $?"), "3\n");
    assert_eq!(said("$m no-such-program; echo $?"), "127\n");
    assert_eq!(said("($m yes; echo $? >status) | head -n 1; cat status"), "y\n141\n");
    assert_eq!(said("$m head -c 300M /dev/zero | wc -c"), "314572800\n");
    assert_eq!(
        said("mkfifo f; ($m sh -c '(cat f; echo late) & echo early'; echo ended; : >f) | cat"),
        "early\nended\nlate\n"
    );
    assert_eq!(
        said(
            "$m sleep 1000 & until pgrep -x sleep >/dev/null; do :; done; kill -KILL $!; while pgrep -x sleep >/dev/null; do :; done"
        ),
        ""
    );
    assert_eq!(said("$m mosrun -A 1h -C saved true; echo $?"), "125\n");
    lab.sh("node1", "cd /srv; mosrun --detach --spread -A 1h -C saved true")
        .fails(125, "mosrun --detach -h mosrun");
    assert_eq!(
        said("mosctl wait $(mosrun --detach -h -o out $m echo detached) >/dev/null; cat out"),
        "detached\n"
    );
}

#[test]
fn the_loss_of_a_process_whose_errors_go_to_its_parent_is_told() {
    let lab = still_lab!(2);
    let job = lab.start_job("w", "mosrun -J w --spread sh -c 'sleep 1000 2>&1 | cat'");
    lab.until("node1", &format!("migrate {} node2", await_processes(&lab, "sleep", 1, &[])[0]));
    lab.kill_host_shepherds("node2");
    job.end().fails(121, "(sleep) is lost");
}
