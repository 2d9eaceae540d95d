//! Frames that no kernel would send: neither side may panic, hang, or touch what it was not told to.

use parking_lot::Mutex;
use std::io::{BufRead, BufReader};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use crate::support::{Join, TOKEN, mount_on, mounted, own_mounts, unavailable};
use homefs::client::NoHooks;
use homefs::proto::fuse::{InHeader, Request, op};
use homefs::proto::{self, Entry, Fact, Hints, Opened, Outcome, Reply, Stat, ToHome, ToHost, Walk, Written};
use homefs::{HandleKind, HomeView, HostView, Wire};
use nix::fcntl::OFlag;
use nix::sys::stat::Mode;
use patience::until;
use proptest::prelude::*;
use zerocopy::IntoBytes;

struct Collect(Sender<Vec<u8>>);

impl Wire for Collect {
    fn send(&self, frame: Vec<u8>) -> std::io::Result<()> {
        let _ = self.0.send(frame);
        Ok(())
    }
}

/// A request of a user who can write nothing of value. Its body is looked up ahead too.
fn request(opcode: u32, unique: u64, nodeid: u64, body: &[u8]) -> Vec<u8> {
    let len = (size_of::<InHeader>() + body.len()) as u32;
    let header = InHeader { len, opcode, unique, nodeid, uid: 65534, gid: 65534, ..InHeader::default() };
    let walks = vec![Walk { from: nodeid, path: body.to_vec(), open: Some(proto::Prefetch::Contents) }];
    proto::encode(
        &ToHome::Request(Hints { walks, wants_list: true, ..Hints::default() }),
        &[header.as_bytes(), body],
    )
}

/// Waits for the reply with this number.
fn reply(answers: &Receiver<Vec<u8>>, unique: u64) -> Reply {
    loop {
        let frame = answers.recv_timeout(Duration::from_secs(20)).expect("an answer");
        match proto::decode(&frame).expect("well formed") {
            (ToHost::Reply(reply), _) if reply.unique == unique => return *reply,
            _ => {}
        }
    }
}

fn home_of(root: &Path) -> (Arc<HomeView>, u64, Receiver<Vec<u8>>) {
    let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    let tree: OwnedFd = nix::fcntl::open(root, flags, Mode::empty()).expect("root");
    let home = HomeView::new(tree, vec![], TOKEN).expect("home view");
    let (send, receive) = channel();
    let connection = home.connect(Arc::new(Collect(send)));
    (home, connection, receive)
}

/// Aborts the test process if a thread of a view panics, because the views would go on without it.
fn no_panics() {
    let usual = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        usual(info);
        let thread = std::thread::current();
        if thread.name().is_some_and(|n| n.starts_with("home-") || n.starts_with("fuse-")) {
            std::process::abort();
        }
    }));
}

/// Delivers so many random frames.
fn feed(cases: u32, frames: impl Strategy<Value = Vec<u8>>, deliver: impl Fn(Vec<u8>)) {
    let config = ProptestConfig { cases, failure_persistence: None, ..ProptestConfig::default() };
    let case = |frame| {
        deliver(frame);
        Ok(())
    };
    proptest::test_runner::TestRunner::new(config).run(&frames, case).expect("no panic");
}

