//! The queue's part of a daemon: it finds the server, starts it and the launcher when they are first needed, and connects users and
//! nodes with them. Until then the queue costs a node nothing.
//!
//! With SQLite, the queue is served by the node that has the database. The first use makes that on the first node by name, and all
//! nodes remember the name, so that none begins a second queue while that node is down. With PostgreSQL, whoever gets the database's
//! lock serves it.

use crate::launcher_link::LauncherLink;
use crate::link::{self, Caller, Owner, Stream};
use crate::server::{Dial, Handle};
use crate::store::{Database, Location, Lock, Seal};
use crate::{Cluster, Runs, error};
use anyhow::{Context, Result, anyhow, bail};
use api::{ApiError, ErrorKind};
use loadsched::services::Standing;
use queue_api::step::{FromCommand, StepCall};
use queue_api::{Opened, Opening};
use serde::{Deserialize, Serialize};
use setup::config::Config;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncWriteExt, BufReader};
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

/// How long a user waits for a server that does not answer, as at its restart.
const SERVER_LIMIT: Duration = Duration::from_secs(13);
/// How long the user waits without being told why.
const SILENT_LIMIT: Duration = Duration::from_secs(2);
/// How long a node that has stopped serving leaves PostgreSQL's lock to the others, if it is cut off from them.
const YIELD_FOR: Duration = Duration::from_secs(3);
/// How long a node may take to answer, and a user to say what is wanted.
const ANSWER_LIMIT: Duration = Duration::from_secs(5);
const UNREACHED: &str = "the queue cannot be reached";
const PAUSE: Duration = Duration::from_millis(200);

/// The first frame from another daemon. The answer is a `Result<String, String>`: a server's name, or why there is no connection.
#[derive(Debug, Serialize, Deserialize)]
enum Hail {
    /// A user of this node wants the server.
    Client(Owner, String),
    /// This node wants the launcher.
    Launcher(Caller, String),
    /// Asks which node serves the queue. An empty name stands for none.
    Who,
}

/// This node's part in serving the queue.
enum Role {
    None,
    /// It waits for PostgreSQL's lock.
    Standby(Lock),
    Server(Handle),
}

/// See the module.
pub struct Gateway {
    config: Config,
    cluster: Arc<dyn Cluster>,
    launcher: LauncherLink,
    seal: Seal,
    role: Mutex<Role>,
    /// The node that has served the queue last.
    server: parking_lot::Mutex<Option<String>>,
}

impl Gateway {
    /// Takes up what the queue has had on this node. `key` protects the database, and is the same on all nodes.
    pub fn start(config: Config, key: &[u8; 32], cluster: Arc<dyn Cluster>) -> Arc<Gateway> {
        let remembered = std::fs::read_to_string(config.state_dir.join("queue/server"))
            .ok()
            .filter(|name| !name.is_empty());
        let server = config.queue.node.clone().filter(|_| config.queue.database.is_none()).or(remembered);
        let launcher = LauncherLink::new(&config, Arc::clone(&cluster));
        let (seal, role) = (Seal::new(key), Mutex::new(Role::None));
        let gateway = Arc::new(Gateway { config, cluster, launcher, seal, role, server: server.into() });
        let own = Arc::clone(&gateway);
        tokio::spawn(async move { tokio::join!(own.launcher.keep_alive(), own.keep_server()) });
        gateway
    }

    /// Starts the server whenever this node is to have it, and it does not run.
    async fn keep_server(self: &Arc<Self>) {
        let (has_postgres, mut last_failure) = (self.config.queue.database.is_some(), None);
        let has_file = self.file().exists();
        loop {
            if has_postgres || self.is_server() && (has_file || self.is_used()) {
                let failure = self.handle().await.err().map(|error| format!("{error:#}"));
                if failure.is_some() && failure != last_failure {
                    tracing::error!(failure, "the queue's database cannot be used");
                }
                last_failure = failure;
            }
            sleep(Duration::from_secs(1)).await;
        }
    }

