//! The checkpoints of a copy of a service. Its folder has the `image`, and the copy's `$TMPDIR`, which another node needs too. A fresh
//! start keeps the last image as `earlier`. All is done with the user's rights.

use super::place::Place;
use super::program;
use super::run::Run;
use super::spawn::{Child, Plan, Stream};
use crate::link::{Duty, Work};
use nix::fcntl::OFlag;
use queue_api::Text;
use std::cell::Cell;
use std::ffi::OsStr;
use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// Readies the folder `$1`. Its status is 3 if `$2` says that the copy goes on, and there is an image.
const PREPARE: &str = r#"mkdir -p -- "$1" && cd -- "$1" || exit 1
if [ "$2" = true ] && [ -d image ]; then exit 3; fi
rm -rf tmp && mkdir tmp && if [ -d image ]; then rm -rf earlier && mv image earlier; fi"#;

pub struct Checkpoints {
    folder: PathBuf,
    log: PathBuf,
    every: Duration,
    due: Cell<Instant>,
    /// The log has the reason why the last one has failed.
    has_complained: Cell<bool>,
}

impl Checkpoints {
    pub fn of(duty: &Duty) -> Option<Checkpoints> {
        let (every_ms, folder) = duty.service.checkpoints.as_ref()?;
        let every = Duration::from_millis(*every_ms).min(Duration::from_hours(24 * 365));
        Some(Checkpoints {
            folder: folder.path().join(format!("{}-{}", duty.service.name, duty.number)),
            log: duty.service.log(duty.number).path().into(),
            every,
            due: Cell::new(Instant::now() + every),
            has_complained: Cell::new(false),
        })
    }

    pub fn variable(&self) -> Text {
        Text([b"TMPDIR=", self.folder.join("tmp").as_os_str().as_encoded_bytes()].concat())
    }

    fn to_log(&self) -> Stream {
        Stream::File(self.log.clone(), OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_APPEND)
    }

    /// Readies the folder for a start. Returns whether that is from the image.
    pub async fn prepare(&self, work: &Work, goes_on: bool) -> Result<bool, String> {
        let goes_on = goes_on.to_string();
        let words = ["/bin/sh", "-c", PREPARE, "sh"]
            .map(OsStr::new)
            .into_iter()
            .chain([self.folder.as_os_str(), goes_on.as_ref()]);
        let mut child =
            Plan::of(&work.owner, words, "/".as_ref()).spawn().map_err(|error| error.to_string())?;
        // The process has to be waited for, even if the copy is stopped first.
        match tokio::task::spawn_local(async move { child.wait().await.exit.status() }).await {
            Ok(0) => Ok(false),
            Ok(3) => Ok(true),
            _ => Err(format!("the folder {} cannot be made or written", self.folder.display())),
        }
    }

    /// Starts the process that restores the copy, and has its exit status.
    pub fn restore(&self, place: &Place) -> io::Result<Child> {
        let program = api::beside("migckpt");
        let words = ["restore", "--quiet", "--own-pids-if-taken", "--own-groups", "image"].map(OsStr::new);
        let plan = Plan::of(&place.work.owner, [program.as_os_str()].into_iter().chain(words), &self.folder);
        Plan { group: Some(&place.group), streams: [Stream::Null, self.to_log(), Stream::Same], ..plan }
            .spawn()
    }

    /// Takes a checkpoint, and ends the copy with it unless it `runs_on`.
    pub async fn save(&self, run: &Run, runs_on: bool) -> Result<(), String> {
        let (program, pid) = (api::beside("migckpt"), run.whole_tree()?.to_string());
        let words = ["dump", &pid, "--tree", "--tcp-close", "--elsewhere", "--replace", "--to", "image"];
        let words = words.into_iter().chain(runs_on.then_some("--leave-running"));
        let words = [program.as_os_str()].into_iter().chain(words.map(OsStr::new));
        let said = Stream::File("said".into(), OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_TRUNC);
        let plan = Plan {
            streams: [Stream::Null, said, Stream::Same],
            ..Plan::of(&run.place.work.owner, words, &self.folder)
        };
        match plan.spawn().map_err(|error| error.to_string())?.wait().await.exit.status() {
            0 => Ok(()),
            _ => Err(format!("see {}", self.folder.join("said").display())),
        }
    }

    /// Takes a checkpoint when its time has come. The copy keeps its connections, and a restored one finds them reset.
    pub async fn save_if_due(&self, run: &Run) {
        if Instant::now() < self.due.get() {
            return;
        }
        let failure = self.save(run, true).await.err();
        if let (false, Some(why)) = (self.has_complained.replace(failure.is_some()), failure) {
            program::tell_user(
                &run.place,
                &run.part,
                &format!("mosctl: this copy gets no checkpoint: {why}"),
            )
            .await;
        }
        self.due.set(Instant::now() + self.every);
    }
}
