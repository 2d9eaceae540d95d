//! Decides whether a job's files can be as they were at a checkpoint, before any of them is touched.
//!
//! A checkpoint names a generation at home, and one away if the job was away. Each leads to the next. A generation at home also names
//! the stays that have followed it.

use super::header::{BEAT, BEATS_FOR_SYNC};
use super::overlap;
use super::read::{Generation, Journal};
use super::scan::{self, Gap};
use super::{
    Attributes, Contents, Entry, FileId, Note, OPEN_FILES_EVERY, Origin, Undo, Undone, Writer, crc_of, now,
    parse_name,
};
use crate::image::{FileKind, ProcessImage};
use crate::series::disk::open_plain;
use crate::series::store::Checkpoint;
use linux::file_lock;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

/// How long a writer may take to end after its job.
const END_LIMIT: Duration = Duration::from_secs(3);
/// How late the watcher may hear of a change, ns.
const LAG: i64 = 100_000_000;
const SECOND: i64 = 1_000_000_000;

/// What a reader does about a job that still runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Running {
    /// It fails with `ResourceBusy`.
    Refuse,
    /// It goes on, as nothing is to be changed.
    Ignore,
    /// It goes on, as the job's lease has run out.
    Stopped,
}

/// The journal of a checkpoint, compared with the files.
#[derive(Default)]
pub struct Review {
    journal: Journal,
    /// The files of the generations, with this process' locks.
    files: Vec<(PathBuf, File)>,
    /// The generations that the checkpoint names, away and at home.
    firsts: [Option<PathBuf>; 2],
    is_live: bool,
    /// The paths of the files that the image has marks of. The restore judges those by itself.
    marked: BTreeSet<PathBuf>,
    /// Files that cannot be as they were, each with the reason.
    pub obstacles: BTreeMap<PathBuf, String>,
    /// Marked files that still begin with all that they had.
    intact: BTreeSet<PathBuf>,
}

fn path_of(bytes: &[u8]) -> PathBuf {
    OsStr::from_bytes(bytes).into()
}

fn id_of(path: &Path) -> Option<FileId> {
    fs::metadata(path).ok().map(|found| (found.dev(), found.ino()))
}

/// The standard streams of this process.
fn own_streams() -> Vec<FileId> {
    (0..3).filter_map(|fd| id_of(format!("/proc/self/fd/{fd}").as_ref())).collect()
}

impl Review {
    /// Reads the journal of a checkpoint with these processes.
    pub fn of(checkpoint: &Checkpoint, images: &[ProcessImage], running: Running) -> io::Result<Review> {
        let manifest = &checkpoint.manifest;
        let first = |name: &str| parse_name(name).map(|_| checkpoint.folder.join(name));
        let marks = images.iter().flat_map(|image| &image.supplement.marks);
        let mut review = Review {
            firsts: [first(&manifest.journal), first(&manifest.home_journal)],
            marked: marks.map(|mark| path_of(&mark.path)).collect(),
            ..Review::default()
        };
        let [away, home] = review.firsts.clone();
        let at_home = review.chain(home.clone(), &BTreeSet::new(), running)?;
        let mut stays: BTreeSet<PathBuf> = at_home.iter().flat_map(|one| one.stays.clone()).collect();
        let mut generations = review.chain(away, &stays, running)?;
        // The whole job was away at the checkpoint, and has never come home.
        let ended_away = generations.last().is_some_and(|last| !last.is_ended && last.is_of_stay());
        // A stay at another home has stays of its own.
        let mut left = Vec::from_iter(at_home.into_iter().rev());
        while let Some(one) = left.pop() {
            stays.extend(one.stays.clone());
            let following = one.stays.iter().map(|stay| review.chain(Some(stay.clone()), &stays, running));
            left.extend(following.collect::<io::Result<Vec<_>>>()?.into_iter().flatten().rev());
            generations.push(one);
        }
        // A shepherd of format 1 has removed its journal when the job came home.
        if home.is_none() && !review.obstacles.is_empty() {
            return Ok(Review::default());
        }
        review.journal.generations = generations;
        let gaps = review.gaps(checkpoint, ended_away);
        let scratch = manifest.scratch.as_deref().filter(|scratch| review.leave_out(scratch));
        overlap::prefer_wholes(&mut review.journal.generations, &review.marked);
        review.judge_notes();
        review.look_into(&gaps, images);
        review.obstacles.retain(|path, _| scratch.is_none_or(|scratch| !path.starts_with(scratch)));
        Ok(review)
    }

