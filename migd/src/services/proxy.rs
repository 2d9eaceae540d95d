//! Keeps HAProxy true to the table. Routes need a new process. Copies and their weights change through the runtime API, in
//! the old processes too.

use super::TABLE_FILE;
use super::config::{self, Shape, WAITING_ROOM};
use super::haproxy::{Haproxy, Process, Server};
use crate::Daemon;
use queue::{Pool, Table};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv6Addr, TcpListener};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How often a proxy with routes is looked at, without a new table.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// How long a process may be silent before it is killed. Its connections go on if it wakes up before.
const HUNG_FOR: Duration = Duration::from_secs(30);

/// The ports of routes at which other programs listen. One of them would keep HAProxy from serving any, or would share its clients
/// with it, as another HAProxy of root's does. `own`: the ports at which this proxy listens, once in each family.
fn taken_ports(table: &Table, own: &[u16], held: &BTreeSet<IpAddr>) -> BTreeSet<u16> {
    const LISTENING: u32 = 1 << 10;
    let mut counts = BTreeMap::new();
    // The listeners at a route's address hold clients back while it is handed on.
    for socket in linux::sock_diag::tcp_sockets(LISTENING)
        .into_iter()
        .flatten()
        .filter(|it| !held.contains(&it.local().ip()))
    {
        *counts.entry((socket.local().port(), socket.family)).or_insert(0) += 1;
    }
    let taken = counts.into_iter().filter(|((port, _), count)| *count > usize::from(own.contains(port)));
    taken
        .map(|((port, _), _)| port)
        .filter(|port| table.routes.iter().any(|route| route.port == *port))
        .collect()
}

/// The commands that give the backends these copies. A copy that is gone keeps its connections, unless its node is `dead`.
fn commands(wanted: &BTreeMap<String, &Pool>, present: &[Server], dead: &[IpAddr]) -> Vec<String> {
    let mut left: BTreeMap<String, &Server> = present
        .iter()
        .filter(|one| one.name != WAITING_ROOM)
        .map(|one| (format!("{}/{}", one.backend, one.name), one))
        .collect();
    let mut all = Vec::new();
    for (backend, pool) in wanted {
        for (&endpoint, &weight) in &pool.weights {
            let name = format!("{backend}/{}", config::server_name(endpoint));
            let server = left.remove(&name);
            all.extend(server.is_none().then(|| {
                format!("add server {name} {}; enable health {name}", config::server(endpoint, weight, pool))
            }));
            all.extend(
                server
                    .is_some_and(|server| server.weight != weight)
                    .then(|| format!("set server {name} weight {weight}")),
            );
            all.extend(
                server.is_none_or(|server| !server.is_enabled).then(|| format!("enable server {name}")),
            );
        }
    }
    for (name, server) in left {
        all.extend(server.is_enabled.then(|| format!("disable server {name}")));
        all.extend(
            server
                .ip
                .is_some_and(|ip| dead.contains(&ip))
                .then(|| format!("shutdown sessions server {name}")),
        );
        // This is refused while the server has connections, and is then tried again.
        all.push(format!("del server {name}"));
    }
    all
}

/// What the daemon knows of its proxy.
#[derive(Default)]
struct Proxy {
    /// The number and the shape of the process that takes new connections.
    current: Option<(u64, Shape)>,
    /// Since when each process has not answered, by their numbers.
    silent: BTreeMap<u64, Instant>,
    taken_ports: BTreeSet<u16>,
    /// Any process runs.
    is_running: bool,
}

