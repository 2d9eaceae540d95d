//! A node's own processes: the one that makes its namespaces, and its PID 1.
//!
//! `moslab __node-init CONFIG` leaves the machine's namespaces, starts `moslab __node-pid1 CONFIG` as the first process
//! of the new ones, and then only waits for its end. PID 1 builds the node's view of the files, configures the network
//! when the supervisor says that the link is there, and starts `migd`. From then on it reaps processes and takes
//! orders, one a line on its standard input. The end of that input means that the supervisor is gone: PID 1 exits, and
//! the kernel kills everything in the node.

pub mod mounts;

use super::binaries::own_program;
use super::cgroup::{self, NodeGroups};
use super::place::{INSIDE, PORT};
use super::{net, wait};
use anyhow::{Context, Result, bail};
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::signalfd::SfdFlags;
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::{Pid, sethostname, setsid};
use serde::{Deserialize, Serialize};
use std::ffi::OsStr;
use std::fs::{self, File, OpenOptions};
use std::io::{BufRead, BufReader, Stdin, Write};
use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// `pid_max` of a node's PID namespace, where the kernel has one for each (6.14), so that guests keep their PIDs.
const PID_MAX: &str = "4194304";
/// Speed that every node claims. All nodes are the same machine: measured one by one while it is busy, they would seem
/// to differ.
const EQUAL_SPEED: u32 = 10_000;

/// The configuration of a node's processes.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct NodeConfig {
    /// Name of the node, also its host name.
    pub name: String,
    /// Address of the node.
    pub address: Ipv4Addr,
    /// `IP:PORT` of the other nodes' daemons.
    pub join: Vec<String>,
    /// Folder of the node's files.
    pub dir: PathBuf,
    /// File for the daemon's messages.
    pub log: PathBuf,
    /// Folder in which the commands are built.
    pub binaries: PathBuf,
    /// The node's control groups, if it is held to a share of the CPUs.
    pub groups: Option<NodeGroups>,
    /// Rate of the node's link.
    pub bandwidth: Option<String>,
    /// CPUs that the node may use.
    pub cpus: Option<f64>,
    /// The numbers of the node's own CPUs, if it has any.
    pub own_cpus: Vec<usize>,
    /// Memory that the node reports.
    pub mem: Option<String>,
    /// The text with which its settings file begins.
    pub settings: Option<String>,
    /// The folders that all nodes mount: where each lies, and where nodes see it.
    pub shared: Vec<(PathBuf, PathBuf)>,
    /// The name of the control group of its batch jobs.
    pub job_group: String,
}

/// Keeps this process, and all that it starts, on a node's own CPUs.
pub fn keep_to(own_cpus: &[usize]) -> Result<()> {
    match own_cpus {
        [] => Ok(()),
        cpus => linux::sched::keep_to(cpus).context("the node's own CPUs cannot be used"),
    }
}

/// `moslab __node-init`: makes the namespaces, starts PID 1, and waits for its end.
pub fn init(config: &Path) -> Result<u8> {
    // The supervisor blocks the signals that it reads. No process in a node may inherit that.
    SigSet::all().thread_unblock()?;
    let namespaces = CloneFlags::CLONE_NEWNS
        | CloneFlags::CLONE_NEWUTS
        | CloneFlags::CLONE_NEWIPC
        | CloneFlags::CLONE_NEWNET
        | CloneFlags::CLONE_NEWPID;
    unshare(namespaces).context("the node's namespaces cannot be made; moslab needs root")?;
    let mut first =
        own_program().arg("__node-pid1").arg(config).spawn().context("the node's PID 1 cannot be started")?;
    tell(&format!("init {}", first.id()))?;
    let status = first.wait()?;
    Ok(if status.success() { 0 } else { 1 })
}

/// `moslab __node-pid1`: PID 1 of the node.
pub fn pid1(config: &Path) -> Result<u8> {
    if std::process::id() != 1 {
        bail!("this is moslab's own business; use `moslab up`");
    }
    let config: NodeConfig = serde_json::from_slice(&fs::read(config)?)?;
    let mut orders = BufReader::new(std::io::stdin());
    // `__node-init` reports this PID first, on the same pipe. Nothing else is written before the first order.
    if next_order(&mut orders)?.as_deref() != Some("mount") {
        return Ok(0);
    }
    setsid().context("no session of its own")?;
    if let Some(groups) = &config.groups {
        cgroup::enter(&groups.daemon)?;
    }
    keep_to(&config.own_cpus)?;
    let log = OpenOptions::new().create(true).append(true).open(&config.log)?;
    sethostname(&config.name).context("the host name cannot be set")?;
    mounts::build(&config)?;
    // Before 6.14, `pid_max` is one number for the whole machine, and not ours to raise. The node works without it.
    if linux::kernel::version() >= (6, 14) {
        let _ = fs::write("/proc/sys/kernel/pid_max", PID_MAX);
    }
    tell("mounted")?;
    if next_order(&mut orders)?.as_deref() != Some("network") {
        return Ok(0);
    }
    net::configure_node(config.address, config.bandwidth.as_deref())?;
    Node { config, log, daemon: None }.run(orders)
}