    /// Drops the notes of a folder that is put back as a whole. `false`: they are needed, as the job has moved a file into the folder.
    fn leave_out(&mut self, scratch: &Path) -> bool {
        let is_inside = |path: &OsStr| Path::new(path).starts_with(scratch);
        let moves_in = |note: &Note| match &note.undo {
            Undo::Rename(to, exchanges) => {
                is_inside(&note.path) != is_inside(to) && (*exchanges || is_inside(to))
            }
            _ => false,
        };
        if self.journal.notes().any(moves_in) {
            return false;
        }
        for notes in self.journal.generations.iter_mut().flat_map(|one| [&mut one.notes, &mut one.pending]) {
            for (note, _) in notes.iter_mut().filter(|(note, _)| is_inside(&note.path)) {
                // The copy has a file that was moved out.
                if let Undo::Rename(to, _) = &note.undo {
                    *note = Note { path: to.clone(), folder: None, person: note.person, undo: Undo::Discard };
                }
            }
            notes.retain(|(note, _)| !is_inside(&note.path));
        }
        true
    }

    /// Reads a generation and those to which it leads, up to one of `stays`.
    fn chain(
        &mut self,
        mut next: Option<PathBuf>,
        stays: &BTreeSet<PathBuf>,
        running: Running,
    ) -> io::Result<Vec<Generation>> {
        let mut chain = Vec::new();
        while let Some(path) = next.take().filter(|path| self.files.iter().all(|(known, _)| known != path)) {
            let Some((writer, mark)) = path.file_name().and_then(|name| parse_name(name.to_str()?)) else {
                break;
            };
            let read = self.open(&path, running).and_then(|file| self.journal.read(file, mark, None));
            let generation = match read {
                Err(error) if error.kind() == io::ErrorKind::ResourceBusy => return Err(error),
                Err(error) => {
                    let why = format!("this journal of the job's changes cannot be used: {error}");
                    self.obstacles.insert(path, why);
                    break;
                }
                Ok(generation) => generation,
            };
            let folder = generation.next_folder.clone().unwrap_or_else(|| path.with_file_name(""));
            let name = generation.next.map(|(mark, _)| format!("{writer}-{mark}{}", super::ENDING));
            next = name.map(|name| folder.join(name)).filter(|next| !stays.contains(next));
            chain.push(Generation { path, ..generation });
        }
        Ok(chain)
    }

    /// Opens a generation when its writer has ended, which outlives its job by a moment.
    fn open(&mut self, path: &Path, running: Running) -> io::Result<File> {
        // On NFS, only a writer gets the lock that keeps a second restore out.
        let writable = || File::options().read(true).write(true).open(path);
        let file = open_plain(path).map(|file| match running {
            Running::Refuse if file.metadata().is_ok_and(|found| found.is_file()) => {
                writable().unwrap_or(file)
            }
            _ => file,
        })?;
        let how = if running == Running::Refuse { libc::LOCK_EX } else { libc::LOCK_SH };
        let deadline = Instant::now() + END_LIMIT;
        let busy = || io::Error::new(io::ErrorKind::ResourceBusy, "the job still runs");
        while file_lock::whole(file.as_fd(), how) == Err(nix::Error::EAGAIN) {
            if running != Running::Refuse {
                self.is_live |= running == Running::Ignore;
                break;
            }
            (Instant::now() < deadline).then_some(()).ok_or_else(busy)?;
            std::thread::sleep(Duration::from_millis(10));
        }
        // Another restore has been faster.
        (running != Running::Refuse || file.metadata()?.nlink() > 0).then_some(()).ok_or_else(busy)?;
        self.journal.left_at = self.journal.left_at.max(Some(file.metadata()?.mtime()));
        self.files.push((path.into(), file.try_clone()?));
        Ok(file)
    }

