//! What the page and the metrics ask of the batch queue. Its server is asked only while somebody looks, and never for long.

use crate::{Backend, User};
use api::{ApiError, ErrorKind};
use queue_api::{Action, Entry, Filter, Outcome, Overview, Reason, Request, Response, State, Target, Tasks};
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Mutex, Notify};
use tokio::time::timeout;

/// The most lines of everybody's jobs, and the most of the viewer's own beside them.
const MOST: u32 = 300;
const MOST_OWN: u32 = 100;
/// The most bytes of a line's name. That of an array with scattered indices could fill megabytes.
const MAX_ID: usize = 1000;
/// How long a look and a change may take. A change waits for the disk.
const LOOK_LIMIT: Duration = Duration::from_secs(2);
const ACT_LIMIT: Duration = Duration::from_secs(10);
/// How long a view is used again.
const KEPT: Duration = Duration::from_secs(1);
/// The pause between two views of a page.
const PERIOD: Duration = Duration::from_secs(2);

/// The queue at one moment.
#[derive(Debug, Serialize)]
pub struct View {
    #[serde(flatten)]
    pub overview: Overview,
    /// Running tasks, then waiting ones.
    lines: Vec<Line>,
    /// There may be more than these.
    is_cut: bool,
}

/// A view, or why there is none.
pub type Seen = Result<Arc<View>, String>;

/// What the page shows of an [`Entry`].
#[derive(Debug, Serialize)]
struct Line {
    /// Exactly these tasks, as a [`Target`]. Absent if that is too long.
    id: Option<String>,
    job: u64,
    /// The number of tasks, if it stands for those of an array that have not started.
    unstarted: Option<u64>,
    uid: u32,
    user: String,
    name: String,
    queue: String,
    state: State,
    reason: Option<Reason>,
    expected_ms: Option<u64>,
    cpus: u32,
    nodes: String,
    elapsed_ms: u64,
    time_secs: Option<u64>,
    note: Option<String>,
}

impl From<Entry> for Line {
    fn from(entry: Entry) -> Line {
        let Entry { job, uid, state, reason, expected_ms, cpus, elapsed_ms, time_secs, .. } = entry;
        let unstarted = if let Tasks::Many(array) = &entry.tasks { Some(array.indices.len()) } else { None };
        Line {
            id: Some(entry.target().to_string()).filter(|id| id.len() <= MAX_ID),
            job,
            unstarted,
            uid,
            user: entry.user,
            name: entry.name,
            queue: entry.queue,
            state,
            reason,
            expected_ms,
            cpus,
            nodes: api::node_list::compress(entry.shares.iter().map(|share| share.node.as_str())),
            elapsed_ms,
            time_secs,
            note: entry.note,
        }
    }
}

/// A change that the page asks for.
#[derive(Debug, Deserialize)]
pub struct Change {
    action: Verb,
    target: String,
}

#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Verb {
    Cancel,
    Hold,
    Release,
}

/// Whom a view is for.
#[derive(Clone, Copy)]
pub enum Reader<'a> {
    /// The metrics, which need no jobs.
    Metrics,
    /// A page, with its user if one has logged in.
    Page(Option<&'a User>),
}

/// The latest views by their readers: the metrics, visitors, and each user.
type Views = HashMap<Option<Option<u32>>, (Instant, Arc<View>)>;

/// The site's way to the queue. However many look, the server has one of their requests at a time.
#[derive(Default)]
pub struct Queue {
    views: Mutex<Views>,
    changed: Notify,
}

impl Queue {
    /// The queue as this reader may see it; `None`: the cluster has none.
    pub async fn look(&self, backend: &dyn Backend, reader: Reader<'_>) -> Option<Seen> {
        let key = match reader {
            Reader::Metrics => None,
            Reader::Page(user) => Some(user.map(|user| user.uid)),
        };
        let look = async {
            let mut views = self.views.lock().await;
            views.retain(|_, (at, _)| at.elapsed() < KEPT);
            if let Some((_, view)) = views.get(&key) {
                return Ok(Arc::clone(view));
            }
            let view = Arc::new(gather(backend, reader).await?);
            views.insert(key, (Instant::now(), Arc::clone(&view)));
            Ok(view)
        };
        if backend.has_queue() { Some(within(LOOK_LIMIT, look).await) } else { None }
    }

