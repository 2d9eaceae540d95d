//! Tests cuts of the network at any moment of a job's life. A cut is a pause. The user learns what has ended because
//! its patience was over.
//!
//! `CUTS=N` makes N cuts instead of a few, and `CUTS_SEED=N` makes other ones.

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::fs;
use std::io::Write;
use std::time::{Duration, Instant};
use systest::lab::{wait_for, wait_until};
use systest::setting;

/// A job that writes a line a step into a file at home, reads another file there, changes its memory by a rule, and
/// counts queued signals. Its output at the end shows if a second copy ran, if a page was lost, or if a call was made
/// twice.
const STEADY: &str = include_str!("../../../programs/recovery/cuts/steady.py");

#[test]
fn short_cuts_at_any_moment_do_no_harm() {
    let lab = still_lab!(3, "--bandwidth", "200mbit");
    lab.put("steady.py", STEADY);
    lab.put("answer", "42");
    let job = lab.start("node1", "cd /srv && exec mosrun -J s python3 steady.py");
    let pid = lab.await_job("node1", "s");
    lab.await_file("ready");
    lab.migrate("s", "node2");
    let mut dice = SmallRng::seed_from_u64(setting("CUTS_SEED", 1));
    let mut signals = 0;
    for n in 0..setting("CUTS", 4) {
        let to = ["node1", "node2", "node3"][dice.random_range(0..3)];
        let how = ["", "--post-copy", "--no-post-copy"][dice.random_range(0..3)];
        let moves = n % 4 > 0;
        let moving = moves.then(|| lab.start("node1", &format!("migrate {how} job:s {to}")));
        std::thread::sleep(Duration::from_millis(dice.random_range(0..1500)));
        let cut = ["node1", "node2", "node3"][dice.random_range(0..3)];
        let lasts = Duration::from_millis(dice.random_range(1000..9000));
        println!("{n}: to {to} {how} ({moves}), {cut} is cut off for {lasts:?}");
        lab.verb("partition", &[cut]).ok();
        std::thread::sleep(lasts / 2);
        lab.sh("node1", &format!("kill -RTMIN {pid}")).ok();
        signals += 1;
        std::thread::sleep(lasts / 2);
        lab.verb("heal", &[]).ok();
        lab.await_up("node1", 3);
        if let Some(moved) = moving.map(systest::lab::Running::end) {
            println!("   {}{}", moved.stdout, moved.stderr);
            // On a busy machine, the cut may come before the move has begun.
            let stays =
                ["runs on where it was", "cannot be reached"].iter().any(|said| moved.stderr.contains(said));
            assert!(moved.status == 0 || stays, "{}", moved.stderr);
        }
        assert!(lab.job("node1", "s").is_some(), "the job goes on");
    }
    lab.put("go", "");
    let ran = job.end();
    assert_eq!((ran.status, ran.stdout), (0, format!("True True 0 {signals}\n")), "{}", ran.stderr);
}

/// Threads and processes that compute, sleep, wait for a pipe of home's and ask for files, until their input ends. None
/// of them may be interrupted, see a stop, or get a wrong device number.
const FAMILY: &str = include_str!("../../../programs/recovery/cuts/family.py");

