//! Feeds the server: opens its database, keeps a link to each node's launcher, and keeps its time.

use super::disk::Disk;
use super::{Event, Inheritance, Rules, Server, jobs};
use crate::link::{self, Caller, Report, Stream};
use crate::store::{Location, Store};
use crate::{Cluster, Later, Members};
use anyhow::Result;
use loadsched::queue::Usage;
use parking_lot::Mutex;
use setup::config::Config;
use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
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
    location: Location,
    readers: Arc<Semaphore>,
    cluster: Arc<dyn Cluster>,
    /// The nodes of which the server has been told.
    addresses: Arc<Mutex<HashMap<String, IpAddr>>>,
}

fn now_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_millis() as u64)
}

/// Becomes the database's only writer, and reads what a server begins with.
pub(super) fn inherit(store: &mut Store) -> Result<Option<Inheritance>> {
    let Some(meta) = store.lead()? else { return Ok(None) };
    let (mut all, unfinished) = (Vec::new(), BTreeSet::from_iter(store.unfinished()?));
    for id in &unfinished {
        all.extend(store.job(*id)?);
    }
    let needed: BTreeSet<u64> = all.iter().flat_map(|job| jobs::targets(&job.record.spec.after)).collect();
    for id in needed.difference(&unfinished) {
        all.extend(store.job(*id)?);
    }
    let reservations = store.reservations(now_ms().saturating_sub(8 * Usage::HALF_LIFE_MS))?;
    Ok(Some(Inheritance { meta, jobs: all, reservations, services: store.services()? }))
}

impl Handle {
    /// Starts a server. `None`: another node has the database.
    pub async fn start(
        config: &Config,
        cluster: Arc<dyn Cluster>,
        dial: Dial,
        location: Location,
    ) -> Result<Option<Handle>> {
        let ((events, arrivals), (batches, to_write)) =
            (mpsc::unbounded_channel(), std::sync::mpsc::channel());
        let ((tell, told), place, written) = (oneshot::channel(), location.clone(), events.clone());
        std::thread::Builder::new().name("queue-database".into()).spawn(move || {
            match Store::open(&place)
                .and_then(|mut store| Ok(inherit(&mut store)?.map(|found| (store, found))))
            {
                Ok(Some((store, inheritance))) => {
                    drop(tell.send(Ok(Some(inheritance))));
                    Disk::write_all(store, &to_write, &written);
                }
                other => drop(tell.send(other.map(|_| None))),
            }
        })?;
        let Some(inheritance) = told.await?? else { return Ok(None) };
        let epoch = inheritance.meta.epoch;
        tracing::info!(epoch, jobs = inheritance.jobs.len(), "this node serves the queue");
        let rules = Rules::new(&config.name, &config.shared, &config.queue);
        let server = Server::new(rules, inheritance, |meta| Disk::new(meta, batches), now_ms());
        let handle = Handle {
            events,
            location,
            readers: Arc::new(Semaphore::new(READERS)),
            cluster,
            addresses: Arc::default(),
        };
        let members = handle.clone().follow_members(dial, epoch);
        tokio::spawn(async move {
            tokio::select! { () = run(server, arrivals) => {}, () = members => {} }
        });
        Ok(Some(handle))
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
        let (permit, location, (tell, told)) =
            (Arc::clone(&self.readers).acquire_owned().await?, self.location.clone(), oneshot::channel());
        // PostgreSQL's client has a runtime of its own.
        std::thread::Builder::new().name("queue-reader".into()).spawn(move || {
            drop((tell.send(Store::open(&location).and_then(|mut store| read(&mut store))), permit));
        })?;
        told.await?
    }

    /// Tells the server of the nodes that are new. Returns all members.
    pub(super) fn introduce_members(&self) -> Members {
        let (members, mut addresses) = (self.cluster.members(), self.addresses.lock());
        for (name, address) in &members.up {
            if addresses.insert(name.clone(), address.ip()) != Some(address.ip()) {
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
            let _ = self.events.send(Event::Members(names, members.up.len() * 2 > members.known));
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
            sleep(DIAL_PAUSE).await;
        }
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

async fn run(mut server: Server, mut arrivals: mpsc::UnboundedReceiver<Event>) {
    let (mut events, mut wait_ms) = (Vec::new(), None);
    loop {
        let limit = Duration::from_millis(if server.has_news { 0 } else { wait_ms.unwrap_or(1000) });
        let _ = timeout(limit, arrivals.recv_many(&mut events, 1024)).await;
        for event in events.drain(..) {
            if matches!(event, Event::Deposed) {
                return tracing::warn!("this node has lost the queue's database, and no longer serves it");
            }
            server.take(event, now_ms());
        }
        wait_ms = server.act(now_ms());
    }
}