    /// The times of which the generations may lack changes.
    fn gaps(&mut self, checkpoint: &Checkpoint, ended_away: bool) -> Vec<Gap> {
        let (mut gaps, boot) = (Vec::new(), linux::kernel::boot_id());
        let everywhere = |from, to| Gap { files: from..=to, folders_from: from, devices: None };
        if !self.obstacles.is_empty() {
            gaps.push(everywhere(checkpoint.manifest.unix_ms as i64 * 1_000_000, i64::MAX));
        }
        for one in &self.journal.generations {
            let Some((origin, header)) = one.origin.as_ref().map(|origin| (origin, one.header)) else {
                continue;
            };
            // The page cache has all that a killed writer has written.
            let is_cached = origin.boot_id == boot && !checkpoint.manifest.is_copy;
            let is_short = one.length < header.length;
            let unheard = BEAT.as_nanos() as i64 * if is_cached { 2 } else { i64::from(BEATS_FOR_SYNC) + 3 };
            let end = match (one.is_ended, header.beat) {
                (true, _) => header.flushed,
                (false, 0) => i64::MAX,
                (false, beat) => beat.max(header.flushed) + unheard,
            };
            if is_short && is_cached {
                self.obstacles
                    .insert(one.path.clone(), "this journal of the job's changes lacks its end".into());
                gaps.push(everywhere(origin.begun, i64::MAX));
            } else if !(one.is_ended || self.is_live || if origin.is_ahead { is_cached } else { ended_away })
            {
                let known = if is_cached { header.beat.max(header.flushed) } else { header.synced };
                let folders_from = if is_short { known } else { header.flushed + LAG };
                let lag = if origin.is_ahead { LAG } else { OPEN_FILES_EVERY.as_nanos() as i64 + 4 * LAG };
                gaps.push(Gap { folders_from, ..everywhere((known - lag).max(origin.begun), end) });
            }
            for points in one.unwatched.iter().filter(|_| !self.is_live) {
                let devices = points.as_ref().map(|points| points.iter().filter_map(|it| id_of(it.as_ref())));
                let devices = devices.map(|ids| ids.map(|(device, _)| device).collect());
                gaps.push(Gap { devices, ..everywhere(origin.begun, end) });
            }
        }
        gaps
    }

    /// Finds the notes that cannot be taken back, and drops those that are not to be.
    fn judge_notes(&mut self) {
        let marked_ids: BTreeMap<FileId, &PathBuf> =
            self.marked.iter().filter_map(|path| Some((id_of(path)?, path))).collect();
        let mark_of = |path: &Path| self.marked.get(path).or_else(|| marked_ids.get(&id_of(path)?).copied());
        let last = self.journal.generations.iter().filter(|one| one.origin.is_some()).map(|one| {
            match one.is_ended {
                true => one.header.flushed,
                false => one.header.beat.max(one.header.flushed) + SECOND * (i64::from(BEATS_FOR_SYNC) + 3),
            }
        });
        // The clock of a file server is another one.
        let end = last.max().filter(|_| !self.is_live).map_or(i64::MAX, |last| last + SECOND);
        let mut earlier = BTreeSet::<PathBuf>::new();
        for generation in &mut self.journal.generations {
            generation.notes.retain(|(Note { path, undo, .. }, _)| {
                let path = Path::new(path);
                let is_covered = earlier.contains(path);
                let has_prefix = |former: &Attributes, crc| crc_of(path, 0..former.size, 0).ok() == Some(crc);
                let why = match (undo, mark_of(path)) {
                    (Undo::Shorten(former, crc), Some(marked)) if !is_covered => {
                        self.intact.extend(has_prefix(former, *crc).then(|| marked.clone()));
                        return false;
                    }
                    (Undo::Changed, Some(_)) => return false,
                    (Undo::Changed, None) if is_covered => return false,
                    (Undo::Shorten(former, crc), _) if !has_prefix(former, *crc) => match is_covered {
                        true => return false,
                        false => Some("the job has changed it, and it was too large to be copied"),
                    },
                    (Undo::Changed, None) => Some("the job has changed it, and there is no copy"),
                    (Undo::Discard | Undo::Restore(_) | Undo::Shorten(..), _) if is_younger(path, end) => {
                        Some("it has been changed since the job ended")
                    }
                    (Undo::Make(_, Contents::Place(_)), _) if !is_covered => {
                        Some("the job has removed it, and it was too large to be copied or had other names")
                    }
                    (Undo::Impossible(why), _) => Some(why.as_str()),
                    _ => None,
                };
                self.obstacles.extend(why.map(|why| (path.into(), why.into())));
                earlier.insert(path.into());
                true
            });
        }
    }