#[test]
fn a_cut_is_a_pause_that_no_program_notices() {
    let lab = lab!(2);
    lab.sh("node1", "mosctl policy set balance=off; mkfifo /srv/in").ok();
    lab.put("family.py", FAMILY);
    let job = lab.start("node1", "exec mosrun -J f python3 /srv/family.py </srv/in");
    let mut input = fs::File::create(lab.srv("node1", "in")).expect("opens");
    let count = || lab.processes("node1").iter().filter(|process| process["job"] == "f").count();
    wait_until("both processes", || count() == 2);
    lab.migrate("f", "node2");
    let used = || {
        lab.sh("node2", "for pid in $(pgrep -f '[f]amily.py'); do cat /proc/$pid/task/*/schedstat; done").ok()
    };
    let state = || lab.job("node1", "f").expect("it lives")["state"].clone();
    // The first cut is longer than any limit of a move, and the daemon that takes new connections is started anew in it.
    for (seconds, restarts) in [(setting("CUT_SECONDS", 16), true), (0, false)] {
        let begun = Instant::now();
        lab.verb("partition", &["node2"]).ok();
        writeln!(input, "{seconds}").expect("written");
        wait_until("home to tell of the cut", || state() == "cut off");
        wait_until("all threads to stand", || {
            let before = used();
            std::thread::sleep(Duration::from_millis(500));
            used() == before
        });
        if restarts {
            lab.sh("node2", KILL_DAEMON).ok();
            lab.verb("restart", &["--daemon", "node2"]).ok();
        }
        std::thread::sleep(Duration::from_secs(seconds).saturating_sub(begun.elapsed()));
        let paused = used();
        lab.verb("heal", &[]).ok();
        wait_until("it to go on", || state() != "cut off" && used() != paused);
    }
    writeln!(input, "end").expect("written");
    drop(input);
    assert_eq!(job.end().ok(), format!("{} []\n0 []\nend []\n", setting("CUT_SECONDS", 16)));
}

#[test]
fn a_job_that_ends_in_a_cut_keeps_its_status_and_its_last_bytes() {
    let lab = lab!(2);
    let script = "$| = 1; open LOG, q(>/srv/log); $SIG{USR1} = sub { sleep 1; syswrite LOG, q(last); POSIX::_exit(7) }; \
                  syswrite LOG, q(.) and select undef, undef, undef, 0.1 for 1..9999";
    let job =
        lab.start("node1", &format!("mosrun -J e perl -MPOSIX -e '{script}'; echo $?; tr -d . </srv/log"));
    let pid = lab.await_job("node1", "e");
    lab.await_file("log");
    lab.migrate("e", "node2");
    lab.sh("node1", &format!("sleep 0.5; kill -USR1 {pid}")).ok();
    lab.verb("partition", &["node2"]).ok();
    std::thread::sleep(Duration::from_secs(6));
    lab.verb("heal", &[]).ok();
    assert_eq!(job.end().ok(), "7\nlast");
}

#[test]
fn a_cut_beyond_the_patience_ends_a_guest_and_the_user_learns_why() {
    let lab = lab!(2);
    let job = lab.start_away("l", "mosrun -J l --patience 4s sleep 1000; echo $?");
    lab.verb("partition", &["node2"]).ok();
    let ran = job.end();
    assert_eq!(ran.stdout, "121\n");
    assert!(["(sleep)", "node2", "next:"].iter().all(|word| ran.stderr.contains(word)), "{}", ran.stderr);
    wait_for("mosps to say so", || (lab.job("node1", "l")?["state"] == "lost").then_some(()));
    wait_until("the history to have it", || {
        let said = lab.sh("node1", "mosctl history").stdout;
        said.lines().any(|line| line.contains("lost") && line.contains("node2"))
    });
    assert!(lab.log("node1").contains("node node2, where it ran, was lost"));
    // The host that was cut off has ended the guest too.
    lab.await_gone(&["node2"], "sleep 1000");
}

/// Kills a node's daemon. Its shepherds stay.
const KILL_DAEMON: &str = "pkill -9 -f '[m]igd --name'";

#[test]
fn a_guest_that_forks_comes_home_without_daemons() {
    const FORKS: &str = "while [ ! -e /srv/go ]; do :; done; /bin/echo child; echo $?";
    for node in ["node1", "node2"] {
        let lab = still_lab!(2);
        let job = lab.start_away("f", &format!("mosrun -J f sh -c '{FORKS}'"));
        lab.sh(node, KILL_DAEMON).ok();
        lab.put("go", "");
        assert_eq!(job.end().ok(), "child\n0\n", "without the daemon of {node}");
        lab.verb("restart", &["--daemon", node]).ok();
    }
}

