//! What the page shows of services, routes and traffic.

use crate::{Backend, User};
use queue_api::services::Listing;
use queue_api::{Request, Response};
use serde_json::{Value, json};
use std::time::Duration;

/// The pause between two views of a page, and how long the queue's server may take.
pub const PERIOD: Duration = Duration::from_secs(3);
const LIMIT: Duration = Duration::from_secs(2);
/// The most talkers.
const MOST: usize = 30;

/// The services and routes. `None`: the queue's server does not answer.
pub async fn listing(backend: &dyn Backend, user: Option<&User>) -> Option<Listing> {
    if !backend.has_queue() {
        return Some(Listing::default());
    }
    match tokio::time::timeout(LIMIT, backend.ask_queue(user, Request::Services)).await {
        Ok(Ok(Response::Services(listing))) => Some(listing),
        _ => None,
    }
}

/// What this user may see. A visitor sees no traffic.
pub async fn view(backend: &dyn Backend, user: Option<&User>) -> Value {
    let traffic = async { Some(backend.traffic(user?.uid, true).await) };
    let (listing, traffic) = tokio::join!(listing(backend, user), traffic);
    let (is_silent, listing, traffic) =
        (listing.is_none(), listing.unwrap_or_default(), traffic.unwrap_or_default());
    let routes = listing.routes.iter().map(|route| json!({ "route": route, "holder": listing.holder(route), "troubles": listing.troubles(route) }));
    let silent = is_silent.then(|| "the queue, which has the services, does not answer".to_string());
    json!({
        "services": listing.services,
        "routes": Vec::from_iter(routes),
        "talkers": traffic.top_talkers(MOST),
        "links": traffic.links,
        "gaps": Vec::from_iter(silent.into_iter().chain(traffic.gaps.clone())),
    })
}
