//! A made-up cluster of 60 nodes and 2,000 processes behind the real server of the page.

use api::cluster::{Cluster, Unanswered};
use api::{MigrationInfo, NodeInfo, ProcessInfo, Request, Response, Snapshot};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use web::{Backend, Later, Lifetimes, Options, User};

/// Text that would run a script if the page took it for markup.
pub const MARKUP: &str = "<img src=x onerror=alert(1)>";

/// The served page. It ends with this value.
pub struct Large {
    /// The link that logs root in.
    pub link: String,
    /// The requests that the page has sent.
    pub requests: Arc<Mutex<Vec<serde_json::Value>>>,
    _runtime: tokio::runtime::Runtime,
}

struct MadeUp {
    views: AtomicU32,
    requests: Arc<Mutex<Vec<serde_json::Value>>>,
}

impl Large {
    pub fn serve(lifetimes: Lifetimes) -> Large {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let (runtime, requests) = (runtime.expect("a runtime"), Arc::default());
        let backend = MadeUp { views: AtomicU32::new(0), requests: Arc::clone(&requests) };
        let options =
            Options { listen: ([127, 0, 0, 1], 0).into(), tls: None, metrics_token: None, lifetimes };
        let site = runtime.block_on(web::serve(Box::new(backend), options)).expect("served");
        let link = site.link(User { uid: 0, name: "root".into() }, site.address().ip());
        Large { link, requests, _runtime: runtime }
    }
}

fn node(number: u32, view: u32) -> NodeInfo {
    NodeInfo {
        name: format!("node{number}"),
        number,
        address: format!("10.0.0.{number}:7700"),
        state: if number == 17 { "down" } else { "up" }.into(),
        load: f64::from((number * 37 + view) % 200) / 100.0,
        cpus: 32.0,
        cpu_pct: 80.0,
        mem_total_bytes: 128 << 30,
        mem_available_bytes: u64::from(number * 53 % 120) << 30,
        guests_in: number % 9,
        guests_out: number % 7,
        draining: number == 8,
        ..NodeInfo::default()
    }
}

/// Each job is a parent with three children. Every figure changes with each view.
fn process(number: u32, view: u32) -> ProcessInfo {
    let (job, pid) = (number / 4, 1000 + number as i32);
    let is_parent = number.is_multiple_of(4);
    ProcessInfo {
        pid,
        ppid: if is_parent { 1 } else { pid - pid % 4 },
        job: format!("run-{job}"),
        user: "ada".into(),
        home: format!("node{}", 1 + job / 50),
        node: format!("node{}", 20 + job % 40),
        state: "running".into(),
        cpu_pct: f64::from((number * 7 + view) % 100),
        rss_bytes: u64::from(number + 1) << 20,
        command: if is_parent { format!("make -j3 {MARKUP}") } else { format!("cc -O2 -c part{number}.c") },
        ..ProcessInfo::default()
    }
}

impl Backend for MadeUp {
    fn cluster(&self, _: Option<u32>) -> Later<'_, Arc<Cluster>> {
        Box::pin(async move {
            let view = self.views.fetch_add(1, Ordering::Relaxed);
            let failed = MigrationInfo {
                job: MARKUP.into(),
                phase: "failed".into(),
                error: Some(MARKUP.into()),
                ended_unix_ms: 1,
                ..MigrationInfo::default()
            };
            let snapshot = Snapshot {
                node: "node1".into(),
                nodes: (1..=60).map(|number| node(number, view)).collect(),
                processes: (0..2000).map(|number| process(number, view)).collect(),
                migrations: vec![failed],
                remarks: Vec::new(),
            };
            let unanswered = vec![Unanswered { node: "node33".into(), why: MARKUP.into() }];
            Arc::new(Cluster { snapshot, unanswered, events: Vec::new() })
        })
    }

    fn act(&self, _: u32, request: Request) -> Later<'_, Response> {
        Box::pin(async move {
            let request = serde_json::to_value(request).expect("JSON");
            if request["ask"]["request"] == "why" {
                return Response::Why(Default::default());
            }
            self.requests.lock().push(request);
            Response::Migrated { reports: Vec::new() }
        })
    }

    fn changed(&self) -> Later<'_, ()> {
        Box::pin(std::future::pending())
    }

    fn nodes(&self) -> Vec<NodeInfo> {
        Vec::new()
    }

    fn figures(&self) -> web::metrics::Figures {
        Default::default()
    }
}
