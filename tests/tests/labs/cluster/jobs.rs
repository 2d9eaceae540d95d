//! Tests how a job looks to its shell and its user: at home and after a move, it must look as without mosrun.

use std::io::Write;
use std::time::{Duration, Instant};
use systest::lab::{wait_for, wait_until};
use systest::worker;

#[test]
fn a_job_that_has_not_moved_is_a_plain_process() {
    let lab = still_lab!(2);
    let status = lab.sh("node1", "mosrun grep -E '^(TracerPid|Seccomp|PPid):' /proc/self/status").ok();
    assert!(status.contains("TracerPid:\t0\n"), "{status}");
    assert!(status.contains("Seccomp:\t0\n"), "{status}");
    let same = "cd /srv; umask 027; ulimit -n 100; export A=b; f() { $1 sh -c 'pwd; umask; ulimit -n; echo $A; id'; };";
    let plain = lab.sh("node1", &format!("{same} f ''")).ok();
    assert_eq!(lab.sh("node1", &format!("{same} f mosrun")).ok(), plain);
}

#[test]
fn who_is_asked_about_stays_in_its_job() {
    let lab = still_lab!(1);
    let _job = lab.start("node1", "mosrun -J asked sh -c 'sleep 600 & mosctl why $! && wait'");
    wait_for("the child in its parent's job", || {
        let all = lab.processes("node1");
        let sleeps = all.iter().find(|one| one["command"].as_str().is_some_and(|it| it.starts_with("sleep")));
        sleeps.map(|child| assert_eq!(child["job"], "asked"))
    });
}

#[test]
fn ends_are_reported_as_they_are() {
    let lab = still_lab!(1);
    assert_eq!(lab.sh("node1", "mosrun sh -c 'kill -TERM $$'; echo $?").ok(), "143\n");
    assert_eq!(lab.sh("node1", "mosrun sh -c 'exit 9'; echo $?").ok(), "9\n");
    assert_eq!(lab.sh("node1", "mosrun sleep 0.5 & wait $!; echo $?").ok(), "0\n");
    assert_eq!(lab.sh("node1", "echo x | mosrun cat").ok(), "x\n");
    assert_eq!(lab.sh("node1", "mosrun /none; echo $?").stdout, "127\n");
    assert_eq!(lab.sh("node1", "mosrun /etc/hosts; echo $?").stdout, "126\n");
}

#[test]
fn ends_are_reported_as_they_are_after_a_move() {
    let lab = still_lab!(2);
    // Each job waits until it has been moved, and then ends in its own way.
    let end = |job: &str, last: &str| {
        let perl = format!("select undef, undef, undef, 0.05 until -e '/srv/go-{job}'; {last}");
        let running = lab.start_away(job, &format!("mosrun -J {job} perl -e \"{perl}\" & wait $!; echo $?"));
        lab.put(&format!("go-{job}"), b"");
        running.end().ok()
    };
    assert_eq!(end("exit", "exit 9"), "9\n");
    assert_eq!(end("term", "kill 15, \\$\\$; sleep 10"), "143\n");
    assert_eq!(end("well", "print qq(said\\n)"), "said\n0\n");
}

#[test]
fn sleep_and_pipes_go_on_after_a_move() {
    let lab = still_lab!(2);
    // A sleep that is over before its move shows nothing, so a longer one follows.
    let was_moved = [10, 40, 160].into_iter().any(|seconds| {
        let mut longer = lab.start("node1", &format!("sleep {}", 6 * seconds));
        let (job, started) = (format!("nap{seconds}"), Instant::now());
        let is_over = || started.elapsed() > Duration::from_secs(seconds);
        let sleeper = lab.start("node1", &format!("mosrun -J {job} sleep {seconds} & wait $!; echo $?"));
        wait_until("the job", || lab.job("node1", &job).is_some() || is_over());
        let moved = lab.sh("node1", &format!("migrate job:{job} node2"));
        assert!(moved.status == 0 || is_over(), "{moved:?}");
        assert_eq!(sleeper.end().ok(), "0\n");
        assert!(is_over(), "it has slept for less than it should");
        assert!(longer.runs(), "it has slept for six times as long as it should");
        moved.status == 0
    });
    assert!(was_moved);

    let cat = lab.start_away(
        "cat",
        "(echo before; while ! test -e /srv/go; do sleep 0.1; done; echo after) | mosrun -J cat cat",
    );
    lab.put("go", b"");
    assert_eq!(cat.end().ok(), "before\nafter\n");
}

