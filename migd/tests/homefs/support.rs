//! A home view and a host view joined in one process, mounted in a mount namespace of the test's own.
//!
//! The namespace belongs to the test's thread and the programs it starts, so when they are gone the mount is, whatever
//! happened. Needs root and `/dev/fuse`; without them a test says so and is skipped.
//!
//! The tests are root, and this machine's own tree is served to them. So it is served from a mount namespace in which
//! everything but the test's scratch directory is read-only: no mistake of a test or of the code under test can change
//! the machine. Directories to mount on are only ever removed with rmdir, which cannot reach into a mount.

use parking_lot::Mutex;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use homefs::proto;
use homefs::proto::fuse::{Request, TransferIn, op};
use homefs::{HomeView, HostHooks, HostView, Wire};
use nix::fcntl::OFlag;
use nix::mount::MsFlags;
use nix::sched::CloneFlags;
use nix::sys::stat::Mode;
use nix::unistd::{Pid, gettid};

/// The token of every view here.
pub const TOKEN: [u8; 16] = *b"0123456789abcdef";

/// How the two views are joined.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Join {
    /// Direct calls.
    Memory,
    /// A TCP connection over loopback.
    Tcp,
    /// Direct calls, in which the writes of programs (not what the kernel writes back) are a long time on their way.
    SlowWrites,
    /// Direct calls, in which a READ that was taken from the kernel is sent late.
    LateReads,
}

struct ToHome {
    home: Arc<HomeView>,
    connection: u64,
    how: Join,
}

/// The number of requests that hosts have sent home.
static ASKED: AtomicU64 = AtomicU64::new(0);

/// The request in a host's frame, which is counted.
fn note(frame: &[u8]) -> Option<Request<'_>> {
    let (proto::ToHome::Request(_), payload) = proto::decode(frame).ok()? else { return None };
    ASKED.fetch_add(1, Ordering::SeqCst);
    Request::parse(payload)
}

/// The number of requests that go home during `work`.
pub fn asked_by(work: impl FnOnce()) -> u64 {
    let before = ASKED.load(Ordering::SeqCst);
    work();
    ASKED.load(Ordering::SeqCst) - before
}

impl Wire for ToHome {
    fn send(&self, frame: Vec<u8>) -> std::io::Result<()> {
        let is_of_program =
            |write: Request<'_>| write.arguments().is_ok_and(|it: TransferIn| !it.is_write_back());
        let delay_ms = match (self.how, note(&frame)) {
            (Join::LateReads, Some(request)) if request.header.opcode == op::READ => 100,
            (Join::SlowWrites, Some(request))
                if request.header.opcode == op::WRITE && is_of_program(request) =>
            {
                3
            }
            _ => 0,
        };
        std::thread::sleep(Duration::from_millis(delay_ms));
        self.home.deliver(self.connection, &frame);
        Ok(())
    }
}

#[derive(Default)]
struct ToHost(OnceLock<Weak<HostView>>);

/// The bytes that home has sent by direct calls.
pub static BYTES_TO_HOST: AtomicU64 = AtomicU64::new(0);

impl Wire for ToHost {
    fn send(&self, frame: Vec<u8>) -> std::io::Result<()> {
        BYTES_TO_HOST.fetch_add(frame.len() as u64, Ordering::Relaxed);
        match self.0.get().and_then(Weak::upgrade) {
            Some(host) => host.deliver(frame),
            None => Err(std::io::ErrorKind::NotConnected.into()),
        }
    }
}

struct ToSocket(Mutex<TcpStream>);

impl Wire for ToSocket {
    fn send(&self, frame: Vec<u8>) -> std::io::Result<()> {
        self.0.lock().write_all(&[&(frame.len() as u32).to_le_bytes()[..], &frame].concat())
    }
}

/// Hands each frame that arrives to `to`.
fn pump(mut from: TcpStream, to: impl Fn(Vec<u8>)) -> std::io::Result<()> {
    loop {
        let mut length = [0; 4];
        from.read_exact(&mut length)?;
        let mut frame = vec![0; u32::from_le_bytes(length) as usize];
        from.read_exact(&mut frame)?;
        to(frame);
    }
}

/// A mounted home file system.
pub struct Mounted {
    /// A thread in home's mount namespace.
    home_thread: Pid,
    pub home: Arc<HomeView>,
    pub host: Arc<HostView>,
    pub connection: u64,
    /// The mount point of the home file system.
    pub at: PathBuf,
    /// The only directory of home that can be written.
    pub scratch: PathBuf,
    /// The tree that is served.
    pub tree: Arc<OwnedFd>,
}

impl Mounted {
    /// A path of home as seen through the mount.
    pub fn path(&self, path: impl AsRef<Path>) -> PathBuf {
        let path = path.as_ref();
        self.at.join(path.strip_prefix("/").unwrap_or(path))
    }

    /// Waits until home has made every write that was answered before, and the host knows of every change at home. A job's
    /// processes on the two nodes hear of each other by messages only, which come behind these.
    pub fn arrive(&self) {
        nix::sys::statvfs::statvfs(&self.at).expect("home answers");
    }

