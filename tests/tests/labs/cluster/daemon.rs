//! Tests that the daemon knows all processes of jobs, and keeps its switches, even after scripts have ended or the
//! daemon was restarted.

use systest::lab::wait_until;

#[test]
fn a_program_in_the_background_is_the_jobs_and_a_drained_node_stays_drained() {
    let lab = lab!(2);
    // The script ends before the daemon's next look.
    lab.sh("node1", "mosrun -J solver sh -c 'sleep 600 >/dev/null 2>&1 </dev/null &'").ok();
    let pid = lab.await_job("node1", "solver");
    lab.migrate("solver", "node2");
    assert_eq!(lab.place("solver"), "node2");
    lab.migrate("solver", "home");
    // A job in the background can also start on another node.
    lab.sh("node1", "mosrun -J other -r node2 sh -c 'sleep 600 >/dev/null 2>&1 </dev/null &'").ok();
    lab.await_place("other", "node2");

    // The daemon restarts in the middle of maintenance, as in an upgrade.
    lab.sh("node1", "mosctl drain node2").ok();
    lab.sh("node2", "mosctl lstay").ok();
    lab.verb("restart", &["--daemon", "node2"]).ok();
    wait_until("node1 to hear of it again", || {
        let nodes = lab.json("node1", "mosctl nodes --json");
        nodes[1]["state"] == "up" && nodes[1]["draining"] == true && nodes[1]["lstay"] == true
    });
    assert_eq!(lab.sh("node1", "migrate job:solver node2").status, 3);

    // The error must not say that a process runs on if it has ended.
    lab.sh("node1", &format!("kill {pid}")).ok();
    lab.until("node1", &format!("! ps -o stat= -p {pid} | grep -v Z"));
    let late = lab.sh("node1", &format!("migrate {pid} node2"));
    assert!(late.status == 1 && !late.stderr.contains("runs on"), "{}", late.stderr);
    // Other users see the program that runs, but not its arguments.
    let user = lab.user();
    // The list has the deputy's name until the daemon's next look.
    wait_until("its program", || lab.job("node1", "other").is_some_and(|job| job["command"] == "sleep 600"));
    let seen = lab.sh_as(&user, "node1", "mosps -a --json").ok();
    assert!(seen.contains("sleep") && !seen.contains("600"), "{seen}");
}
