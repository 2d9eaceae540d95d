//! Tests processes that a job makes while it is away: they run there, go home with it, and are seen and reached from home.

use crate::steps::{self, WAIT};
use std::fs;
use systest::lab::{Lab, Running, wait_for, wait_until};

/// Starts a script as a job, which goes to node 2 before it does anything.
fn start_away(lab: &Lab, shell: &str, text: &str) -> Running {
    let script = format!("while [ ! -e /srv/jobs/go ]; do :; done\n{text}");
    lab.put("jobs/script", script);
    let running =
        lab.start_job("away", &format!("cd /srv/jobs && mosrun -J away {shell} script; echo status $?"));
    // A move is refused while a wrapper changes the user.
    lab.until("node1", "pgrep -xf '[a-z]*sh script'");
    lab.migrate("away", "node2");
    lab.put("jobs/go", b"");
    running
}

#[track_caller]
fn expect_away(lab: &Lab) {
    assert_eq!(lab.place("away"), "node2", "it came home");
}

/// Waits until a file in `/srv/jobs` has a number, and returns that.
fn await_number(lab: &Lab, name: &str) -> i32 {
    wait_for(name, || fs::read_to_string(lab.srv("node1", "jobs").join(name)).ok()?.trim().parse().ok())
}

#[test]
fn children_programs_and_pipes_stay_away() {
    let lab = still_lab!(3);
    let text = "
i=0
while [ $i -lt 40 ]; do
    /bin/true && x=$(echo $i | cat | tr 0-9 a-j) && echo $x
    i=$((i + 1))
done
ls -ld . | cut -d ' ' -f 3
python3 -c 'import subprocess; print(subprocess.run([\"sort\", \"-r\"], input=b\"1\\n3\\n2\\n\", capture_output=True).stdout)'
touch made; until [ -e seen ]; do sleep 0.05; done
";
    let running = start_away(&lab, "bash", text);
    lab.await_file("jobs/made");
    expect_away(&lab);
    lab.put("jobs/seen", b"");
    let letters =
        |i: usize| i.to_string().bytes().map(|digit| char::from(digit - b'0' + b'a')).collect::<String>();
    let wanted: String = (0..40).map(|i| letters(i) + "\n").collect();
    assert_eq!(running.end().ok(), wanted + "root\nb'3\\n2\\n1\\n'\nstatus 0\n");
}

/// Programs that were started by the ones that came from home, before and while they move on.
#[test]
fn a_process_from_home_runs_another_program_where_it_is() {
    let lab = still_lab!(3);
    let second = "echo second $1; trap 'echo asked; : >/srv/jobs/end' USR1; echo $$ > /srv/jobs/pid; until [ -e /srv/jobs/end ]; do sleep 0.02; done\n\
                  exec 3<&-; exec grep -c . /srv/jobs/second";
    lab.put("jobs/second", second);
    let running =
        start_away(&lab, "sh", "exec 3<script; cd /; umask 027; exec bash /srv/jobs/second $$; exit 9");
    let pid = await_number(&lab, "pid");
    expect_away(&lab);
    assert_eq!(lab.job("node1", "away").expect("it runs")["pid"], pid);
    for to in ["node3", "home", "node2", "node3"] {
        lab.migrate("away", to);
        if to == "home" {
            let seen = lab.sh("node1", &format!("readlink /proc/{pid}/exe; grep Umask /proc/{pid}/status"));
            assert!(seen.stdout.ends_with("/bash\nUmask:\t0027\n"), "{}", seen.stdout);
        }
    }
    lab.sh("node1", &format!("kill -USR1 {pid}")).ok();
    assert_eq!(running.end().ok(), format!("second {pid}\nasked\n2\nstatus 0\n"));
}

/// Pairs of sockets from home and from a host, with messages in them, one end closed, and one that a child has.
const PAIRS: &str = include_str!("../../../programs/processes/local_children/pairs.py");

#[test]
fn pairs_of_sockets_go_along() {
    let lab = still_lab!(3);
    lab.put("jobs/pairs.py", format!("{WAIT}{PAIRS}"));
    let running = lab.start_job("away", "cd /srv/jobs && mosrun -J away python3 pairs.py; echo status $?");
    for (name, to) in [("first", "node2"), ("second", "home"), ("third", "node2"), ("fourth", "node3")] {
        steps::await_step(&lab, name);
        if name == "second" {
            expect_away(&lab);
        }
        lab.migrate("away", to);
        steps::go_on(&lab, name);
    }
    let wanted =
        "A\nSECOND\nTHIRD\nFOURTH\nb'from home' b'one' b'two' b'last words' b''\nwould wait\n7\nstatus 0\n";
    assert_eq!(running.end().ok(), wanted);
}

/// Counts in a file under a lock of each kind. With an argument, holds a lock at its end.
const LOCKS: &str = include_str!("../../../programs/processes/local_children/locks.py");

/// Waits for a lock with a limit of time, and then for ever.
const WAITS: &str = include_str!("../../../programs/processes/local_children/waits.py");

