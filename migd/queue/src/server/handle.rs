//! Feeds the server: opens its database, keeps a link to each node's launcher, and keeps its time.

use super::disk::{Chore, Disk};
use super::{Event, Inheritance, Now, Rules, Server, jobs};
use crate::link::{self, Caller, Mark, Report, Stream};
use crate::store::{Database, Location, Lock, Store};
use crate::{Cluster, Later, Members};
use anyhow::Result;
use loadsched::queue::Usage;
use loadsched::services::Standing;
use parking_lot::Mutex;
use setup::config::Config;
use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

/// The most connections through which clients read the database at a time.
const READERS: usize = 4;
/// The pause before a launcher is dialled again, and how long that may take.
const DIAL_PAUSE: Duration = Duration::from_millis(500);
const DIAL_LIMIT: Duration = Duration::from_secs(10);

/// Connects with the launcher of a node.
pub type Dial = Arc<dyn Fn(Arc<str>, Caller) -> Later<'static, Result<Stream>> + Send + Sync>;

/// The way to a server that runs.
#[derive(Clone)]
pub struct Handle {
    pub(super) events: mpsc::UnboundedSender<Event>,
    pub(super) chores: std::sync::mpsc::Sender<Chore>,
    pub(super) database: Database,
    /// Where a backup lies while it arrives.
    pub(super) state_dir: PathBuf,
    readers: Arc<Semaphore>,
    /// The connections that no reader has.
    idle: Arc<Mutex<Vec<Store>>>,
    cluster: Arc<dyn Cluster>,
    /// The nodes of which the server has been told.
    addresses: Arc<Mutex<HashMap<String, SocketAddr>>>,
}

pub(super) fn unix_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_millis() as u64)
}

/// Becomes the database's only writer, and reads what a server begins with.
pub(super) fn inherit(store: &mut Store, database: &Database, mark: Mark) -> Result<Inheritance> {
    // Only root can write the file of SQLite. A node that has a mark has known the database with signatures.
    let may_be_unsealed =
        matches!(database.location, Location::File(_)) || mark.cluster != database.seal.cluster();
    let meta = store.lead(may_be_unsealed, unix_ms())?;
    let (mut all, unfinished) = (Vec::new(), BTreeSet::from_iter(store.unfinished()?));
    for id in &unfinished {
        all.extend(store.job(*id)?);
    }
    let needed: BTreeSet<u64> = all.iter().flat_map(|job| jobs::targets(&job.record.spec.after)).collect();
    for id in needed.difference(&unfinished) {
        all.extend(store.job(*id)?);
    }
    let reservations = store.reservations(unix_ms().saturating_sub(8 * Usage::HALF_LIFE_MS))?;
    Ok(Inheritance { meta, jobs: all, reservations, services: store.services()?, mark })
}

/// Adds to the reason why a database cannot be opened what helps if its file is damaged.
fn with_advice(error: anyhow::Error, location: &Location) -> anyhow::Error {
    use rusqlite::ErrorCode::{DatabaseCorrupt, NotADatabase};
    let code = error.downcast_ref::<rusqlite::Error>().and_then(rusqlite::Error::sqlite_error_code);
    match (location, code) {
        (Location::File(path), Some(DatabaseCorrupt | NotADatabase)) => anyhow::anyhow!(
            "{0} is damaged. Move {0}* aside: running jobs go on, and `mosq restore` then adds those of a backup",
            path.display()
        ),
        _ => error,
    }
}

impl Handle {
    /// Starts a server. With PostgreSQL, it serves as long as it has this lock.
    pub async fn start(
        config: &Config,
        cluster: Arc<dyn Cluster>,
        dial: Dial,
        database: Database,
        lock: Option<Lock>,
    ) -> Result<Handle> {
        let ((events, arrivals), (chores, to_do)) = (mpsc::unbounded_channel(), std::sync::mpsc::channel());
        let ((tell, told), own, written) = (oneshot::channel(), database.clone(), events.clone());
        let state = crate::launcher_link::state_of(config);
        std::thread::Builder::new().name("queue-database".into()).spawn(move || {
            let mark = crate::launcher::read_mark(&state);
            match Store::open(&own).and_then(|mut store| Ok((inherit(&mut store, &own, mark)?, store))) {
                Ok((inheritance, store)) => {
                    drop(tell.send(Ok(inheritance)));
                    Disk::write_all(store, &to_do, &written);
                }
                Err(error) => drop(tell.send(Err(with_advice(error, &own.location)))),
            }
        })?;
        let mut deposed = Box::pin(keep_lock(lock, Arc::clone(&cluster)));
        let inheritance = tokio::select! {
            told = told => told??,
            () = &mut deposed => anyhow::bail!("this node has lost the database's lock"),
        };
        tracing::info!(
            epoch = inheritance.meta.epoch,
            jobs = inheritance.jobs.len(),
            "this node serves the queue"
        );
        let (rules, begun) =
            (Rules::new(&config.name, &config.shared, &config.queue, database.seal.clone()), Instant::now());
        let server = Server::new(rules, inheritance, |meta| Disk::new(meta, chores.clone()), now(begun));
        let handle = Handle {
            events,
            chores,
            database,
            state_dir: config.state_dir.clone(),
            readers: Arc::new(Semaphore::new(READERS)),
            idle: Arc::default(),
            cluster,
            addresses: Arc::default(),
        };
        let members = handle.clone().follow_members(dial, server.disk.meta.epoch);
        tokio::spawn(async move {
            tokio::select! { () = run(server, arrivals, begun) => {}, () = members => {}, () = deposed => {} }
        });
        Ok(handle)
    }

