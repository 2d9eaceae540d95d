//! Batches of injected calls on the live kernel.

mod common;

use checkpoint::tracee::{Call, NewThread, Recovered, Tracee, TraceeError, recover};
use common::own_pids;
use common::victim::{Victim, frozen};
use common::wait::{await_call, await_state};
use linux::wait::kill;
use nix::errno::Errno;
use std::fs;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

/// A program that reports each SIGUSR1.
fn idle() -> Victim {
    Victim::ready(
        "signal.signal(signal.SIGUSR1, lambda *_: tell('usr1'))\ntell('ready')\nwhile True: time.sleep(1)",
    )
}

/// A sleep, by a call that Python itself does not make.
fn nap(millis: u64) -> Call {
    let time = [0u64.to_le_bytes(), (millis * 1_000_000).to_le_bytes()].concat();
    Call::must("sleeping", libc::SYS_nanosleep, [0; 6]).input(0, &time)
}

fn ask(nr: libc::c_long) -> Call {
    Call::must("asking", nr, [0; 6])
}

#[test]
fn results_and_answers_come_in_order_and_no_trace_stays() {
    let victim = idle();
    let pid = victim.pid();
    let look = || (victim.maps(), victim.status("SigBlk"));
    let before = look();
    for _ in 0..100 {
        let mut tracee = frozen(victim.pid());
        let calls = [
            ask(libc::SYS_getpid),
            Call::must("uname", libc::SYS_uname, [0; 6]).output(0, 390),
            Call::may("closing", libc::SYS_close, [9999, 0, 0, 0, 0, 0]),
            Call::must("getitimer", libc::SYS_getitimer, [0; 6]).in_out(1, &[7; 32]),
            Call::must("opening", libc::SYS_openat, [libc::AT_FDCWD as u64, 0, 0, 0, 0, 0])
                .string(1, b"/dev/null"),
        ];
        let replies = tracee.must_all(0, &calls).expect("runs");
        assert_eq!(replies[0].value, i64::from(pid));
        assert!(replies[1].answer(0).starts_with(b"Linux\0"));
        assert_eq!(replies[2].errno(), Some(Errno::EBADF));
        assert_eq!(replies[3].answer(0), [0; 32]);
        let fd = replies[4].value as u64;
        let closing = [Call::must("closing", libc::SYS_close, [fd, 0, 0, 0, 0, 0])];
        tracee.must_all(0, &closing).expect("closes");
        tracee.thaw().expect("thaws");
    }
    assert_eq!(look(), before);
}

#[test]
fn it_stops_where_it_must() {
    let victim = idle();
    let mut tracee = frozen(victim.pid());
    let fails = Call::must("closing nothing", libc::SYS_close, [9999, 0, 0, 0, 0, 0]);
    let calls = [ask(libc::SYS_getpid), fails, ask(libc::SYS_getpid)];
    let replies = tracee.batch(0, &calls).expect("runs");
    assert_eq!(replies.len(), 2);
    assert_eq!(replies[1].errno(), Some(Errno::EBADF));
    let error = tracee.must_all(0, &calls).expect_err("fails");
    let TraceeError::Inside { operation: "closing nothing", errno: Errno::EBADF, .. } = error else {
        panic!("{error}");
    };
    // The error is in the first of two rounds, so the second round does not run.
    let many: Vec<Call> = calls.iter().cycle().take(3000).cloned().collect();
    assert_eq!(tracee.batch(0, &many).expect("runs").len(), 2);
    tracee.thaw().expect("thaws");
}

