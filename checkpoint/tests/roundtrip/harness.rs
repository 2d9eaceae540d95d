//! Starts, saves, restores and waits, with deadlines, and leaves nothing behind.

use crate::common::own_pids;
use crate::common::wait::{await_state, comes_true, exists, tracer, until};
use checkpoint::image::ProcessImage;
use checkpoint::image::objects::ObjectImage;
use checkpoint::image::stream::{Compress, Item, Options, StreamReader, StreamWriter};
use linux::wait::kill;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
pub use skips::skip_this;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::OnceLock;

/// Folders in which programs are looked for.
pub const PROGRAMS: &str = "/usr/bin:/bin";

/// The environment variable that names a victim which is built already.
const VICTIM: &str = "CHECKPOINT_TEST_VICTIM";

/// Whether the test is to go on. `false`: it lacks root, or has passed in a PID namespace of its own ([`own_pids`]).
pub fn can_run() -> bool {
    is_root() && own_pids::enter(|command| _ = command.env(VICTIM, victim()))
}

/// Whether the test has root. Records a test that has not.
pub fn is_root() -> bool {
    let root = nix::unistd::geteuid().is_root();
    if !root {
        skip_this("needs root (PIDs of one's choice, ptrace)");
    }
    root
}

/// Whether a program is installed. Records the test as skipped if it is not.
pub fn installed(program: &str) -> bool {
    let found = PROGRAMS.split(':').any(|dir| Path::new(dir).join(program).exists());
    if !found {
        skip_this(&format!("{program} is not installed"));
    }
    found
}

/// Gives this thread, and the processes that it starts, terminals of its own. Terminals are restored under their old
/// numbers, but the kernel gives out the lowest free one: another test, or somebody who opens a window, would have
/// taken the number by then. Does nothing without root: such a test is skipped (`can_run`).
pub fn own_terminals() {
    if !nix::unistd::geteuid().is_root() {
        return;
    }
    let mounted =
        |from: Option<&str>, at: &str, kind: Option<&str>, flags: MsFlags, options: Option<&str>| {
            mount(from, at, kind, flags, options).unwrap_or_else(|errno| panic!("mounting at {at}: {errno}"));
        };
    unshare(CloneFlags::CLONE_NEWNS).expect("a mount namespace of its own");
    mounted(None, "/", None, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None);
    mounted(Some("devpts"), "/dev/pts", Some("devpts"), MsFlags::empty(), Some("mode=600,ptmxmode=666"));
    mounted(Some("/dev/pts/ptmx"), "/dev/ptmx", None, MsFlags::MS_BIND, None);
}

/// Gives this thread, and the processes that it starts, a network of its own, with an address that can be taken away.
pub fn own_network() {
    unshare(CloneFlags::CLONE_NEWNET).expect("a network namespace of its own");
    for arguments in ["link set lo up", "address add 10.77.0.1/32 dev lo"] {
        let done = Command::new("ip").args(arguments.split(' ')).status().expect("runs");
        assert!(done.success(), "ip {arguments}");
    }
}

pub fn migckpt() -> Command {
    Command::new(env!("CARGO_BIN_EXE_migckpt"))
}

/// The victim program, an example that cargo builds with the tests of the whole workspace.
pub fn victim() -> &'static Path {
    static PROGRAM: OnceLock<PathBuf> = OnceLock::new();
    PROGRAM.get_or_init(|| {
        let beside = || Path::new(env!("CARGO_BIN_EXE_migckpt")).with_file_name("examples/victim");
        let program = std::env::var_os(VICTIM).map_or_else(beside, PathBuf::from);
        assert!(program.exists(), "the victim is not built: use tests/run");
        program
    })
}

/// The directory of a test, writable for everybody.
pub struct Case {
    pub dir: tempfile::TempDir,
}

/// A child that is killed with the test, together with its descendants.
pub struct Running(pub Child);