impl Proxy {
    /// Makes all processes follow a table.
    async fn follow(&mut self, daemon: &Daemon, table: &Table) -> Result<(), String> {
        let services = daemon.services();
        let _turn = services.proxy_turn.lock().await;
        let haproxy = Haproxy::in_folder(&daemon.config.run_dir);
        let mut all = haproxy.processes().await;
        self.is_running = !all.is_empty() || !table.routes.is_empty();
        self.silent.retain(|number, _| all.iter().any(|process| process.number == *number));
        self.current.take_if(|(number, _)| all.first().is_none_or(|newest| newest.number != *number));
        let own_ports = match all.first() {
            Some(newest) => newest.status().await.map_err(|error| self.note_silence(newest, &error))?.ports,
            None => Vec::new(),
        };
        self.taken_ports = match table.routes.is_empty() {
            true => BTreeSet::new(),
            false => taken_ports(table, &own_ports, &services.state.borrow().addresses),
        };
        let (shape, mut outcome) = (Shape::of(table, &self.taken_ports), Ok(()));
        if shape.routes.is_empty() {
            self.current = None;
        } else if self.current.as_ref().is_none_or(|(_, served)| *served != shape) {
            let (next, has_ipv6) =
                (haproxy.next(all.first()), TcpListener::bind((Ipv6Addr::UNSPECIFIED, 0)).is_ok());
            let config = shape.write(
                table,
                next.socket(),
                &haproxy.root(),
                has_ipv6,
                daemon.config.queue.transfer_limit,
            );
            outcome = haproxy.start(&config, all.first()).await;
            if outcome.is_ok() {
                self.current = Some((next.number, shape.clone()));
                all.insert(0, next);
            }
        }
        let dead = {
            let members = &daemon.lock().members;
            Vec::from_iter(
                members.listed().filter(|(_, state)| *state == "down").map(|(node, _)| node.address.ip()),
            )
        };
        for (at, process) in all.iter().enumerate() {
            let takes_clients = at == 0 && !shape.routes.is_empty();
            match tend(process, takes_clients, table, &dead).await {
                Ok(()) => _ = self.silent.remove(&process.number),
                Err(error) if takes_clients => outcome = outcome.and(Err(self.note_silence(process, &error))),
                Err(error) => _ = self.note_silence(process, &error),
            }
        }
        outcome
    }

    /// Kills a process that has been silent for too long. Returns the trouble.
    fn note_silence(&mut self, process: &Process, error: &io::Error) -> String {
        if self.silent.entry(process.number).or_insert_with(Instant::now).elapsed() > HUNG_FOR {
            tracing::warn!("a process of HAProxy hangs, and is killed");
            process.kill();
        }
        format!("HAProxy does not answer: {error}")
    }
}

/// Gives a process the table's copies. One that no longer `takes_clients` is stopped when its last one has gone.
async fn tend(process: &Process, takes_clients: bool, table: &Table, dead: &[IpAddr]) -> io::Result<()> {
    if !takes_clients {
        let status = process.status().await?;
        if status.connections == 0 {
            process.stop().await;
            return Ok(());
        }
        process.close(&status.ports).await?;
    }
    let present = process.servers().await?;
    let pool =
        |server: &Server| Some((server.backend.clone(), table.pools.get(server.backend.split_once(':')?.1)?));
    process.order(&commands(&present.iter().filter_map(pool).collect(), &present, dead)).await
}

pub async fn run(daemon: Arc<Daemon>) {
    let services = daemon.services();
    let (mut tables, mut proxy) = (services.table.subscribe(), Proxy::default());
    let mut stored = tables.borrow().clone();
    loop {
        let table = tables.borrow_and_update().clone();
        let trouble = proxy.follow(&daemon, &table).await.err();
        if trouble.is_some() && trouble != services.state.borrow().trouble {
            tracing::warn!(trouble, "this node's proxy does not follow the routes");
        }
        services.change_state(|state| {
            state.version = table.version;
            state.trouble = trouble;
            state.taken_ports.clone_from(&proxy.taken_ports);
        });
        if (&table.routes, &table.pools) != (&stored.routes, &stored.pools) {
            crate::node::store(&daemon.config.state_dir.join(TABLE_FILE), &table);
            stored = table;
        }
        tokio::select! {
            _ = tables.changed() => {}
            () = services.shed_clients.notified() => proxy.current = None,
            () = tokio::time::sleep(LOOK_EVERY), if proxy.is_running => {}
        }
    }
}

/// Stops the proxy, which would otherwise outlive the daemon and serve routes that nobody keeps up to date.
pub async fn retire(daemon: &Daemon) {
    // The turn is not given back, so that nothing starts another proxy.
    std::mem::forget(daemon.services().proxy_turn.lock().await);
    for process in Haproxy::in_folder(&daemon.config.run_dir).processes().await {
        process.stop().await;
    }
}

/// Each service with the requests or connections that this node's proxy has taken for it since its routes have changed, and with
/// those that wait.
pub async fn counts(daemon: &Daemon) -> BTreeMap<String, (u64, u64)> {
    let mut sums = BTreeMap::<String, (u64, u64)>::new();
    let Some(newest) = Haproxy::in_folder(&daemon.config.run_dir).processes().await.into_iter().next() else {
        return sums;
    };
    for (backend, all, waiting) in newest.counts().await.unwrap_or_default() {
        let Some(sum) = backend.split_once(':').map(|(_, service)| sums.entry(service.into()).or_default())
        else {
            continue;
        };
        *sum = (sum.0 + all, sum.1 + waiting);
    }
    sums
}