#[test]
fn files_are_locked_at_home() {
    let lab = still_lab!(3);
    lab.put("jobs/locks.py", LOCKS);
    lab.put("jobs/count", "0");
    let running = start_away(&lab, "sh", "python3 locks.py hold & python3 locks.py && wait");
    // The same at home, at the same time.
    lab.sh("node1", "cd /srv/jobs && exec python3 locks.py").ok();
    lab.await_file("jobs/holds");
    wait_until("all to have counted", || await_number(&lab, "count") == 180);
    expect_away(&lab);
    let taken = |code| {
        assert_eq!(lab.sh("node1", "flock -n /srv/jobs/held true").status, code);
        let own = "python3 -c \"import fcntl; fcntl.lockf(open('/srv/jobs/mine', 'w'), 6, 1, 14)\"";
        assert_eq!(lab.sh("node1", own).status, code);
    };
    taken(1);
    lab.migrate("away", "node3");
    taken(1);
    // The others wait on another node, until both locks are free.
    lab.put("jobs/waits.py", WAITS);
    let waits = lab.start_away("waits", "cd /srv/jobs && mosrun -J waits python3 waits.py | tee waited");
    lab.migrate("away", "home");
    taken(1);
    lab.await_text("jobs/waited", "late\nlate\n");
    assert_eq!(lab.place("waits"), "node2");
    lab.put("jobs/end", b"");
    assert_eq!(waits.end().ok(), "late\nlate\nmine\nmine\n");
    assert_eq!(running.end().ok(), "status 0\n");
    taken(0);
}

#[test]
fn a_child_that_stays_is_seen_and_reached_at_home() {
    let lab = still_lab!(3);
    let running = start_away(&lab, "sh", "sleep 1000 & echo $! > child; wait $!; echo ended $?");
    let child = await_number(&lab, "child");
    let shown = || lab.sh("node1", &format!("ps -o ppid= -p {child}")).stdout;
    wait_until("the child to be shown at home", || !shown().trim().is_empty());
    let parent = lab.job("node1", "away").expect("it runs")["pid"].to_string();
    assert_eq!(shown().trim(), parent);
    expect_away(&lab);
    lab.sh("node1", &format!("kill -TERM {child}")).ok();
    assert_eq!(running.end().ok(), "ended 143\nstatus 0\n");
}

/// Each deputy costs home some milliseconds, and its end could be the reason for further ones.
#[test]
fn the_end_of_a_child_gives_no_deputies_to_short_programs() {
    let lab = still_lab!(3);
    let text = "for n in 1 2 3; do while [ ! -e stop ]; do sleep 0.1; done & done
        sleep 1000 & echo $! > child; wait $!; : > ended; wait";
    let running = start_away(&lab, "sh", text);
    let count = "pgrep -cP $(pgrep -d, -fx 'sh script')";
    lab.until("node1", &format!("[ -s /srv/jobs/child ] && [ $({count}) -ge 4 ]"));
    lab.sh("node1", "kill $(cat /srv/jobs/child)").ok();
    lab.await_file("jobs/ended");
    let seen = lab.sh("node1", &format!("for n in $(seq 30); do {count}; sleep 0.05; done")).ok();
    // The three loops have deputies. So has a program that takes a second on a busy machine.
    let with_more = seen.lines().filter(|count| *count != "3").count();
    assert!(with_more < 15, "children at home: {seen:?}");
    expect_away(&lab);
    lab.put("jobs/stop", b"");
    assert_eq!(running.end().ok(), "status 0\n");
}

#[test]
fn a_child_outlives_a_job_that_is_away() {
    let lab = still_lab!(3);
    let text = "(sleep 2; grep PPid: /proc/self/status > orphan.new; mv orphan.new orphan) & exit 3";
    let running = start_away(&lab, "sh", text);
    assert_eq!(running.end().ok(), "status 3\n");
    lab.await_file("jobs/orphan");
    lab.await_gone(&["node1", "node2"], "migd shepherd");
}

#[test]
fn a_young_child_outlives_the_killed_job_and_comes_home() {
    let lab = still_lab!(3);
    let worker = "until [ -e end ]; do sleep 0.1; done; ls /proc/1/fd >/dev/null; echo done >result";
    lab.sh("node1", "mkfifo /srv/jobs/started /srv/jobs/never").ok();
    let killer = lab.start("node1", "read _ </srv/jobs/started; kill -9 $(pgrep -of '^bash script')");
    let running =
        start_away(&lab, "bash", &format!("({worker}) >/dev/null 2>&1 &\necho >started; read <never"));
    killer.end().ok();
    assert_eq!(running.end().stdout, "status 137\n");
    lab.until("node1", "pgrep -f '^bash script'");
    lab.put("jobs/end", "");
    lab.await_text("jobs/result", "done");
    lab.await_gone(&["node1", "node2"], "migd shepherd");
}

