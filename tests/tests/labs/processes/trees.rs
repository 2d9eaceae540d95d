//! Tests processes that move together with their descendants: out, from host to host, and home again.

use serde_json::Value;
use std::fs;
use systest::lab::{Lab, Running, wait_for, wait_until};

/// The processes of a job, as home's daemon has them.
fn processes(lab: &Lab, job: &str) -> Vec<Value> {
    let all = lab.processes("node1").into_iter();
    all.filter(|process| process["job"] == job && process["home"] == "node1").collect()
}

/// Starts a command as a job in `/srv/jobs`, where the file `script` has this text. Waits until it has so many processes.
fn start(lab: &Lab, job: &str, command: &str, text: &str, count: usize) -> Running {
    lab.put("jobs/script", text);
    let running = lab.start("node1", &format!("cd /srv/jobs && mosrun -J {job} {command}"));
    await_processes(lab, job, count);
    running
}

/// Waits until the job has at least so many processes.
fn await_processes(lab: &Lab, job: &str, count: usize) {
    wait_until("the job's processes", || processes(lab, job).len() >= count);
}

/// Each child does the same work again and again until there is a file `end`.
const COUNTING: &str = "
once() { i=0; x=$1; while [ $i -lt 50000 ]; do i=$((i + 1)); x=$(((x * 31 + i) % 65521)); done; echo $1 $x; }
work() { until once $1; [ -e end ]; do :; done; }
work 3 > a & work 5 > b & work 7 > c &
wait
sort -u a b c
";

/// The target makes ready for a family that has not changed for a while, and the family changes just then.
#[test]
fn a_family_that_changes_just_before_its_freeze_moves_all_the_same() {
    const PROGRAM: &str = include_str!("../../../programs/processes/trees/changes.py");
    let lab = still_lab!(3);
    let second_attempts = || lab.log("node1").matches("just before the freeze").count();
    for kind in ["walks", "forks"] {
        let running = start(&lab, kind, &format!("python3 script {kind}"), PROGRAM, 3);
        for from in ["home", "node3"] {
            lab.migrate(kind, from);
            let before = second_attempts();
            wait_until("a second attempt", || {
                lab.migrate_along(kind, ["node2", from]);
                second_attempts() > before
            });
        }
        lab.put(&format!("jobs/{kind}"), b"");
        assert_eq!(running.end().ok(), "right\n");
    }
}

/// The host enters the directories of a family before the freeze, and may hear of another one each time that it asks home.
#[test]
fn a_family_moves_while_it_changes_its_directory_all_the_time() {
    const PROGRAM: &str = r"import itertools, os, time
children = [os.fork() or (os.read(os.pipe()[0], 1), os._exit(0)) for _ in range(2)]
for place in itertools.cycle(['/srv', '/srv/jobs']):
    os.chdir(place)
    time.sleep(0.0003)
    assert os.getcwd() == place
    if os.path.exists('/srv/jobs/end'): break
for child in children: os.kill(child, 9)
print('right')
";
    let lab = still_lab!(3);
    let running = start(&lab, "runs", "python3 script", PROGRAM, 3);
    lab.migrate_along("runs", ["node2", "node3", "home"].repeat(6));
    lab.sh("node1", "touch /srv/jobs/end").ok();
    assert_eq!(running.end().ok(), "right\n");
}

#[test]
fn children_that_compute_go_out_and_come_home() {
    let lab = still_lab!(3);
    lab.put("jobs/script", COUNTING);
    let plain = lab.sh("node1", "cd /srv/jobs && touch end && sh script && rm end").ok();
    let running = start(&lab, "tree", "sh script", COUNTING, 4);
    lab.migrate("tree", "node2");
    let there = processes(&lab, "tree");
    assert!(there.len() == 4 && there.iter().all(|p| p["node"] == "node2"), "{there:#?}");
    lab.migrate_along("tree", ["node3", "home", "node3", "home"]);
    assert!(processes(&lab, "tree").iter().all(|p| p["node"] == "node1"));
    lab.sh("node1", "touch /srv/jobs/end").ok();
    assert_eq!(running.end().ok(), plain);
    lab.await_gone(&["node2", "node3"], "script");
}