    /// Names the files that have changed in the gaps, unless they will be put back.
    fn look_into(&mut self, gaps: &[Gap], images: &[ProcessImage]) {
        let generations = &self.journal.generations;
        let noted = self.noted();
        let files = images.iter().flat_map(|image| &image.files.files);
        let written = files.filter(|file| {
            file.kind == FileKind::Regular { deleted: false }
                && file.flags as i32 & libc::O_ACCMODE != libc::O_RDONLY
        });
        let used = written.map(|file| path_of(&file.link)).chain(noted.iter().cloned());
        let folders = used.filter_map(|path| Some(path.parent()?.to_path_buf()));
        let folders = folders.chain(generations.iter().flat_map(|one| one.folders.clone())).collect();
        let trees = images.iter().map(|image| path_of(&image.fs.cwd)).collect();
        let origins = generations.iter().filter_map(|one| one.origin.as_ref());
        let mut known: HashSet<FileId> = origins.flat_map(|origin| origin.streams.clone()).collect();
        known.extend(self.marked.iter().chain(&noted).filter_map(|path| id_of(path)).chain(own_streams()));
        let user = images.first().map_or(0, |image| image.creds.uids[3]);
        for (path, found) in scan::changed(gaps, &folders, &trees) {
            let may_write = user == 0 || found.uid() == user || found.mode() & 0o022 != 0;
            if may_write && !known.contains(&(found.dev(), found.ino())) && !noted.contains(&path) {
                let why = "it has changed, perhaps by the job, at a time of which the journal knows nothing";
                self.obstacles.insert(path, why.into());
            }
        }
    }

    fn noted(&self) -> BTreeSet<PathBuf> {
        let other =
            |note: &Note| if let Undo::Rename(from, _) = &note.undo { Some(from.into()) } else { None };
        self.journal
            .notes()
            .flat_map(|note| [Some(note.path.clone().into()), other(note)])
            .flatten()
            .collect()
    }

    /// Whether a job holds the journal's lock.
    pub fn is_live(&self) -> bool {
        self.is_live
    }

    /// Whether there is anything to put back.
    pub fn has_changes(&self) -> bool {
        !self.noted().is_empty()
    }

    /// Tells the marks what is known of their files. `is_trial`: nothing is put back, so those files have no marks that would be.
    pub fn amend(&self, images: &mut [ProcessImage], is_trial: bool) {
        let noted = if is_trial { self.noted() } else { BTreeSet::new() };
        for marks in images.iter_mut().map(|image| &mut image.supplement.marks) {
            marks.retain(|mark| !noted.contains(&path_of(&mark.path)));
            marks.iter_mut().for_each(|mark| mark.is_known |= self.intact.contains(&path_of(&mark.path)));
        }
    }