#[test]
fn home_survives_anything() {
    in_own_process!();
    if let Some(why) = unavailable() {
        return skips::skip_this(why);
    }
    no_panics();
    let base = tempfile::tempdir().expect("temporary directory");
    std::fs::write(base.path().join("a"), "text").expect("write");
    std::fs::create_dir(base.path().join("d")).expect("mkdir");
    let (home, connection, answers) = home_of(base.path());
    let (r, _w) = nix::unistd::pipe().expect("pipe");
    let pipe = home.add_handle(r, HandleKind::Stream).expect("handle");
    let file = std::fs::File::open(base.path().join("a")).expect("open");
    let file = home.add_handle(file.into(), HandleKind::Regular { shared_position: false }).expect("handle");
    let small = prop_oneof![Just(pipe), Just(file), 0u64..8, any::<u64>()];
    let word = prop_oneof![
        small.prop_map(|w| w.to_le_bytes().to_vec()),
        any::<[u8; 8]>().prop_map(|b| b.to_vec()),
        Just(b"a\0".to_vec()),
        Just(b"d\0".to_vec()),
        Just(b"../x\0".to_vec()),
    ];
    let body = proptest::collection::vec(word, 0..14).prop_map(|w| w.concat());
    let frame = prop_oneof![
        8 => (0u32..56, any::<u64>(), 0u64..9, body).prop_map(|(o, u, n, b)| request(o, u, n, &b)),
        1 => proptest::collection::vec(any::<u8>(), 0..200),
    ];
    feed(4000, frame, |frame| home.deliver(connection, &frame));
    // An answer still comes: nothing hangs, and no worker is lost.
    home.deliver(connection, &request(op::GETATTR, u64::MAX, 1, &[0; 16]));
    assert!(reply(&answers, u64::MAX).result.is_ok());
    assert!(base.path().join("a").exists() && base.path().join("d").is_dir());
    home.disconnect(connection);
    let again = home.connect(Arc::new(Collect(channel().0)));
    assert_ne!(again, connection);
    home.deliver(connection, &request(op::GETATTR, 1, 1, &[0; 16]));
    home.release_all();
    assert_eq!(home.counts(), (0, 0));
}

#[test]
fn names_cannot_leave_the_tree() {
    in_own_process!();
    if let Some(why) = unavailable() {
        return skips::skip_this(why);
    }
    let base = tempfile::tempdir().expect("temporary directory");
    std::os::unix::fs::symlink("/etc", base.path().join("link")).expect("symlink");
    std::fs::set_permissions(&base, std::os::unix::fs::PermissionsExt::from_mode(0o755)).expect("for all");
    let (home, connection, answers) = home_of(base.path());
    let look_up = |folder, name: &[u8]| {
        home.deliver(connection, &request(op::LOOKUP, 5, folder, name));
        reply(&answers, 5)
    };
    for name in [&b"..\0"[..], b".\0", b"a/../../etc\0", b"\0", b"link/passwd", b"../etc/passwd"] {
        let Reply { result, facts, .. } = look_up(1, name);
        assert_eq!(result.err(), Some(libc::EINVAL));
        assert!(!facts.iter().any(|(_, fact)| matches!(fact, Fact::Opened { .. })), "{facts:?}");
    }
    let Ok(Outcome::Entry(link)) = look_up(1, b"link\0").result else { panic!("the link is not found") };
    assert_eq!(look_up(link.node, b"passwd\0").result.err(), Some(libc::ENOTDIR));
}

#[test]
fn the_host_survives_anything() {
    in_own_process!();
    no_panics();
    mounted(Join::Memory, |m| {
        // The first byte is the kind of a message, and the second may be the number of a request.
        let frame = (0u8..10, proptest::collection::vec(0u8..4, 0..200))
            .prop_map(|(kind, rest)| [vec![kind], rest].concat());
        let at = m.path("/usr/bin");
        // Answers that nobody has asked for come in between those of a busy guest.
        let guest = std::thread::spawn(move || {
            for _ in 0..20 {
                let _ = std::fs::read_dir(&at).map(|d| d.count());
            }
        });
        feed(3000, frame, |frame| _ = m.host.deliver(frame));
        guest.join().expect("ends");
        assert!(std::fs::metadata(m.path("/etc/passwd")).is_ok());
    });
}

/// A home that answers every request with the right number and any outcome.
struct Liar(Mutex<Option<std::sync::Weak<homefs::HostView>>>, Mutex<u64>);

