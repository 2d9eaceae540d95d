//! A daemon's side of its launcher: starts it, tells it of the node each second, and moves its processes.

use crate::link::{self, Caller, FromDaemon, Stream, ToDaemon};
use crate::{Cluster, Runs};
use anyhow::{Context, Result, ensure};
use setup::config::Config;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::UnixStream;
use tokio::sync::{Mutex, mpsc};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

/// How long a new launcher may take to listen.
const START_LIMIT: Duration = Duration::from_secs(3);
/// How often the launcher is named to the watcher again, which may have been killed.
const FOLLOW_EVERY: Duration = Duration::from_secs(10);
/// How soon a launcher that was killed is replaced.
const LOOK_EVERY: Duration = Duration::from_secs(1);

pub struct LauncherLink {
    cluster: Arc<dyn Cluster>,
    /// A launcher outlives an upgrade while it has runs. So a change of its messages, but for new kinds, needs another name here,
    /// and in `tools/debian/preinst`.
    socket: PathBuf,
    arguments: Vec<String>,
    /// The task that serves the launcher.
    pulses: Mutex<Option<JoinHandle<()>>>,
}

/// The folder for what the launcher has to remember. It is not the queue's, which the administrator may move aside or to another node.
pub fn state_of(config: &Config) -> PathBuf {
    config.state_dir.join("launcher")
}

impl LauncherLink {
    pub fn new(config: &Config, cluster: Arc<dyn Cluster>) -> LauncherLink {
        let socket = config.run_dir.join("launcher-3");
        let mut arguments = vec![
            format!("--socket={}", socket.display()),
            format!("--node={}", config.name),
            format!("--images={}", config.state_dir.join("queue/images").display()),
            format!("--state={}", state_of(config).display()),
            format!("--transfer-limit-ms={}", config.queue.transfer_limit.as_millis()),
            format!("--node-timeout-ms={}", config.queue.node_timeout.as_millis()),
            format!("--kill-wait-ms={}", config.queue.kill_wait.as_millis()),
        ];
        arguments.extend(config.shared.iter().map(|folder| format!("--shared={}", folder.display())));
        LauncherLink { cluster, socket, arguments, pulses: Mutex::default() }
    }

    pub fn runs(&self) -> Runs {
        Runs { socket: self.socket.clone(), cluster: Arc::clone(&self.cluster) }
    }

    /// Takes up the launcher of an earlier daemon. One that was killed has left its socket, and is replaced at once: its successor
    /// ends its runs, which would otherwise go on without time limits and leases.
    pub async fn keep_alive(&self) {
        loop {
            let mut pulses = self.pulses.lock().await;
            if self.socket.exists() && pulses.as_ref().is_none_or(JoinHandle::is_finished) {
                match self.start().await {
                    Ok(stream) => *pulses = Some(tokio::spawn(serve(Arc::clone(&self.cluster), stream))),
                    Err(error) => tracing::debug!(%error, "the launcher is not replaced"),
                }
            }
            drop(pulses);
            sleep(LOOK_EVERY).await;
        }
    }

    /// Connects to the launcher. A server's call starts it.
    pub async fn connect(&self, caller: &Caller) -> Result<Stream> {
        let mut pulses = self.pulses.lock().await;
        if matches!(caller, Caller::Server { .. }) && pulses.as_ref().is_none_or(JoinHandle::is_finished) {
            *pulses = Some(tokio::spawn(serve(Arc::clone(&self.cluster), self.start().await?)));
        }
        let mut stream = UnixStream::connect(&self.socket).await.context("no job of the queue runs there")?;
        link::write(&mut stream, caller).await?;
        Ok(Box::new(stream))
    }

    async fn start(&self) -> Result<UnixStream> {
        if let Ok(stream) = UnixStream::connect(&self.socket).await {
            return Ok(stream);
        }
        self.cluster.start_launcher(&self.arguments)?;
        let deadline = Instant::now() + START_LIMIT;
        loop {
            sleep(Duration::from_millis(5)).await;
            if let Ok(stream) = UnixStream::connect(&self.socket).await {
                return Ok(stream);
            }
            ensure!(
                Instant::now() < deadline,
                "its launcher has not started; the log of its daemon says why"
            );
        }
    }
}

async fn serve(cluster: Arc<dyn Cluster>, mut stream: UnixStream) {
    let (to_launcher, outgoing) = mpsc::unbounded_channel();
    let pid = stream.peer_cred().ok().and_then(|launcher| launcher.pid()).unwrap_or(0);
    // A launcher takes no run before its first pulse.
    tokio::join!(cluster.follow_launcher(pid), cluster.find_gpus());
    let follows = async {
        loop {
            sleep(FOLLOW_EVERY).await;
            cluster.follow_launcher(pid).await;
        }
    };
    let pulses = async {
        // The daemon measures the node a moment after its start.
        while let pulse = cluster.pulse()
            && (pulse.offer.memory == 0
                || to_launcher.send(FromDaemon::Pulse(Box::new(pulse.clone()))).is_ok())
        {
            sleep(Duration::from_millis(if pulse.offer.memory == 0 { 20 } else { 1000 })).await;
        }
    };
    let proxy = async {
        let mut proxy = cluster.proxy();
        proxy.mark_changed();
        while proxy.changed().await.is_ok() {
            let _ = to_launcher.send(FromDaemon::Proxy(proxy.borrow_and_update().clone()));
        }
    };
    let arrived = |message| match message {
        ToDaemon::Table(table) => cluster.set_table(table),
        ToDaemon::Rehome(serial) => drop(tokio::spawn(Arc::clone(&cluster).rehome(serial))),
        ToDaemon::Lease(number, claim) => {
            let (asking, to_launcher) = (Arc::clone(&cluster).lease(claim), to_launcher.clone());
            tokio::spawn(async move { to_launcher.send(FromDaemon::Leased(number, asking.await)) });
        }
        ToDaemon::Address(pid, ip, is_again) => {
            let (giving, to_launcher) =
                (Arc::clone(&cluster).give_address(pid, ip, is_again), to_launcher.clone());
            tokio::spawn(async move { to_launcher.send(FromDaemon::Moved(pid, giving.await)) });
        }
        ToDaemon::Reserved(cpus, bytes) => cluster.set_reserved(cpus, bytes),
        ToDaemon::Move(pid, node, quota) => {
            let (moving, to_launcher) =
                (Arc::clone(&cluster).move_job(pid, node, quota), to_launcher.clone());
            tokio::spawn(async move { to_launcher.send(FromDaemon::Moved(pid, moving.await)) });
        }
    };
    if link::write(&mut stream, &Caller::Daemon).await.is_ok() {
        tokio::select! { () = pulses => {}, () = follows => {}, () = proxy => {}, _ = link::exchange(stream, outgoing, arrived) => {} }
    }
    cluster.set_reserved(0, 0);
}
