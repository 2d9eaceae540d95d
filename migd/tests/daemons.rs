//! Several daemons on the loopback interface, each with its own folders, driven over their sockets.

#[path = "daemons/joining.rs"]
mod joining;
#[path = "daemons/members.rs"]
mod members;
#[path = "daemons/settings.rs"]
mod settings;
#[path = "daemons/state_folder.rs"]
mod state_folder;
#[path = "daemons/watching.rs"]
mod watching;

use api::client::Client;
use api::{ErrorKind, JobSpec, MigrateRequest, NodeSwitch, Request, Response, Snapshot};
use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};

/// Longest wait for anything that has to come.
const LIMIT: Duration = Duration::from_mins(1);

struct Node {
    daemon: Child,
    folder: PathBuf,
    port: u16,
}

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.daemon.kill();
        let _ = self.daemon.wait();
    }
}

/// A port that no other test gets, and that lies below those which the kernel gives to clients.
fn free_port() -> u16 {
    static TAKEN: AtomicU16 = AtomicU16::new(0);
    let first = 10_000 + (std::process::id() % 100) as u16 * 200;
    let mut ports = std::iter::repeat_with(|| first + TAKEN.fetch_add(1, Ordering::Relaxed));
    ports.find(|&port| TcpListener::bind(("127.0.0.1", port)).is_ok()).expect("a port")
}

impl Node {
    fn start(root: &Path, name: &str, port: u16, key: &Path, join: Option<u16>) -> Node {
        let join = join.map(|port| format!("--join=127.0.0.1:{port}"));
        let more: Vec<&str> = ["--speed=10000"].into_iter().chain(join.as_deref()).collect();
        Node::start_with(root, name, port, key, &more)
    }

    fn start_with(root: &Path, name: &str, port: u16, key: &Path, more: &[&str]) -> Node {
        let folder = root.join(name);
        fs::create_dir_all(&folder).expect("a folder");
        let log = File::options().create(true).append(true).open(folder.join("log")).expect("a log");
        let mut command = Command::new(env!("CARGO_BIN_EXE_migd"));
        command
            .args(["--name", name, "--listen", &format!("127.0.0.1:{port}")])
            .arg("--socket")
            .arg(folder.join("sock"))
            .arg("--state-dir")
            .arg(folder.join("state"))
            .arg("--run-dir")
            .arg(folder.join("run"))
            .arg("--key")
            .arg(key)
            .args(["--stop-deadline-secs", "2"])
            .args(more)
            .stdin(Stdio::null())
            .stderr(log);
        Node { daemon: command.spawn().expect("starts"), folder, port }
    }

    fn client(&self) -> Client {
        let deadline = Instant::now() + LIMIT;
        loop {
            match Client::connect(Some(&self.folder.join("sock"))) {
                Ok(client) => return client,
                Err(error) if Instant::now() > deadline => panic!("{error}: {}", self.log()),
                Err(_) => std::thread::sleep(Duration::from_millis(20)),
            }
        }
    }

    fn snapshot(&self) -> Snapshot {
        match self.client().call(&Request::Snapshot) {
            Ok(Response::Snapshot(snapshot)) => snapshot,
            other => panic!("{other:?}: {}", self.log()),
        }
    }

    fn log(&self) -> String {
        fs::read_to_string(self.folder.join("log")).unwrap_or_default()
    }

    /// Waits until the daemon has ended with an error, and returns its log.
    fn refused(mut self) -> String {
        assert!(!self.daemon.wait().expect("ends").success(), "{}", self.log());
        self.log()
    }

    /// Stops the daemon, which must end well.
    fn stop(mut self) {
        self.signal(nix::sys::signal::SIGTERM);
        assert!(self.daemon.wait().expect("ends").success(), "{}", self.log());
    }

    fn signal(&self, signal: nix::sys::signal::Signal) {
        nix::sys::signal::kill(nix::unistd::Pid::from_raw(self.daemon.id() as i32), signal)
            .expect("signalled");
    }

    /// The findings of `mosctl doctor` in the checks of this name.
    fn doctor(&self, name: &str) -> Vec<String> {
        match self.client().call(&Request::Doctor) {
            Ok(Response::Doctor { checks }) => {
                checks.into_iter().filter(|check| check.name == name).map(|check| check.found).collect()
            }
            other => panic!("{other:?}: {}", self.log()),
        }
    }

    /// Names of the nodes in this state.
    fn nodes(&self, state: &str) -> Vec<String> {
        self.snapshot().nodes.into_iter().filter(|node| node.state == state).map(|node| node.name).collect()
    }

    fn wait_for(&self, state: &str, names: &[&str]) {
        self.sees_within(LIMIT, state, names);
    }

