//! The parts of each thread that follows a job: the way to it, the job's processes, and the paths of their events.

use super::events::{Batch, Event, Inode};
use super::mounts::Mounts;
use checkpoint::inspect::tree;
use linux::as_user::UserIds;
use linux::next_pid::is_in_use;
use linux::rights::{Rights, with_capabilities};
use lru::LruCache;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::num::NonZero;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};
use std::{fs, io};
use wire::control::Owner;

/// Most batches that wait for a job.
const BACKLOG: usize = 1024;

/// How often a job's processes are looked for.
const LOOK_EVERY: Duration = Duration::from_millis(150);

/// Most folders whose paths are remembered.
const MOST_FOLDERS: NonZero<usize> = NonZero::new(4096).expect("not zero");

/// The way to a job's thread.
pub struct Thread<M> {
    messages: mpsc::SyncSender<M>,
    has_lost: Arc<AtomicBool>,
}

impl<M: Send + 'static> Thread<M> {
    /// `run` gets the messages, and a flag that is set when one was dropped.
    pub fn start(
        name: &str,
        run: impl FnOnce(mpsc::Receiver<M>, Arc<AtomicBool>) + Send + 'static,
    ) -> io::Result<Thread<M>> {
        let ((messages, told), has_lost) = (mpsc::sync_channel(BACKLOG), Arc::<AtomicBool>::default());
        let flag = Arc::clone(&has_lost);
        linux::next_pid::thread(name, move || run(told, flag)).map(|()| Thread { messages, has_lost })
    }

    /// Returns whether the job lives.
    pub fn tell(&self, message: M) -> bool {
        let told = self.messages.try_send(message);
        self.has_lost.fetch_or(told.is_err(), SeqCst);
        !matches!(told, Err(mpsc::TrySendError::Disconnected(_)))
    }
}

/// Gives this thread the rights of a job's owner.
pub fn assume(Owner { uid, gid, groups }: &Owner) -> io::Result<()> {
    let (person, capabilities) = (UserIds { uid: *uid, gid: *gid }, if *uid == 0 { u64::MAX } else { 0 });
    Arc::new(Rights { person, groups: groups.clone(), capabilities }).assume()
}

/// The processes of a job.
pub struct Processes {
    pub first: i32,
    all: HashSet<i32>,
    /// The processes that had ended at a look. Their last events may come with the next batch.
    ended: Option<(Instant, HashSet<i32>)>,
}

impl Processes {
    pub fn of(first: i32) -> Processes {
        Processes { first, all: HashSet::from_iter(tree::descendants(first)), ended: None }
    }

    pub fn has(&self, pid: i32) -> bool {
        self.all.contains(&pid)
    }

    pub fn all(&self) -> impl Iterator<Item = i32> {
        self.all.iter().copied()
    }

    pub fn take_forks(&mut self, batch: &Batch) {
        for fork in &batch.forks {
            self.ended.iter_mut().for_each(|(_, ended)| _ = ended.remove(&fork.child));
            _ = if self.all.contains(&fork.parent) {
                self.all.insert(fork.child)
            } else {
                self.all.remove(&fork.child)
            };
        }
        if batch.has_lost {
            self.all.extend(tree::descendants(self.first));
        }
    }

    /// Forgets those whose events have all come. Returns whether any is left.
    pub fn go_on_after(&mut self, batch: &Batch) -> bool {
        if self.ended.as_ref().is_none_or(|(looked, _)| batch.at > *looked + LOOK_EVERY) {
            self.ended
                .take()
                .into_iter()
                .flat_map(|(_, ended)| ended)
                .for_each(|pid| _ = self.all.remove(&pid));
            let any_lives = self.all.iter().any(|pid| tree::lives(*pid));
            let ended = self.all.iter().copied().filter(|pid| !any_lives || !is_in_use(*pid)).collect();
            self.ended = Some((Instant::now(), ended));
        }
        !self.all.is_empty()
    }

    /// The regular files that they have open for writing, and whether for reading too. A mapping outlives its descriptor.
    pub fn open_files(&self, left_out: &[i32]) -> BTreeMap<PathBuf, bool> {
        let mut open = BTreeMap::new();
        let pids = self.all.iter().filter(|pid| !left_out.contains(pid));
        let lists = pids.flat_map(|pid| ["fd", "map_files"].map(|list| format!("/proc/{pid}/{list}")));
        for link in lists.flat_map(fs::read_dir).flatten().flatten() {
            // The link has the rights of the descriptor (proc_pid_fd(5)).
            let mode = link.metadata().map_or(0, |found| found.mode());
            let is_named =
                || fs::metadata(link.path()).is_ok_and(|found| found.is_file() && found.nlink() > 0);
            if let Some(Ok(path)) =
                (mode & libc::S_IWUSR != 0 && is_named()).then(|| fs::read_link(link.path()))
            {
                *open.entry(path).or_default() |= mode & libc::S_IRUSR != 0;
            }
        }
        open
    }
}

/// The folders in which a job has changed something, with their last paths.
pub struct Folders {
    known: LruCache<Inode, PathBuf>,
    mounts: Arc<Mounts>,
}

impl Folders {
    pub fn new(mounts: Arc<Mounts>) -> Folders {
        Folders { known: LruCache::new(MOST_FOLDERS), mounts }
    }

    pub fn has(&self, folder: &Inode) -> bool {
        self.known.contains(folder)
    }

    /// The path of an event's entry. `paths`: those of the folders of this batch.
    pub fn path_of(&mut self, event: &Event, paths: &mut HashMap<Inode, PathBuf>) -> Option<PathBuf> {
        let (folder, name) = event.entry.as_ref()?;
        let above = paths.entry(folder.clone()).or_insert_with(|| {
            let found = with_capabilities(|| self.mounts.path_of(folder));
            let path =
                found.or_else(|| self.known.peek(folder).cloned()).unwrap_or("/(a removed folder)".into());
            self.known.put(folder.clone(), path.clone());
            path
        });
        let path = if name == "." { above.clone() } else { above.join(name) };
        // A new folder may be gone before its events are read.
        if let Some(made) = event.file.as_ref().filter(|_| event.has(libc::FAN_ONDIR) && name != ".") {
            self.known.put(made.clone(), path.clone());
            paths.insert(made.clone(), path.clone());
        }
        Some(path)
    }
}