fn tell(line: &str) -> Result<()> {
    Ok(writeln!(std::io::stdout(), "{line}")?)
}

/// One line from the supervisor; `None`: the supervisor is gone.
fn next_order(orders: &mut BufReader<Stdin>) -> Result<Option<String>> {
    let mut line = String::new();
    let read = orders.read_line(&mut line)?;
    Ok((read > 0).then(|| line.trim().to_string()))
}

struct Node {
    config: NodeConfig,
    log: File,
    daemon: Option<Pid>,
}

impl Node {
    fn run(mut self, mut orders: BufReader<Stdin>) -> Result<u8> {
        let deaths = wait::signals(&[Signal::SIGCHLD], SfdFlags::SFD_NONBLOCK)?;
        self.start_daemon()?;
        tell("ready")?;
        loop {
            let [_, ordered] = wait::readable([Some(deaths.as_fd()), Some(orders.get_ref().as_fd())])?;
            while let Ok(Some(_)) = deaths.read_signal() {}
            self.reap();
            if !ordered {
                continue;
            }
            match next_order(&mut orders)?.as_deref() {
                None => return Ok(0),
                Some("restart-daemon") => {
                    self.stop_daemon();
                    self.start_daemon()?;
                    tell("restarted")?;
                }
                Some(other) => self.note(&format!("an order that is not known: {other:?}")),
            }
        }
    }

    fn start_daemon(&mut self) -> Result<()> {
        let config = &self.config;
        let mut command = Command::new(format!("{INSIDE}/bin/migd"));
        let address = format!("{}:{PORT}", config.address);
        // The machine may have no /etc/migd for the node's own to cover.
        let settings = format!("{INSIDE}/etc/migd.toml");
        if let Some(text) = config.settings.as_ref().filter(|_| !Path::new(&settings).exists()) {
            std::fs::write(&settings, text)?;
        }
        let speed = EQUAL_SPEED.to_string();
        let cpus = config.cpus.map(|cpus| cpus.to_string());
        let work = config.groups.as_ref().map(|groups| groups.work.as_os_str());
        command
            .args(["--name", &config.name, "--listen", &address, "--advertise", &address])
            .args(["--speed", &speed, "--job-group", &config.job_group])
            .args(config.shared.iter().flat_map(|(_, folder)| [OsStr::new("--shared"), folder.as_os_str()]))
            .args(["--job-addresses", &format!("10.77.{0}.200-10.77.{0}.254", config.address.octets()[2])])
            .args(cpus.iter().flat_map(|cpus| ["--cpus", cpus]))
            .args(config.mem.iter().flat_map(|mem| ["--mem", mem]))
            .args(work.iter().flat_map(|work| [OsStr::new("--guest-group"), *work]))
            .args(["--key", &format!("{INSIDE}/etc/cluster.key")])
            .args(["--state-dir", &format!("{INSIDE}/state")])
            .args(Path::new(&settings).exists().then_some(["--config", &settings]).into_iter().flatten())
            .args(config.join.iter().flat_map(|peer| ["--join", peer]))
            .env_clear()
            .env("PATH", super::login::PATH)
            .env("MIGD_LOG", std::env::var("MIGD_LOG").unwrap_or_else(|_| "info".into()))
            .envs(std::env::var_os("MOSLAB_PRELOAD").map(|library| ("LD_PRELOAD", library)))
            .current_dir("/")
            .stdin(Stdio::null())
            .stdout(self.log.try_clone()?)
            .stderr(self.log.try_clone()?);
        // Only the leader of a session can put that before the node's jobs (`migd/machine/src/priority.rs`).
        linux::fork::in_own_session(&mut command);
        // The daemon would inherit the blocked SIGCHLD, and never learn of the end of its children.
        let blocked = SigSet::from(Signal::SIGCHLD);
        blocked.thread_unblock()?;
        let started = command.spawn();
        blocked.thread_block()?;
        match started {
            Ok(child) => self.daemon = Some(Pid::from_raw(child.id() as i32)),
            Err(error) => self.note(&format!("migd cannot be started: {error}")),
        }
        Ok(())
    }

    fn stop_daemon(&mut self) {
        let Some(daemon) = self.daemon.take() else { return };
        let _ = kill(daemon, Signal::SIGKILL);
        let _ = waitpid(daemon, None);
    }

    fn reap(&mut self) {
        // The loop ends when no dead child is left: ECHILD, or StillAlive.
        loop {
            let status = match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
                Ok(WaitStatus::StillAlive) | Err(_) => return,
                Ok(status) => status,
            };
            if self.daemon.is_some() && status.pid() == self.daemon {
                self.daemon = None;
                self.note(&format!("migd has ended: {status:?}"));
            }
        }
    }

    fn note(&mut self, what: &str) {
        // If the log's disk is full, there is no other place for the message.
        let _ = writeln!(self.log, "moslab: {what}");
    }
}
