//! The filter and its supervisor on an ordinary process, which gets them as a guest does. Needs root; without it the
//! tests say so and are skipped.

use checkpoint::tracee::Tracee;
use linux::proc::status::Status;
use linux::seccomp::{self, Answer};
use migration::resources::HostResources;
use migration::resources::processes::{IdentityQuestion, Question};
use migration::syscalls::hooks::SupervisorHooks;
use migration::syscalls::{self, Supervisor};
use std::io::{self, BufRead, BufReader, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};
use wire::parcel::Parcel;
use wire::sandbox::ProcessIds;
use wire::session::Reply;

const PARENT: i64 = 777;
/// Longest wait for anything that has to come.
const LIMIT: Duration = Duration::from_mins(1);

/// Home, which answers with numbers that cannot be right on this machine.
struct Home {
    retreats: Sender<String>,
    deaf: AtomicBool,
}

impl SupervisorHooks for Home {
    fn round_trip(&self, question: Parcel) -> io::Result<Reply> {
        let Some(Question::Identity(question)) = question.open() else {
            return Err(io::ErrorKind::Unsupported.into());
        };
        if self.deaf.load(Ordering::SeqCst) {
            return Err(io::ErrorKind::TimedOut.into());
        }
        Ok(Reply::number(match question {
            IdentityQuestion::ParentPid => PARENT,
            IdentityQuestion::ProcessGroup(0) => 778,
            IdentityQuestion::ProcessGroup(_) => -i64::from(libc::ESRCH),
            IdentityQuestion::Session(_) => 779,
        }))
    }

    fn retreat(&self, reason: String) {
        let _ = self.retreats.send(reason);
    }
}

/// A Python process that evaluates what it is told, one line at a time.
struct Victim {
    child: Child,
    stdin: ChildStdin,
    answers: Receiver<String>,
}

impl Victim {
    fn start() -> Victim {
        let code = "import os,socket,sys,threading,time,signal\ngot=[]\n\
                    for line in sys.stdin:\n  try: print(eval(line),flush=True)\n  except Exception as e: print(repr(e),flush=True)";
        let mut child = Command::new("python3")
            .args(["-c", code])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("python3 starts");
        let stdin = child.stdin.take().expect("piped");
        let stdout = BufReader::new(child.stdout.take().expect("piped"));
        let (sender, answers) = channel();
        std::thread::spawn(move || {
            stdout.lines().map_while(Result::ok).try_for_each(|line| sender.send(line))
        });
        let mut victim = Victim { child, stdin, answers };
        assert_eq!(victim.ask("1+1"), "2");
        victim
    }

    fn pid(&self) -> i32 {
        self.child.id() as i32
    }

    fn tell(&mut self, line: &str) {
        writeln!(self.stdin, "{line}").expect("it listens");
    }

    #[track_caller]
    fn ask(&mut self, line: &str) -> String {
        self.tell(line);
        self.answers.recv_timeout(LIMIT).expect("it answers")
    }

    fn filter(&self) -> OwnedFd {
        let mut tracee = Tracee::freeze(self.pid()).expect("freezes");
        tracee.install_stub(&[]).expect("a stub");
        // The process' parent, group and session here are not those at home, so home is asked for them.
        let home = ProcessIds { pid: self.pid(), ..ProcessIds::default() };
        let listener = syscalls::install::install(&mut tracee, &home, &Default::default()).expect("a filter");
        tracee.thaw().expect("thaws");
        listener
    }

    fn supervise(&self) -> (Supervisor, Arc<Home>, Receiver<String>) {
        let (sender, retreats) = channel();
        let home = Arc::new(Home { retreats: sender, deaf: AtomicBool::new(false) });
        let supervisor =
            Supervisor::start(self.filter(), self.pid(), home.clone(), HostResources::default().handlers())
                .expect("starts");
        (supervisor, home, retreats)
    }
}

