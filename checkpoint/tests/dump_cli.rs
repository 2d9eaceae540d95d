//! `migckpt dump`, `inspect` and `verify`, as a user types them.

mod common;

use common::victim::Victim;
use common::wait::until;
use linux::wait::kill;
use std::fs;
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};

const COUNTER: &str = "import signal\nsignal.signal(signal.SIGUSR1, lambda *a: None)\n\
                       x = bytearray(b'abc' * 1000000); tell('ready')\nn = 0\n\
                       while True: n += 1; tell(n); time.sleep(0.01)\n";

fn migckpt(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_migckpt")).args(arguments).stdin(Stdio::null()).output().expect("runs")
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

#[track_caller]
fn done(output: &Output) -> String {
    assert!(output.status.success(), "{}", text(&output.stderr));
    text(&output.stdout)
}

#[track_caller]
fn failed(output: &Output, code: i32, why: &str) {
    let errors = text(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{errors}");
    assert!(errors.contains(why), "{errors}");
    assert!(errors.contains("why:") && errors.contains("next:"), "{errors}");
}

/// Checks that [`COUNTER`] goes on without a gap. `round`: the number of earlier checks.
#[track_caller]
fn counts_on(victim: &Victim, round: usize) {
    (1..30).for_each(|n| assert_eq!(victim.line(), (n + round * 29).to_string()));
}

fn path(place: &Path) -> &str {
    place.to_str().expect("a path")
}

#[test]
fn leaves_it_running_and_tells_what_it_did() {
    let victim = Victim::ready(COUNTER);
    let place = tempfile::tempdir().expect("a directory");
    let image = place.path().join("a/b");
    let pid = victim.pid().to_string();
    let maps = victim.maps();
    for _ in 0..5 {
        let told = done(&migckpt(&["dump", &pid, "--to", path(&image), "--leave-running", "--json"]));
        let told: serde_json::Value = serde_json::from_str(&told).expect("JSON");
        assert_eq!(
            (told["pid"].as_i64(), told["left"].as_str()),
            (Some(victim.pid().into()), Some("running"))
        );
        assert!(told["bytes"].as_u64() > Some(3_000_000));
    }
    assert_eq!(maps, victim.maps());
    assert_eq!(victim.status("TracerPid"), "0");
    counts_on(&victim, 0);
    let file = image.join("process.img");
    assert_eq!(fs::metadata(&file).expect("there").permissions().mode() & 0o777, 0o600);
    let others = fs::read_dir(&image).expect("lists").flatten().map(|entry| entry.file_name());
    let others: Vec<_> = others.filter(|name| name != "process.img" && name != "programs").collect();
    assert!(others.is_empty(), "something was left: {others:?}");
    assert!(done(&migckpt(&["verify", path(&image)])).contains("is whole"));
    let shown: serde_json::Value =
        serde_json::from_str(&done(&migckpt(&["inspect", path(&image), "--json"]))).expect("JSON");
    assert_eq!(shown["pid"].as_i64(), Some(victim.pid().into()));
    assert!(shown["signals_handled"].as_array().expect("a list").contains(&10.into()));
    assert!(done(&migckpt(&["inspect", path(&image)])).contains("threads (1):"));
    assert!(done(&migckpt(&["inspect", "--pid", &pid])).contains("it can be saved"));
}

#[test]
fn ends_it_or_stops_it() {
    use std::os::unix::process::ExitStatusExt;
    let mut victim = Victim::ready(COUNTER);
    let place = tempfile::tempdir().expect("a directory");
    let pid = victim.pid().to_string();
    let output = migckpt(&["dump", &pid, "--to", "-", "--leave-stopped"]);
    assert!(text(&output.stderr).contains("stopped"), "{}", text(&output.stderr));
    victim.wait_for_state('T');
    let file = place.path().join("by-stream");
    fs::write(&file, &output.stdout).expect("writes");
    assert!(done(&migckpt(&["verify", path(&file)])).contains("is whole"));
    let again = place.path().join("again");
    assert!(done(&migckpt(&["dump", &pid, "--to", path(&again)])).contains("ended"));
    assert_eq!(victim.end().signal(), Some(9));
    let shown = done(&migckpt(&["inspect", path(&again)]));
    assert!(shown.contains("stopped    by signal 19"), "{shown}");
}

#[test]
fn refuses_by_name_and_changes_nothing() {
    let ours = std::net::TcpListener::bind("127.0.0.1:0").expect("listens");
    let at = ours.local_addr().expect("its address");
    let victim = Victim::ready(&format!(
        "import socket\nc = socket.create_connection(('127.0.0.1', {}))\n\
         n = socket.socket(16, socket.SOCK_RAW, 0); tell('ready'); time.sleep(60)\n",
        at.port()
    ));
    let place = tempfile::tempdir().expect("a directory");
    let image = place.path().join("image");
    let before = victim.settled();
    let output = migckpt(&["dump", &victim.pid().to_string(), "--to", path(&image)]);
    failed(&output, 4, &format!("established TCP connection to {at}"));
    failed(&output, 4, "a netlink socket");
    assert!(!image.exists());
    assert_eq!(victim.settled(), before);
}

#[test]
fn bad_input_is_a_clear_error() {
    let place = tempfile::tempdir().expect("a directory");
    let here = path(place.path());
    failed(&migckpt(&["dump", "4194304", "--to", here]), 1, "there is no process 4194304");
    failed(&migckpt(&["inspect", here]), 1, "process.img");
    failed(&migckpt(&["verify", "-"]), 1, "damaged");
    for bad in
        [&["dump", "0", "--to", here][..], &["dump", "x", "--to", here], &["dump", "1"], &["frobnicate"], &[]]
    {
        assert_eq!(migckpt(bad).status.code(), Some(2), "{bad:?}");
    }
    let victim = Victim::ready("tell('ready'); time.sleep(60)\n");
    let pid = victim.pid().to_string();
    failed(&migckpt(&["dump", &pid, "--to", "/dev/null/x"]), 1, "Not a directory");
    assert_eq!(victim.status("TracerPid"), "0");
    // The disk is full: the process goes on.
    let full = Command::new(env!("CARGO_BIN_EXE_migckpt"))
        .args(["dump", &pid, "--to", "-"])
        .stdout(fs::OpenOptions::new().write(true).open("/dev/full").expect("opens"))
        .output()
        .expect("runs");
    failed(&full, 1, "No space left on device");
    victim.wait_for_state('S');
    assert_eq!(victim.status("TracerPid"), "0");
}

#[test]
fn damaged_images_are_refused() {
    let victim = Victim::ready("tell('ready'); time.sleep(60)\n");
    let place = tempfile::tempdir().expect("a directory");
    let image = place.path().join("image");
    done(&migckpt(&["dump", &victim.pid().to_string(), "--to", path(&image)]));
    let file = image.join("process.img");
    let whole = fs::read(&file).expect("reads");
    for cut in [0, 1, 31, 32, 100, whole.len() / 2, whole.len() - 1] {
        fs::write(&file, &whole[..cut]).expect("writes");
        failed(&migckpt(&["verify", path(&image)]), 1, "damaged");
    }
    for at in (0..whole.len()).step_by(whole.len() / 13) {
        let mut bytes = whole.clone();
        bytes[at] ^= 0x10;
        fs::write(&file, &bytes).expect("writes");
        failed(&migckpt(&["verify", path(&image)]), 1, "cannot read the image");
    }
    fs::write(&file, &whole).expect("writes");
    done(&migckpt(&["verify", path(&image)]));
}

/// Starts a `migckpt dump` to a pipe that nobody reads. The dump hangs with the process frozen.
fn stuck(victim: &Victim) -> Child {
    let dump = Command::new(env!("CARGO_BIN_EXE_migckpt"))
        .args(["dump", &victim.pid().to_string(), "--to", "-", "--leave-running", "--compress", "off"])
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .expect("starts");
    // The image does not fit into the pipe.
    let pipe = dump.stdout.as_ref().expect("a pipe").as_fd();
    until("pages in the pipe", || linux::socket::queued(pipe, false).expect("counted") >= 32 << 10);
    assert_ne!(victim.status("TracerPid"), "0");
    dump
}

#[test]
fn a_signal_ends_the_dump_and_lets_the_process_go() {
    let victim = Victim::ready(COUNTER);
    let maps = victim.maps();
    let mut dump = stuck(&victim);
    kill(dump.id() as i32, libc::SIGTERM).expect("sends");
    assert_eq!(dump.wait().expect("waits").code(), Some(130));
    assert_eq!(victim.status("TracerPid"), "0");
    assert_eq!(victim.maps(), maps);
    counts_on(&victim, 0);
}

/// The first process of a container can be saved from inside. Nobody there can end it.
#[test]
fn the_first_process_of_a_namespace() {
    let place = tempfile::tempdir().expect("a directory");
    let script = format!(
        "trap 'exit 7' TERM; ({} dump 1 --to {1}/img 2>{1}/said; echo $? >{1}/code; kill -TERM 1) & wait",
        env!("CARGO_BIN_EXE_migckpt"),
        place.path().display()
    );
    let mut command = Command::new("unshare");
    command.args(["-mpf", "--kill-child", "--mount-proc", "bash", "-c", &script]).stdin(Stdio::null());
    let status = command.status().expect("runs");
    let read = |name: &str| std::fs::read_to_string(place.path().join(name)).unwrap_or_default();
    assert_eq!((status.code(), read("code").as_str()), (Some(7), "4\n"), "{}", read("said"));
    assert!(read("said").contains("--leave-running"), "{}", read("said"));
}

/// Kills both processes of a dump, as a killer of large programs would do it: nobody is left to let the process go.
fn kill_all(mut dump: Child, victim: &Victim) {
    let tracer: i32 = victim.status("TracerPid").parse().expect("a number");
    kill(dump.id() as i32, libc::SIGSTOP).expect("stops");
    kill(tracer, libc::SIGKILL).expect("kills");
    dump.kill().expect("kills");
    dump.wait().expect("waits");
    until("the end of its tracer", || victim.status("TracerPid") == "0");
}

/// A dump consists of two processes. If one of them is killed, the other one lets the process go.
#[test]
fn a_dump_that_is_killed_lets_the_process_go() {
    let victim = Victim::ready(COUNTER);
    let maps = victim.maps();
    for (round, is_worker) in [false, true, false, true].into_iter().enumerate() {
        let mut dump = stuck(&victim);
        let tracer: i32 = victim.status("TracerPid").parse().expect("a number");
        let which = if is_worker { tracer } else { dump.id() as i32 };
        kill(which, libc::SIGKILL).expect("kills");
        dump.wait().expect("waits");
        until("the process to be let go", || victim.status("TracerPid") == "0" && victim.maps() == maps);
        counts_on(&victim, round);
    }
}

#[test]
fn a_killed_dump_is_made_good() {
    let victim = Victim::ready(COUNTER);
    let maps = victim.maps();
    for round in 0..3 {
        kill_all(stuck(&victim), &victim);
        assert_ne!(victim.maps(), maps);
        assert!(done(&migckpt(&["recover", &victim.pid().to_string()])).contains("goes on where it was"));
        assert_eq!(victim.maps(), maps);
        counts_on(&victim, round);
    }
    // The next dump recovers the process by itself.
    kill_all(stuck(&victim), &victim);
    let place = tempfile::tempdir().expect("a directory");
    done(&migckpt(&["dump", &victim.pid().to_string(), "--to", path(place.path()), "--leave-running"]));
    assert_eq!(victim.maps(), maps);
    assert!(done(&migckpt(&["recover", &victim.pid().to_string()])).contains("needs nothing"));
}