#[test]
fn a_move_is_called_off() {
    // At this rate, 64 MiB that cannot be compressed take half a minute.
    let lab = still_lab!(2, "--bandwidth", "16mbit");
    let job = lab.start_job("c", "exec mosrun -J c moslab __victim 64 random --tick 2000 > /srv/out");
    lab.await_text("out", "ready");
    let moving = lab.begin_move("c", "node2 --no-post-copy", 1);
    lab.sh("node1", "pkill -INT -x migrate").ok();
    let interrupted = moving.end();
    let late = lab.sh("node1", "migrate --no-post-copy --timeout 3s job:c node2; echo $?");
    for (ran, why) in [(interrupted, "called off"), (late, "time given")] {
        assert!(ran.stderr.contains(why) && ran.stderr.contains("runs on where it was"), "{}", ran.stderr);
        assert_eq!(lab.place("c"), "node1");
    }
    // A committed move is not called off.
    let moved = lab.sh("node1", "migrate --post-copy --timeout 15s job:c node2");
    assert_eq!(moved.status, 0, "{}", moved.stderr);
    assert!(moved.stdout.contains("it runs there"), "{}", moved.stdout);
    lab.sh("node1", "pkill -TERM -f '[_]_victim'").ok();
    assert_eq!(job.end().status, 0);
    assert!(lab.read("out").contains("\"wrong\":null"), "a page is not what it was");
}

#[test]
fn who_is_away_cannot_be_saved_and_is_not_taken_for_debugged() {
    let lab = lab!(2);
    let _job = lab.start("node1", "mosrun -J a sleep 1000");
    let pid = lab.await_job("node1", "a");
    lab.migrate("a", "node2");
    for command in ["dump --to /srv/image", "recover"] {
        let refused = lab.sh("node1", &format!("migckpt {command} {pid}"));
        assert_eq!(refused.status, 4, "{}", refused.stderr);
        let wanted = ["node2", &format!("migrate {pid} home")];
        assert!(wanted.iter().all(|word| refused.stderr.contains(word)), "{}", refused.stderr);
    }
    lab.migrate("a", "home");
    lab.sh("node1", &format!("migckpt recover {pid}")).ok();
}

/// The host's shepherd may be telling the kernel that names have changed in a folder, while a guest holds the folder and
/// waits for that shepherd. If it is killed then, neither must wait for ever.
#[test]
fn a_guest_that_holds_a_folder_ends_with_its_shepherd() {
    let lab = still_lab!(2);
    lab.sh("node1", "mkdir /srv/names; touch /srv/names/there").ok();
    let looks = "import os, time\nn = 0\nwhile True:\n    n += 1\n    if n < 1000: time.sleep(0.01)\n    os.path.exists('/srv/names/there')\n    os.path.exists(f'/srv/names/{n}')\n";
    lab.put("looks.py", looks);
    let _job = lab.start_away("looks", "mosrun -J looks python3 /srv/looks.py");
    // Home watches a folder again when it has been left alone for a while.
    std::thread::sleep(Duration::from_secs(12));
    lab.sh("node1", "touch /srv/names/new; pkill -STOP -f '[s]hepherd home'").ok();
    std::thread::sleep(Duration::from_millis(200));
    lab.kill_host_shepherds("node2");
    lab.await_gone(&["node2"], "looks.py");
    lab.sh("node1", "pkill -CONT -f '[s]hepherd home'").ok();
}

#[test]
fn a_node_that_was_cut_off_does_not_take_others_down() {
    let lab = lab!(4);
    let downs = |node| -> Vec<String> {
        let log = lab.verb("logs", &[node]).ok();
        log.lines().filter(|line| line.contains(": down node=")).map(Into::into).collect()
    };
    lab.verb("partition", &["node2"]).ok();
    // The verdicts of node2 are due just after the link is back.
    std::thread::sleep(std::time::Duration::from_secs(4));
    lab.verb("heal", &[]).ok();
    std::thread::sleep(std::time::Duration::from_secs(3));
    lab.await_up("node2", 4);
    let all = ["node1", "node3", "node4"].map(downs).concat();
    assert!(all.iter().all(|line| line.contains("node2")), "{all:?}");
}
