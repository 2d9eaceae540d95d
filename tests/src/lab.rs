//! A lab for one test, which is gone when the test is over, however the test ends.

use crate::build::program;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use serde_json::Value;
use std::fs;
use std::io::Read;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

/// Limit of every wait in a test, for busy machines. `SYSTEST_PATIENCE` sets other seconds, for the hunt of a rare hang.
pub static PATIENCE: LazyLock<Duration> =
    LazyLock::new(|| Duration::from_secs(crate::setting("SYSTEST_PATIENCE", 180)));
/// Limit of a command. No command here takes half of it. Without the limit, one hang would stop all tests.
const COMMAND_LIMIT: Duration = Duration::from_mins(10);

/// A running lab.
#[derive(Debug)]
pub struct Lab {
    name: String,
    _keeper: Keeper,
}

/// Takes a lab down when the test program is killed: this process ends with its standard input.
#[derive(Debug)]
struct Keeper(Child);

impl Keeper {
    fn of(lab: &str) -> Keeper {
        let mut keeper = Command::new("sh");
        // The keys of a terminal must not reach this process.
        keeper.process_group(0).args(["-c", r#"cat >/dev/null; exec "$1" down --name "$2""#, "sh"]);
        keeper.arg(program("moslab")).arg(lab).env_remove("CARGO");
        keeper.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        Keeper(keeper.spawn().expect("sh can be run"))
    }
}

impl Drop for Keeper {
    fn drop(&mut self) {
        // The lab is down already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The result of a command in a node.
#[derive(Debug, Clone)]
pub struct Ran {
    /// Exit status of the command, or 128+N after signal N.
    pub status: i32,
    /// Standard output of the command.
    pub stdout: String,
    /// Standard error of the command.
    pub stderr: String,
}

impl Ran {
    fn from(output: Output) -> Ran {
        Ran {
            status: output.status.code().unwrap_or(-1),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }

    /// Runs a command to its end, within [`COMMAND_LIMIT`].
    #[track_caller]
    pub fn of(command: &mut Command) -> Ran {
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        Ran::ended(command.spawn().expect("it can be run"))
    }

    /// Waits for a child's end, within [`COMMAND_LIMIT`].
    #[track_caller]
    fn ended(child: Child) -> Ran {
        let pid = nix::unistd::Pid::from_raw(child.id() as i32);
        let (tell, told) = std::sync::mpsc::channel();
        std::thread::spawn(move || tell.send(child.wait_with_output()));
        match told.recv_timeout(COMMAND_LIMIT) {
            Ok(output) => Ran::from(output.expect("it can be waited for")),
            Err(_) => {
                // Processes that the command has started may still hold its streams open, so the thread above is left
                // alone.
                let _ = nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL);
                panic!("a command has not ended within {COMMAND_LIMIT:?}");
            }
        }
    }

    /// The output of the command, which must have succeeded.
    #[track_caller]
    pub fn ok(self) -> String {
        assert_eq!(self.status, 0, "it failed: {}{}", self.stdout, self.stderr);
        self.stdout
    }

    /// Checks that the command's standard error has these words.
    #[track_caller]
    pub fn complains(&self, words: &str) {
        assert!(self.stderr.contains(words), "{words:?} is not in: {self:?}");
    }

    /// Checks that the command has ended with this status, and [complains](Ran::complains) in these words.
    #[track_caller]
    pub fn fails(&self, status: i32, words: &str) {
        assert_eq!(self.status, status, "{self:?}");
        self.complains(words);
    }
}

/// A lab's name that no other test uses.
pub fn unique_name() -> String {
    static NEXT: AtomicU32 = AtomicU32::new(1);
    format!("t{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed))
}

/// `moslab`, ready for its arguments.
pub fn moslab() -> Command {
    // A pipe of whoever has started the tests would be a part of each job, and keep it from checkpoints.
    linux::close_range::keep_from_programs().expect("descriptors can be marked");
    // So would the signals that `nohup` or `&` have set to be ignored.
    let mut command = Command::new("env");
    command.arg("--default-signal").arg(program("moslab"));
    command.stdin(Stdio::null()).env_remove("CARGO");
    command
}

impl Lab {
    /// Starts a lab with so many nodes.
    #[track_caller]
    pub fn up(nodes: u32) -> Lab {
        Lab::up_with(nodes, &[])
    }

    /// Starts a lab with so many nodes and further options of `moslab up`.
    #[track_caller]
    pub fn up_with(nodes: u32, options: &[&str]) -> Lab {
        let lab = Lab::to_come(&unique_name());
        let mut up = moslab();
        up.args(["up", "--name", &lab.name, "-n", &nodes.to_string()]).args(options);
        if let Some(time) = std::env::var("ROUND_TRIP").ok().filter(|_| !options.contains(&"--round-trip")) {
            up.args(["--round-trip", &time]);
        }
        let shares_srv = std::env::var_os("SHARED_SRV").is_some();
        up.args(shares_srv.then_some(["--set", r#"shared=["/srv"]"#]).into_iter().flatten());
        Ran::of(&mut up).ok();
        for node in (2..=nodes).filter(|_| shares_srv) {
            lab.sh(&format!("node{node}"), &format!("mount --bind {} /srv", lab.srv("node1", "").display()))
                .ok();
        }
        if let Ok(script) = std::env::var("NODE_SETUP") {
            for node in 1..=nodes {
                lab.sh(&format!("node{node}"), &script).ok();
            }
        }
        lab
    }

    /// Starts a lab in which only the test moves jobs. Its nodes have all CPUs, and node 1 has the folder `/srv/jobs` for everybody.
    #[track_caller]
    pub fn still(nodes: u32, options: &[&str]) -> Lab {
        let lab = Lab::up_with(nodes, &[&["--cpus-per-node", "0"], options].concat());
        lab.sh("node1", "mosctl policy set balance=off && mkdir -m 777 /srv/jobs").ok();
        lab
    }

    /// A lab that a script under test will start. It is taken down like one of [`Lab::up`].
    pub fn to_come(name: &str) -> Lab {
        Lab { name: name.to_string(), _keeper: Keeper::of(name) }
    }

    /// Name of the lab.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Runs a verb of `moslab` on this lab.
    pub fn verb(&self, verb: &str, arguments: &[&str]) -> Ran {
        Ran::of(moslab().args([verb, "--name", &self.name]).args(arguments))
    }

    /// A command that runs a shell script in a node as root.
    pub fn command(&self, node: &str, script: &str) -> Command {
        self.command_as("root", node, script)
    }

    /// A command that runs a shell script in a node as the given user.
    fn command_as(&self, user: &str, node: &str, script: &str) -> Command {
        let mut command = moslab();
        command.args(["exec", "--name", &self.name, "--user", user, node, "--", "sh", "-c", script]);
        command
    }

    /// Runs a shell script in a node as root.
    pub fn sh(&self, node: &str, script: &str) -> Ran {
        Ran::of(&mut self.command(node, script))
    }

    /// Runs a shell script in a node as the given user.
    pub fn sh_as(&self, user: &str, node: &str, script: &str) -> Ran {
        Ran::of(&mut self.command_as(user, node, script))
    }

    /// Starts a shell script in a node, and keeps its output.
    pub fn start(&self, node: &str, script: &str) -> Running {
        Running::of(self.command(node, script))
    }

    /// Starts a shell script in a node as the given user, and keeps its output.
    pub fn start_as(&self, user: &str, node: &str, script: &str) -> Running {
        Running::of(self.command_as(user, node, script))
    }

    /// Runs a shell script in a node as root, and returns the JSON that it prints. The script must succeed.
    #[track_caller]
    pub fn json(&self, node: &str, script: &str) -> Value {
        let said = self.sh(node, script).ok();
        serde_json::from_str(&said).unwrap_or_else(|error| panic!("{error}: {said}"))
    }

    /// Starts a shell script in node 1, and waits until its job is known there.
    #[track_caller]
    pub fn start_job(&self, job: &str, script: &str) -> Running {
        let running = self.start("node1", script);
        self.await_job("node1", job);
        running
    }

    /// [`Lab::start_job`], and then a move to node 2.
    #[track_caller]
    pub fn start_away(&self, job: &str, script: &str) -> Running {
        let running = self.start_job(job, script);
        self.migrate(job, "node2");
        running
    }

    /// Changes a setting of node 1's policy, given as `KEY=VALUE`.
    #[track_caller]
    pub fn set(&self, setting: &str) {
        self.sh("node1", &format!("mosctl policy set {setting}")).ok();
    }

    /// Kills the shepherds of a node's guests. There must be one.
    #[track_caller]
    pub fn kill_host_shepherds(&self, node: &str) {
        self.sh(node, "pkill -9 -f '[s]hepherd host'").ok();
    }

    /// Kills the shepherd that a process of node 1 has at home.
    #[track_caller]
    pub fn kill_home_shepherd(&self, pid: i64) {
        self.sh("node1", &format!("pkill -9 -f '[s]hepherd home.*--pid {pid} '")).ok();
    }

    /// The log of a node's daemon and shepherds.
    pub fn log(&self, node: &str) -> String {
        self.verb("logs", &[node]).stdout
    }

    /// Waits until node 1's log contains these words.
    #[track_caller]
    pub fn await_log(&self, words: &str) {
        wait_until(words, || self.log("node1").contains(words));
    }

    /// The moves in node 1's history.
    #[track_caller]
    pub fn moves(&self) -> Vec<Value> {
        serde_json::from_value(self.json("node1", "mosctl history --json")).expect("a list")
    }

    fn state(&self) -> Value {
        serde_json::from_str(&self.verb("status", &["--json"]).ok()).expect("JSON")
    }

    /// The ordinary user of the nodes.
    pub fn user(&self) -> String {
        self.state()["user"].as_str().expect("a user").to_string()
    }

    /// PID 1 of a node, by its PID outside of the lab.
    pub fn init(&self, node: &str) -> i64 {
        let state = self.state();
        let nodes = state["nodes"].as_array().expect("nodes");
        let found = nodes.iter().find(|one| one["name"] == node).expect("such a node");
        found["init"]["pid"].as_i64().expect("a number")
    }

    /// Path of a file or folder in a node's `/srv`, seen from outside.
    pub fn srv(&self, node: &str, name: &str) -> PathBuf {
        PathBuf::from(format!("/var/lib/moslab/{}/{node}/srv/{name}", self.name))
    }

    /// Writes a file in node 1's `/srv`.
    #[track_caller]
    pub fn put(&self, name: &str, contents: impl AsRef<[u8]>) {
        fs::write(self.srv("node1", name), contents).expect("written");
    }

    /// The text of a file in node 1's `/srv`.
    #[track_caller]
    pub fn read(&self, name: &str) -> String {
        fs::read_to_string(self.srv("node1", name)).expect(name)
    }

    /// The length of a file in node 1's `/srv`, or 0 if it is not there.
    pub fn length(&self, name: &str) -> u64 {
        fs::metadata(self.srv("node1", name)).map_or(0, |file| file.len())
    }

    /// Waits until a file is in node 1's `/srv`.
    #[track_caller]
    pub fn await_file(&self, name: &str) {
        wait_until(name, || self.srv("node1", name).exists());
    }

    /// Waits until a file in node 1's `/srv` contains these words.
    #[track_caller]
    pub fn await_text(&self, name: &str, words: &str) {
        wait_for(words, || fs::read_to_string(self.srv("node1", name)).ok()?.contains(words).then_some(()));
    }

    /// Runs a script in a node again and again until it succeeds, and returns its output.
    #[track_caller]
    pub fn until(&self, node: &str, script: &str) -> String {
        wait_for(script, || Some(self.sh(node, script)).filter(|ran| ran.status == 0)).stdout
    }

    /// Waits until no process of these nodes has these words in its command line.
    #[track_caller]
    pub fn await_gone(&self, nodes: &[&str], words: &str) {
        let has_one = |node: &&str| self.sh(node, "ps -eo args").stdout.contains(words);
        wait_until(&format!("the end of `{words}` on {nodes:?}"), || !nodes.iter().any(has_one));
    }

    /// The processes that a node's daemon knows.
    pub fn processes(&self, node: &str) -> Vec<Value> {
        serde_json::from_value(self.json(node, "mosps -a --json")).expect("a list")
    }

    /// The process of a job, as its home's daemon reports it.
    pub fn job(&self, home: &str, job: &str) -> Option<Value> {
        self.processes(home).into_iter().find(|process| process["job"] == job)
    }

    /// Waits until a job is known at home, and returns its PID there.
    #[track_caller]
    pub fn await_job(&self, home: &str, job: &str) -> i64 {
        // An earlier job of that name that was lost is still shown for a while.
        let is_it = |process: &Value| process["job"] == job && process["state"] != "lost";
        wait_for(&format!("job {job}"), || self.processes(home).into_iter().find(is_it)?["pid"].as_i64())
    }

    /// The node on which a job of node 1 runs.
    #[track_caller]
    pub fn place(&self, job: &str) -> String {
        self.job("node1", job).expect("it runs")["node"].as_str().expect("a name").into()
    }

    /// Waits until a job of node 1 is on this node.
    #[track_caller]
    pub fn await_place(&self, job: &str, node: &str) {
        wait_for(&format!("job {job} on {node}"), || self.job("node1", job).filter(|it| it["node"] == node));
    }

    /// Waits until node 1 knows a job no more.
    #[track_caller]
    pub fn await_end(&self, job: &str) {
        wait_until(&format!("the end of job {job}"), || self.job("node1", job).is_none());
    }

    /// Waits until a job of node 1 has started again from a checkpoint.
    #[track_caller]
    pub fn await_restart(&self) {
        self.until("node1", "mosctl history | grep restarted");
    }

    /// Waits until a node's daemon counts so many nodes as up.
    #[track_caller]
    pub fn await_up(&self, node: &str, wanted: usize) {
        wait_for(&format!("{wanted} nodes up as {node} sees it"), || {
            let ran = self.sh(node, "mosctl nodes --json");
            let list: Value = serde_json::from_str(&ran.stdout).ok()?;
            let up = list.as_array()?.iter().filter(|n| n["state"] == "up").count();
            (up == wanted).then_some(())
        });
    }

    /// Moves a job by hand. The move must succeed.
    #[track_caller]
    pub fn migrate(&self, job: &str, to: &str) -> String {
        if std::env::var_os("DRY_RUNS").is_some() {
            // Whatever comes of these, the job must be as it was.
            self.sh("node1", &format!("migrate --dry-run job:{job} home; migrate --dry-run job:{job} {to}"));
        }
        let how = std::env::var("MOVE_OPTIONS").ok().filter(|_| !to.contains("--")).unwrap_or_default();
        self.sh("node1", &format!("migrate {how} job:{job} {to}")).ok()
    }

    /// [`Lab::migrate`] to each of these places in turn.
    #[track_caller]
    pub fn migrate_along<'a>(&self, job: &str, places: impl IntoIterator<Item = &'a str>) {
        for to in places {
            self.migrate(job, to);
        }
    }

    /// Moves a job by hand, and returns the report.
    #[track_caller]
    pub fn migrate_report(&self, job: &str, to: &str) -> Value {
        report(&self.sh("node1", &format!("migrate --json job:{job} {to}")).ok())
    }

    /// Moves a job by hand, and returns the number of memory bytes that were sent.
    #[track_caller]
    pub fn migrate_bytes(&self, job: &str, to: &str) -> u64 {
        self.migrate_report(job, to)["bytes"].as_u64().expect("a number of bytes")
    }

    /// Begins a move by hand, and returns when so many MiB have crossed node 1's link. The move must take longer.
    #[track_caller]
    pub fn begin_move(&self, job: &str, to: &str, mib: u64) -> Running {
        let devices = format!("/proc/{}/net/dev", self.init("node1"));
        let crossed = || -> u64 {
            let all = fs::read_to_string(&devices).expect("node 1 runs");
            let links =
                all.lines().filter_map(|line| line.split_once(':')).filter(|(name, _)| name.trim() != "lo");
            // The first of each eight columns has the bytes, received and sent.
            links
                .flat_map(|(_, counts)| counts.split_whitespace().step_by(8))
                .flat_map(str::parse::<u64>)
                .sum()
        };
        let enough = crossed() + (mib << 20);
        let mut moving = self.start("node1", &format!("migrate job:{job} {to}"));
        wait_until("the middle of the move", || crossed() >= enough || !moving.runs());
        assert!(moving.runs(), "the move has ended before its middle: {:?}", moving.end());
        moving
    }
}

/// The first report in the output of `migrate --json`.
#[track_caller]
pub fn report(said: &str) -> Value {
    serde_json::from_str::<Value>(said).expect("JSON")[0].take()
}

impl Drop for Lab {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for node in ["node1", "node2", "node3"] {
                let log = self.log(node);
                let lines: Vec<&str> = log.lines().collect();
                let tail = &lines[lines.len().saturating_sub(30)..];
                eprintln!("--- the end of {node}'s log:\n{}", tail.join("\n"));
                let list = "exec timeout 10 ps -eo pid,ppid,pgid,tpgid,stat,pending,wchan:20,args --cols=200";
                eprintln!("--- {node}'s processes:\n{}", self.sh(node, list).stdout);
            }
        }
        let down = self.verb("down", &[]);
        if down.status != 0 && !std::thread::panicking() {
            panic!("the lab does not go: {}", down.stderr);
        }
    }
}

/// A script that runs in a node.
#[derive(Debug)]
pub struct Running {
    child: Option<Child>,
}

impl Running {
    fn of(mut command: Command) -> Running {
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        Running { child: Some(command.spawn().expect("moslab can be run")) }
    }

    /// PID of the `moslab exec` outside of the lab.
    pub fn pid(&self) -> i32 {
        self.child.as_ref().map_or(0, |child| child.id() as i32)
    }

    /// Whether the script still runs.
    pub fn runs(&mut self) -> bool {
        self.child.as_mut().is_some_and(|child| matches!(child.try_wait(), Ok(None)))
    }

    /// Waits for the end of the script.
    #[track_caller]
    pub fn end(mut self) -> Ran {
        Ran::ended(self.child.take().expect("it was started"))
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            // The script has ended already, or the lab's end takes what it leaves.
            let _ = child.kill();
            let _ = child.wait();
            if let Some(mut errors) = child.stderr.take().filter(|_| std::thread::panicking())
                && fcntl(&errors, FcntlArg::F_SETFL(OFlag::O_NONBLOCK)).is_ok()
            {
                // Other processes may still have the pipe, so it need not end.
                let mut said = Vec::new();
                let _ = errors.read_to_end(&mut said);
                eprintln!("--- standard error of a script:\n{}", String::from_utf8_lossy(&said));
            }
        }
    }
}

/// Waits until a condition holds. Fails after [`PATIENCE`].
#[track_caller]
pub fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    wait_for(what, || holds().then_some(()));
}

/// Asks again and again until there is an answer. Fails after [`PATIENCE`].
#[track_caller]
pub fn wait_for<T>(what: &str, mut ask: impl FnMut() -> Option<T>) -> T {
    let begun = Instant::now();
    loop {
        if let Some(answer) = ask() {
            return answer;
        }
        assert!(begun.elapsed() < *PATIENCE, "{what}: not within {:?}", *PATIENCE);
        // Most questions start programs in a node, and take the CPU from other tests.
        std::thread::sleep(
            (begun.elapsed() / 10).clamp(Duration::from_millis(30), Duration::from_millis(150)),
        );
    }
}
