//! This node's part in services. The queue's server keeps their copies running, and sends each node the [`Table`] of routes.
//!
//! | file | what |
//! |---|---|
//! | `proxy` | keeps HAProxy running, and true to the table |
//! | `config`, `haproxy` | its configuration, and its process and runtime API |
//! | `floating` | the addresses of routes, which outlive their nodes |
//! | `leases` | the votes that keep a single copy from running twice, and that decide who is cut off |

mod config;
pub mod floating;
mod haproxy;
pub mod leases;
pub mod proxy;

use crate::Daemon;
use queue::Table;
use queue_api::services::ProxyState;
use std::path::Path;
use std::sync::Arc;
use tokio::sync::{Mutex, Notify, watch};

/// The file in the state folder with the last table. So a node serves its routes after a restart, even without the queue.
const TABLE_FILE: &str = "routes.json";

#[derive(Debug)]
pub struct Services {
    pub table: watch::Sender<Table>,
    pub state: watch::Sender<ProxyState>,
    pub leases: leases::Leases,
    holders: floating::Holders,
    /// Has the proxy close each client's connection after its next answer.
    shed_clients: Notify,
    /// Held while the proxy is started or changed.
    proxy_turn: Mutex<()>,
}

impl Services {
    pub fn load(state_dir: &Path, node: &str) -> Services {
        Services {
            table: watch::Sender::new(crate::node::load(&state_dir.join(TABLE_FILE)).unwrap_or_default()),
            state: watch::Sender::default(),
            leases: leases::Leases::load(state_dir, node),
            holders: floating::Holders::default(),
            shed_clients: Notify::new(),
            proxy_turn: Mutex::new(()),
        }
    }

    /// Changes the state, and tells of it if that is a change.
    fn change_state(&self, change: impl FnOnce(&mut ProxyState)) {
        self.state.send_if_modified(|state| {
            let before = state.clone();
            change(state);
            *state != before
        });
    }
}

/// Starts the tasks, which sleep until there is a route.
pub fn start(daemon: &Arc<Daemon>) {
    tokio::spawn(proxy::run(Arc::clone(daemon)));
    tokio::spawn(leases::run(Arc::clone(daemon)));
    tokio::spawn(floating::run(Arc::clone(daemon)));
}