#[test]
fn a_program_in_go_starts_children_away_and_goes_home_for_one_of_another_user() {
    if !std::path::Path::new("/usr/bin/go").exists() {
        return skips::skip_this("needs Go: run tests/setup");
    }
    let lab = still_lab!(3);
    lab.put("jobs/starter.go", include_str!("../../../programs/processes/starter.go"));
    lab.sh("node1", "cd /srv/jobs; GOCACHE=/srv/cache CGO_ENABLED=0 go build starter.go").ok();
    let running = start_away(&lab, "sh", "./starter");
    lab.await_file("jobs/plain");
    expect_away(&lab);
    lab.put("jobs/other", "");
    assert_eq!(running.end().ok(), "0\nfork/exec /nowhere: no such file or directory\n65534\nstatus 0\n");
}

#[test]
fn a_users_children_come_home_although_proc_sys_is_read_only() {
    let lab = still_lab!(2);
    lab.sh("node1", "mount --bind /proc/sys /proc/sys && mount -o remount,bind,ro /proc/sys").ok();
    // A look at another process needs home.
    let job = "mosrun --on node2 sh -c 'sleep 2 & sleep 1.5; cat /proc/1/comm >/dev/null; wait $!; echo $?'";
    assert_eq!(lab.sh_as(&lab.user(), "node1", job).ok(), "0\n");
    assert!(lab.log("node1").contains("comes home"));
}

/// Only home may give a program its owner's rights.
#[test]
fn a_program_with_its_owners_rights_is_started_at_home() {
    let lab = still_lab!(3);
    lab.sh("node1", "cp /usr/bin/id /srv/jobs/whoever && chmod 4755 /srv/jobs/whoever").ok();
    // dash makes the child by vfork(2).
    let text = "./whoever -u; echo $?; (./whoever -u); python3 -c 'import subprocess; subprocess.run([\"./whoever\", \"-u\"])'";
    let running = start_away(&lab, "setpriv --reuid 1000 --regid 1000 --clear-groups sh", text);
    assert_eq!(running.end().ok(), "0\n0\n0\n0\nstatus 0\n");
}

#[test]
fn paths_with_two_dots_are_found_while_files_are_renamed() {
    const CLIMBS: &str = r#"
import ctypes, subprocess
wait("0"); libc = ctypes.CDLL(None); watches = libc.inotify_init()
for n in range(20):
    os.mkdir(f"d{n}"); server = socket.socket(socket.AF_UNIX); server.bind(f"s{n}"); server.listen()
    socket.socket(socket.AF_UNIX).connect(f"d{n}/../s{n}"); server.close()
    assert libc.inotify_add_watch(watches, b"d%d/../d%d" % (n, n), 2) > 0
wait("1"); os.mkdir("new"); subprocess.run(["new/../whoever", "-u"])
"#;
    let lab = still_lab!(3);
    lab.sh("node1", "install -m 4755 /usr/bin/id /srv/jobs/whoever").ok();
    let running = steps::start(&lab, CLIMBS);
    let _renames = lab.start("node3", "cd /tmp; : >a; perl -e 'rename a, b and rename b, a while 1'");
    steps::tour(&lab, &["node2", "node3"]);
    assert_eq!(running.end().ok(), "0\n");
}

#[test]
fn limits_and_groups_of_a_child_come_home() {
    let lab = still_lab!(3);
    let text = include_str!("../../../programs/processes/local_children/limited_child.py");
    let start = "import os\nwhile not os.path.exists('/srv/jobs/go'): pass\n";
    lab.put("jobs/script", format!("{start}{text}"));
    let running = lab.start_away("away", "cd /srv/jobs && mosrun -J away python3 script");
    lab.put("jobs/go", b"");
    lab.await_file("jobs/stands");

    lab.migrate_along("away", ["node3", "home", "node2", "home"]);
    lab.put("jobs/moved", b"");
    assert_eq!(running.end().ok(), "(1234, 5678) True True b'in the pipe' True\n");
}

#[test]
fn a_program_from_home_can_be_overwritten_as_soon_as_it_has_ended() {
    let lab = still_lab!(3);
    let job = "for n in 1 2 3 4 5 6; do
        cp /bin/sh p$n; (./p$n -c \": >ready$n; until [ -e go ]; do sleep 0.1; done\"; : >p$n) &
    done; wait; cat p? | wc -c";
    let running = lab.start("node1", &format!("cd /srv/jobs && mosrun -J away sh -c '{job}'"));
    wait_until("the programs", || (1..=6).all(|n| lab.srv("node1", &format!("jobs/ready{n}")).exists()));
    lab.migrate("away", "node2");
    lab.put("jobs/go", b"");
    assert_eq!(running.end().ok(), "0\n");
}

#[test]
fn a_process_that_left_with_threads_comes_home_with_another_program() {
    let lab = still_lab!(3);
    let job = "import os, threading, time
threading.Thread(target=time.sleep, args=[1000]).start(); open('ready', 'w').close()
while not os.path.exists('go'): time.sleep(0.02)
os.execvp('unshare', ['unshare', '--uts', 'echo', 'at home'])";
    lab.put("jobs/script", job);
    let running = lab.start("node1", "cd /srv/jobs && mosrun -J away /usr/bin/python3 script");
    lab.await_file("jobs/ready");
    lab.migrate("away", "node2");
    lab.put("jobs/go", b"");
    assert_eq!(running.end().ok(), "at home\n");
}
