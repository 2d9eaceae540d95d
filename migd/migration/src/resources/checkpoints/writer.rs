//! The thread that writes checkpoints. It has their owner's rights, and a disk that is slow or hangs holds up nobody else.

use super::journals::Journals;
use super::pins::Marking;
use crate::inbox::Sender;
use crate::job::Event;
use crate::job::host_link::HostLink;
use crate::watcher::{Marked, Watcher};
use checkpoint::inspect::marks::open_quietly;
use checkpoint::inspect::tree::{descendants, lives};
use checkpoint::series::Chain;
use checkpoint::series::journal::Secret;
use checkpoint::series::store::{self, Checkpoint, Draft, Manifest};
use linux::rights::with_capabilities;
use linux::sched;
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use wire::chunks;
use wire::control::Destination;
use wire::link::ImageReader;
use wire::session::{CheckpointWish, StepKind};

/// How long a host may send nothing of a checkpoint.
const STALL_LIMIT: Duration = Duration::from_mins(1);

const BUFFER: usize = 256 << 10;

/// Where a part comes from.
pub enum Source {
    /// The main thread. It is told when the disk is ready.
    Here(UnixStream, mpsc::Sender<()>),
    /// A host, which is asked when the disk is ready.
    Host { host: Box<HostLink>, reader: Box<ImageReader>, epoch: u64, wish: CheckpointWish },
}

impl Source {
    pub fn of_host(host: HostLink, epoch: u64, wish: CheckpointWish) -> Source {
        let reader = Box::new(ImageReader::new(host.link.clone(), host.queue.clone(), epoch, STALL_LIMIT));
        Source::Host { host: Box::new(host), reader, epoch, wish }
    }

    fn begin(self, marking: Option<&Marking>) -> Result<Box<dyn Read>, String> {
        match self {
            Source::Here(stream, ready) => {
                // A main thread that has not waited has closed the stream.
                let _ = ready.send(());
                Ok(Box::new(BufReader::with_capacity(BUFFER, stream)))
            }
            Source::Host { host, reader, epoch, wish } => {
                // The order must not reach the host after that of a move which has called it off.
                let order = || host.step(epoch, StepKind::Checkpoint(wish));
                let ordered = marking.and_then(|marking| marking.unless_called_off(order));
                ordered.ok_or("it was called off")?.map_err(|error| error.to_string())?;
                Ok(reader)
            }
        }
    }
}

/// One checkpoint to be written.
pub struct Task {
    pub destination: Destination,
    pub pid: i32,
    pub node: String,
    /// The parts to which this one is added, unless it turns out to be whole.
    pub earlier: Chain,
    /// For guests: the state of their files.
    pub marking: Option<Arc<Marking>>,
    pub journals: Journals,
    pub watcher: Watcher,
    pub source: Source,
}

/// A checkpoint that is on the disk.
pub struct Written {
    pub checkpoint: Checkpoint,
    pub chain: Chain,
    pub may_grow: bool,
}

/// The handle of the thread. Tasks are done in their order.
pub struct Writer {
    tasks: mpsc::Sender<Task>,
    done: mpsc::Receiver<Result<Written, String>>,
}

impl Writer {
    pub fn start(home: Sender<Event>) -> io::Result<Writer> {
        let ((tasks, given), (tell, done)) = (mpsc::channel::<Task>(), mpsc::channel());
        let work = move || {
            for task in given {
                // The shepherd may be ending.
                let _ = tell.send(carry_out(task));
                home.push(Event::Written);
            }
        };
        linux::next_pid::thread("checkpoints", work)?;
        Ok(Writer { tasks, done })
    }

    pub fn give(&self, task: Task) -> Result<(), String> {
        self.tasks.send(task).map_err(|_| "its writer has ended".into())
    }

    /// The result of the oldest task. `None`: it is not done by the deadline.
    pub fn next(&self, deadline: Instant) -> Option<Result<Written, String>> {
        self.done.recv_timeout(deadline.saturating_duration_since(Instant::now())).ok()
    }
}

fn unwritable(folder: &Path) -> impl Fn(io::Error) -> String + Copy {
    move |error| format!("{} cannot be written: {error}", folder.display())
}

