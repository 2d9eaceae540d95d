//! Moves programs that make calls of many kinds without a rest, while signals come all the time (`tests/programs/storm.c`). So freezes
//! meet each call at each of its steps. `STORM_MOVES` sets the number of moves.

use std::time::Duration;
use systest::lab::{Lab, wait_for};

#[test]
fn calls_signals_and_freezes_do_not_disturb_each_other() {
    require_labs!();
    let moves = std::env::var("STORM_MOVES").map_or(24, |text| text.parse().expect("a number"));
    let lab = Lab::still(3, &[]);
    lab.put("storm.c", include_str!("../../programs/storm.c"));
    lab.sh("node1", "cd /srv && cc -pthread storm.c -o storm && mkfifo -m 666 echo && chmod 777 .").ok();
    let user = "setpriv --reuid 1234 --regid 1234 --clear-groups";
    let mut job = lab.start(
        "node1",
        &format!("cd /srv && {user} sh -c '{{ mosrun -J storm ./storm <echo; echo $? >&2; }} | cat >echo'"),
    );
    wait_for("its start", || lab.srv("node1", "begun").exists().then_some(()));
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
    require_labs!();
    // The handlers of Python have no `SA_RESTART`, like those of dash and Perl.
    const KILLER: &str = r#"
import signal
signal.signal(signal.SIGALRM, lambda *_: None)
child = os.fork() or signal.pause()
for step in "012":
    wait(step); os.kill(child, 0); signal.setitimer(signal.ITIMER_REAL, 0.0003, 0.0003)
    for _ in range(3000): os.kill(child, 0)
    try: os.kill(child, 99)
    except OSError as error: print(error.strerror)
    signal.setitimer(signal.ITIMER_REAL, 0)
os.kill(child, 9)
"#;
    let lab = Lab::still(3, &[]);
    let running = crate::steps::start(&lab, KILLER);
    crate::steps::tour(&lab, &["node2", "node3", "node1"]);
    assert_eq!(running.end().ok(), "Invalid argument\n".repeat(3));
}