    fn sees_within(&self, limit: Duration, state: &str, names: &[&str]) {
        let deadline = Instant::now() + limit;
        while self.nodes(state) != names {
            assert!(Instant::now() < deadline, "{:?} are not {names:?}: {}", self.nodes(state), self.log());
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// The file of a running job that has this text.
    fn saved_job_with(&self, text: &str) -> Option<String> {
        let files = fs::read_dir(self.folder.join("state/running")).ok()?.flatten();
        files.flat_map(|file| fs::read_to_string(file.path())).find(|saved| saved.contains(text))
    }
}

fn folder_and_key() -> (tempfile::TempDir, PathBuf) {
    let folder = tempfile::tempdir().expect("a folder");
    let key = folder.path().join("cluster.key");
    cluster_key::create(&key).expect("a key");
    (folder, key)
}

fn move_of(what: &str, to: &str) -> MigrateRequest {
    MigrateRequest {
        what: what.into(),
        to: to.into(),
        dry_run: false,
        manner: Default::default(),
        no_wait: false,
        timeout_ms: None,
        progress: false,
    }
}

/// Looks again and again until `look` finds something.
fn await_some<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + LIMIT;
    loop {
        if let Some(found) = look() {
            return found;
        }
        assert!(Instant::now() < deadline, "{what} has not come");
        std::thread::sleep(Duration::from_millis(100));
    }
}

#[test]
fn three_nodes_meet_lose_one_and_meet_again() {
    let (folder, key) = folder_and_key();
    let root = folder.path();
    let ports = [free_port(), free_port(), free_port()];
    let one = Node::start(root, "n1", ports[0], &key, None);
    let two = Node::start(root, "n2", ports[1], &key, Some(ports[0]));
    let three = Node::start(root, "n3", ports[2], &key, Some(ports[0]));
    for node in [&one, &two, &three] {
        node.wait_for("up", &["n1", "n2", "n3"]);
    }
    // The nodes tell their load as well.
    await_some("each load", || one.snapshot().nodes.iter().all(|node| node.cpus > 0.0).then_some(()));
    assert_eq!(one.snapshot().nodes.iter().map(|node| node.number).collect::<Vec<_>>(), [1, 2, 3]);

    // One node is killed. The others see that, and a move to it is refused by its name.
    let port = three.port;
    drop(three);
    one.wait_for("down", &["n3"]);
    let mut sleeper = Command::new("sleep").arg("60").spawn().expect("sleeps");
    let pid = sleeper.id();
    let migrate = |to: &str| {
        let request = MigrateRequest { timeout_ms: Some(5000), ..move_of(&pid.to_string(), to) };
        one.client().call(&Request::Migrate(request)).expect_err("refused")
    };
    assert_eq!(migrate("n3").kind, ErrorKind::NodeDown);
    assert_eq!(migrate("n9").kind, ErrorKind::Failed);
    sleeper.kill().expect("killed");
    sleeper.wait().expect("gone");
    assert_eq!(migrate("n2").kind, ErrorKind::Failed, "a dead process");

    // The killed node comes back without a seed. It knows the others from its last life.
    let three = Node::start(root, "n3", port, &key, None);
    for node in [&one, &two, &three] {
        node.wait_for("up", &["n1", "n2", "n3"]);
    }
    // A node that stops says good-bye.
    two.stop();
    one.sees_within(Duration::from_secs(5), "down", &["n2"]);
}

#[test]
fn strangers_get_nothing() {
    let (folder, key) = folder_and_key();
    let other_key = folder.path().join("other.key");
    cluster_key::create(&other_key).expect("a key");
    let one = Node::start(folder.path(), "n1", free_port(), &key, None);
    let stranger = Node::start(folder.path(), "n2", free_port(), &other_key, Some(one.port));
    one.client();
    stranger.client();

    let answer_to = |bytes: &[u8]| {
        let mut stream = TcpStream::connect(("127.0.0.1", one.port)).expect("connects");
        stream.set_read_timeout(Some(Duration::from_secs(10))).expect("set");
        stream.write_all(bytes).expect("written");
        let mut answer = Vec::new();
        let _ = stream.read_to_end(&mut answer);
        answer
    };
    assert_eq!(answer_to(b"GET / HTTP/1.1\r\nHost: migd\r\n\r\n"), b"");
    let mut session = b"migd/1\x01\0".to_vec();
    session.extend([7; 16]);
    assert_eq!(answer_to(&session), b"", "a session that nobody announced");
    assert_eq!(answer_to(&b"migd/1\x01"[..]), b"", "half a preamble");
    let mut peer = b"migd/1\0\0".to_vec();
    peer.extend([0; 16]);
    peer.extend(b"mgP1 in the clear, without TLS, for a while");
    let alert = answer_to(&peer);
    assert!(alert.len() < 16, "at most a TLS alert: {alert:?}");

    // Both nodes say why they do not meet.
    for node in [&one, &stranger] {
        await_some("the reason", || {
            node.doctor("cluster key of others").into_iter().find(|found| found.contains("another"))
        });
    }
    assert_eq!(one.nodes("up"), ["n1"]);
    assert_eq!(stranger.nodes("up"), ["n2"]);
}

#[test]
fn jobs_are_known_and_survive_the_daemon() {
    let (folder, key) = folder_and_key();
    let port = free_port();
    let node = Node::start(folder.path(), "n1", port, &key, None);
    let mut client = node.client();
    let spec =
        JobSpec { name: Some("nap".into()), command: vec!["nap".into()], locked: true, ..JobSpec::default() };
    let registered = client.call(&Request::Register(Box::new(spec))).expect("registered");
    std::assert_matches!(registered, Response::Registered { job: 1, .. });
    let mut sleeper = Command::new("sleep").arg("60").spawn().expect("sleeps");
    let own = std::process::id() as i32;
    let child = sleeper.id() as i32;
    let known = |node: &Node, pid: i32| node.snapshot().processes.into_iter().find(|p| p.pid == pid);
    await_some("the child", || known(&node, child));
    let process = known(&node, own).expect("we are a job");
    assert_eq!((process.job.as_str(), process.home.as_str(), process.node.as_str()), ("nap", "n1", "n1"));
    assert!(process.locked);
    client.call(&Request::Unpin { what: own.to_string() }).expect("unpinned");
    assert!(!known(&node, own).expect("there").locked);

    // A process at home can be moved home, which changes nothing. A word that names no process is an error.
    let request = |what: &str| Request::Migrate(MigrateRequest { progress: true, ..move_of(what, "home") });
    std::assert_matches!(client.call(&request(&child.to_string())), Ok(Response::Migrated { .. }));
    assert_eq!(client.call(&request("job:nix")).expect_err("unknown").kind, ErrorKind::Failed);
    assert_eq!(client.call(&request("x")).expect_err("no PID").kind, ErrorKind::Usage);
    client.call(&Request::NodeSwitch { switch: NodeSwitch::Block }).expect("root may");
    assert!(node.snapshot().nodes[0].blocked);
    let Ok(Response::Doctor { checks }) = client.call(&Request::Doctor) else { panic!("no doctor") };
    assert!(checks.len() > 8 && checks.iter().any(|check| check.name == "cluster key"));

    // After a crash, the jobs are known again, and the process is the same.
    await_some("the note of the child", || node.saved_job_with(&format!("\"pid\": {child},")));
    drop(node);
    let node = Node::start(folder.path(), "n1", port, &key, None);
    let process = known(&node, child).expect("known again");
    assert_eq!(process.job, "nap");
    sleeper.kill().expect("killed");
    sleeper.wait().expect("gone");
    await_some("its end", || known(&node, child).is_none().then_some(()));
}

#[test]
fn what_a_script_leaves_in_the_background_is_the_jobs() {
    let (folder, key) = folder_and_key();
    let node = Node::start(folder.path(), "n1", free_port(), &key, None);
    let mut client = node.client();
    let spec = |name: &str| JobSpec { name: Some(name.into()), ..JobSpec::default() };
    client.call(&Request::Register(Box::new(spec("solver")))).expect("registered");
    // The shell has ended before anybody could look, and its child has another parent then.
    let script = "sleep 60 >/dev/null 2>&1 </dev/null & echo $!";
    let output = Command::new("sh").args(["-c", script]).output().expect("sh runs");
    let pid: i32 = String::from_utf8_lossy(&output.stdout).trim().parse().expect("a PID");
    if node.doctor("processes of jobs").iter().any(|found| found.contains("followed")) {
        let find = || node.snapshot().processes.into_iter().find(|process| process.pid == pid);
        assert_eq!(await_some("the sleeper", find).job, "solver");
    } else {
        skips::skip_this(&node.doctor("processes of jobs").join("; "));
    }
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::SIGKILL).expect("killed");
    // A process that has ended is not shown as running, however fresh the last look is.
    let lives = || fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z "));
    await_some("its end", || (!lives()).then_some(()));
    assert!(node.snapshot().processes.iter().all(|process| process.pid != pid));