    /// The runs of this node's launcher.
    pub fn runs(&self) -> Runs {
        self.launcher.runs()
    }

    /// Whether the queue has been used in this cluster, as far as this node knows.
    pub fn is_used(&self) -> bool {
        self.config.state_dir.join("queue/server").exists()
    }

    fn is_server(&self) -> bool {
        self.server.lock().as_ref().is_none_or(|name| *name == self.config.name)
    }

    fn file(&self) -> PathBuf {
        self.config.state_dir.join("queue/queue.db")
    }

    fn remember(&self, name: &str) -> io::Result<()> {
        let (mut server, folder) = (self.server.lock(), self.config.state_dir.join("queue"));
        if server.as_deref() != Some(name) || !self.is_used() {
            std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&folder)?;
            std::fs::write(folder.join("server"), name)?;
            *server = Some(name.into());
        }
        Ok(())
    }

    /// The server of this node, which is started if it may be. `None`: another node serves the queue.
    async fn handle(self: &Arc<Self>) -> Result<Option<Handle>> {
        let mut role = self.role.lock().await;
        if let Role::Server(handle) = &*role
            && handle.lives()
        {
            return Ok(Some(handle.clone()));
        }
        let (location, lock) = match &self.config.queue.database {
            Some(url) => {
                let mut lock = match std::mem::replace(&mut *role, Role::None) {
                    Role::Standby(lock) => lock,
                    Role::Server(_) if self.cluster.members().standing == Standing::Minority => {
                        sleep(YIELD_FOR).await;
                        return Ok(None);
                    }
                    Role::Server(_) | Role::None => Lock::connect(url).await?,
                };
                if !lock.try_take(self.misses_server()).await? {
                    *role = Role::Standby(lock);
                    return Ok(None);
                }
                (Location::Postgres(url.clone()), Some(lock))
            }
            None if self.is_server() => {
                (self.remember(&self.config.name).map(|()| Location::File(self.file()))?, None)
            }
            None => return Ok(None),
        };
        let gateway = Arc::clone(self);
        let dial: Dial = Arc::new(move |node, caller| {
            let gateway = Arc::clone(&gateway);
            Box::pin(async move { gateway.to_launcher(&node, caller).await })
        });
        let database = Database { location, seal: self.seal.clone() };
        let handle = Handle::start(&self.config, Arc::clone(&self.cluster), dial, database, lock).await?;
        *role = Role::Server(handle.clone());
        self.remember(&self.config.name)?;
        Ok(Some(handle))
    }

    /// Whether this node is with the majority, and the last server is not.
    fn misses_server(&self) -> bool {
        let (members, server) = (self.cluster.members(), self.server.lock().clone());
        members.standing == Standing::Majority
            && members.up.iter().all(|(name, _)| Some(name) != server.as_ref())
    }

    /// Connects to another daemon. Returns also its answer.
    async fn hail(&self, node: &str, hail: &Hail) -> Result<(Stream, String)> {
        let members = self.cluster.members();
        let (_, address) =
            members.up.iter().find(|(name, _)| name == node).with_context(|| format!("{node} is down"))?;
        let mut stream =
            self.cluster.dial(*address).await.with_context(|| format!("{node} cannot be reached"))?;
        link::write(&mut stream, hail).await?;
        let answer: Result<String, String> = timeout(SERVER_LIMIT, link::read(&mut stream)).await??;
        Ok((stream, answer.map_err(|why| anyhow!("{node}: {why}"))?))
    }

    /// The name of the node that serves the queue, or is to begin it.
    async fn find_server(self: &Arc<Self>) -> Result<String> {
        if let Some(name) = self.server.lock().clone() {
            return Ok(name);
        }
        let (members, mut answers) = (self.cluster.members(), JoinSet::new());
        for (node, _) in members.up.iter().filter(|(name, _)| *name != self.config.name) {
            let (gateway, node) = (Arc::clone(self), node.clone());
            answers.spawn(async move { timeout(ANSWER_LIMIT, gateway.hail(&node, &Hail::Who)).await? });
        }
        let answers = answers.join_all().await;
        if let Some((_, name)) = answers.iter().flatten().find(|(_, name)| !name.is_empty()) {
            return Ok(name.clone());
        }
        answers.into_iter().try_for_each(|answer| answer.map(drop))?;
        if members.up.len() * 2 <= members.known {
            bail!(
                "this node sees {} of {} nodes, and one of the others may have the queue",
                members.up.len(),
                members.known
            );
        }
        Ok(members.up.into_iter().map(|(name, _)| name).min().unwrap_or_default())
    }

    /// Connects a user of this node with the server.
    pub async fn connect(self: &Arc<Self>, owner: &Owner) -> Result<Stream> {
        let name = self.find_server().await?;
        if name != self.config.name {
            return Ok(self.hail(&name, &Hail::Client(owner.clone(), self.config.name.clone())).await?.0);
        }
        let (handle, owner) =
            (self.handle().await?.context("another node is taking the queue over")?, owner.clone());
        let (ours, theirs) = tokio::io::duplex(256 << 10);
        tokio::spawn(async move { handle.serve(Box::new(theirs), owner, &name).await });
        Ok(Box::new(ours))
    }

    /// Tries to connect a user with the server for a while, and tells the user's command why that takes long.
    async fn await_server(self: &Arc<Self>, owner: &Owner, command: &mut Stream) -> Result<Stream> {
        let (begun, mut is_told) = (Instant::now(), false);
        let mut failure =
            anyhow!("its database or its node has not answered for {} s", SERVER_LIMIT.as_secs());
        loop {
            // A server that is starting has to go on with that.
            let (gateway, owner) = (Arc::clone(self), owner.clone());
            let attempt = tokio::spawn(async move { gateway.connect(&owner).await });
            failure = match tokio::time::timeout_at(begun + SERVER_LIMIT, attempt).await {
                Ok(attempt) => match attempt? {
                    Err(failure) if begun.elapsed() + PAUSE < SERVER_LIMIT => failure,
                    opened => return opened,
                },
                Err(_) => return Err(failure),
            };
            if begun.elapsed() > SILENT_LIMIT && !std::mem::replace(&mut is_told, true) {
                link::write(command, &Ok::<_, ApiError>(Opened::NotYet(format!("{failure:#}")))).await?;
            }
            sleep(PAUSE).await;
        }
    }

    /// Connects to the launcher of any node.
    async fn to_launcher(&self, node: &str, caller: Caller) -> Result<Stream> {
        match node == self.config.name {
            true => self.launcher.connect(&caller).await,
            false => Ok(self.hail(node, &Hail::Launcher(caller, self.config.name.clone())).await?.0),
        }
    }

    /// Serves a command of a user of this node.
    pub async fn serve_user(self: &Arc<Self>, mut stream: Stream, owner: Owner) -> Result<()> {
        let opening = timeout(ANSWER_LIMIT, link::read(&mut stream)).await??;
        let (opened, what) = match &opening {
            Opening::Launcher(node) => {
                (self.to_launcher(node, Caller::Step(owner)).await, "the step was not started")
            }
            Opening::ServerIfUsed if !self.is_used() => {
                let unused = error(
                    ErrorKind::Usage,
                    "there is no queue",
                    "no job has been submitted yet",
                    "see `mosq submit --help`",
                );
                return Ok(link::write(&mut stream, &Err::<(), _>(unused)).await?);
            }
            Opening::ServerIfUsed => (self.connect(&owner).await, UNREACHED),
            Opening::Server => (self.await_server(&owner, &mut stream).await, UNREACHED),
            Opening::OwnRoutes => {
                link::write(&mut stream, &Ok::<_, ApiError>(Opened::Ready)).await?;
                let proxy = self.cluster.proxy().borrow().clone();
                let listing =
                    self.cluster.table().listing(&self.cluster.members(), (self.config.name.clone(), proxy));
                return Ok(link::write(&mut stream, &listing).await?);
            }
        };
        let failed = |why: &anyhow::Error| {
            error(
                ErrorKind::NodeDown,
                what,
                format!("{why:#}"),
                "see `mosctl nodes`, and try again; jobs that run go on",
            )
        };
        link::write(&mut stream, &opened.as_ref().map(|_| Opened::Ready).map_err(failed)).await?;
        if let Opening::Launcher(_) = opening {
            return Ok(relay_step(stream, opened?).await?);
        }
        tokio::io::copy_bidirectional_with_sizes(&mut stream, &mut opened?, 64 << 10, 64 << 10).await?;
        Ok(())
    }

    /// Serves another daemon.
    pub async fn serve_peer(self: &Arc<Self>, mut stream: Stream) -> Result<()> {
        let hail = timeout(ANSWER_LIMIT, link::read(&mut stream)).await??;
        let mut answer = async |outcome: Result<String, &anyhow::Error>| {
            link::write(&mut stream, &outcome.map_err(|why| format!("{why:#}"))).await
        };
        match hail {
            Hail::Who => {
                let name = self.server.lock().clone();
                answer(Ok(name.unwrap_or_default())).await?;
            }
            Hail::Client(owner, node) => {
                let handle =
                    self.handle().await.and_then(|handle| handle.context("it does not serve the queue"));
                answer(handle.as_ref().map(|_| String::new())).await?;
                handle?.serve(stream, owner, &node).await?;
            }
            Hail::Launcher(caller, node) => {
                let launcher = async {
                    self.admit(&caller, &node)?;
                    self.launcher.connect(&caller).await
                };
                let launcher = launcher.await;
                answer(launcher.as_ref().map(|_| String::new())).await?;
                tokio::io::copy_bidirectional_with_sizes(&mut stream, &mut launcher?, 64 << 10, 64 << 10)
                    .await?;
            }
        }
        Ok(())
    }

    /// Fails if a server calls while this node belongs to the queue of another one.
    fn admit(&self, caller: &Caller, node: &str) -> Result<()> {
        let Caller::Server { .. } = caller else { return Ok(()) };
        let own =
            self.server.lock().clone().filter(|own| own != node && self.config.queue.database.is_none());
        match own.filter(|own| self.config.queue.node.is_some() || *own == self.config.name) {
            Some(own) => {
                bail!("it belongs to the queue of {own}; name one node in `queue.node` on all nodes")
            }
            None => Ok(self.remember(node)?),
        }
    }
}