    /// A directory of home as a process there would have it open.
    pub fn directory(&self, path: impl AsRef<Path>) -> OwnedFd {
        let path = path.as_ref().strip_prefix("/").expect("an absolute path");
        let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
        nix::fcntl::openat(&self.tree, path, flags, Mode::empty()).expect("a directory")
    }

    /// Runs a script like [`native`], but with home's mounts. These end with the test.
    pub fn with_mounts_of_home(&self, directory: &Path, script: &str) -> Output {
        let target = self.home_thread.to_string();
        run(Command::new("nsenter").args(["--mount", "--target", &target, "/bin/bash"]), directory, script)
    }

    /// Runs a program with the mount as its root.
    pub fn chroot(&self, directory: &Path, script: &str) -> Output {
        self.arrive();
        run(Command::new("chroot").arg(&self.at).arg("/bin/bash"), directory, script)
    }
}

fn run(bash: &mut Command, directory: &Path, script: &str) -> Output {
    let tmp = directory.parent().unwrap_or(directory).display();
    let script = format!("cd {} || exit 99; export TMPDIR={tmp}; {script}", directory.display());
    bash.args(["-c", &script]).stdin(Stdio::null()).output().expect("bash runs")
}

/// Runs a script like [`Mounted::chroot`], but at home.
pub fn native(directory: &Path, script: &str) -> Output {
    run(&mut Command::new("/bin/bash"), directory, script)
}

/// Output of a program that must have succeeded.
#[track_caller]
pub fn text(output: Output) -> String {
    let out = String::from_utf8_lossy(&output.stdout).into_owned();
    let err = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{:?}\n{out}\n{err}", output.status);
    out
}

/// The reason why these tests cannot run here, if they cannot.
pub fn unavailable() -> Option<&'static str> {
    if !nix::unistd::geteuid().is_root() {
        return Some("needs root");
    }
    HostView::open_device().is_err().then_some("needs /dev/fuse")
}

const NONE: Option<&str> = None;

/// Gives this thread, and the programs that it starts, mounts that nobody else sees.
pub fn own_mounts() {
    nix::sched::unshare(CloneFlags::CLONE_NEWNS).expect("own mount namespace");
    nix::mount::mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_PRIVATE, NONE).expect("private");
}

/// Mounts a home file system, and returns its device.
pub fn mount_on(at: &Path) -> OwnedFd {
    let device = HostView::open_device().expect("/dev/fuse");
    HostView::mount(device.as_fd(), at).expect("mount");
    device
}

/// A directory to mount on.
struct Place(PathBuf);

impl Place {
    fn new(beside: &Path) -> Place {
        static NUMBER: AtomicU64 = AtomicU64::new(0);
        let number = NUMBER.fetch_add(1, Ordering::SeqCst);
        let path = beside.with_extension(format!("mount{number}"));
        std::fs::create_dir(&path).expect("mkdir");
        Place(path)
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir(&self.0);
    }
}

/// This machine's tree, read-only but for `scratch`, as an `O_PATH` descriptor and a thread that are good until the
/// sender is dropped.
fn read_only_home(scratch: &Path) -> ((OwnedFd, Pid), Sender<()>) {
    let (give, take) = channel();
    let (end, wait) = channel::<()>();
    let scratch = scratch.to_path_buf();
    std::thread::spawn(move || {
        own_mounts();
        nix::mount::mount(Some(&scratch), &scratch, NONE, MsFlags::MS_BIND, NONE).expect("bind");
        let mounts = std::fs::read_to_string("/proc/thread-self/mountinfo").expect("mountinfo");
        let read_only = MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_RDONLY;
        for at in mounts.lines().filter_map(|line| line.split(' ').nth(4)) {
            if Path::new(at) != scratch {
                let done = nix::mount::mount(NONE, at, NONE, read_only, NONE);
                // A mount hidden by another is out of reach anyway.
                assert!(done.is_ok() || at != "/", "the root cannot be made read-only: {done:?}");
            }
        }
        let probe = std::fs::create_dir("/.migd-test-must-not-be");
        assert!(probe.is_err(), "home is writable");
        let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
        let root = nix::fcntl::open("/", flags, Mode::empty()).expect("root opens");
        give.send((root, gettid())).expect("waited for");
        let _ = wait.recv();
    });
    (take.recv().expect("a read-only view of this machine"), end)
}