    // A job that wants what no node has is refused before anything is started. So is a name that nobody can type.
    for (spec, wanted) in [
        (
            JobSpec { any_of: vec!["n1".into(), "n2x".into()], ..JobSpec::default() },
            "neither a node nor a class",
        ),
        (JobSpec { mem_bytes: Some(1 << 50), ..JobSpec::default() }, "MiB of memory"),
        (spec(&"x".repeat(100)), "no name for a job"),
        (spec(&"x".repeat(1 << 20)), "bytes"),
    ] {
        let error = client.call(&Request::Register(Box::new(spec))).expect_err("refused");
        assert!(error.why.contains(wanted), "{error:?}");
    }
    let long = JobSpec { command: vec!["x".repeat(100); 20_000], ..JobSpec::default() };
    client.call(&Request::Register(Box::new(long))).expect("a long command line is no fault");
    let saved = await_some("the saved job", || node.saved_job_with("xxx"));
    assert!(saved.len() < 20_000, "{} bytes", saved.len());
}

#[test]
fn a_second_daemon_and_a_bad_key_are_refused() {
    let (folder, key) = folder_and_key();
    let node = Node::start(folder.path(), "n1", free_port(), &key, None);
    node.client();
    let said = Node::start(folder.path(), "n1", free_port(), &key, None).refused();
    assert!(said.contains("another migd"), "{said}");
    let said = Node::start(folder.path(), "n3", free_port(), &folder.path().join("none"), None).refused();
    assert!(said.contains("mosctl cluster init"), "{said}");
}
