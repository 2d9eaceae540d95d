//! Moves programs that make calls of many kinds without a rest, while signals come all the time (`tests/programs/workloads/storm/storm.c`). So freezes
//! meet each call at each of its steps. `STORM_MOVES` sets the number of moves.

use std::time::Duration;
use systest::setting;

#[test]
fn calls_signals_and_freezes_do_not_disturb_each_other() {
    let moves = setting("STORM_MOVES", 12);
    let lab = still_lab!(3);
    lab.put("storm.c", include_str!("../../../programs/workloads/storm/storm.c"));
    lab.sh("node1", "cd /srv && cc -pthread storm.c -o storm && mkfifo -m 666 echo && chmod 777 .").ok();
    let user = "setpriv --reuid 1234 --regid 1234 --clear-groups";
    let mut job = lab.start(
        "node1",
        &format!("cd /srv && {user} sh -c '{{ mosrun -J storm ./storm <echo; echo $? >&2; }} | cat >echo'"),
    );
    lab.await_file("begun");
    let manners = ["", "--stop", "--post-copy"].iter().cycle();
    for (to, manner) in ["node2", "home", "node3", "node2", "home"].iter().cycle().zip(manners).take(moves) {
        let moved = lab.sh("node1", &format!("migrate {manner} job:storm {to}"));
        // A busy disk may hold the program up at home.
        assert!(
            job.runs() && (moved.status == 0 || moved.stderr.contains("it was not stopped")),
            "{moved:?}"
        );
        std::thread::sleep(Duration::from_millis(50));
    }
    lab.put("end", "");
    assert_eq!(job.end().stderr, "0\n");
}

#[test]
fn a_signal_does_not_make_kill_fail() {
    // The handlers of Python have no `SA_RESTART`, like those of dash and Perl.
    const KILLER: &str = include_str!("../../../programs/workloads/storm/killer.py");
    let lab = still_lab!(3);
    assert_eq!(
        crate::steps::toured(&lab, KILLER, &["node2", "node3", "node1"]),
        "Invalid argument\n".repeat(3)
    );
}
