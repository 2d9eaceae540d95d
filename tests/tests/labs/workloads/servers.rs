//! What servers have beside their sockets: signal-driven channels, segments with a key, pseudo-terminals, and sockets of rtnetlink(7).

use crate::steps::{as_user, await_step, go_on, pass_at, tour};
use systest::lab::{Lab, Running};

const TOUR: [&str; 5] = ["node2", "node3", "node1", "node3 --stop", "node2"];

macro_rules! program {
    ($name:literal) => {
        include_str!(concat!("../../../programs/workloads/servers/", $name, ".py"))
    };
}

/// Starts a program that has a step for each move of [`TOUR`], as the job `away` of an ordinary user.
fn start(lab: &Lab, program: &str) -> Running {
    lab.put("jobs/steps.py", program!("steps"));
    lab.put("jobs/job.py", program);
    let command = format!("mosrun -J away /usr/bin/python3 -B job.py {}", TOUR.len());
    lab.start_job("away", &format!("cd /srv/jobs && {} {command}", as_user(lab)))
}

#[test]
fn signal_driven_channels_go_along() {
    let lab = still_lab!(3);
    let job = start(&lab, program!("signal_driven"));
    tour(&lab, &TOUR);
    pass_at(&lab, "end", "node2");
    job.end().ok();
}

#[test]
fn a_file_whose_signals_no_host_could_send_keeps_its_job_at_home() {
    let lab = still_lab!(2);
    let job = start(&lab, program!("signalled_by_others"));
    for (step, why) in [("0", "signal-driven"), ("1", "signal-driven"), ("2", "is not moved with it")] {
        await_step(&lab, step);
        lab.sh("node1", "migrate job:away node2").fails(4, why);
        go_on(&lab, step);
    }
    job.end().ok();
}

#[test]
fn a_shell_on_a_terminal_of_the_job_goes_along() {
    let lab = still_lab!(3);
    let job = start(&lab, program!("login"));
    tour(&lab, &TOUR);
    await_step(&lab, "end");
    lab.sh("node1", "mosctl checkpoint job:away").complains("is saved only at home");
    pass_at(&lab, "end", "node2");
    // Only home can open the `/dev/tty` of that session.
    await_step(&lab, "opened");
    lab.await_place("away", "node1");
    lab.until("node1", "migrate job:away node2");
    go_on(&lab, "opened");
    assert_eq!(job.end().ok(), "-1\n", "the shell ends by SIGHUP");
}

#[test]
fn an_idle_socket_of_rtnetlink_goes_along() {
    let lab = still_lab!(3);
    let job = start(&lab, program!("routes"));
    tour(&lab, &TOUR);
    pass_at(&lab, "end", "node2");
    job.end().ok();
}

#[test]
fn a_segment_with_a_key_goes_along_if_its_user_says_so() {
    let lab = still_lab!(3);
    lab.put("jobs/compute", "");
    let job = start(&lab, program!("keyed_segment"));
    // The balancer would like to move it.
    lab.sh("node1", "mosctl setspeed 2000 && mosctl policy set balance=true").ok();
    lab.until("node1", "mosctl why job:away | grep 'can find by its key 0x4d'");
    assert_eq!(lab.place("away"), "node1");
    lab.sh("node1", "mosctl policy set balance=false && rm /srv/jobs/compute").ok();
    tour(&lab, &TOUR);
    pass_at(&lab, "end", "node2");
    job.end().ok();
}

#[test]
fn a_terminal_for_output_is_as_it_was_after_a_restart_and_a_restore() {
    let lab = still_lab!(3);
    lab.put("jobs/output.py", program!("output"));
    let job = lab
        .start_job("away", "cd /srv/jobs && mosrun -J away -A 1h -C saved /usr/bin/python3 output.py >said");
    lab.until("node1", "[ $(mosps -a | grep -c output.py) = 2 ]");
    lab.until("node1", "migrate job:away node2 && mosctl checkpoint job:away");
    lab.verb("kill", &["node2"]).ok();
    lab.await_place("away", "node1");
    lab.until("node1", "migrate job:away node3 && mosctl checkpoint job:away");
    lab.sh("node1", "mosctl kill -s KILL job:away").ok();
    let ended = job.end();
    assert!(!ended.stderr.contains("Error"), "{ended:?}");
    lab.await_gone(&["node1", "node3"], "output.py");
    let restored = lab.start_job("again", "cd /srv/jobs && mosrun -J again -R saved");
    lab.until("node1", "pgrep -f '^/usr/bin/python3 output.py'");
    lab.put("jobs/end", "");
    restored.end().ok();
    assert_eq!(lab.read("jobs/said"), "right\n");
}