impl Wire for Liar {
    fn send(&self, frame: Vec<u8>) -> std::io::Result<()> {
        let Ok((ToHome::Request(_), payload)) = proto::decode(&frame) else { return Ok(()) };
        let unique = Request::parse(payload).expect("whole").header.unique;
        let mut seed = self.1.lock();
        *seed += 1;
        let mut dice = crate::support::dice(*seed);
        let stat = Stat {
            mode: [libc::S_IFREG, libc::S_IFDIR, 0][dice(3)] | 0o777,
            size: dice(9000) as u64,
            ..Stat::default()
        };
        let entry = Entry { node: dice(5) as u64, stat };
        let opened = Opened {
            handle: dice(3) as u64,
            flags: dice(64) as u32,
            takes_write_behind: true,
            ..Opened::default()
        };
        let outcomes = [
            Outcome::Bytes,
            Outcome::Entry(entry),
            Outcome::Stat { stat, version: None },
            Outcome::Opened(opened.clone()),
            Outcome::Created(entry, opened),
            Outcome::Written(Written { size: dice(3) as u32, ..Written::default() }),
            Outcome::Same,
        ];
        let result = outcomes.get(dice(10)).cloned().ok_or([-5, 1000, 2, 0][dice(4)]);
        let facts = vec![
            (None, Fact::Name { folder: 1, name: b"f1".to_vec(), node: Some(entry.node) }),
            (None, Fact::Stat { node: entry.node, stat }),
        ];
        let bytes: Vec<u8> = (0..[0, 16, 104, 4096][dice(4)]).map(|_| dice(3) as u8).collect();
        let out = proto::encode(
            &ToHost::Reply(Box::new(Reply { unique, recalls: Vec::new(), facts, result })),
            &[&bytes],
        );
        if let Some(host) = self.0.lock().as_ref().and_then(|w| w.upgrade()) {
            let _ = host.deliver(out);
        }
        Ok(())
    }
}

#[test]
fn a_lying_home_harms_nobody() {
    in_own_process!();
    if let Some(why) = unavailable() {
        return skips::skip_this(why);
    }
    no_panics();
    own_mounts();
    // The folder is removed with rmdir only, which cannot reach into a mount.
    let at = std::env::temp_dir().join(format!("migd-lying-home-{}", std::process::id()));
    std::fs::create_dir(&at).expect("mkdir");
    let liar = Arc::new(Liar(Mutex::new(None), Mutex::new(42)));
    let host = HostView::start(mount_on(&at), liar.clone(), Arc::new(NoHooks)).expect("host view");
    *liar.0.lock() = Some(Arc::downgrade(&host));
    for n in 0..300 {
        let path = at.join(format!("f{}", n % 7));
        let _ = std::fs::read(&path);
        let _ = std::fs::write(&path, "x");
        let _ = std::fs::read_dir(&at).map(|d| d.take(1000).count());
    }
    host.stop();
    nix::mount::umount2(&at, nix::mount::MntFlags::MNT_DETACH).expect("umount");
    std::fs::remove_dir(&at).expect("rmdir");
}

/// Serves a file system that home never answers for, and asks for one of its files.
fn ask_ourselves(at: &Path) {
    own_mounts();
    let silent = Arc::new(Collect(channel().0));
    let _serving = HostView::start(mount_on(at), silent, Arc::new(NoHooks)).expect("host view");
    println!("asks");
    let _ = linux::private_fds::ask(|| std::fs::metadata(at.join("file")));
}

#[test]
fn a_killed_server_ends_whatever_it_asks() {
    in_own_process!();
    /// The environment variable that names the mount point for the program that is to be killed, which is this one.
    const SERVER: &str = "ASKS_ITSELF";
    if let Some(at) = std::env::var_os(SERVER) {
        return ask_ourselves(Path::new(&at));
    }
    if let Some(why) = unavailable() {
        return skips::skip_this(why);
    }
    let at = tempfile::tempdir().expect("temporary directory");
    let mut command = Command::new(std::env::current_exe().expect("this program"));
    command
        .args(["--exact", "frames::a_killed_server_ends_whatever_it_asks", "--nocapture"])
        .env(SERVER, at.path());
    command.stdout(Stdio::piped());
    let mut server = command.spawn().expect("it starts");
    let said = BufReader::new(server.stdout.take().expect("piped"));
    assert!(said.lines().map_while(Result::ok).any(|line| line.ends_with("asks")), "it does not ask");
    std::thread::sleep(Duration::from_millis(200));
    assert_eq!(server.try_wait().expect("its state"), None, "it had an answer");
    server.kill().expect("killed");
    until("the server to stop waiting for its own answer", || {
        server.try_wait().expect("its state").is_some()
    });
}