impl Drop for Running {
    fn drop(&mut self) {
        if let Ok(None) = self.0.try_wait() {
            // The descendants of `migckpt restore` are the restored process and its children.
            for pid in descendants(self.pid()) {
                let _ = kill(pid, libc::SIGKILL);
            }
        }
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The processes below one, parents first.
pub fn descendants(pid: i32) -> Vec<i32> {
    let mut found = vec![pid];
    let mut next = 0;
    while let Some(pid) = found.get(next) {
        for task in fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten() {
            let children = fs::read_to_string(task.path().join("children")).unwrap_or_default();
            found.extend(children.split_ascii_whitespace().filter_map(|word| word.parse::<i32>().ok()));
        }
        next += 1;
    }
    found.split_off(1)
}

impl Running {
    pub fn pid(&self) -> i32 {
        self.0.id() as i32
    }

    /// Waits for the end of the process.
    pub fn end(&mut self) -> ExitStatus {
        let has_ended = comes_true(|| self.0.try_wait().expect("waits").is_some());
        assert!(has_ended, "process {} does not end; {}", self.pid(), doing(&descendants(self.pid())));
        self.0.wait().expect("has ended")
    }
}

/// System calls and states of processes, for the reader of a failure.
fn doing(pids: &[i32]) -> String {
    let mut text = String::new();
    for pid in pids {
        for task in fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten() {
            let task = task.path();
            let of = |file: &str| fs::read_to_string(task.join(file)).unwrap_or_default().trim().to_string();
            let status = of("status");
            let line = |key: &str| status.lines().find(|line| line.starts_with(key)).unwrap_or_default();
            text += &format!(
                "\n{pid} {} {} {} {} call {} in {}",
                task.display(),
                of("comm"),
                line("State"),
                line("SigPnd"),
                of("syscall"),
                of("wchan")
            );
        }
    }
    text
}

impl Case {
    pub fn new() -> Case {
        use std::os::unix::fs::PermissionsExt;
        let dir = tempfile::tempdir().expect("a directory");
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o777)).expect("for everybody");
        Case { dir }
    }

    /// The directory of a test that is to go on ([`can_run`]).
    pub fn begin() -> Option<Case> {
        can_run().then(Case::new)
    }

