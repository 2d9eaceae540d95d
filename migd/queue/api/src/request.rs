//! Requests to the queue's server, and its answers.

use crate::{
    Dependency, Details, Entry, Filter, Indices, Launch, Memory, Overview, Placement, Spec, State, Sum,
};
use api::ApiError;
use serde::{Deserialize, Serialize};

/// The first frame of a connection. The daemon answers it with a `Result<Opened, ApiError>`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Opening {
    /// [`Request`]s follow, one after the other.
    Server,
    /// The same, for a viewer. It gets an error of the kind `Usage` if the cluster has never used the queue.
    ServerIfUsed,
    /// A [`crate::step::StepCall`] follows, for the launcher of this node.
    Launcher(String),
    /// Asks for the routes that this node's proxy serves. A [`crate::services::Listing`] follows.
    OwnRoutes,
}

/// The daemon's answer to an [`Opening`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Opened {
    /// The connection is ready.
    Ready,
    /// The server cannot be reached for this reason. The daemon keeps trying, and answers again.
    NotYet(String),
}

/// What a user's command needs to choose the folder for a service's logs and checkpoints.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Places {
    /// The setting `shared`.
    pub shared: Vec<std::path::PathBuf>,
    /// A name that is always the same for this user, and that nobody else can guess.
    pub secret_name: String,
}

impl Places {
    /// The mode of a user's folder for services: it cannot be listed.
    pub const MODE: u32 = 0o300;

    /// That folder, if it lies in this one.
    pub fn folder_in(base: &std::path::Path, uid: u32) -> std::path::PathBuf {
        base.join(format!(".mos-services-{uid}"))
    }
}

/// A job, or some of its tasks: `12`, `12_3` or `12_[1-5]`. The own number of an array's task stands for that task.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    /// The job's number.
    pub job: u64,
    /// Absent: all.
    pub indices: Option<Indices>,
}

impl std::str::FromStr for Target {
    type Err = String;

    fn from_str(text: &str) -> Result<Target, String> {
        let (job, indices) = text.split_once('_').map_or((text, None), |(job, indices)| (job, Some(indices)));
        let job =
            job.parse().map_err(|_| "a job is named by its number: 12, or 12_3 and 12_[1-5] in an array")?;
        let array = indices.map(|list| list.trim_matches(['[', ']']).parse::<crate::Array>()).transpose()?;
        Ok(Target { job, indices: array.map(|array| array.indices) })
    }
}

impl std::fmt::Display for Target {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.indices {
            None => write!(out, "{}", self.job),
            Some(one) if one.len() == 1 => write!(out, "{}_{one}", self.job),
            Some(many) => write!(out, "{}_[{many}]", self.job),
        }
    }
}

/// A request. Each may also get [`Response::Error`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Request {
    /// Answered with [`Response::Submitted`] when the job is on disk. For an allocation, [`Response::Granted`] follows at its start,
    /// and [`Response::Ended`] at its end.
    Submit(Box<Spec>, Box<Launch>),
    /// Checks a job without submitting it. Answered with [`Response::Done`].
    Check(Box<Spec>, Box<Launch>),
    /// Checks a job, and tells where and when it could start, as far as the running jobs go. Answered with [`Response::Forecast`].
    Forecast(Box<Spec>, Box<Launch>),
    /// Gives this connection an allocation whose connection has broken. Answered with [`Response::Submitted`] if it still runs, and with
    /// [`Response::Ended`] at its end.
    Reclaim(Target),
    /// Tells of steps in the allocation of this connection. Answered with [`Response::Done`].
    Steps(Vec<crate::StepEntry>),
    /// Ends the allocation of this connection, with this exit.
    Finish(crate::Exit),
    /// Answered with any number of [`Response::Entries`], and then [`Response::Done`]. With [`Filter::ended_since_ms`], they come in
    /// their [order](Entry::order).
    List(Filter),
    /// Answered with [`Response::Details`].
    Show(Target),
    /// Answered with [`Response::Ended`] when all of these tasks have ended.
    Wait(Target),
    /// Answered with [`Response::Outcomes`], one for each target, when the change is on disk.
    Act(Action, Vec<Target>),
    /// Answered with [`Response::Usage`], for the tasks that have ended between these Unix times in ms.
    Usage(u64, u64),
    /// Answered with [`Response::Overview`].
    Overview,
    /// Answered with [`Response::Services`].
    Services,
    /// Answered with [`Response::Done`] when the change is on disk.
    Serve(Box<crate::services::Wish>),
    /// Answered with [`Response::Places`].
    Places,
    /// Makes the user's [folder for services](Places::folder_in) in a shared folder that only root can write. Answered with
    /// [`Response::Done`], whether or not that could be done.
    MakeFolder(std::path::PathBuf),
    /// Root asks for the queue's state. Answered with any number of [`Response::Bytes`], and then [`Response::Done`].
    Backup,
    /// Root sends the next bytes of a backup, which is answered with [`Response::Done`]. No bytes are its end, which is answered with
    /// [`Response::Restored`].
    Restore(crate::Text),
}