#[test]
fn long_batches_go_in_rounds() {
    let victim = idle();
    let mut tracee = frozen(victim.pid());
    let calls: Vec<Call> = (0..5000)
        .map(|n: u64| {
            // The call returns the bytes that it is given: the mask, unchanged.
            Call::must("the mask", libc::SYS_rt_sigprocmask, [0, 0, 0, 8, 0, 0])
                .output(2, 8)
                .input(1, &vec![0; 8 * (1 + n as usize % 300)])
        })
        .collect();
    let replies = tracee.must_all(0, &calls).expect("runs");
    assert_eq!(replies.len(), calls.len());
    // All signals are blocked, except for the two that cannot be.
    let all = !(1u64 << (libc::SIGKILL - 1) | 1 << (libc::SIGSTOP - 1));
    assert!(replies.iter().all(|reply| reply.answer(0) == all.to_le_bytes()));
    let too_long = Call::may("too long", libc::SYS_getpid, [0; 6]).input(0, &vec![0; 1 << 20]);
    std::assert_matches!(tracee.batch(0, &[too_long]), Err(TraceeError::Unfit { .. }));
    let nul = Call::may("a NUL", libc::SYS_getpid, [0; 6]).string(0, b"a\0b");
    std::assert_matches!(tracee.batch(0, &[ask(libc::SYS_getpid), nul]), Err(TraceeError::Unfit { .. }));
    assert_eq!(tracee.batch(0, &[]).expect("nothing"), []);
    tracee.thaw().expect("thaws");
}

#[test]
fn structures_may_point_to_bytes() {
    let victim = idle();
    let mut tracee = frozen(victim.pid());
    let mut iov = [0u8; 32];
    iov[8..16].copy_from_slice(&6u64.to_le_bytes());
    iov[24..32].copy_from_slice(&6u64.to_le_bytes());
    let call = Call::must("writing", libc::SYS_writev, [1, 0, 2, 0, 0, 0])
        .input(1, &iov)
        .within(0, b"hello ")
        .within(16, b"world\n");
    assert_eq!(tracee.must_all(0, &[call]).expect("writes")[0].value, 12);
    tracee.thaw().expect("thaws");
    assert_eq!(victim.line(), "hello world");
}

#[test]
fn threads_run_theirs_at_the_same_time() {
    let victim = Victim::ready(
        "import threading\n\
         [threading.Thread(target=time.sleep, args=(100,), daemon=True).start() for _ in range(150)]\n\
         tell('ready')\ntime.sleep(100)",
    );
    for _ in 0..5 {
        let mut tracee = frozen(victim.pid());
        assert_eq!(tracee.thread_count(), 151);
        let calls = [ask(libc::SYS_gettid), nap(5), ask(libc::SYS_gettid)];
        let jobs: Vec<(usize, &[Call])> = (0..151).map(|i| (i, calls.as_slice())).collect();
        let replies = tracee.must_each(&jobs).expect("runs");
        for (i, replies) in replies.iter().enumerate() {
            let tid = i64::from(tracee.tid(i));
            assert_eq!([replies[0].value, replies[2].value], [tid, tid]);
        }
        // One thread gets two jobs, which it does one after the other.
        let twice: [(usize, &[Call]); 3] = [(3, &calls), (3, &calls), (4, &calls)];
        let replies = tracee.must_each(&twice).expect("runs");
        assert_eq!(replies.iter().map(Vec::len).collect::<Vec<_>>(), [3, 3, 3]);
        tracee.thaw().expect("thaws");
    }
}

#[test]
fn signals_that_come_meanwhile_are_not_lost() {
    let victim = idle();
    let pid = victim.pid();
    let mut tracee = frozen(victim.pid());
    let sender = std::thread::spawn(move || {
        await_call(pid, libc::SYS_nanosleep);
        kill(pid, libc::SIGUSR1).expect("sends");
        kill(pid, libc::SIGSTOP).expect("sends");
    });
    let calls = [nap(300), ask(libc::SYS_getpid)];
    assert_eq!(tracee.must_all(0, &calls).expect("runs")[1].value, i64::from(pid));
    sender.join().expect("has sent");
    tracee.thaw().expect("thaws");
    await_state(pid, 'T');
    kill(pid, libc::SIGCONT).expect("sends");
    assert_eq!(victim.line(), "usr1");
}

#[test]
fn who_is_killed_meanwhile_has_died() {
    let victim = idle();
    let pid = victim.pid();
    let mut tracee = frozen(victim.pid());
    let killer = std::thread::spawn(move || {
        await_call(pid, libc::SYS_nanosleep);
        kill(pid, libc::SIGKILL).expect("sends");
    });
    let error = tracee.must_all(0, &[nap(900), ask(libc::SYS_pause)]).expect_err("dies");
    assert!(matches!(error, TraceeError::Died { .. }), "{error}");
    killer.join().expect("has sent");
}