    /// Waits until a page is to look again.
    pub async fn pause(&self) {
        let _ = timeout(PERIOD, self.changed.notified()).await;
    }

    /// Makes a change with the rights of this user. Returns the number of tasks that it has changed.
    pub async fn act(&self, backend: &dyn Backend, user: &User, change: Change) -> Result<u64, ApiError> {
        let next = "`mosq list --all` shows the jobs as they are now";
        let error = |kind, what: &str, why: String| api::error(kind, what, why, next);
        let refused = |why| error(ErrorKind::Refused, "the job was not changed", why);
        let target: Target = change.target.parse().map_err(refused)?;
        if !backend.has_queue() {
            return Err(refused("the queue has not been used".into()));
        }
        let action = match change.action {
            Verb::Cancel => Action::Cancel,
            Verb::Hold => Action::Hold,
            Verb::Release => Action::Release,
        };
        let answer =
            within(ACT_LIMIT, backend.ask_queue(Some(user), Request::Act(action, vec![target]))).await;
        let unsure = |why| error(ErrorKind::NodeDown, "the queue has not confirmed the change", why);
        let answer = answer.map_err(unsure)?;
        self.views.lock().await.clear();
        self.changed.notify_waiters();
        let outcome = match answer {
            Response::Outcomes(mut outcomes) => outcomes.pop(),
            Response::Error(error) => return Err(error),
            other => return Err(unsure(unexpected(other))),
        };
        match outcome.unwrap_or(Outcome::Unknown) {
            Outcome::Done(tasks) => Ok(tasks),
            Outcome::Unknown => Err(refused("there is no such job".into())),
            Outcome::Forbidden(why) => Err(refused(why)),
            Outcome::WrongState(state) if state.has_ended() => Err(refused("it has ended".into())),
            Outcome::WrongState(_) => Err(refused("it has started".into())),
            Outcome::Refused(error) => Err(error),
        }
    }
}

async fn within<T>(limit: Duration, work: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    timeout(limit, work)
        .await
        .unwrap_or_else(|_| Err(format!("it has been silent for {} s", limit.as_secs())))
}

/// Why an answer is of no use.
fn unexpected(answer: Response) -> String {
    match answer {
        Response::Error(error) => error.why,
        _ => "its answer is of another kind".into(),
    }
}

async fn gather(backend: &dyn Backend, reader: Reader<'_>) -> Result<View, String> {
    let overview = match backend.ask_queue(None, Request::Overview).await? {
        Response::Overview(overview) => overview,
        other => return Err(unexpected(other)),
    };
    let Reader::Page(user) = reader else { return Ok(View { overview, lines: Vec::new(), is_cut: false }) };
    let list = async |uids, most| {
        let filter = Filter { uids, most: Some(most), ..Filter::default() };
        match backend.ask_queue(user, Request::List(filter)).await? {
            Response::Entries(entries) => Ok(entries),
            other => Err(unexpected(other)),
        }
    };
    let mut entries = list(Vec::new(), MOST).await?;
    let is_cut = entries.len() >= MOST as usize;
    // Other users' jobs must not keep the viewer from the buttons of all of their own.
    if let Some(user) = user.filter(|_| is_cut) {
        let shown = entries.extract_if(.., |entry| entry.uid == user.uid).count() as u32;
        entries.extend(list(vec![user.uid], shown.max(MOST_OWN)).await?);
    }
    entries.sort_by_key(|entry| (entry.state != State::Running, entry.order()));
    Ok(View { overview, lines: entries.into_iter().map(Line::from).collect(), is_cut })
}