    /// Like [`Case::begin`], for a test that needs a program.
    pub fn needing(program: &str) -> Option<Case> {
        (can_run() && installed(program)).then(Case::new)
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Starts a program with nothing but the standard streams open. Its output goes to the file `out`.
    pub fn start(&self, program: &str, arguments: &[&str]) -> Running {
        let out = File::create(self.path("out")).expect("the output's file");
        let mut command = Command::new(victim());
        command.arg("exec").arg(program).args(arguments);
        // PATH leads to the programs themselves: a shim of a version manager is a shell script with children.
        command.env("PATH", PROGRAMS).current_dir(self.dir.path()).stdin(Stdio::null());
        // Python warns of a fork beside threads since version 3.12.
        command.env("PYTHONWARNINGS", "ignore::DeprecationWarning");
        command.stdout(out.try_clone().expect("a copy")).stderr(out);
        let running = Running(command.spawn().expect("starts"));
        // Until the program itself has taken over, the process has the descriptors that this one was started with.
        let exe = format!("/proc/{}/exe", running.pid());
        if Path::new(program) != victim() {
            until("the program", || !fs::read_link(&exe).is_ok_and(|exe| exe == victim()));
        }
        running
    }

    /// Starts a program, and waits until it sleeps.
    pub fn start_asleep(&self, program: &str, arguments: &[&str]) -> Running {
        let running = self.start(program, arguments);
        await_state(running.pid(), 'S');
        running
    }

    /// Starts a program, and waits until it has made the file `ready`.
    pub fn start_ready(&self, program: &str, arguments: &[&str]) -> Running {
        let running = self.start(program, arguments);
        self.await_ready(running.pid());
        running
    }

    /// Starts a case of the [`victim`], and waits until it is prepared.
    pub fn start_victim(&self, name: &str) -> Running {
        let dir = self.dir.path().to_str().expect("UTF-8");
        self.start_ready(victim().to_str().expect("UTF-8"), &[name, dir])
    }

    /// Starts a case of the [`victim`], and saves it to `img`. Returns its PID.
    pub fn saved_victim(&self, name: &str) -> i32 {
        let mut running = self.start_victim(name);
        self.dump(&mut running);
        running.pid()
    }

    /// Starts a program of its own at `program`. It ends once there is a file `go`, so it cannot end before it is
    /// saved, however busy the machine is.
    pub fn start_until_go(&self, program: &Path) -> Running {
        fs::copy("/bin/sh", program).expect("copies");

        let running =
            self.start(program.to_str().expect("UTF-8"), &["-c", ": >begun; until [ -e go ]; do :; done"]);
        // Before that its linker may still have libraries open.
        self.await_closed("begun", running.pid());
        running
    }

    /// Lets the programs of this test end.
    pub fn go(&self) {
        fs::write(self.path("go"), "").expect("lets it go on");
    }

    /// Runs `migckpt dump` to `img`, with further arguments. Returns its exit status and its errors.
    pub fn try_save(&self, pid: impl ToString, more: &[&str]) -> (Option<i32>, String) {
        outcome(migckpt().args(["dump", &pid.to_string(), "--to"]).arg(self.path("img")).args(more))
    }

    /// Like [`Case::try_save`], which must succeed.
    #[track_caller]
    pub fn save(&self, pid: impl ToString, more: &[&str]) {
        let (code, said) = self.try_save(pid, more);
        assert_eq!(code, Some(0), "dump: {said}");
    }

    /// Like [`Case::try_save`], which must name a blocker with these words.
    #[track_caller]
    pub fn refuses(&self, pid: impl ToString, more: &[&str], words: &str) {
        let (code, said) = self.try_save(pid, more);
        assert!(code == Some(4) && said.contains(words), "no {words:?} with status {code:?}: {said}");
    }

    /// Saves a process to `img`, which ends it.
    pub fn dump(&self, victim: &mut Running) {
        self.save(victim.pid(), &[]);
        assert!(!victim.end().success(), "it has ended before it was saved");
    }

    /// Restores the process from `img`.
    pub fn restore(&self) -> Running {
        let mut command = migckpt();
        command.arg("restore").arg(self.path("img")).stdin(Stdio::null());
        let errors = File::create(self.path("errors")).expect("a file");
        Running(command.stdout(Stdio::null()).stderr(errors).spawn().expect("runs"))
    }

    /// Runs `migckpt restore` of `img` to its end, with further arguments. Returns its exit status and its errors.
    pub fn try_restore(&self, more: &[&str]) -> (Option<i32>, String) {
        outcome(migckpt().arg("restore").arg(self.path("img")).args(more))
    }

    /// Like [`Case::try_restore`], which must end with this status. Returns its errors.
    #[track_caller]
    pub fn restore_ends_with(&self, status: i32, more: &[&str]) -> String {
        let (code, said) = self.try_restore(more);
        assert_eq!(code, Some(status), "restore: {said}");
        said
    }

    /// Tries to restore an image of process `pid`, which must fail with a reason and leave no process. Returns the errors.
    #[track_caller]
    pub fn rejects(&self, image: &str, pid: i32, what: &str) -> String {
        let (code, said) = outcome(migckpt().args(["restore", "--dry-run"]).arg(self.path(image)));
        assert!(matches!(code, Some(1 | 4)), "{what}: {code:?}: {said}");
        assert!(said.contains("why:") && !said.contains("panicked"), "{what}: {said}");
        assert!(!exists(pid), "{what}: a process is left: {said}");
        said
    }

    /// Lets a program go on, which must end well. Returns its output.
    #[track_caller]
    pub fn finish(&self, mut running: Running) -> String {
        self.go();
        let status = running.end();
        assert!(status.success(), "{status}: {}", self.output());
        self.output()
    }

    /// Lets a case of the [`victim`] check itself.
    #[track_caller]
    pub fn passes(&self, running: Running, name: &str) {
        let output = self.finish(running);
        assert!(output.contains(&format!("PASS {name}")), "{output}");
    }

    /// Waits until a process that is being restored has been let go.
    pub fn await_restored(&self, pid: i32) {
        let is_let_go = || {
            let exe = fs::read_link(format!("/proc/{pid}/exe"));
            exe.is_ok_and(|exe| exe != Path::new(env!("CARGO_BIN_EXE_migckpt"))) && tracer(pid) == Some(0)
        };
        assert!(comes_true(is_let_go), "it is not restored: {}", self.output());
    }

    /// Has `change` edit the state of every process in the image `img`.
    pub fn change(&self, change: impl Fn(&mut ProcessImage)) {
        self.rewrite("img", "img", |images| images.iter_mut().for_each(&change));
    }

    /// Writes an image to another folder, with its states as `change` edits them.
    pub fn rewrite(&self, from: &str, to: &str, change: impl Fn(&mut Vec<ProcessImage>)) {
        self.rewrite_with(from, to, change, |_| ());
    }

    /// Writes an image to another folder, with its states as `change` edits them, and its objects as `of_object` does.
    pub fn rewrite_with(
        &self,
        from: &str,
        to: &str,
        change: impl Fn(&mut Vec<ProcessImage>),
        of_object: impl Fn(&mut ObjectImage),
    ) {
        let old = fs::read(self.path(from).join("process.img")).expect("an image");
        let mut reader = StreamReader::new(old.as_slice()).expect("starts");
        let options = Options { compress: Compress::Off };
        let mut writer = StreamWriter::new(Vec::new(), options).expect("starts");
        let mut images = reader.states().expect("states");
        change(&mut images);
        for image in &images {
            writer.state(image).expect("written");
        }
        loop {
            match reader.next().expect("whole") {
                Item::Data { addr, bytes } => writer.data(addr, bytes),
                Item::Zero { addr, len } => writer.zero(addr, len),
                Item::Same { addr, len } => writer.same(addr, len),
                Item::Process(index) => writer.process(index),
                Item::Object(mut object) => {
                    of_object(&mut object);
                    writer.object(&object)
                }
                Item::End => break,
                other => panic!("{other:?} in the image"),
            }
            .expect("written");
        }
        let new = self.path(to).join("process.img");
        fs::write(new, writer.finish().expect("ends").0).expect("written");
    }

    pub fn output(&self) -> String {
        fs::read_to_string(self.path("out")).unwrap_or_default()
            + &fs::read_to_string(self.path("errors")).unwrap_or_default()
    }

    pub fn await_file(&self, name: &str) {
        assert!(comes_true(|| self.path(name).exists()), "there is no {name}: {}", self.output());
    }

    /// Waits until a process or a descendant has made the file `ready`, and has closed it.
    pub fn await_ready(&self, pid: i32) {
        self.await_closed("ready", pid);
    }

    fn await_closed(&self, name: &str, pid: i32) {
        self.await_file(name);
        let has_it = |pid: i32| {
            let mut files = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
            files.any(|file| fs::read_link(file.path()).is_ok_and(|path| path.ends_with(name)))
        };
        until("the file to be closed", || !has_it(pid) && !descendants(pid).into_iter().any(has_it));
    }
}

/// Runs a command to its end. Returns its exit status and its errors.
fn outcome(command: &mut Command) -> (Option<i32>, String) {
    let output = command.stdin(Stdio::null()).output().expect("runs");
    (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
}

/// Runs `migckpt` to its end.
pub fn run(arguments: &[&str]) -> Output {
    migckpt().args(arguments).stdin(Stdio::null()).output().expect("runs")
}