/// Passes a step's frames on in both directions. The launcher is told when the command hangs up, which it could not tell from the
/// end of a daemon otherwise.
async fn relay_step(command: Stream, launcher: Stream) -> io::Result<()> {
    let ((mut from_command, mut to_command), (from_launcher, mut to_launcher)) =
        (tokio::io::split(command), tokio::io::split(launcher));
    let requests = async {
        link::write(&mut to_launcher, &link::read::<StepCall>(&mut from_command).await?).await?;
        while let Ok(frame @ FromCommand::Frame(_)) = link::read(&mut from_command).await {
            link::write(&mut to_launcher, &frame).await?;
        }
        link::write(&mut to_launcher, &FromCommand::Ended).await?;
        to_launcher.shutdown().await
    };
    let answers = async {
        let mut from_launcher = BufReader::with_capacity(64 << 10, from_launcher);
        let _ = tokio::io::copy_buf(&mut from_launcher, &mut to_command).await;
        // The launcher closes first. Unread output would reset a TCP connection, and take the last frame with it.
        tokio::io::copy_buf(&mut from_launcher, &mut tokio::io::sink()).await
    };
    let mut answers = std::pin::pin!(answers);
    tokio::select! {
        ended = &mut answers => ended.map(drop),
        sent = requests => match sent {
            Ok(()) => answers.await.map(drop),
            // The launcher may have hung up after its last words.
            Err(error) => timeout(ANSWER_LIMIT, answers).await.map_or(Err(error), |ended| ended.map(drop)),
        },
    }
}