#[test]
fn a_leader_that_is_killed_in_a_single_call_has_died() {
    let victim = Victim::ready(
        "import threading\nthreading.Thread(target=time.sleep, args=[999]).start()\ntell('ready')",
    );
    let mut tracee = frozen(victim.pid());
    let error = tracee
        .syscall(0, libc::SYS_kill, [victim.pid() as u64, libc::SIGKILL as u64, 0, 0, 0, 0])
        .expect_err("dies");
    assert!(matches!(error, TraceeError::Died { .. }), "{error}");
}

/// PID of the process to freeze. Set for the tracer that is killed in the middle of a batch.
const TO_BE_KILLED: &str = "CHECKPOINT_TEST_BATCH_IN";

/// The tracer that is killed, and no test by itself: see [`a_killed_tracer_loses_nothing`].
#[test]
fn tracer_to_be_killed() {
    let Some(pid) = std::env::var(TO_BE_KILLED).ok().and_then(|pid| pid.parse().ok()) else { return };
    let mut tracee = frozen(pid);
    let calls: Vec<Call> = (0..40).map(|_| nap(50)).collect();
    println!("at it");
    let _ = tracee.must_all(0, &calls);
}

#[test]
fn a_killed_tracer_loses_nothing() {
    let victim = idle();
    let pid = victim.pid();
    let before = victim.maps();
    for wait_for_its_end in [false, true] {
        let mut tracer = Command::new(std::env::current_exe().expect("this program"))
            .args(["--exact", "tracer_to_be_killed", "--nocapture"])
            .env(TO_BE_KILLED, pid.to_string())
            .stdout(Stdio::piped())
            .spawn()
            .expect("starts");
        let output = BufReader::new(tracer.stdout.take().expect("a pipe"));
        assert!(output.lines().any(|line| line.is_ok_and(|line| line.contains("at it"))));
        await_call(pid, libc::SYS_nanosleep);
        tracer.kill().expect("kills");
        tracer.wait().expect("reaps");
        kill(pid, libc::SIGUSR1).expect("sends");
        if wait_for_its_end {
            // The process goes through the rest of the batch, and into the hold loop: pause(2).
            await_call(pid, libc::SYS_pause);
        }
        assert_eq!(recover(pid).expect("recovers"), Recovered::Thawed);
        assert_eq!(victim.line(), "usr1");
        assert_eq!(victim.maps(), before);
    }
}

/// TIDs that nobody else can take. `None`: the calling test has passed in a PID namespace of its own.
fn free_tids(count: usize) -> Option<Vec<i32>> {
    own_pids::enter(|_| ()).then(|| (1000..).filter(|&tid| !common::wait::exists(tid)).take(count).collect())
}

fn name(text: &str) -> Call {
    let args = [libc::PR_SET_NAME as u64, 0, 0, 0, 0, 0];
    Call::must("naming", libc::SYS_prctl, args).string(1, text.as_bytes())
}

fn name_of(tid: i32) -> String {
    fs::read_to_string(format!("/proc/{tid}/comm")).expect("a name").trim().to_string()
}

fn end_others(tracee: &mut Tracee) {
    for i in (1..tracee.thread_count()).rev() {
        tracee.end_thread(i).expect("ends");
    }
}