fn carry_out(task: Task) -> Result<Written, String> {
    let (journals, mut name) = (&task.journals, String::new());
    if let Some(marking) = &task.marking {
        marking.set_generation(journals.begin(marking.epoch).map_err(unwritable(&journals.folder))?);
        name = journals.secret.name(marking.epoch);
    }
    task.destination.owner.clone().act(|| write(task, name)).map_err(|error| error.to_string())?
}

/// Puts files on their disks, with their names. Any of them may be gone by now.
fn sync(paths: &[OsString]) {
    const ONE_BY_ONE: usize = 256;
    let folders = paths.iter().filter_map(|path| Path::new(path).parent());
    let all: BTreeSet<&Path> = paths.iter().map(Path::new).chain(folders).collect();
    let is_plain =
        |path: &&Path| path.symlink_metadata().is_ok_and(|found| found.is_file() || found.is_dir());
    let mut devices = BTreeSet::new();
    for file in
        all.into_iter().filter(is_plain).flat_map(|path| open_quietly(path.as_os_str().as_encoded_bytes()))
    {
        if paths.len() <= ONE_BY_ONE {
            let _ = file.sync_data();
        } else if file.metadata().is_ok_and(|found| devices.insert(found.dev())) {
            let _ = nix::unistd::syncfs(file);
        }
    }
}

fn write(task: Task, journal: String) -> Result<Written, String> {
    let Task { destination, pid, node, earlier, marking, source, watcher, .. } = task;
    let folder = &destination.folder;
    let unwritable = unwritable(folder);
    let mut draft = Draft::begin(folder).map_err(unwritable)?;
    // Home's generation has to end after the job has left home, and before it can be back.
    let (is_away, mark) = (matches!(source, Source::Host { .. }), || {
        with_capabilities(|| watcher.mark(pid, destination.clone(), true))
    });
    let _ = is_away.then(mark);
    // A restored job goes on without its first process.
    let has_lived = lives(pid);
    let input = source.begin(marking.as_deref())?;
    let mut out = BufWriter::with_capacity(BUFFER, &mut draft);
    let receive = || chunks::receive(input, |chunk| out.write_all(chunk).map_err(unwritable));
    let taken = sched::beside(&sched::cpus_in_use(&descendants(pid)), receive)?;
    let unix_ms = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
    let _ = (marking.is_some() && !is_away).then(mark);
    // Without the watcher, the manifest names a journal that is missing.
    let missing = || Marked { journal: Secret::default().name(0), ..Marked::default() };
    let Marked { journal: home_journal, input, written } = match with_capabilities(|| watcher.marked(pid)) {
        Ok(marked) => marked,
        // The watcher forgets a job at its end. No restore could use this checkpoint, which would push out one that it can.
        Err(_) if has_lived && !lives(pid) => return Err("it has ended".into()),
        Err(_) => missing(),
    };
    sync(&written);
    if let Some(marking) = marking {
        marking.home_files()?.append_to(&mut out).map_err(|error| unwritable(io::Error::other(error)))?;
    }
    out.flush().map_err(unwritable)?;
    drop(out);
    let earlier = match taken.is_whole {
        true => Chain::default(),
        false if earlier.may_grow(folder) => earlier,
        false => return Err(format!("its earlier checkpoints in {} were removed", folder.display())),
    };
    let (job, processes, freeze_us) = (destination.job.clone(), taken.processes, taken.freeze_us);
    let manifest = Manifest {
        unix_ms,
        job,
        pid,
        processes,
        node,
        freeze_us,
        journal,
        home_journal,
        input,
        scratch: destination.scratch.clone(),
        ..Manifest::default()
    };
    let (checkpoint, chain) = draft.commit(manifest, &earlier).map_err(unwritable)?;
    if let Some(Err(error)) = destination.keep.map(|keep| store::prune(folder, keep as usize)) {
        tracing::warn!(%error, folder = %folder.display(), "old checkpoints stay");
    }
    Ok(Written { checkpoint, may_grow: chain.may_grow(folder), chain })
}