/// A family with a worker, a session with a grandchild, groups, threads, a stopped child, zombies, a pipe and a shared
/// file.
const FAMILY: &str = include_str!("../../../programs/family.py");

#[test]
fn a_family_with_one_of_everything() {
    let lab = still_lab!(3);
    let running = start(&lab, "family", "python3 script", FAMILY, 8);
    lab.await_file("jobs/ready");
    lab.migrate_along("family", ["node2", "node3", "home", "node3", "home", "node2"]);
    // Away, the processes look at each other, end, and are waited for. For a `kill` they come home.
    lab.put("jobs/restored", b"");
    assert_eq!(running.end().ok(), "as it was\n");
}

#[test]
fn children_end_and_are_waited_for_away() {
    let lab = still_lab!(2);
    let text = "
work() { until [ -e $1 ]; do :; done; return $2; }
work away 3 & one=$!
work away 0 & two=$!
work back 5 & three=$!
wait $one; echo first $?
wait $two; echo second $?
wait $three; echo third $?
";
    let running = start(&lab, "ends", "sh script", text, 4);
    lab.migrate("ends", "node2");
    lab.sh("node1", "touch /srv/jobs/away").ok();
    // The first two children end on node 2, where the script waits for them.
    wait_until("the first two ends", || processes(&lab, "ends").len() == 2);
    lab.migrate("ends", "home");
    lab.sh("node1", "touch /srv/jobs/back").ok();
    assert_eq!(running.end().ok(), "first 3\nsecond 0\nthird 5\n");
}

#[test]
fn a_new_daemon_knows_where_a_child_runs_that_was_born_away() {
    let lab = still_lab!(2);
    let running = start(&lab, "born", "sh script", "until [ -e go ]; do sleep 0.05; done; sleep 1000; :", 1);
    lab.migrate("born", "node2");
    lab.sh("node1", "touch /srv/jobs/go").ok();
    let child = || processes(&lab, "born").into_iter().find(|one| one["command"] == "sleep 1000");
    let pid = &wait_for("the child's deputy", child)["pid"];
    lab.until("node1", &format!("grep -qrw {pid} /run/mos/state/running"));
    lab.verb("restart", &["--daemon", "node1"]).ok();
    let away =
        || processes(&lab, "born").into_iter().find(|one| one["pid"] == *pid && one["node"] == "node2");
    assert_eq!(wait_for("the child to be shown away", away)["command"], "sleep 1000");
    lab.sh("node1", &format!("kill {pid}")).ok();
    running.end().ok();
}

#[test]
fn a_job_whose_children_outlive_it() {
    let lab = still_lab!(2);
    let text = "
import os, sys, time
if os.fork() == 0:
    while os.getppid() != 1: time.sleep(0.05)
    time.sleep(0.5)
    open('orphan', 'w').write('done')
    os._exit(0)
while not os.path.exists('go'): time.sleep(0.05)
sys.exit(3)
";
    let running = start(&lab, "orphan", "python3 script; echo $?", text, 2);
    lab.migrate("orphan", "node2");
    lab.put("jobs/go", b"");
    assert_eq!(running.end().ok(), "3\n");
    lab.await_file("jobs/orphan");
    lab.await_gone(&["node1", "node2"], "migd shepherd");
}

/// Three children with some memory each, which end after so many seconds. Their parent prints their statuses.
const WAITING: &str = include_str!("../../../programs/processes/trees/waiting.py");

/// The PIDs at home of the root and its children.
fn pids(lab: &Lab, job: &str) -> Vec<i64> {
    let mut pids: Vec<i64> =
        processes(lab, job).iter().filter_map(|process| process["pid"].as_i64()).collect();
    pids.sort_unstable();
    pids
}