/// Mounts this machine's tree in a thread and mount namespace of its own and runs `test` there.
pub fn mounted_with(join: Join, hooks: Arc<dyn HostHooks>, test: impl FnOnce(&Mounted) + Send + 'static) {
    if let Some(why) = unavailable() {
        return skips::skip_this(why);
    }
    let scratch = tempfile::tempdir().expect("temporary directory");
    let ((tree, home_thread), home_lives) = read_only_home(scratch.path());
    let kept = Arc::new(tree.try_clone().expect("dup"));
    let home = HomeView::new(tree, vec![4000], TOKEN).expect("home view");
    let place = Place::new(scratch.path());
    let (at, inside) = (place.0.clone(), scratch.path().to_path_buf());
    let done = std::thread::spawn(move || {
        own_mounts();
        let device = mount_on(&at);
        let (host, connection) = match join {
            Join::Tcp => join_by_tcp(&home, device, hooks),
            how => join_by(how, &home, device, hooks),
        };
        host.follow_names(at.clone(), TOKEN);
        let mounted = Mounted { home_thread, home, host, connection, at, scratch: inside, tree: kept };
        let _guard = Unmount(&mounted);
        test(&mounted);
    })
    .join();
    drop(home_lives);
    let left = std::fs::read_to_string("/proc/self/mountinfo").expect("mountinfo");
    assert!(!left.contains(place.0.to_str().expect("UTF-8")), "still mounted");
    drop(place);
    if let Err(panic) = done {
        std::panic::resume_unwind(panic);
    }
}

struct Unmount<'a>(&'a Mounted);

impl Drop for Unmount<'_> {
    fn drop(&mut self) {
        let _ = nix::mount::umount2(&self.0.at, nix::mount::MntFlags::MNT_DETACH);
        self.0.host.stop();
        self.0.home.disconnect(self.0.connection);
    }
}

/// Like [`mounted_with`], with hooks that do nothing.
pub fn mounted(join: Join, test: impl FnOnce(&Mounted) + Send + 'static) {
    mounted_with(join, Arc::new(homefs::client::NoHooks), test);
}

/// Runs a test in a folder that all may enter.
pub fn in_public_folder(test: fn(&Mounted)) {
    mounted(Join::Tcp, move |m| {
        std::fs::set_permissions(&m.scratch, std::os::unix::fs::PermissionsExt::from_mode(0o755))
            .expect("set");
        test(m);
    });
}

pub fn join_by(
    how: Join,
    home: &Arc<HomeView>,
    device: OwnedFd,
    hooks: Arc<dyn HostHooks>,
) -> (Arc<HostView>, u64) {
    let back = Arc::new(ToHost::default());
    let connection = home.connect(back.clone());
    let there = Arc::new(ToHome { home: home.clone(), connection, how });
    let host = HostView::start(device, there, hooks).expect("host view");
    back.0.set(Arc::downgrade(&host)).expect("set once");
    (host, connection)
}

fn join_by_tcp(home: &Arc<HomeView>, device: OwnedFd, hooks: Arc<dyn HostHooks>) -> (Arc<HostView>, u64) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("listen");
    let a = TcpStream::connect(listener.local_addr().expect("address")).expect("connect");
    let b = listener.accept().expect("accept").0;
    a.set_nodelay(true).expect("nodelay");
    b.set_nodelay(true).expect("nodelay");
    let connection = home.connect(Arc::new(ToSocket(Mutex::new(b.try_clone().expect("clone")))));
    let to_home = Arc::new(ToSocket(Mutex::new(a.try_clone().expect("clone"))));
    let host = HostView::start(device, to_home, hooks).expect("host view");
    let home = Arc::downgrade(home);
    std::thread::spawn(move || {
        pump(b, |frame| {
            note(&frame);
            if let Some(home) = home.upgrade() {
                home.deliver(connection, &frame);
            }
        })
    });
    let weak = Arc::downgrade(&host);
    std::thread::spawn(move || {
        pump(a, |frame| {
            if let Some(host) = weak.upgrade() {
                host.deliver(frame).expect("home's frames are good");
            }
        })
    });
    (host, connection)
}

/// Mounts the same home view a second time, as on another host.
pub fn second(m: &Mounted, test: impl FnOnce(&Mounted)) {
    let place = Place::new(&m.scratch);
    let device = mount_on(&place.0);
    let (host, connection) = join_by(Join::Memory, &m.home, device, Arc::new(homefs::client::NoHooks));
    host.follow_names(place.0.clone(), TOKEN);
    let (home, scratch) = (Arc::clone(&m.home), m.scratch.clone());
    let tree = Arc::clone(&m.tree);
    let other =
        Mounted { home_thread: m.home_thread, home, host, connection, at: place.0.clone(), scratch, tree };
    let _guard = Unmount(&other);
    test(&other);
}

/// Calls `work` while another thread of the guest does something again and again.
pub fn beside(mut other: impl FnMut(), work: impl FnOnce() + Send) {
    std::thread::scope(|scope| {
        let work = scope.spawn(work);
        while !work.is_finished() {
            other();
        }
    });
}

/// Numbers below a limit, which are the same for each seed.
pub fn dice(mut seed: u64) -> impl FnMut(usize) -> usize {
    move |sides| {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (seed >> 33) as usize % sides
    }
}

/// Whether home learns of every change of new files here, and so sends their contents ahead.
pub fn shows_changes(m: &Mounted) -> bool {
    let kind = nix::sys::statfs::statfs(&m.scratch).expect("a file system").filesystem_type().0;
    [0xef53, 0x5846_5342, 0x9123_683e, libc::TMPFS_MAGIC].contains(&kind)
}
