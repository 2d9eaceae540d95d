//! Tests groups and sessions whose leaders end, as those of daemons, of `timeout`, and of pipelines in a shell.

use crate::steps::{await_step, go_on, start, tour, toured};
use systest::setting;

/// Moves the job of `leaders.py` to each node, and has it take the steps there. `first` is done at home.
fn leaders(first: &str, stops: &[(&str, &str)]) {
    let lab = still_lab!(3);
    let (nodes, steps): (Vec<&str>, Vec<&str>) = stops.iter().copied().unzip();
    let steps = [&steps[..], &["end"]].concat();
    let program = format!(
        "{first}\nSTEPS = {steps:?}\n{}",
        include_str!("../../../programs/processes/leaders/leaders.py")
    );
    let running = start(&lab, &program);
    tour(&lab, &nodes);
    go_on(&lab, &nodes.len().to_string());
    assert_eq!(running.end().ok(), "right\n");
    let logs = ["node1", "node2", "node3"].map(|node| lab.log(node)).concat();
    assert!(!logs.contains("WARN") && !logs.contains("comes home"), "{logs}");
}

#[test]
fn groups_and_sessions_come_home_without_their_leaders() {
    leaders("", &[("node2", "make"), ("node1", "check"), ("node3", "check")]);
}

#[test]
fn groups_and_sessions_go_on_to_another_host_without_their_leaders() {
    leaders(
        "os.setsid()",
        &[("node2", "make"), ("node3", "check rest"), ("node2", "check"), ("node1", "check")],
    );
}

/// The job's shell has executed another program away. It leads a group in which a process at home is too.
#[test]
fn a_program_that_was_started_away_reaches_its_whole_group() {
    let lab = still_lab!(3);
    let script = "cd /srv/jobs; set -m
        mosrun -J away sh -c 'until [ -e away ]; do sleep 0.02; done
            exec perl -e \"\\$SIG{USR1} = q(IGNORE); kill q(USR1), 0\"' |
        perl -e '$SIG{USR1} = sub { print q(reached); exit };
            sleep 1 while system q(migrate job:away node2 >/dev/null 2>&1); mkdir q(away); sleep 180'";
    lab.put("jobs/script", script);
    assert_eq!(lab.sh("node1", "bash /srv/jobs/script").ok(), "reached");
}

#[test]
fn processes_stay_in_their_groups_and_sessions_between_quick_moves() {
    let lab = still_lab!(3);
    lab.put("jobs/relatives.py", include_str!("../../../programs/processes/leaders/relatives.py"));
    let moves = setting("RELATIVES_MOVES", 15);
    // A move may fail because an orphan has ended. The pipe stays open until all have.
    let script = format!(
        "cd /srv/jobs; setsid -w mosrun -J relatives python3 relatives.py 2>&1 | cat & moves=0
        while [ $moves -lt {moves} ] && kill -0 $!; do
            migrate job:relatives node$(shuf -n1 -i1-3) >/dev/null 2>&1 && moves=$((moves + 1))
        done; touch end; wait"
    );
    assert_eq!(lab.sh("node1", &script).ok(), "");
}

const OLDER_CHILD: &str = r#"
wait("0")
place = os.getpgid(0), os.getsid(0)
if not (leader := os.fork()):
    child = os.fork() or wait("child") or os._exit((os.getpgid(0), os.getsid(0)) != place)
    os.setsid()
    wait("leader")
    os._exit(os.waitpid(child, 0)[1] != 0)
sys.exit(os.waitpid(leader, 0)[1] != 0)
"#;

#[test]
fn a_child_stays_out_of_the_session_that_its_parent_begins() {
    let lab = still_lab!(3);
    let running = start(&lab, OLDER_CHILD);
    tour(&lab, &["node2"]);
    await_step(&lab, "leader");
    lab.migrate_along("away", ["node3", "node1"]);
    ["leader", "child"].into_iter().for_each(|step| go_on(&lab, step));
    running.end().ok();
}

/// A shell waits for the programs of a pipeline by their group. Each of these has ended on the node before.
const PIPELINE: &str = r#"
import subprocess
first = subprocess.Popen(["sleep", "999"], process_group=0)
for step in "012":
    child = subprocess.Popen(["true"], process_group=first.pid)
    os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
    wait(step)
    assert os.waitpid(-first.pid, os.WNOHANG) == (child.pid, 0)
first.kill()
"#;

#[test]
fn an_ended_child_is_waited_for_by_its_group() {
    let lab = still_lab!(3);
    toured(&lab, PIPELINE, &["node2", "node3", "node1"]);
}