    /// Whether the server still runs.
    pub fn lives(&self) -> bool {
        !self.events.is_closed()
    }

    /// Reads the database on a connection and a thread of its own.
    pub(super) async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&mut Store) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (permit, (tell, told)) = (Arc::clone(&self.readers).acquire_owned().await?, oneshot::channel());
        let (database, idle) = (self.database.clone(), Arc::clone(&self.idle));
        let work = move || {
            let kept = idle.lock().pop();
            let mut store = kept
                .and_then(|mut store| store.answers().then_some(store))
                .map_or_else(|| Store::open(&database), Ok)?;
            read(&mut store).inspect(|_| idle.lock().push(store))
        };
        // PostgreSQL's client has a runtime of its own.
        std::thread::Builder::new()
            .name("queue-reader".into())
            .spawn(move || drop((tell.send(work()), permit)))?;
        told.await?
    }

    /// Tells the server of the nodes that are new. Returns all members.
    pub(super) fn introduce_members(&self) -> Members {
        let (members, mut addresses) = (self.cluster.members(), self.addresses.lock());
        for (name, address) in &members.up {
            if addresses.insert(name.clone(), *address) != Some(*address) {
                let _ = self.events.send(Event::Address(name.clone(), address.ip()));
            }
        }
        members
    }

    async fn follow_members(self, dial: Dial, epoch: u64) {
        let (mut links, mut linked) = (JoinSet::new(), BTreeSet::new());
        loop {
            let members = self.introduce_members();
            let names: Vec<String> = members.up.iter().map(|(name, _)| name.clone()).collect();
            for name in names.iter().filter(|name| linked.insert(name.to_string())) {
                links.spawn(self.clone().keep_link(Arc::clone(&dial), name.as_str().into(), epoch));
            }
            let _ = self.events.send(Event::Loads(self.cluster.loads()));
            let _ = self.events.send(Event::Members(names, members.standing));
            sleep(Duration::from_secs(1)).await;
        }
    }

    async fn keep_link(self, dial: Dial, node: Arc<str>, epoch: u64) {
        let mut last_failure = String::new();
        loop {
            let failure = self
                .link(&dial, &node, epoch)
                .await
                .map_or_else(|error| format!("{error:#}"), |()| String::new());
            if failure != last_failure {
                tracing::warn!(%node, failure, "the queue has no link to this node");
            }
            last_failure = failure;
            if self.is_refused_by(&node).await {
                let _ = self.events.send(Event::DaemonAway(node.to_string()));
            }
            sleep(DIAL_PAUSE).await;
        }
    }

    /// Whether a node's machine says that nothing listens at its daemon's port.
    async fn is_refused_by(&self, node: &str) -> bool {
        let Some(address) = self.addresses.lock().get(node).copied() else { return false };
        let tried = timeout(DIAL_PAUSE, crate::launcher::knock(address)).await;
        matches!(tried, Ok(Err(error)) if error.kind() == std::io::ErrorKind::ConnectionRefused)
    }

    async fn link(&self, dial: &Dial, node: &Arc<str>, epoch: u64) -> Result<()> {
        let greeted = async {
            let mut stream = dial(Arc::clone(node), Caller::Server { epoch }).await?;
            anyhow::Ok((link::read::<Report>(&mut stream).await?, stream))
        };
        let (hello, stream) = timeout(DIAL_LIMIT, greeted).await??;
        let (orders, outgoing) = mpsc::unbounded_channel();
        let report = |report| drop(self.events.send(Event::Report(Arc::clone(node), report)));
        let _ = self.events.send(Event::Link(node.to_string(), Some((orders, hello))));
        let heard = Mutex::new(Instant::now());
        let silence = async {
            while heard.lock().elapsed() < DIAL_LIMIT {
                sleep(DIAL_PAUSE).await;
            }
        };
        let exchange = link::exchange(stream, outgoing, |arrived| {
            *heard.lock() = Instant::now();
            report(arrived);
        });
        let ended = tokio::select! { ended = exchange => ended, () = silence => Err(std::io::ErrorKind::TimedOut.into()) };
        let _ = self.events.send(Event::Link(node.to_string(), None));
        Ok(ended?)
    }
}

/// Returns when this node must stop serving.
async fn keep_lock(lock: Option<Lock>, cluster: Arc<dyn Cluster>) {
    let Some(lock) = lock else { return std::future::pending().await };
    match lock.keep(|| cluster.members().standing == Standing::Minority).await {
        Ok(()) => tracing::warn!("this node is cut off from the others, and leaves the queue to them"),
        Err(error) => {
            tracing::warn!(%error, "this node has lost the database's lock, and no longer serves the queue")
        }
    }
}

/// `begun`: the zero of the steady clock.
fn now(begun: Instant) -> Now {
    Now { unix_ms: unix_ms(), steady_ms: begun.elapsed().as_millis() as u64 }
}

async fn run(mut server: Server, mut arrivals: mpsc::UnboundedReceiver<Event>, begun: Instant) {
    let (mut events, mut wait_ms) = (Vec::new(), None);
    loop {
        let limit = Duration::from_millis(if server.has_news { 0 } else { wait_ms.unwrap_or(1000) });
        let _ = timeout(limit, arrivals.recv_many(&mut events, 1024)).await;
        for event in events.drain(..) {
            if matches!(event, Event::Deposed) {
                return tracing::warn!("the queue's server ends, as its database is lost or was restored");
            }
            server.take(event, now(begun));
        }
        wait_ms = server.act(now(begun));
    }
}