/// What the owner of a job, or root, can do with it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Action {
    /// Ends tasks with all their processes: `SIGTERM`, and `SIGKILL` after a grace. Removes the image of one that was saved.
    Cancel,
    /// Signals running tasks.
    Signal {
        /// The signal's number.
        signal: i32,
        /// It goes to the first process.
        to_script: bool,
        /// It goes to the ranks of steps. With `to_script`, it goes to all processes.
        to_ranks: bool,
    },
    /// Keeps waiting tasks from starting.
    Hold,
    /// Ends a hold.
    Release,
    /// Changes a whole job.
    Update(Change),
    /// Starts tasks that have ended again, from their beginning.
    Rerun {
        /// Only those that have not completed.
        only_failed: bool,
        /// Running ones too, which are ended first.
        also_running: bool,
    },
    /// Lets tasks go on that were saved at their time limit, with so many further seconds. Absent: as many as before.
    Resume(Option<u64>),
}

/// New values for a job. Those of its resources hold for the tasks that have not started; the time limit holds for all, and only
/// root may raise that of a running job.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[allow(missing_docs)]
pub struct Change {
    pub name: Option<String>,
    pub queue: Option<String>,
    pub account: Option<String>,
    pub comment: Option<String>,
    pub time_secs: Option<Option<u64>>,
    pub memory: Option<Memory>,
    pub cpus_per_rank: Option<u32>,
    pub ranks: Option<u32>,
    pub nodes: Option<(u32, u32)>,
    pub nice: Option<i32>,
    pub begin_ms: Option<u64>,
    pub at_once: Option<Option<u32>>,
    pub after: Option<Vec<Dependency>>,
}

/// What has become of one target of an [`Action`].
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// So many tasks were changed.
    Done(u64),
    /// No such job or task exists.
    Unknown,
    /// The caller has no right to that, for this reason.
    Forbidden(String),
    /// No task is in a state for that. This is the state of one of them; `Failed` stands for any end but a completion.
    WrongState(State),
    /// The new values cannot be used.
    Refused(ApiError),
}

/// An answer of the server.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Response {
    /// The request has failed. A submission gets `Usage` for a queue, node or job that does not exist, and `Refused` if no node
    /// could ever take it or if it is past a limit.
    Error(ApiError),
    /// The end of an answer.
    Done,
    /// The new job's number.
    Submitted(u64),
    /// The allocation has its nodes. The specification has the queue's defaults.
    Granted(Box<Placement>, Box<Spec>),
    /// The entry that the job would have, with its shares and [`Entry::expected_ms`] as far as they are known.
    Forecast(Box<Entry>),
    /// A part of a list.
    Entries(Vec<Entry>),
    /// See [`Request::Show`].
    Details(Box<Details>),
    /// The tasks have ended. This is one that has not completed, with the highest status, if there is such a one.
    Ended(Box<Entry>),
    /// See [`Request::Act`].
    Outcomes(Vec<Outcome>),
    /// See [`Request::Usage`].
    Usage(Vec<Sum>),
    /// See [`Request::Overview`].
    Overview(Overview),
    /// See [`Request::Services`].
    Services(crate::services::Listing),
    /// See [`Request::Places`].
    Places(Places),
    /// A part of a backup.
    Bytes(crate::Text),
    /// The backup is in the database, and the server starts again.
    Restored(Restored),
}

/// What a backup has added to the database.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restored {
    /// The number of jobs that were missing, incomplete or damaged.
    pub jobs: u64,
    /// The number of services.
    pub services: u64,
    /// The number of those jobs that wait for a release, because they may have run since the backup.
    pub held: u64,
}