    /// Takes the changes back, with the caller's rights. Files that could not be put back become obstacles.
    ///
    /// The journal begins anew. Whoever runs the job keeps its writer for as long, as nobody watches these changes.
    pub fn put_back(&mut self) -> io::Result<(Undone, Option<Writer>)> {
        let noted = self.noted();
        let mut undone = std::mem::take(&mut self.journal).undo(HashSet::new(), &mut |_| {})?;
        undone.left.retain(|path, _| !self.marked.contains(path));
        self.obstacles.extend(undone.left.clone());
        // A file that was put back may have a finer time than `now` tells (Linux 6.13). All later ones have `begun` at least.
        let begun = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_nanos() as i64) + 1;
        let deadline = Instant::now() + END_LIMIT;
        while now() < begun && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(1));
        }
        let writer = self.begin_anew(begun, &noted)?;
        Ok((undone, writer))
    }

    /// Leaves the files as they are. No later restore knows what has changed since the checkpoint.
    pub fn forgo(mut self, checkpoint: &Checkpoint) -> io::Result<Option<Writer>> {
        if self.is_live {
            Ok(None)
        } else {
            self.begin_anew(checkpoint.manifest.unix_ms as i64 * 1_000_000, &BTreeSet::new())
        }
    }

    /// Puts a generation of an unwatched run in the place of each one. They get new files, as a home that is cut off may still write
    /// to the old ones. `undone`: the paths that are now older than later checkpoints.
    fn begin_anew(&mut self, begun: i64, undone: &BTreeSet<PathBuf>) -> io::Result<Option<Writer>> {
        let files = std::mem::take(&mut self.files);
        let [away, Some(home)] = &self.firsts else {
            return files.iter().try_for_each(|(path, _)| fs::remove_file(path)).map(|()| None);
        };
        let is_first = |path: &&PathBuf| self.firsts.iter().flatten().any(|first| first == *path);
        let anew = |path: &PathBuf, undone: &BTreeSet<PathBuf>| {
            let mut writer =
                Writer::at(path, Origin { begun, streams: own_streams(), ..Origin::now(false) })?;
            let left = self
                .obstacles
                .iter()
                .filter(|(path, _)| !is_first(path))
                .map(|(path, why)| (path, why.as_str()));
            for (path, why) in
                left.chain(undone.iter().map(|path| (path, "it was set back for an older checkpoint")))
            {
                writer.add(&Entry::Note(Note::at_home(path, Undo::Impossible(why.into()))), &[])?;
            }
            writer.add(&Entry::Unwatched(None), &[]).and_then(|()| writer.flush()).map(|()| writer)
        };
        away.iter().try_for_each(|away| Writer::at(away, Origin::now(true)).map(drop))?;
        let later = files.iter().map(|(path, _)| path).filter(|path| !is_first(path));
        let later = later.map(|path| anew(path, undone)).collect::<io::Result<_>>()?;
        let mut writer = anew(home, &BTreeSet::new())?;
        writer.later = later;
        Ok(Some(writer))
    }

    /// The obstacles, a line each.
    pub fn reasons(&self) -> Vec<String> {
        const MOST_NAMED: usize = 16;
        let more = self.obstacles.len().checked_sub(MOST_NAMED).filter(|&more| more > 0);
        let named =
            self.obstacles.iter().take(MOST_NAMED).map(|(path, why)| format!("{}: {why}", path.display()));
        named.chain(more.map(|more| format!("and {more} more files"))).collect()
    }
}

/// Whether a file, or anything in a folder, was written after a time.
fn is_younger(path: &Path, time: i64) -> bool {
    fs::symlink_metadata(path).is_ok_and(|found| match found.is_dir() {
        true => {
            fs::read_dir(path).into_iter().flatten().flatten().any(|entry| is_younger(&entry.path(), time))
        }
        false => {
            found.ctime() * SECOND + found.ctime_nsec() > time
                && found.mtime() * SECOND + found.mtime_nsec() > time
        }
    })
}