#[test]
fn a_child_moves_while_its_parent_waits_at_home() {
    let lab = still_lab!(2);
    let running = start(&lab, "middle", "python3 script 1", WAITING, 4);
    let all = pids(&lab, "middle");
    lab.sh("node1", &format!("migrate {} node2", all[1])).ok();
    let there = processes(&lab, "middle").into_iter().filter(|p| p["node"] == "node2").count();
    assert_eq!(there, 1);
    // The whole subtree moves: the child that is away comes home for that.
    lab.sh("node1", &format!("migrate {} node2", all[0])).ok();
    let there = processes(&lab, "middle").into_iter().filter(|p| p["node"] == "node2").count();
    assert_eq!(there, 4);
    // A signal to a deputy at home reaches its guest. The guest's parent, which is away, learns of its end there.
    lab.sh("node1", &format!("kill -TERM {}", all[2])).ok();
    wait_until("the end of the second child", || processes(&lab, "middle").len() == 3);
    lab.sh("node1", "touch /srv/jobs/end").ok();
    assert_eq!(running.end().ok(), "0 0\n1 15\n2 512\n");
}

/// A parent that sleeps, and a child that checks its memory.
const KNOWS_ITS_MEMORY: &str = include_str!("../../../programs/processes/trees/knows_its_memory.py");

/// A child that was away alone, and is at home again, still has a shepherd that tracks its writes. Another shepherd
/// moves it together with its parent.
#[test]
fn a_child_that_was_away_alone_moves_with_its_parent() {
    let lab = still_lab!(3);
    let running = start(&lab, "knows", "python3 script", KNOWS_ITS_MEMORY, 2);
    let mut turn = 0;
    let mut next = |moves: &[(usize, &str)]| {
        lab.await_file(&format!("jobs/ready{turn}"));
        await_processes(&lab, "knows", 2);
        for (who, to) in moves {
            lab.sh("node1", &format!("migrate {} {to}", pids(&lab, "knows")[*who])).ok();
        }
        lab.put(&format!("jobs/go{turn}"), b"");
        turn += 1;
    };
    next(&[(1, "node2"), (0, "node3")]);
    next(&[(0, "home"), (1, "node2"), (1, "home")]);
    next(&[(0, "node2"), (0, "home"), (1, "node2")]);
    next(&[(1, "home"), (0, "node3")]);
    lab.await_file("jobs/ready4");
    lab.put("jobs/stop", b"");
    lab.put("jobs/go4", b"");
    assert_eq!(running.end().ok(), "all is there\n");
}

/// A parent and children with common memory, some pages of which each of them has written.
const COMMON: &str = include_str!("../../../programs/processes/trees/common.py");

#[test]
fn memory_in_common_goes_over_the_link_once() {
    let lab = still_lab!(3);
    let running = start(&lab, "common", "python3 script", COMMON, 4);
    lab.await_file("jobs/ready");
    (0..3).for_each(|child| lab.await_file(&format!("jobs/filled{child}")));
    let sent = |to: &str| {
        let report = lab.migrate_report("common", to);
        let bytes = |name: &str| report[name].as_u64().expect(name);
        (bytes("bytes") >> 20, bytes("wire_bytes") >> 20)
    };
    let (all, first) = sent("node2");
    assert!(all > 4 * 48 && first < 80, "{first} of {all} MiB went over the link");
    for to in ["node3", "home", "node2"] {
        sent(to);
    }
    lab.put("jobs/stop", b"");
    assert_eq!(running.end().ok(), "True [0, 0, 0]\n");
}

#[test]
fn homes_shepherd_is_killed_in_the_middle_of_a_move() {
    let lab = still_lab!(2, "--bandwidth", "400mbit");
    let running = start(&lab, "mid", "python3 script 60", WAITING, 4);
    (0..3).for_each(|child| lab.await_file(&format!("jobs/filled{child}")));
    let root = pids(&lab, "mid")[0];
    // 180 MiB at 400 Mbit/s take some seconds.
    let moving = lab.begin_move("mid", "node2", 32);
    lab.kill_home_shepherd(root);
    assert_ne!(moving.end().status, 0);
    wait_until("all of them to run on", || {
        let runs = |pid: &i64| {
            let status = lab.sh("node1", &format!("cat /proc/{pid}/status")).stdout;
            status.contains("TracerPid:\t0\n") && status.contains("SigBlk:\t0000000000000000\n")
        };
        pids(&lab, "mid").iter().all(runs)
    });
    assert_eq!(pids(&lab, "mid").len(), 4);
    lab.migrate_along("mid", ["node2", "home"]);
    lab.sh("node1", "touch /srv/jobs/end").ok();
    assert_eq!(running.end().ok(), "0 0\n1 256\n2 512\n");
}

