//! Home's part: which folders a host is offered, and the twins of the guests' files.

mod obstacles;
mod twins;

use super::caches::{self, Loose};
use super::messages::{Part, Question, Taken};
use crate::error::MoveError;
use crate::job::host_link::HostLink;
use crate::job::{Job, Place};
use crate::resources::checkpoints::Checkpoints;
use crate::resources::files::home::close_in_deputies;
use crate::resources::interface::{Answered, Asked, HomeSide};
use checkpoint::image::{FileKind, OpenFile, ProcessImage, codec};
use linux::rights::Rights;
use machine::shared_folder::Folder;
use nix::errno::Errno;
use obstacles::Subtree;
use std::collections::BTreeSet;
use std::path::PathBuf;
use wire::folders::{Folders, Offer};
use wire::session::Reply;

#[derive(Default)]
pub struct AtHome {
    /// The subtree is all of its job.
    pub is_whole_job: bool,
    /// The twins with locks. They stay open until the host says that the guests have closed their files.
    locked: BTreeSet<u64>,
    /// The twins that serve a move. They are closed after it, unless the next host has opened them.
    passing: Vec<u64>,
    /// The guests may have changed files of which this node's kernel knows nothing.
    is_behind: bool,
    /// The folders that go through home, each with the reason.
    pub through_home: Vec<String>,
}

impl AtHome {
    /// The folders for the next host.
    pub fn offer(&mut self, job: &Job, checkpoints: &Checkpoints) -> Offer {
        if matches!(job.place, Place::Away(_)) {
            // In any other folder, the guests may have files of home's open.
            let (folders, user) = (job.folders.clone(), job.users.only().cloned());
            return Offer { folders, user, are_in_use: true, has_locks: !self.locked.is_empty() };
        }
        self.through_home.clear();
        let Some(subtree) = (!job.args.shared.is_empty()).then(|| Subtree::running(job.top.pid)).flatten()
        else {
            return Offer::default();
        };
        if checkpoints.has_journal(job) {
            let why = |name: &PathBuf| {
                format!("{}: the job has checkpoints, for which home notes each change", name.display())
            };
            self.through_home = job.args.shared.iter().map(why).collect();
            return Offer::default();
        }
        let mut folders = Folders::default();
        for name in &job.args.shared {
            let folder = Folder::find(name, &subtree.rights());
            match folder.and_then(|folder| subtree.check(&folder, self.is_whole_job).map(|()| folder)) {
                Ok(folder) => folders.0.push(folder),
                Err(why) => self.through_home.push(format!("{}: {why}", name.display())),
            }
        }
        let has_locks = subtree.has_locks(&folders);
        Offer { folders, user: Some(subtree.user().clone()), are_in_use: false, has_locks }
    }

    /// Takes the verdict of the host to which the job is going, or has gone.
    pub fn follow(&mut self, job: &mut Job, host: &HostLink) {
        let verdict = host.folders();
        let reasons =
            verdict.refused.iter().map(|(name, why)| format!("{} on {}: {why}", name.display(), host.name));
        self.through_home.extend(reasons);
        (job.folders, self.is_behind) = (verdict.used, true);
    }

    /// Empties this node's caches of what the guests may have changed.
    pub fn catch_up(&self, job: &Job) -> Result<(), String> {
        job.users.first().map_or(Ok(()), |user| Loose::of(&job.folders).refresh(&user))
    }

    /// Keeps the twins open that a move has put into the images.
    fn keep(&mut self, job: &Job, handle: u64, is_locked: bool) {
        job.view.iter().for_each(|view| view.keep_open(handle));
        match is_locked {
            true => _ = self.locked.insert(handle),
            false => self.passing.push(handle),
        }
    }

    /// Closes the twins that no guest needs, and the deputies' descriptors of them.
    fn close_but(&mut self, job: &mut Job, needed: &BTreeSet<u64>) {
        let unneeded = self.locked.extract_if(.., |handle| !needed.contains(handle));
        for handle in unneeded.chain(self.passing.drain(..)) {
            if job.view.as_ref().is_some_and(|view| view.let_close(handle)) {
                close_in_deputies(job, handle);
            }
        }
    }

    fn take_all(&mut self, job: &Job, asked: &Asked<'_>, parts: Vec<Part>) -> Result<Vec<Taken>, String> {
        self.catch_up(job)?;
        let user = job.users.first().map_err(|errno| errno.to_string())?;
        let mut handles = Vec::new();
        let all = twins::take(asked.view, &job.folders, &user, parts, &mut handles);
        handles.into_iter().for_each(|handle| self.keep(job, handle, false));
        self.is_behind = all.is_err();
        all
    }

    fn reply(&mut self, job: &mut Job, asked: &Asked<'_>, question: Question) -> Result<Reply, Errno> {
        Ok(match question {
            Question::Twin(original) => {
                let handle = twins::for_locks(asked.view, &job.folders, &job.users.first()?, &original)?;
                self.keep(job, handle, true);
                Reply::number(handle as i64)
            }
            Question::Leave(parts) => {
                let bytes = codec::encode(&self.take_all(job, asked, parts)).map_err(|_| Errno::E2BIG)?;
                Reply { result: 0, bytes }
            }
            Question::Keep(needed) => {
                self.close_but(job, &needed);
                Reply::number(0)
            }
        })
    }
}

impl HomeSide for AtHome {
    /// The host has been told of the folders before the freeze, so the move begins anew if one is not fit any more.
    fn leave(&mut self, job: &Job, images: &mut [ProcessImage]) -> Result<(), MoveError> {
        if job.folders.is_empty() {
            return Ok(());
        }
        let subtree = Subtree::frozen(images);
        if job.folders.0.iter().any(|folder| subtree.check(folder, self.is_whole_job).is_err()) {
            return Err(MoveError::Unsettled);
        }
        let write_back = |image: &ProcessImage| {
            caches::write_back(&job.folders, &Rights::of(&image.creds), image.pid, image)
        };
        images
            .iter()
            .try_for_each(write_back)
            .and_then(|()| Loose::of(&job.folders).empty())
            .map_err(MoveError::Failed)
    }

    fn seal(&mut self, job: &Job, _: &HostLink, images: &[ProcessImage]) -> Result<(), MoveError> {
        let twin = |file: &OpenFile| match file.kind {
            FileKind::Twin { handle, is_locked } => Some((handle, is_locked)),
            _ => None,
        };
        let twins: BTreeSet<_> =
            images.iter().flat_map(|image| &image.files.files).filter_map(twin).collect();
        twins.into_iter().for_each(|(handle, is_locked)| self.keep(job, handle, is_locked));
        Ok(())
    }

    fn answer(&mut self, job: &mut Job, asked: &Asked<'_>) -> Option<Answered> {
        Some(self.reply(job, asked, asked.question.open()?).map(Some))
    }

    fn attend(&mut self, job: &mut Job) {
        if matches!(job.place, Place::Away(_)) {
            self.is_behind = true;
            self.close_but(job, &self.locked.clone());
        }
    }

    /// The job's parent is to find what the job has written.
    fn release(&mut self, job: &mut Job) {
        if std::mem::take(&mut self.is_behind)
            && let Err(why) = self.catch_up(job)
        {
            tracing::warn!(why, "this node may show a job's files as they were for up to a minute");
        }
        (self.locked, self.passing, job.folders) = Default::default();
    }
}

/// Whether a file that a frozen process has at home is opened by its name on the host.
pub fn goes_along(folders: &Folders, path: &[u8], is_deleted: bool) -> bool {
    !is_deleted && folders.of(path).is_some_and(|folder| !caches::is_removed(folder, path))
}
