//! A new node gets the cluster key for a token, with the commands that an administrator types.

use super::{Node, await_some, free_port};
use mock_daemon::{assert_three_parts, err, out};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

/// A machine: a folder with settings that keep everything in it.
struct Machine {
    root: PathBuf,
    name: &'static str,
    port: u16,
}

impl Machine {
    fn new(root: &Path, name: &'static str) -> Machine {
        let machine = Machine { root: root.into(), name, port: free_port() };
        let [key, state, run, socket] =
            ["cluster.key", "state", "run", "sock"].map(|file| machine.file(file));
        let settings = format!(
            "name = '{name}'\nlisten = '127.0.0.1:{}'\nspeed = 10000\n\
             key = {key:?}\nstate_dir = {state:?}\nrun_dir = {run:?}\nsocket = {socket:?}\n",
            machine.port
        );
        fs::create_dir_all(root.join(name)).expect("a folder");
        fs::write(machine.file("migd.toml"), settings).expect("written");
        machine
    }

    fn file(&self, name: &str) -> PathBuf {
        self.root.join(self.name).join(name)
    }

    /// Runs a line that begins with `mosctl`.
    fn run(&self, line: &str) -> Output {
        let mut command = Command::new(env!("CARGO_BIN_EXE_mosctl"));
        command.args(line.split_whitespace().skip(1)).arg("--config").arg(self.file("migd.toml"));
        command.output().expect("runs")
    }

    /// Runs a line, and returns the line that it prints for the next machine.
    fn invite(&self, line: &str) -> String {
        self.does(line).lines().find(|line| line.contains("--token")).expect("a line to type").to_string()
    }

    /// Runs a line that must succeed, and returns its output.
    fn does(&self, line: &str) -> String {
        let output = self.run(line);
        assert!(output.status.success(), "{}", err(&output));
        out(&output)
    }

    fn is_refused(&self, line: &str, code: i32, why: &str) {
        let key = fs::read(self.file("cluster.key")).ok();
        let output = self.run(line);
        assert_three_parts(&output, "mosctl");
        assert!(output.status.code() == Some(code) && err(&output).contains(why), "{output:?}");
        assert_eq!(fs::read(self.file("cluster.key")).ok(), key, "a refusal changes nothing");
    }

    fn start(&self) -> Node {
        let node = Node::start(&self.root, self.name, self.port, &self.file("cluster.key"), None);
        node.client();
        node
    }
}

/// The line with another character at `from_end`.
fn mistyped(line: &str, from_end: usize) -> String {
    let (before, after) = line.split_at(line.len() - from_end);
    format!("{before}{}{}", if after.starts_with('0') { '1' } else { '0' }, &after[1..])
}

#[test]
fn the_printed_line_makes_a_member_who_can_invite_and_leave() {
    let folder = tempfile::tempdir().expect("a folder");
    let [one, two, three] = ["n1", "n2", "n3"].map(|name| Machine::new(folder.path(), name));
    let line = one.invite("mosctl cluster init");
    two.is_refused(&line, 5, "cannot be reached");
    let first = one.start();
    two.does(&line);
    // The same line on the same machine changes nothing, and is no mistake.
    two.does(&line);
    assert_eq!(fs::metadata(two.file("cluster.key")).expect("installed").mode() & 0o777, 0o600);
    let mut second = two.start();
    three.does(&two.invite("mosctl cluster token"));
    let third = three.start();
    for node in [&first, &second, &third] {
        node.wait_for("up", &["n1", "n2", "n3"]);
    }
    let secret = line.rsplit('.').next().expect("a secret");
    assert!(!first.log().contains(secret), "{}", first.log());

    two.is_refused("mosctl cluster leave", 1, "its daemon runs");
    second.signal(nix::sys::signal::SIGTERM);
    second.daemon.wait().expect("ends");
    two.does("mosctl cluster leave");
    assert!(!two.file("cluster.key").exists() && !two.file("state/tokens").exists());
    two.is_refused("mosctl cluster token", 1, "no cluster key");

    // The third node has the second as its seed, and as a member that it has seen.
    three.is_refused("mosctl cluster forget n1", 3, "it is up");
    let complains = || third.doctor("members").concat().contains(&format!(":{} cannot be reached", two.port));
    third.wait_for("down", &["n2"]);
    await_some("the complaint", || complains().then_some(()));
    three.does("mosctl cluster forget n2");
    three.is_refused("mosctl cluster forget n2", 1, "remembers no member");
    await_some("the end of the complaint", || (!complains()).then_some(()));
    let remembered = |file| fs::read_to_string(three.file(file)).expect("there");
    assert_eq!(remembered("state/seeds"), "");
    assert!(
        remembered("state/members.json").contains("n1") && !remembered("state/members.json").contains("n2")
    );
    two.does(&three.invite("mosctl cluster token"));
}

#[test]
fn wrong_used_expired_and_revoked_tokens_are_refused() {
    let folder = tempfile::tempdir().expect("a folder");
    let [one, two, three, other] = ["n1", "n2", "n3", "other"].map(|name| Machine::new(folder.path(), name));
    let line = one.invite("mosctl cluster init");
    let (expired, foreign) =
        (one.invite("mosctl cluster token --valid-for 1ms"), other.invite("mosctl cluster init"));
    let first = one.start();
    two.is_refused(&line[..line.len() - 1], 2, "two groups of 24");
    two.is_refused(&mistyped(&line, 1), 3, "does not know this token");
    two.is_refused(&mistyped(&line, 30), 3, "not of the token's cluster");
    two.is_refused(
        &foreign.replace(&format!(":{} ", other.port), &format!(":{} ", one.port)),
        3,
        "not of the",
    );
    two.is_refused(&expired, 3, "expired");
    other.is_refused(&line, 1, "the key of another cluster");
    one.is_refused("mosctl cluster token --valid-for 2d", 2, "a day at most");
    // None of that has spent the token.
    two.does(&line);
    drop(first);
    let _first = one.start();
    three.is_refused(&line, 3, "used already");
    let revoked = one.invite("mosctl cluster token");
    one.does("mosctl cluster token --revoke");
    three.is_refused(&revoked, 3, "does not know this token");
}

#[test]
fn the_service_manager_hears_that_the_daemon_is_ready_and_alive() {
    let folder = tempfile::tempdir().expect("a folder");
    let one = Machine::new(folder.path(), "n1");
    let mut migd = Command::new(env!("CARGO_BIN_EXE_migd"));
    migd.arg("--config").arg(one.file("migd.toml"));
    let keyless = migd.output().expect("runs");
    assert_three_parts(&keyless, "migd");
    assert!(err(&keyless).contains("next: `mosctl cluster init`"), "{}", err(&keyless));

    one.invite("mosctl cluster init");
    let manager = UnixDatagram::bind(one.file("notify")).expect("bound");
    manager.set_nonblocking(true).expect("set");
    migd.env("NOTIFY_SOCKET", one.file("notify")).env("WATCHDOG_USEC", "400000").stderr(Stdio::null());
    let _node = Node { daemon: migd.spawn().expect("starts"), folder: one.file(""), port: one.port };
    let (mut heard, mut bytes) = (Vec::new(), [0; 64]);
    await_some("the daemon's signs of life", || {
        while let Ok(length) = manager.recv(&mut bytes) {
            heard.push(String::from_utf8_lossy(&bytes[..length]).into_owned());
        }
        let count = |what: &str| heard.iter().filter(|said| *said == what).count();
        (count("READY=1") == 1 && count("WATCHDOG=1") >= 3).then_some(())
    });
}
