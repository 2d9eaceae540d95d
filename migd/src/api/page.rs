//! Connects the web page and the metrics (the crate `web`) to the daemon. The page's requests are those of the API, with
//! the same rights.

use super::{cluster_view, verbs};
use crate::Daemon;
use crate::node::users::{Caller, STRANGER};
use api::cluster::Cluster;
use api::{NodeInfo, Request, Response};
use queue::{Gateway, Owner};
use std::sync::Arc;
use std::time::Duration;
use web::metrics::Figures;
use web::{Backend, Later, QueueAnswer, User};

/// How old a view of the cluster may be that another page of the same user has asked for.
const SHARED: Duration = Duration::from_millis(200);

struct Page(Arc<Daemon>);

fn caller(uid: Option<u32>) -> Caller {
    Caller { uid: uid.unwrap_or(STRANGER), pid: 0 }
}

impl Backend for Page {
    fn cluster(&self, uid: Option<u32>) -> Later<'_, Arc<Cluster>> {
        Box::pin(cluster_view::look(&self.0, caller(uid), SHARED))
    }

    fn act(&self, uid: u32, request: Request) -> Later<'_, Response> {
        Box::pin(verbs::answer_once(&self.0, caller(Some(uid)), request))
    }

    fn changed(&self) -> Later<'_, ()> {
        Box::pin(async move {
            let mut events = self.0.lock().events.listen();
            let _ = events.recv().await;
        })
    }

    fn nodes(&self) -> Vec<NodeInfo> {
        self.0.lock().nodes()
    }

    fn figures(&self) -> Figures {
        let state = self.0.lock();
        Figures {
            own: state.own_info(),
            nodes: state.nodes(),
            jobs: state.jobs.all_jobs().len(),
            processes: state.jobs.all().len(),
            moving: state.moves.under_way().len(),
            tally: state.events.tally(),
        }
    }

    fn traffic(&self, uid: u32, of_cluster: bool) -> Later<'_, api::traffic::Traffic> {
        Box::pin(super::traffic::flows(&self.0, caller(Some(uid)), of_cluster))
    }

    fn requests(&self) -> Later<'_, std::collections::BTreeMap<String, (u64, u64)>> {
        Box::pin(crate::services::proxy::counts(&self.0))
    }

    fn has_queue(&self) -> bool {
        self.0.queue.get().is_some_and(|gateway| gateway.is_used())
    }

    fn ask_queue(&self, user: Option<&User>, request: queue_api::Request) -> QueueAnswer<'_> {
        // The page submits nothing, so groups and limits do not matter.
        let (uid, name) = user.map_or((STRANGER, String::new()), |user| (user.uid, user.name.clone()));
        let owner = Owner { uid, gid: STRANGER, name, ..Owner::default() };
        Box::pin(async move {
            let gateway = self.0.queue.get().ok_or("the daemon is starting")?;
            call(Arc::clone(gateway), owner, &request).await.map_err(|why| format!("{why:#}"))
        })
    }
}

/// Puts one request to the queue's server, and joins the parts of a list.
async fn call(
    gateway: Arc<Gateway>,
    owner: Owner,
    request: &queue_api::Request,
) -> anyhow::Result<queue_api::Response> {
    use queue_api::Response::{Done, Entries};
    // A task of its own, so that a caller who gives up leaves no server half started.
    let mut stream = tokio::spawn(async move { gateway.connect(&owner).await }).await??;
    queue::write_frame(&mut stream, request).await?;
    let mut all = Vec::new();
    loop {
        match queue::read_frame(&mut stream).await? {
            Entries(entries) => all.extend(entries),
            Done => return Ok(Entries(all)),
            other => return Ok(other),
        }
    }
}

/// Begins to serve the page, if the settings ask for it.
pub async fn start(daemon: &Arc<Daemon>) -> anyhow::Result<()> {
    let Some(web) = daemon.config.web.clone() else { return Ok(()) };
    let options = web::Options {
        listen: web.listen,
        tls: web.tls,
        metrics_token: web.metrics_token,
        lifetimes: web::LIFETIMES,
    };
    let site = web::serve(Box::new(Page(Arc::clone(daemon))), options).await?;
    tracing::info!(address = %site.address(), "the web page is served; `mosctl web` logs in");
    let _ = daemon.api.site.set(site);
    Ok(())
}