/// An open file has one position for all that hold it. Here the test itself holds it too, which no process in the node
/// can see.
#[test]
fn output_that_is_shared_with_one_outside_stays_whole() {
    let lab = still_lab!(3);
    let path = lab.srv("node1", "out");
    let mut ours = std::fs::File::create(&path).expect("made");
    let script = "exec mosrun -J talker sh -c 'i=0; until [ -e /srv/stop ]; do i=$((i+1)); echo job $i; sleep 0.05; done'";
    let mut command = lab.command("node1", script);
    command.stdout(ours.try_clone().expect("a copy of the descriptor"));
    let mut job = command.spawn().expect("moslab can be run");
    lab.await_job("node1", "talker");
    for (number, to) in ["node2", "node3", "home", "node2", "home"].into_iter().enumerate() {
        // `writeln!` would write each part by itself.
        ours.write_all(format!("test {number} before\n").as_bytes()).expect("written");
        lab.migrate("talker", to);
        ours.write_all(format!("test {number} after\n").as_bytes()).expect("written");
    }
    lab.put("stop", b"");
    assert!(job.wait().expect("it is ours").success());
    let lines = std::fs::read_to_string(&path).expect("text");
    let of = |who: &str| -> Vec<&str> { lines.lines().filter(|line| line.starts_with(who)).collect() };
    let tests = (0..5).flat_map(|n| [format!("test {n} before"), format!("test {n} after")]);
    assert_eq!(of("test"), tests.collect::<Vec<String>>(), "{lines}");
    let said = of("job");
    assert_eq!(said, (1..=said.len()).map(|n| format!("job {n}")).collect::<Vec<String>>(), "{lines}");
}

#[test]
fn signals_sent_at_home_reach_the_job_away() {
    let lab = still_lab!(2);
    let perl = r#"perl -e '$| = 1; $SIG{USR1} = sub { print "usr1\n" }; $SIG{TERM} = sub { print "term\n"; exit 4 }; print "ready\n"; sleep 1 while 1'"#;
    let running = lab.start("node1", &format!("mosrun -J sig {perl} > /srv/out; echo $?"));
    let says = |what: &str| lab.await_text("out", what);
    says("ready");
    let pid = lab.await_job("node1", "sig");
    lab.migrate("sig", "node2");
    lab.sh("node1", &format!("kill -USR1 {pid}")).ok();
    says("usr1");
    lab.sh("node1", &format!("kill -STOP {pid}")).ok();
    wait_for("the stop", || {
        // The state of a deputy is `t`, because its shepherd traces it.
        let state = lab.sh("node1", &format!("ps -o state= -p {pid}")).stdout;
        let known = lab.job("node1", "sig")?["state"] == "stopped";
        (state.starts_with(['T', 't']) && known).then_some(())
    });
    lab.sh("node1", &format!("kill -CONT {pid}")).ok();
    lab.sh("node1", &format!("kill -TERM {pid}")).ok();
    says("term");
    assert_eq!(running.end().ok(), "4\n");

    let running = lab.start("node1", "mosrun -J kill9 sleep 1000; echo $?");
    let pid = lab.await_job("node1", "kill9");
    lab.migrate("kill9", "node2");
    lab.sh("node1", &format!("kill -KILL {pid}")).ok();
    assert_eq!(running.end().ok(), "137\n");
    lab.await_gone(&["node2"], "sleep 1000");
}