#[test]
fn the_host_is_lost_with_a_subtree() {
    let lab = still_lab!(2);
    let running = start(&lab, "lost", "python3 script 1; echo $?", WAITING, 4);
    lab.migrate("lost", "node2");
    lab.kill_host_shepherds("node2");
    // No process is left on either side, and nobody waits for one.
    assert_eq!(running.end().ok(), "121\n");
    ["python3 script", "migd shepherd"].iter().for_each(|words| lab.await_gone(&["node1", "node2"], words));
}

/// A parent that stops its child, lets it go on and ends it, and is told of each.
const SIGNALLING: &str = include_str!("../../../programs/processes/trees/signalling.py");

#[test]
fn they_signal_each_other_where_they_are() {
    let lab = still_lab!(2);
    let running = start(&lab, "sig", "python3 script", SIGNALLING, 2);
    let child = pids(&lab, "sig")[1];
    lab.await_file("jobs/handles");
    lab.migrate("sig", "node2");
    let say = |name: &str| lab.put(&format!("jobs/{name}"), b"");
    say("away");
    let state = || lab.sh("node1", &format!("ps -o state= -p {child}")).stdout;
    wait_until("its deputy to stop too", || state().starts_with(['T', 't']));
    let all = processes(&lab, "sig");
    assert!(all.iter().all(|process| process["node"] == "node2"), "none came home for a signal: {all:#?}");
    lab.migrate("sig", "home");
    wait_until("it to be stopped at home", || state().starts_with('T'));
    lab.migrate("sig", "node2");
    say("seen");
    let conts = lab.srv("node1", "jobs/conts");
    wait_for("its handler of SIGCONT", || fs::read(&conts).ok().filter(|said| !said.is_empty()));
    lab.migrate("sig", "home");
    say("home");
    assert_eq!(running.end().ok(), "stopped True\ncontinued True\nended True\n");
    assert_eq!(fs::read(&conts).expect("there"), b"c", "one SIGCONT was sent");
}

/// Starts the job `many`, and waits until it has so many sleeping children.
fn sleepers(lab: &Lab, count: usize) -> Running {
    lab.put("jobs/job.pl", include_str!("../../../programs/processes/trees/sleepers.pl"));
    let running = lab.start("node1", &format!("cd /srv/jobs && mosrun -J many perl job.pl {count}"));
    crate::steps::await_step(lab, "ready");
    running
}

#[test]
fn a_large_job_needs_few_descriptors_at_home() {
    const CHILDREN: usize = 250;
    let lab = still_lab!(3);
    let running = sleepers(&lab, CHILDREN);
    lab.migrate("many", "node2 --stop");
    let open = lab.sh("node1", "ls /proc/$(pgrep -f '[s]hepherd home')/fd").ok().lines().count();
    assert!((CHILDREN..4 * CHILDREN).contains(&open), "{open} descriptors");
    lab.sh("node1", "touch /srv/jobs/end").ok();
    assert_eq!(running.end().ok(), format!("{CHILDREN}\n"));
}

#[test]
fn a_job_of_too_many_processes_is_refused_before_it_is_frozen() {
    let lab = still_lab!(3);
    let running = sleepers(&lab, 4096);
    lab.until("node1", "grep State:.S /proc/$(pgrep -nx perl)/status");
    let switches = || lab.sh("node1", "grep ctxt /proc/$(pgrep -nx perl)/status").ok();
    let before = switches();
    lab.sh("node1", "migrate job:many node2").fails(4, "more than 4096");
    assert_eq!(switches(), before, "a child was woken");
    lab.sh("node1", "touch /srv/jobs/end").ok();
    assert_eq!(running.end().ok(), "4096\n");
}
