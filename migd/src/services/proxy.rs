//! Keeps HAProxy true to the table. Routes need a new process. Copies and their weights change through the runtime API.

use super::TABLE_FILE;
use super::config::{self, Shape, WAITING_ROOM};
use super::haproxy::{Haproxy, Server};
use crate::Daemon;
use queue::{Pool, Table};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpSocket;

/// How often a proxy with routes is looked at, without a new table.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// Binds a socket as HAProxy does, which allows a second one of root's on its ports.
fn bind(at: SocketAddr) -> io::Result<()> {
    let socket = if at.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true).and(socket.set_reuseport(true))?;
    socket.bind(at)
}

/// The ports of routes that other programs have. One of them would keep HAProxy from serving any.
fn taken_ports(table: &Table, served: Option<&Shape>) -> BTreeSet<u16> {
    let is_taken = |port: &u16| {
        let is_in_use = |ip: IpAddr| {
            bind((ip, *port).into()).is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
        };
        is_in_use(Ipv4Addr::UNSPECIFIED.into()) || is_in_use(Ipv6Addr::UNSPECIFIED.into())
    };
    let served = BTreeSet::from_iter(served.iter().flat_map(|shape| &shape.routes).map(|route| route.port));
    table
        .routes
        .iter()
        .map(|route| route.port)
        .filter(|port| !served.contains(port))
        .filter(is_taken)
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

/// Makes the proxy follow a table. `served`: the shape of its process.
async fn follow(
    daemon: &Daemon,
    table: &Table,
    shape: Shape,
    served: &mut Option<Shape>,
) -> Result<(), String> {
    let services = daemon.services();
    let _turn = services.proxy_turn.lock().await;
    let haproxy = Haproxy::in_folder(&daemon.config.run_dir);
    if shape.routes.is_empty() {
        if served.replace(shape.clone()) != Some(shape) {
            haproxy.stop().await;
        }
        return Ok(());
    }
    let mut outcome = Ok(());
    if served.as_ref() != Some(&shape) || haproxy.pid().await.is_none() {
        let has_ipv6 = bind((Ipv6Addr::UNSPECIFIED, 0).into()).is_ok();
        outcome = haproxy.start(&shape.write(table, &haproxy.socket(), &haproxy.root(), has_ipv6)).await;
        *served = if outcome.is_ok() { Some(shape) } else { served.take() };
    }
    let Some(shape) = served else { return outcome };
    let dead = Vec::from_iter(
        daemon
            .lock()
            .members
            .listed()
            .filter(|(_, state)| *state == "down")
            .map(|(node, _)| node.address.ip()),
    );
    let told =
        async { haproxy.order(&commands(&shape.backends(table), &haproxy.servers().await?, &dead)).await };
    outcome.and(told.await.map_err(|error| format!("HAProxy does not answer: {error}")))
}

pub async fn run(daemon: Arc<Daemon>) {
    let services = daemon.services();
    let (mut tables, mut served) = (services.table.subscribe(), None);
    let mut stored = tables.borrow().clone();
    loop {
        let table = tables.borrow_and_update().clone();
        let taken_ports = taken_ports(&table, served.as_ref());
        let trouble = follow(&daemon, &table, Shape::of(&table, &taken_ports), &mut served).await.err();
        if trouble.is_some() && trouble != services.state.borrow().trouble {
            tracing::warn!(trouble, "this node's proxy does not follow the routes");
        }
        services.change_state(|state| {
            (state.version, state.trouble, state.taken_ports) = (table.version, trouble, taken_ports)
        });
        if (&table.routes, &table.pools) != (&stored.routes, &stored.pools) {
            crate::node::store(&daemon.config.state_dir.join(TABLE_FILE), &table);
            stored = table;
        }
        tokio::select! {
            _ = tables.changed() => {}
            () = services.shed_clients.notified() => served = None,
            () = tokio::time::sleep(LOOK_EVERY), if !stored.routes.is_empty() => {}
        }
    }
}

/// Stops the proxy, which would otherwise outlive the daemon and serve routes that nobody keeps up to date.
pub async fn retire(daemon: &Daemon) {
    // The turn is not given back, so that nothing starts another proxy.
    std::mem::forget(daemon.services().proxy_turn.lock().await);
    Haproxy::in_folder(&daemon.config.run_dir).stop().await;
}

/// Each service with the requests or connections that this node's proxy has taken for it since its routes have changed, and with
/// those that wait.
pub async fn counts(daemon: &Daemon) -> BTreeMap<String, (u64, u64)> {
    let mut sums = BTreeMap::<String, (u64, u64)>::new();
    for (backend, all, waiting) in
        Haproxy::in_folder(&daemon.config.run_dir).counts().await.unwrap_or_default()
    {
        let Some(sum) = backend.split_once(':').map(|(_, service)| sums.entry(service.into()).or_default())
        else {
            continue;
        };
        *sum = (sum.0 + all, sum.1 + waiting);
    }
    sums
}