/// A program whose second thread waits for a signal that is sent to that thread alone.
const THREAD_WAITS: &str = "
import signal, threading
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGUSR1})
def wait():
    print('thread got', int(signal.sigwait({signal.SIGUSR1})), flush=True)
thread = threading.Thread(target=wait)
thread.start()
print('ready', flush=True)
thread.join()
";

#[test]
fn a_signal_to_a_single_thread_reaches_it_away() {
    let lab = still_lab!(2);
    lab.put("waits.py", THREAD_WAITS);
    let running = lab.start("node1", "mosrun -J one python3 /srv/waits.py");
    let pid = lab.await_job("node1", "one");
    wait_until("its second thread", || {
        lab.sh("node1", &format!("ls /proc/{pid}/task")).stdout.lines().count() == 2
    });
    lab.migrate("one", "node2");
    // No command sends a signal by tgkill(2).
    let send = format!(
        "python3 -c \"import ctypes, os; tid = max(map(int, os.listdir('/proc/{pid}/task'))); \
         print(ctypes.CDLL(None).syscall({}, {pid}, tid, {}))\"",
        libc::SYS_tgkill,
        libc::SIGUSR1
    );
    assert_eq!(lab.sh("node1", &send).ok(), "0\n");
    assert_eq!(running.end().ok(), format!("ready\nthread got {}\n", libc::SIGUSR1));
}

#[test]
fn a_gibibyte_goes_out_and_comes_back() {
    let lab = still_lab!(2);
    worker::install(&lab);

    let command = worker::command(1024, 400, 0.05);
    let running = lab.start("node1", &format!("mosrun -J big {command}"));
    let pid = lab.await_job("node1", "big");
    let resident = || -> u64 {
        let status = lab.sh("node1", &format!("grep VmRSS /proc/{pid}/status")).ok();
        status.split_whitespace().nth(1).and_then(|kib| kib.parse().ok()).expect("VmRSS")
    };
    worker::await_filled(&lab, pid, 1024);
    // The job comes back at once, while home still retains its memory.
    assert!(lab.migrate_bytes("big", "node2") > 1 << 30);
    assert!(resident() > 1024 * 1024, "who comes back soon is not to bring all");
    assert!(lab.migrate_bytes("big", "home") < 512 << 20);
    lab.set("keep_memory_ms=1000");
    lab.migrate("big", "node2");
    wait_until("home's memory to be given back", || resident() < 64 * 1024);
    let shown = lab.sh("node1", &format!("ps -o pid=,args= -p {pid}")).ok();
    assert_eq!(shown.trim(), format!("{pid} {command}"), "ps at home still shows it");
    lab.migrate("big", "home");
    wait_until("the memory to be at home again", || resident() > 1024 * 1024);
    let wanted = worker::end(&lab, 1024, 400);
    assert_eq!(running.end().ok(), wanted);
}

/// If a move fails because the process has ended meanwhile, the error must say so.
#[test]
fn a_job_that_ends_while_it_is_moved_has_ended() {
    const JOBS: usize = 60;
    let lab = still_lab!(2);
    // The process ends before, while or after the shepherd looks at it, freezes it, or sends it.
    let script = format!(
        "for i in $(seq {JOBS}); do
            mosrun -J brief$i sh -c \"sleep 0.0$((i % 10)); exit 7\" & job=$!
            sleep 0.0$((RANDOM % 6))
            migrate job:brief$i node2 > /dev/null 2>> /srv/refusals
            wait $job; echo $?
        done"
    );
    let ran = lab.sh("node1", &format!("bash -c '{script}'"));
    assert_eq!(ran.ok(), "7\n".repeat(JOBS), "each ends as it would have");
    let refusals = std::fs::read_to_string(lab.srv("node1", "refusals")).unwrap_or_default();
    let strange = refusals.lines().filter(|line| line.contains("why:")).find(|line| {
        !["ended", "no such job", "no job", "no process"].iter().any(|known| line.contains(known))
    });
    assert_eq!(strange, None, "{refusals}");
}
