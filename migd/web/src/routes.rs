//! The answers to the paths that the crate's documentation lists.

use crate::access::{Access, NoLogin};
use crate::history::History;
use crate::queue::{Change, Queue, Reader};
use crate::{Backend, PATIENCE, metrics, network};
use api::{ErrorKind, MAX_TEXT, Request};
use axum::extract::{self, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::sse::{Event, Sse};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use futures_util::{Stream, StreamExt, stream};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;

const SCRIPT: &str = "text/javascript; charset=utf-8";
/// The files of the page: path, type and content.
const FILES: [(&str, &str, &str); 13] = [
    ("/", "text/html; charset=utf-8", include_str!("../page/index.html")),
    ("/icon.svg", "image/svg+xml", include_str!("../page/icon.svg")),
    ("/style.css", "text/css; charset=utf-8", include_str!("../page/style.css")),
    ("/main.js", SCRIPT, include_str!("../page/main.js")),
    ("/actions.js", SCRIPT, include_str!("../page/actions.js")),
    ("/activity.js", SCRIPT, include_str!("../page/activity.js")),
    ("/charts.js", SCRIPT, include_str!("../page/charts.js")),
    ("/daemon.js", SCRIPT, include_str!("../page/daemon.js")),
    ("/elements.js", SCRIPT, include_str!("../page/elements.js")),
    ("/network.js", SCRIPT, include_str!("../page/network.js")),
    ("/nodes.js", SCRIPT, include_str!("../page/nodes.js")),
    ("/processes.js", SCRIPT, include_str!("../page/processes.js")),
    ("/queue.js", SCRIPT, include_str!("../page/queue.js")),
];
/// Headers of every answer. The page runs only its own scripts, never makes elements of text, and is in no frame.
const HEADERS: [(&str, &str); 5] = [
    (
        "content-security-policy",
        "default-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
         require-trusted-types-for 'script'",
    ),
    ("cache-control", "no-store"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "same-origin"),
    ("x-content-type-options", "nosniff"),
];
/// The limit of a request's body, bytes.
const MAX_BODY: usize = 16 << 10;
/// The pause between two views of the cluster: while something moves or happens, while there are jobs, and without any.
const BUSY: Duration = Duration::from_millis(400);
const WORKING: Duration = Duration::from_secs(1);
const IDLE: Duration = Duration::from_secs(5);

/// What all requests share.
pub struct Shared {
    pub backend: Box<dyn Backend>,
    pub access: Arc<Access>,
    pub history: Mutex<History>,
    pub queue: Queue,
}

type Site = State<Arc<Shared>>;

/// All paths of the site.
pub fn router(shared: Arc<Shared>) -> Router {
    let files = FILES.into_iter().fold(Router::new(), |router, (path, kind, content)| {
        router.route(path, get(async move || ([(header::CONTENT_TYPE, kind)], content)))
    });
    files
        .route("/api/stream", get(follow))
        .route("/api/login", post(log_in))
        .route("/api/logout", post(log_out))
        .route("/api/request", post(act))
        .route("/api/queue", post(change_job))
        .route("/metrics", get(scrape))
        .layer(middleware::from_fn_with_state(Arc::clone(&shared.access), guard))
        .with_state(shared)
}

/// An error in the form of the daemon's API.
fn refusal(status: StatusCode, why: &str, next: &str) -> Response {
    let error = api::error(ErrorKind::Refused, "the request was refused", why, next);
    (status, Json(api::Response::Error(error))).into_response()
}

impl IntoResponse for NoLogin {
    fn into_response(self) -> Response {
        refusal(
            StatusCode::UNAUTHORIZED,
            "you are not logged in",
            "run `mosctl web` on the node, and open its link",
        )
    }
}

async fn guard(State(access): State<Arc<Access>>, request: extract::Request, next: Next) -> Response {
    let (head, body) = request.into_parts();
    let mut response = if access.is_ours(&head.headers) {
        // A client that sends its body slowly must not keep its connection for ever.
        match tokio::time::timeout(PATIENCE, axum::body::to_bytes(body, MAX_BODY)).await {
            Ok(Ok(body)) => next.run(extract::Request::from_parts(head, body.into())).await,
            _ => refusal(
                StatusCode::PAYLOAD_TOO_LARGE,
                "its body is too long, or came too slowly",
                "send less",
            ),
        }
    } else {
        let next = "open the address that `mosctl web` prints";
        refusal(StatusCode::FORBIDDEN, "it is for another host, or comes from another site", next)
    };
    for (name, value) in HEADERS {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

#[derive(Deserialize)]
struct Login {
    code: String,
}

async fn log_in(State(site): Site, headers: HeaderMap, Json(login): Json<Login>) -> Response {
    match site.access.log_in(&login.code) {
        Some(token) => {
            // The browser forgets its earlier token, so nobody could end that login later.
            site.access.log_out(&headers);
            Json(json!({ "token": token })).into_response()
        }
        None => refusal(
            StatusCode::UNAUTHORIZED,
            "the link was used already, or is too old",
            "run `mosctl web` again",
        ),
    }
}

async fn log_out(State(site): Site, headers: HeaderMap) -> Json<api::Response> {
    site.access.log_out(&headers);
    Json(api::Response::Done)
}

async fn act(
    State(site): Site,
    headers: HeaderMap,
    Json(request): Json<Request>,
) -> Result<Response, NoLogin> {
    let user = site.access.viewer(&headers)?.ok_or(NoLogin)?;
    // The daemon takes only requests about processes and jobs within `At`.
    let is_for_page = matches!(request, Request::At { .. } | Request::Drain { .. } | Request::Undrain { .. });
    if !is_for_page || request.longest_text() > MAX_TEXT {
        return Ok(refusal(StatusCode::BAD_REQUEST, "the page does not take it", "use `mosctl`"));
    }
    // A task of its own, so that a page that is closed leaves nothing half done.
    let acted = tokio::spawn(async move { site.backend.act(user.uid, request).await }).await;
    Ok(acted.map_or_else(
        |_| StatusCode::INTERNAL_SERVER_ERROR.into_response(),
        |answer| Json(answer).into_response(),
    ))
}

async fn change_job(
    State(site): Site,
    headers: HeaderMap,
    Json(change): Json<Change>,
) -> Result<Response, NoLogin> {
    let user = site.access.viewer(&headers)?.ok_or(NoLogin)?;
    Ok(match site.queue.act(&*site.backend, &user, change).await {
        Ok(tasks) => Json(json!({ "tasks": tasks })).into_response(),
        Err(error) => Json(api::Response::Error(error)).into_response(),
    })
}

/// The views of the batch queue. They come at their own pace, so that a queue that is silent holds nothing else up.
fn queue_views(site: Arc<Shared>, headers: HeaderMap) -> impl Stream<Item = Result<Event, axum::Error>> {
    let views = stream::unfold((site, headers, false), async |(site, headers, has_looked)| {
        if has_looked {
            site.queue.pause().await;
        }
        let user = site.access.viewer(&headers).ok()?;
        let seen = site.queue.look(&*site.backend, Reader::Page(user.as_ref())).await;
        let data =
            seen.map(|seen| seen.map_or_else(|why| json!({ "why": why }), |view| json!({ "view": *view })));
        Some((data.map(|data| Event::default().event("queue").json_data(data)), (site, headers, true)))
    });
    views.filter_map(std::future::ready)
}

/// The views of services and traffic, which come at their own pace too.
fn network_views(site: Arc<Shared>, headers: HeaderMap) -> impl Stream<Item = Result<Event, axum::Error>> {
    stream::unfold((site, headers, Duration::ZERO), async |(site, headers, pause)| {
        tokio::time::sleep(pause).await;
        let user = site.access.viewer(&headers).ok()?;
        let view = network::view(&*site.backend, user.as_ref()).await;
        Some((Event::default().event("network").json_data(view), (site, headers, network::PERIOD)))
    })
}

async fn follow(State(site): Site, headers: HeaderMap) -> Result<Response, NoLogin> {
    let user = site.access.viewer(&headers)?;
    let hello = Event::default().event("hello").json_data(json!({ "user": user }));
    let history = Event::default().event("history");
    let history = history.json_data(&*site.history.lock());
    let others = stream::select(
        queue_views(Arc::clone(&site), headers.clone()),
        network_views(Arc::clone(&site), headers.clone()),
    );
    let views =
        stream::unfold((site, headers, None), async |(site, headers, pause): (_, _, Option<Duration>)| {
            if let Some(pause) = pause {
                let changed = tokio::time::timeout(pause, site.backend.changed());
                let _ = tokio::join!(changed, tokio::time::sleep(BUSY));
            }
            // The stream ends with its login.
            let uid = site.access.viewer(&headers).ok()?.map(|user| user.uid);
            let cluster = site.backend.cluster(uid).await;
            let pause = match &cluster.snapshot {
                now if now.migrations.iter().any(|migration| migration.ended_unix_ms == 0) => BUSY,
                now if now.processes.is_empty() => IDLE,
                _ => WORKING,
            };
            Some((Event::default().event("cluster").json_data(&*cluster), (site, headers, Some(pause))))
        });
    Ok(Sse::new(stream::iter([hello, history]).chain(stream::select(views, others))).into_response())
}

async fn scrape(State(site): Site, headers: HeaderMap) -> Response {
    if !site.access.may_scrape(&headers) {
        let next =
            "send the token in the file that the setting `metrics_token` names, as `Authorization: Bearer`";
        return refusal(StatusCode::UNAUTHORIZED, "the metrics need their token", next);
    }
    let kind = [(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")];
    let mut text = metrics::text(&site.backend.figures());
    let backend = &*site.backend;
    let (queue, listing, requests, traffic) = tokio::join!(
        site.queue.look(backend, Reader::Metrics),
        network::listing(backend, None),
        backend.requests(),
        backend.traffic(0, false)
    );
    if let Some(seen) = queue {
        metrics::add_queue(&mut text, seen.as_ref().ok().map(|view| &view.overview));
    }
    metrics::add_network(&mut text, &listing.unwrap_or_default(), &requests, &traffic);
    (kind, text).into_response()
}