#[test]
fn new_threads_have_made_their_calls_when_they_stand() {
    let Some(tids) = free_tids(700) else { return };
    let victim = idle();
    let mut tracee = frozen(victim.pid());
    // There are more threads than a round has room for, and some of them have no calls to make.
    let calls = |n: usize| (0..n % 7).map(|k| name(&format!("{n} {k}"))).collect::<Vec<Call>>();
    let thread = |(n, &tid): (usize, &i32)| NewThread { tid, clear_child_tid: 0, calls: calls(n) };
    let new: Vec<NewThread> = tids.iter().enumerate().map(thread).collect();
    tracee.add_threads(0, &new).expect("makes them");
    assert_eq!(tracee.thread_count(), 701);
    for (n, &tid) in tids.iter().enumerate() {
        assert!(tracee.index_of(tid).is_some(), "thread {tid} is not known");
        assert_eq!(common::wait::state(tid), Some('t'));
        let wanted = if n % 7 == 0 { "python3".to_string() } else { format!("{n} {}", n % 7 - 1) };
        assert_eq!(name_of(tid), wanted);
    }
    // The new threads can be used as any other.
    let ask = [ask(libc::SYS_gettid)];
    let jobs: Vec<(usize, &[Call])> = (1..701).map(|i| (i, ask.as_slice())).collect();
    let replies = tracee.must_each(&jobs).expect("runs");
    assert!(replies.iter().zip(1..).all(|(replies, i)| replies[0].value == i64::from(tracee.tid(i))));
    end_others(&mut tracee);
    tracee.thaw().expect("thaws");
    victim.wait_for_state('S');
}

#[test]
fn what_fails_of_new_threads_is_named() {
    let Some(tids) = free_tids(3) else { return };
    let victim = idle();
    let mut tracee = frozen(victim.pid());
    let new = |calls: [Vec<Call>; 3]| -> Vec<NewThread> {
        let thread = |(&tid, calls)| NewThread { tid, clear_child_tid: 0, calls };
        tids.iter().zip(calls).map(thread).collect()
    };
    let fails = || Call::must("closing nothing", libc::SYS_close, [9999, 0, 0, 0, 0, 0]);
    let calls = [vec![name("first")], vec![fails(), name("never")], vec![name("third")]];
    let error = tracee.add_threads(0, &new(calls)).expect_err("fails");
    let TraceeError::Inside { operation: "closing nothing", tid, errno: Errno::EBADF } = error else {
        panic!("{error}");
    };
    assert_eq!(tid, tids[1]);
    assert_eq!((name_of(tids[0]).as_str(), name_of(tids[1]).as_str()), ("first", "python3"));
    end_others(&mut tracee);
    // One TID is taken: the threads before it have been made.
    let mut taken = new([vec![name("first")], vec![], vec![]]);
    taken[1].tid = victim.pid();
    let error = tracee.add_threads(0, &taken).expect_err("fails");
    let TraceeError::Inside { operation: "making a thread", errno: Errno::EEXIST, .. } = error else {
        panic!("{error}");
    };
    assert_eq!((tracee.thread_count(), name_of(tids[0]).as_str()), (2, "first"));
    end_others(&mut tracee);
    let error = tracee.add_threads(0, &new([vec![], vec![], vec![name("a\0b")]])).expect_err("is refused");
    assert!(matches!(error, TraceeError::Unfit { .. }), "{error}");
    let many = vec![ask(libc::SYS_getpid); 600];
    let error = tracee.add_threads(0, &new([vec![], vec![], many])).expect_err("is refused");
    assert!(matches!(error, TraceeError::Unfit { .. }), "{error}");
    end_others(&mut tracee);
    tracee.thaw().expect("thaws");
    victim.wait_for_state('S');
}

#[test]
fn a_stop_meanwhile_does_not_keep_new_threads_from_their_calls() {
    let Some(tids) = free_tids(5) else { return };
    let victim = idle();
    let pid = victim.pid();
    let mut tracee = frozen(victim.pid());
    let thread = |tid: i32| NewThread { tid, clear_child_tid: 0, calls: vec![nap(400), name("through")] };
    let new: Vec<NewThread> = tids.into_iter().map(thread).collect();
    let first = new[0].tid;
    let stopper = std::thread::spawn(move || {
        await_call(first, libc::SYS_nanosleep);
        kill(pid, libc::SIGSTOP).expect("sent");
    });
    tracee.add_threads(0, &new).expect("makes them");
    stopper.join().expect("has sent it");
    for thread in &new {
        assert_eq!(name_of(thread.tid), "through");
    }
    end_others(&mut tracee);
    tracee.thaw().expect("thaws");
    await_state(pid, 'T');
    kill(pid, libc::SIGCONT).expect("sent");
    await_state(pid, 'S');
}
