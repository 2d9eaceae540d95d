//! Moves a process of this machine into a sandbox over the home file system, all within one test process: the whole chain
//! but for the connection. Needs root and `/dev/fuse`; without them the test says so and is skipped.

#[path = "homefs/support.rs"]
#[allow(dead_code)]
mod homefs_support;

use checkpoint::dump::{self, DumpError};
use checkpoint::image::{FileKind, ProcessImage};
use checkpoint::restore::{FileSource, Rebuild, RebuildOptions};
use checkpoint::tracee::Tracee;
use homefs::client::NoHooks;
use homefs::{HandleKind, HomeView, HostView};
use homefs_support::{Join, TOKEN, join_by, unavailable};
use linux::fd::{pidfd_getfd, pidfd_open};
use migration::resources::{HostResources, processes, terminal};
use migration::sandbox::Sandbox;
use migration::syscalls::hooks::SupervisorHooks;
use migration::syscalls::{self, Supervisor};
use nix::fcntl::OFlag;
use nix::pty::{grantpt, posix_openpt, ptsname_r, unlockpt};
use nix::sys::stat::Mode;
use patience::until;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};
use wire::parcel::Parcel;
use wire::sandbox::{ProcessIds, SandboxEvent, Setup};
use wire::session::Reply;

/// Home, which answers the guest's questions.
struct Home {
    view: Arc<HomeView>,
    deputy: i32,
    retreats: Sender<String>,
}