impl Drop for Victim {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn unprivileged() -> bool {
    let unprivileged = !nix::unistd::geteuid().is_root();
    if unprivileged {
        skips::skip_this("needs root");
    }
    unprivileged
}

#[test]
fn home_says_who_it_is() {
    if unprivileged() {
        return;
    }
    let mut victim = Victim::start();
    let (_supervisor, home, retreats) = victim.supervise();
    assert_eq!(victim.ask("os.getppid()"), PARENT.to_string());
    assert_eq!(victim.ask("os.getpgrp()"), "778");
    assert_eq!(victim.ask("os.getsid(0)"), "779");
    assert!(victim.ask("os.getpgid(5)").starts_with("ProcessLookupError"));
    assert_eq!(victim.ask("os.getpid()"), victim.pid().to_string());
    // Home does not answer for a moment. The call waits, and gets its answer.
    home.deaf.store(true, Ordering::SeqCst);
    victim.tell("os.getppid()");
    assert!(victim.answers.recv_timeout(Duration::from_millis(500)).is_err());
    home.deaf.store(false, Ordering::SeqCst);
    assert_eq!(victim.answers.recv_timeout(LIMIT).expect("an answer"), PARENT.to_string());
    assert!(retreats.try_recv().is_err());
}

#[test]
fn what_is_native_stays_native() {
    if unprivileged() {
        return;
    }
    let mut victim = Victim::start();
    let (_supervisor, _, retreats) = victim.supervise();
    let threads = "[t.join() for t in [threading.Thread(target=time.sleep,args=(0.01,)) for _ in range(8)] if not t.start()]";
    assert_eq!(victim.ask(threads), "[None, None, None, None, None, None, None, None]");
    assert_eq!(victim.ask("os.kill(os.getpid(),0)"), "None");
    assert_eq!(victim.ask("len(os.listdir('/'))>0"), "True");
    assert_eq!(victim.ask("os.isatty(0)"), "False");
    assert_eq!(victim.ask("os.waitpid(os.fork() or os._exit(3),0)[1]>>8"), "3");
    assert_eq!(victim.ask("(lambda r,w: os.write(w,b'x') and os.read(r,1))(*os.pipe())"), "b'x'");
    assert_eq!(
        victim.ask(
            "[os.isatty(os.open('/dev/null',0)), os.sched_getaffinity(threading.get_native_id())!=set()]"
        ),
        "[False, True]"
    );
    assert!(retreats.try_recv().is_err());
}

#[test]
fn a_retreat_is_held_through_signals_and_freezes() {
    if unprivileged() {
        return;
    }
    let mut victim = Victim::start();
    let (supervisor, _, retreats) = victim.supervise();
    let heard = |limit| retreats.recv_timeout(Duration::from_secs(limit));
    assert_eq!(victim.ask("signal.signal(signal.SIGUSR1,lambda n,_:got.append(n))"), "0");
    // The thread that makes the call is held, and the others run on.
    assert_eq!(
        victim
            .ask("threading.Thread(target=lambda:print(socket.socket(socket.AF_PACKET),flush=True)).start()"),
        "None"
    );
    assert_eq!(heard(5).expect("a retreat"), "socket");
    assert_eq!(victim.ask("2+3"), "5");
    // After a freeze without a move, the call is told again.
    let mut tracee = supervisor.freeze().expect("a held call does not hinder a freeze");
    tracee.install_stub(&[]).expect("a stub");
    tracee.thaw().expect("thaws");
    assert_eq!(heard(5).expect("told again"), "socket");
    // A signal for the held thread waits. Otherwise the call would fail with EINTR.
    assert_eq!(victim.ask("signal.pthread_kill([t.ident for t in threading.enumerate() if t is not threading.main_thread()][0],signal.SIGUSR1)"), "None");
    assert_eq!(victim.ask("got"), "[]");
    supervisor.freeze().expect("freezes").thaw().expect("thaws");
    assert_eq!(heard(5).expect("told again"), "socket");
    assert_eq!(victim.ask("got"), "[10]");
    // If nobody takes the guest home, the call is told again after a while.
    assert_eq!(heard(60).expect("asked for again"), "socket");
    victim.tell("os.setsid()");
    assert_eq!(heard(5).expect("a retreat"), "setsid");
    let start = Instant::now();
    drop(supervisor);
    // A held call would be told again and again for as long as the supervisor waits for it.
    assert!(start.elapsed() < Duration::from_secs(30), "the supervisor waits for a call that it holds");
}

#[test]
fn system_calls_that_are_not_told_do_not_wait() {
    if unprivileged() {
        return;
    }
    let mut victim = Victim::start();
    let (_supervisor, _, _) = victim.supervise();
    let mut waits_of = |call: &str| -> u32 {
        let waits = "__import__('resource').getrusage(0).ru_nvcsw";
        let count = format!("-{waits}+([os.{call}() for _ in range(5000)],{waits})[1]");
        victim.ask(&count).parse().expect("a number")
    };
    let (told, native) = (waits_of("getppid"), waits_of("getpid"));
    assert!(told > 10 && native <= 10, "{told} and {native} waits");
}

#[test]
fn freezes_and_calls_of_many_threads_do_not_miss_each_other() {
    if unprivileged() {
        return;
    }
    let mut victim = Victim::start();
    let (supervisor, _, retreats) = victim.supervise();
    let busy = "[threading.Thread(target=lambda:[got.append(os.getppid()) for _ in iter(int,1)],daemon=True).start() for _ in range(3)]";
    assert_eq!(victim.ask(busy), "[None, None, None]");
    for _ in 0..200 {
        supervisor.freeze().expect("freezes").thaw().expect("thaws");
    }
    assert_eq!(victim.ask("set(got)"), "{777}");
    assert!(retreats.try_recv().is_err());
}

/// A freeze lets a thread run on that it finds in the vDSO.
#[test]
fn a_call_behind_a_look_at_the_clock_gets_its_answer_in_a_freeze() {
    if unprivileged() {
        return;
    }
    let mut victim = Victim::start();
    let (supervisor, ..) = victim.supervise();
    let work = "got.append([time.monotonic() for _ in range(200)] and os.getppid())";
    assert_eq!(
        victim.ask(&format!(
            "threading.Thread(target=lambda:[{work} for _ in iter(int,1)],daemon=True).start()"
        )),
        "None"
    );
    for _ in 0..500 {
        supervisor.freeze().expect("freezes").thaw().expect("thaws");
        std::thread::sleep(Duration::from_micros(200));
    }
    assert_eq!(victim.ask("set(got)"), "{777}");
}

#[test]
fn a_deepened_sleep_ends_only_with_its_answer() {
    if unprivileged() {
        return;
    }
    let mut victim = Victim::start();
    let listener = victim.filter();
    victim.tell("os.getppid()");
    let call = seccomp::receive(listener.as_fd()).expect("it calls");
    let fds = linux::proc::fds(victim.pid());
    seccomp::deepen_sleep(listener.as_fd(), call.id);
    let mut states = std::iter::repeat_with(|| Status::read(call.tid).expect("it lives").state());
    assert_eq!((states.find(|&state| state != 'R'), linux::proc::fds(victim.pid())), (Some('D'), fds));
    seccomp::answer(listener.as_fd(), call.id, Answer::Value(5)).expect("it waits");
    assert_eq!(victim.answers.recv().expect("it answers"), "5");
}