impl SupervisorHooks for Home {
    fn round_trip(&self, question: Parcel) -> io::Result<Reply> {
        if let Some(terminal::Question::Ioctl { handle, request, value, bytes, .. }) = question.open() {
            let file = self.view.handle_file(handle).ok_or(io::ErrorKind::NotFound)?;
            return Ok(terminal::answer(file.as_fd(), (self.deputy, None), request, value, &bytes));
        }
        match question.open() {
            Some(processes::Question::Identity(_)) => Ok(Reply::number(std::process::id())),
            _ => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    fn retreat(&self, reason: String) {
        let _ = self.retreats.send(reason);
    }
}

/// A Python process on a terminal of ours. It prints the value of each line that it reads.
struct Victim {
    child: Child,
    master: File,
    slave: OwnedFd,
    path: Vec<u8>,
}

impl Victim {
    fn start() -> Victim {
        // `openpty()` is not used, because other programs that are started here would inherit the terminal.
        let master = posix_openpt(OFlag::O_RDWR | OFlag::O_NOCTTY | OFlag::O_CLOEXEC).expect("a pty");
        grantpt(&master).and_then(|()| unlockpt(&master)).expect("unlocked");
        let path = ptsname_r(&master).expect("its name");
        let flags = OFlag::O_RDWR | OFlag::O_NOCTTY | OFlag::O_CLOEXEC;
        let slave = nix::fcntl::open(path.as_str(), flags, Mode::empty()).expect("opens");
        let code = "import os,sys,threading,time\nsys.ps=open('/etc/hostname')\n\
                    for line in sys.stdin:\n  try: print('=',eval(line),flush=True)\n  except Exception as e: print('=',repr(e),flush=True)";
        let end = || Stdio::from(slave.try_clone().expect("a copy"));
        let mut command = Command::new("setsid");
        command.args(["-c", "python3", "-c", code]).stdin(end()).stdout(end()).stderr(end());
        let child = command.spawn().expect("setsid starts");
        let master = File::from(OwnedFd::from(master));
        let mut victim = Victim { child, master, slave, path: path.into_bytes() };
        assert_eq!(victim.ask("1+1"), "2");
        victim
    }

    fn pid(&self) -> i32 {
        self.child.id() as i32
    }

    /// Sends a line and returns the answer. The terminal's echo is skipped.
    #[track_caller]
    fn ask(&mut self, line: &str) -> String {
        self.master.write_all(format!("{line}\n").as_bytes()).expect("the terminal takes it");
        self.answer().unwrap_or_else(|got| panic!("no answer to {line}, but {got:?}"))
    }

    #[track_caller]
    fn expect(&mut self, line: &str, answer: &str) {
        assert_eq!(self.ask(line), answer, "{line}");
    }

    fn answer(&mut self) -> Result<String, String> {
        let deadline = Instant::now() + Duration::from_mins(1);
        let mut text = String::new();
        while Instant::now() < deadline {
            let mut ready = [nix::poll::PollFd::new(self.master.as_fd(), nix::poll::PollFlags::POLLIN)];
            if nix::poll::poll(&mut ready, 100u8).expect("polls") == 0 {
                continue;
            }
            let mut bytes = [0; 4096];
            let n = self.master.read(&mut bytes).expect("the terminal gives");
            text.push_str(&String::from_utf8_lossy(&bytes[..n]));
            if let Some((_, answer)) = text.split_once("= ")
                && let Some((answer, _)) = answer.split_once("\r\n")
            {
                return Ok(answer.to_string());
            }
        }
        Err(text)
    }
}

impl Drop for Victim {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

struct ByPath;

impl FileSource for ByPath {}

/// All parts of a guest that has been built.
struct Guest {
    // The fields are dropped in this order: the supervisor must outlive the sandbox's last call.
    sandbox: Sandbox,
    supervisor: Supervisor,
    host: Arc<HostView>,
    pid: i32,
    home_pid: i32,
    retreats: Receiver<String>,
}

impl Drop for Guest {
    fn drop(&mut self) {
        self.host.stop();
    }
}

/// Keeps the process' files open here, as handles of the view.
fn carry(view: &HomeView, image: &mut ProcessImage) {
    let pidfd = pidfd_open(image.pid).expect("pidfd");
    for (index, file) in image.files.files.iter_mut().enumerate() {
        let kind = match file.kind {
            FileKind::Regular { .. } => HandleKind::Regular { shared_position: false },
            FileKind::Directory => HandleKind::Directory,
            FileKind::Tty | FileKind::Pipe { .. } => HandleKind::Stream,
            _ => continue,
        };
        let fd = image.files.fds.iter().find(|fd| fd.file as usize == index).expect("a number");
        let copy = pidfd_getfd(pidfd.as_fd(), fd.fd).expect("a copy");
        file.kind = FileKind::Foreign { handle: view.add_handle(copy, kind).expect("a handle") };
    }
}

/// Moves the victim into a sandbox; the original stays frozen in `original`.
fn move_in(victim: &Victim) -> (Guest, Tracee) {
    let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    let root = nix::fcntl::open("/", flags, Mode::empty()).expect("the root");
    let view = HomeView::new(root, vec![], TOKEN).expect("a home view");
    view.set_deputy(victim.pid()).expect("a deputy");

    let mut original = Tracee::freeze(victim.pid()).expect("freezes");
    let mut image = dump::read_state(&mut original, &mut dump::Waits::default()).expect("its state");
    carry(&view, &mut image);

    let device = HostView::open_device().expect("/dev/fuse");
    let copy = device.try_clone().expect("a copy");
    let (host, _) = join_by(Join::Memory, &view, copy, Arc::new(NoHooks));
    let tty =
        view.add_handle(victim.slave.try_clone().expect("a copy"), HandleKind::Stream).expect("a handle");
    let setup = Setup {
        hostname: b"a-home".to_vec(),
        domainname: b"(none)".to_vec(),
        monotonic_offset_ns: 1_000_000_000_000,
        boottime_offset_ns: 1_000_000_000_000,
        token: TOKEN,
        terminal: Some((victim.path.clone(), tty)),
        new_pids: 3_000_001..3_010_000,
        pid_max: 4_000_000,
        ..Setup::default()
    };
    let mut sandbox =
        Sandbox::start(Path::new(env!("CARGO_BIN_EXE_migd")), device, &setup).expect("a sandbox");
    let pid = sandbox.spawn(std::slice::from_ref(&image)).expect("a leader")[0];

    let mut tracee = Tracee::freeze(pid).expect("adopts");
    let avoid: Vec<(u64, u64)> = image.mm.vmas.iter().map(|vma| (vma.start, vma.end)).collect();
    tracee.install_stub(&avoid).expect("a stub");
    let mut rebuild =
        Rebuild::begin(&mut tracee, &image, &mut ByPath, RebuildOptions::guest()).expect("memory");
    dump::for_each_run(&original, &image.mm, |run| {
        match run {
            dump::Run::Data { addr, bytes } => rebuild.data(addr, bytes).expect("placed"),
            dump::Run::Zero { addr, len } => rebuild.zero(addr, len).expect("placed"),
            dump::Run::Same { addr, len } => rebuild.same(addr, len).expect("placed"),
        }
        Ok::<(), DumpError>(())
    })
    .expect("pages");
    rebuild.make_threads().expect("threads");
    let listener = syscalls::install::install(
        rebuild.tracee(),
        &ProcessIds { pid: image.pid, ..ProcessIds::default() },
        &Default::default(),
    )
    .expect("a filter");
    rebuild.finish().expect("rebuilt");
    let (sender, retreats) = channel();
    let home = Arc::new(Home { view, deputy: victim.pid(), retreats: sender });
    let supervisor =
        Supervisor::start(listener, pid, home, HostResources::default().handlers()).expect("a supervisor");
    tracee.release().expect("runs");
    let guest = Guest { sandbox, supervisor, host, pid, home_pid: image.pid, retreats };
    (guest, original)
}

#[track_caller]
fn event(sandbox: &mut Sandbox) -> SandboxEvent {
    let mut event = None;
    until("the guest's next step", || {
        event = sandbox.next_event().expect("it talks");
        event.is_some()
    });
    event.expect("it has come")
}

#[test]
fn a_process_lives_in_its_sandbox_as_at_home() {
    if let Some(why) = unavailable() {
        return skips::skip_this(why);
    }
    let mut victim = Victim::start();
    let uptime = victim.ask("time.monotonic()").parse::<f64>().expect("seconds");
    let (mut guest, original) = move_in(&victim);
    let home_pid = guest.home_pid;

    // The guest's PID, parent, node name and clock are those of home.
    victim.expect("os.getpid()", &home_pid.to_string());
    victim.expect("os.getppid()", &std::process::id().to_string());
    victim.expect("os.uname().nodename", "a-home");
    let away = victim.ask("time.monotonic()").parse::<f64>().expect("seconds");
    assert!((1000.0..1100.0).contains(&(away - uptime)), "{uptime} {away}");

    // The terminal is home's.
    victim.expect("os.isatty(0)", "True");
    victim.expect("os.tcgetpgrp(0)==os.getpid()", "True");
    victim.ask("__import__('fcntl').ioctl(0,0x5414,b'\\x21\\0\\x22\\0\\0\\0\\0\\0')");
    victim.expect("os.get_terminal_size(0)", "os.terminal_size(columns=34, lines=33)");
    let name = String::from_utf8_lossy(&victim.path).into_owned();
    victim.expect(&format!("os.isatty(os.open('{name}',os.O_RDWR))"), "True");
    for _ in 0..2 {
        victim.expect("open('/dev/tty','w').write('over here\\n')", "10");
    }

    // Files are home's, the few devices are there, and nothing of the host's.
    let here = tempfile::NamedTempFile::new().expect("a file");
    fs::write(here.path(), "from home").expect("written");
    let path = here.path().display().to_string();
    victim.expect(&format!("open('{path}').read()"), "from home");
    victim.expect(&format!("open('{path}','w').write('from afar')"), "9");
    assert_eq!(fs::read_to_string(here.path()).expect("read"), "from afar");
    victim.expect("sys.ps.fileno()>2 and sys.ps.read()==open('/etc/hostname').read()", "True");
    victim.expect("open('/dev/zero','rb').read(3)+open('/dev/null','rb').read()", "b'\\x00\\x00\\x00'");
    victim.expect("os.path.exists('/dev/ptmx'), os.path.exists('/dev/kmsg')", "(True, False)");
    victim.expect("sorted(p for p in os.listdir('/proc') if p.isdigit())", &format!("['1', '{home_pid}']"));
    let sysctl = victim.ask("open('/proc/sys/kernel/hostname','w')");
    assert!(sysctl.starts_with("OSError(30"), "{sysctl}");
    let mounts = victim.ask("open('/proc/self/mountinfo').read().count('\\n')");
    assert!(mounts.parse::<u32>().expect("a number") < 25, "{mounts}");

    // Threads are made on the host, with the numbers that are kept for them.
    victim.expect(
        "[t.join() for t in [threading.Thread(target=time.sleep,args=(.01,)) for _ in range(3)] if not t.start()]",
        "[None, None, None]",
    );
    victim.ask("[sys.__setattr__('e',threading.Event()),threading.Thread(target=sys.e.wait).start()]");
    let tids = victim.ask("[int(t)>=3000000 for t in os.listdir('/proc/self/task') if int(t)!=os.getpid()]");
    assert_eq!(tids, "[True]");

    // The guest is stopped, and goes on.
    guest.sandbox.kill(guest.home_pid, libc::SIGTSTP).expect("sent");
    assert_eq!(
        event(&mut guest.sandbox),
        SandboxEvent::Stopped { pid: guest.home_pid, signal: libc::SIGTSTP as u8 }
    );
    guest.sandbox.kill(guest.home_pid, libc::SIGCONT).expect("sent");
    assert_eq!(event(&mut guest.sandbox), SandboxEvent::Continued { pid: guest.home_pid });
    victim.expect("3+4", "7");
    assert!(guest.retreats.try_recv().is_err(), "nothing so far needs home");

    // A guest waits in a call that it cannot make on the host. It can be frozen and killed meanwhile.
    victim.master.write_all(b"os.sync()\n").expect("written");
    assert_eq!(guest.retreats.recv_timeout(Duration::from_mins(1)).expect("a retreat"), "sync");
    guest.supervisor.freeze().expect("freezes").thaw().expect("thaws");
    assert_eq!(guest.retreats.recv_timeout(Duration::from_secs(5)).expect("again"), "sync");
    guest.sandbox.kill(guest.home_pid, libc::SIGTERM).expect("sent");
    assert_eq!(event(&mut guest.sandbox), SandboxEvent::Ended { pid: guest.home_pid, status: libc::SIGTERM });
    drop(guest);
    drop(original.into_tids());
}

#[test]
fn a_sandbox_ends_with_a_frozen_guest_in_it() {
    if let Some(why) = unavailable() {
        return skips::skip_this(why);
    }
    let victim = Victim::start();
    let (guest, original) = move_in(&victim);
    let (pid, init) = (guest.pid, guest.sandbox.init());
    let frozen = guest.supervisor.freeze().expect("freezes");
    drop(frozen.into_tids());
    let start = Instant::now();
    drop(guest);
    assert!(start.elapsed() < Duration::from_secs(30), "the sandbox waits for its frozen guest");
    for pid in [pid, init] {
        assert!(!Path::new(&format!("/proc/{pid}")).exists(), "{pid} is left");
    }
    drop(original.into_tids());
}

#[test]
fn a_sandbox_that_cannot_be_says_why() {
    if let Some(why) = unavailable() {
        return skips::skip_this(why);
    }
    let setup = Setup {
        hostname: vec![b'x'; 100],
        token: TOKEN,
        new_pids: 301..10_000,
        pid_max: 4_000_000,
        ..Setup::default()
    };
    let device = HostView::open_device().expect("/dev/fuse");
    let refused = Sandbox::start(Path::new(env!("CARGO_BIN_EXE_migd")), device, &setup);
    let text = refused.err().expect("refused").to_string();
    assert!(text.contains("cannot set the host name"), "{text}");
}

/// PIDs of a process' children.
fn children(pid: i32) -> Vec<i32> {
    let text = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap_or_default();
    text.split_ascii_whitespace().map(|pid| pid.parse().expect("a number")).collect()
}

/// Begins a sandbox that nobody will live in, and waits until its PID 1 has nothing more to do.
fn begin() -> (Sandbox, i32, i32) {
    let device = HostView::open_device().expect("/dev/fuse");
    let sandbox = Sandbox::begin(Path::new(env!("CARGO_BIN_EXE_migd")), device).expect("begins");
    let outer = sandbox.process();
    let rests = |init: i32| linux::proc::waits_in(init, &[libc::SYS_poll, libc::SYS_ppoll]);
    until("PID 1", || matches!(children(outer)[..], [init] if rests(init)));
    (sandbox, outer, children(outer)[0])
}

#[track_caller]
fn await_end(pids: &[i32]) {
    let lives = |pid: &i32| {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        stat.rsplit_once(") ").is_some_and(|(_, rest)| !rest.starts_with(['Z', 'X']))
    };
    until(&format!("the end of {pids:?}"), || !pids.iter().any(lives));
}

#[test]
fn a_sandbox_without_guests_ends_with_whatever_dies() {
    if let Some(why) = unavailable() {
        return skips::skip_this(why);
    }
    let (sandbox, outer, init) = begin();
    drop(sandbox);
    await_end(&[outer, init]);
    for killed in [0, 1] {
        let (mut sandbox, outer, init) = begin();
        linux::wait::kill([outer, init][killed], libc::SIGKILL).expect("killed");
        await_end(&[outer, init]);
        let setup = Setup { token: TOKEN, new_pids: 301..10_000, pid_max: 4_000_000, ..Setup::default() };
        sandbox.settle(&setup).expect_err("there is no sandbox any more");
    }
}
