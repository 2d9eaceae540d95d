//! Does the work of `migckpt` on the processes when a job gets another home (docs/internals/homes.md). A [`Carrier`] has the
//! connections, sends the memory ahead, and decides where the job goes on.

use super::child::{exit_status, wait_status};
use super::interrupt::{Held, Interrupt};
use super::{FAILED, Failure, NOT_MIGRATABLE, away, dump, own_pids, programs, worker};
use crate::dump::objects::{self, Object};
use crate::dump::tree::{self, FrozenTree};
use crate::gpu::Gpus;
use crate::image::ProcessImage;
use crate::image::stream::Compress;
use crate::inspect::marks::{self, Change};
use crate::inspect::ties::is_installed;
use crate::inspect::{self, Blocker, Rules};
use crate::restore::standalone::Numbers;
use crate::series::scratch;
use crate::tracee::recover_offered;
use crate::tracee::siginfo::signal_number;
use linux::proc::status::Status;
use linux::ptrace::peek_siginfo;
use linux::renumbering::{Renumbered, Stamp};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

pub use super::own_pids::restorers;

/// How often processes are frozen before a blocker counts. It may pass, such as a file that the loader of a new program has open.
const TRIES: u64 = 8;

/// The two ends of the way between two homes. An error is the reason why the job stays.
pub struct Carrier {
    /// Hands the process with this PID over, with its descendants.
    pub send: fn(i32) -> Result<(), String>,
    /// Enters the network namespace of that process before, if its address goes along.
    pub join: fn(i32) -> Result<(), String>,
    /// Takes a job over, in the first process of a PID namespace. Returns the PID of the job's root, which runs.
    pub receive: fn() -> Result<i32, String>,
}

fn refusal(why: String) -> Failure {
    Failure::new(NOT_MIGRATABLE, "the job keeps its home", why, "it goes on there")
}

fn in_words(blockers: &[Blocker]) -> String {
    dump::named(blockers).join("; ")
}

fn path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

/// Whether the job that begins with a process lives, and is in the hands of neither end.
pub fn runs_here(first: i32) -> bool {
    let is_end = |pid: i32| linux::proc::text(pid, "comm").is_ok_and(|name| name == "migckpt\n");
    let root = own_pids::restored_by(first);
    let tracer = Status::read(root).ok().and_then(|status| status.decimal("TracerPid"));
    tracer.is_some_and(|tracer| !is_end(tracer as i32)) && !is_end(root) && inspect::tree::lives(root)
}

/// Carries out `migckpt hand-over`.
pub(super) fn hand_over(pid: i32, carrier: &Carrier) -> Result<ExitCode, Failure> {
    let send = |pid: i32| {
        away::check("the job keeps its home", &inspect::tree::descendants(pid))?;
        dump::check_tree(pid)?;
        let is_confined = |pid: &i32| linux::landlock::confines(*pid) == Some(true);
        if let Some(pid) = inspect::tree::descendants(pid).into_iter().find(is_confined) {
            return Err(refusal(format!(
                "process {pid} is in a Landlock sandbox, whose rules cannot be read"
            )));
        }
        // The end of the daemon's connection calls the change off, and no signal does.
        let _held = Interrupt::hold().map_err(|errno| refusal(errno.to_string()))?;
        (carrier.send)(pid).map(|()| ExitCode::SUCCESS).map_err(refusal)
    };
    (carrier.join)(own_pids::restored_by(pid)).map_err(refusal)?;
    beside_job(pid, |pid| worker::run(pid, || send(pid)))
}

/// Carries out `migckpt hand-over --thaw`. A stub's journal has the TIDs that its tracer knew, so this works in the same namespaces.
pub(super) fn thaw(pid: i32) -> Result<ExitCode, Failure> {
    beside_job(pid, |pid| {
        let all = inspect::tree::descendants(pid).into_iter().rev();
        let failed = all.filter_map(|pid| recover_offered(pid).err().filter(|_| inspect::tree::lives(pid)));
        let why = Vec::from_iter(failed.map(|error| error.to_string()));
        let (what, next) = ("the job may stand still".into(), "end it, and start it again".into());
        if why.is_empty() { Ok(ExitCode::SUCCESS) } else { Err(Failure { exit: FAILED, what, why, next }) }
    })
}

/// Does `work` on the root of the job that begins with a process, in the namespaces that a restore has given to it.
pub(super) fn beside_job(
    pid: i32,
    work: impl FnOnce(i32) -> Result<ExitCode, Failure>,
) -> Result<ExitCode, Failure> {
    let pid = own_pids::restored_by(pid);
    match own_pids::Namespaces::of(pid) {
        Some(namespaces) => namespaces.enter(work).map(ExitCode::from),
        None => work(pid),
    }
}

/// Carries out `migckpt restore --take-over`. The job's PIDs are not known yet, so it always gets a namespace for them.
pub(super) fn take_over(carrier: &Carrier) -> Result<ExitCode, Failure> {
    let (mut told, mut tell) = std::io::pipe().map_err(|error| refusal(error.to_string()))?;
    let status = own_pids::run(move |outside| {
        let signals = Held::hold()
            .map_err(|errno| Failure::new(FAILED, "cannot hold signals back", errno, "try again"))?;
        let pid = (carrier.receive)().map_err(refusal)?;
        let status = wait_status(pid, &signals)?;
        let _ = tell.write_all(&[if libc::WIFSIGNALED(status) { libc::WTERMSIG(status) as u8 } else { 0 }]);
        Ok(outside.end(exit_status(status)))
    });
    // The parent is to see the job's own end.
    let mut signal = [0];
    if std::process::id() != 1 && told.read_exact(&mut signal).is_ok() && signal[0] != 0 {
        linux::fork::die_of(signal[0].into());
    }
    status
}

/// The connections that go along with a job's own address.
pub trait OwnAddress {
    /// Puts them into the images of frozen processes, whose sockets are read next.
    fn depart(&mut self, pids: &[i32], images: &mut [ProcessImage]) -> Result<(), String>;
    /// Lets them go on here.
    fn resume(&mut self);
}

/// Frozen processes without ties to this machine. Dropped, they run on.
pub struct Departing {
    /// The processes.
    pub tree: FrozenTree,
    /// Their GPUs, which have been taken from them.
    pub gpus: Gpus,
    /// Their states, which still lack the guard pages.
    pub images: Vec<ProcessImage>,
    /// The texts of their `maps` from before they got stubs, by their PIDs.
    pub maps: Vec<(i32, Vec<u8>)>,
    /// When their freeze began.
    pub since: Instant,
    objects: Vec<Object>,
}

/// The states, objects and `maps` of a [`Departing`].
type Contents = (Vec<ProcessImage>, Vec<Object>, Vec<(i32, Vec<u8>)>);

impl Departing {
    /// Freezes a process and its descendants. `shared`: the folders that all machines have. `scratch`: the files that go along.
    /// `port`: see [`inspect::ties::of`]. `gpus` must have reserved their memory.
    pub fn freeze(
        root: i32,
        mut gpus: Gpus,
        shared: &[PathBuf],
        scratch: &[PathBuf],
        port: Option<u16>,
        address: &mut dyn OwnAddress,
    ) -> Result<Departing, String> {
        let mut tries = 0;
        loop {
            tries += 1;
            let (since, mut tree) = (Instant::now(), gpus.freeze(root).map_err(|error| error.to_string())?);
            let refusal = match Departing::read(&mut tree, shared, scratch, port, address) {
                Ok(Ok((mut images, objects, maps))) => {
                    gpus.describe(&tree.pids(), &mut images);
                    return Ok(Departing { tree, gpus, images, maps, since, objects });
                }
                Ok(Err(blockers)) => (tries == TRIES).then(|| in_words(&blockers)),
                Err(error) => Some(error.to_string()),
            };
            address.resume();
            gpus.give_back(&mut tree).map_err(|error| error.to_string())?;
            drop(tree);
            refusal.map_or(Ok(()), Err)?;
            gpus.reserve().map_err(|error| error.to_string())?;
            std::thread::sleep(Duration::from_millis(5 * tries));
        }
    }

    fn read(
        tree: &mut FrozenTree,
        shared: &[PathBuf],
        scratch: &[PathBuf],
        port: Option<u16>,
        address: &mut dyn OwnAddress,
    ) -> Result<Result<Contents, Vec<Blocker>>, dump::Error> {
        let maps =
            tree.tracees().filter_map(|one| Some((one.pid(), one.maps_at_freeze()?.to_vec()))).collect();
        let (pids, mut images) = (tree.pids(), tree.read_tables(false)?);
        if let Err(what) = address.depart(&pids, &mut images) {
            return Ok(Err(vec![Blocker { kind: "fd", what }]));
        }
        let mut images = tree.read_contents(images)?;
        let mut blockers = tree::blockers(&images);
        blockers
            .extend(inspect::new_surroundings(tree.pids(), Rules::Standalone).into_iter().map(|one| one.1));
        blockers.extend(inspect::ties::of(&images, &[shared, scratch].concat(), port));
        if !blockers.is_empty() {
            return Ok(Err(blockers));
        }
        let objects = objects::collect_with(&pids, &mut images, Rules::Standalone, false)?;
        let unreachable = objects::unreachable(&images, &objects);
        if !unreachable.is_empty() {
            return Ok(Err(unreachable));
        }
        crate::dump::marks::add(&pids, &mut images);
        scratch::unmark(&mut images, scratch);
        let marks = &mut images[0].supplement.marks;
        // Another machine can tell by these that it has equal files.
        marks.iter_mut().filter(|mark| is_installed(path(&mark.path))).for_each(marks::complete);
        Ok(Ok((images, objects, maps)))
    }

    /// Writes the image, without the ranges of memory that the other machine has: `carried`, by PIDs.
    pub fn write(&mut self, out: impl Write, carried: &BTreeMap<i32, Vec<(u64, u64)>>) -> Result<(), String> {
        let contents = (&mut self.images[..], &self.objects[..]);
        let written = dump::stream(&self.tree, contents, carried, (out, Compress::Auto), &|| false);
        written.map(drop).map_err(|error| error.to_string())
    }

    /// The signals that other programs have sent since the states were read, each with the PID of its process.
    pub fn late_signals(&self) -> Vec<(i32, i32)> {
        let mut late = Vec::new();
        for (tracee, image) in self.tree.tracees().zip(&self.images) {
            let (mut known, mut seen) = (image.signals.pending.clone(), 0);
            while let Ok(pending) = peek_siginfo(tracee.tid(0), seen, true)
                && !pending.is_empty()
            {
                seen += pending.len() as u64;
                for info in pending {
                    // The timers that the kernel's own signals come from go on at the new home (sigaction(2), `si_code`).
                    let is_sent = [libc::SI_USER, libc::SI_QUEUE]
                        .map(i32::to_ne_bytes)
                        .iter()
                        .any(|code| info[8..12] == *code);
                    match known.iter().position(|one| *one == info) {
                        Some(at) => drop(known.remove(at)),
                        None => late.extend(is_sent.then(|| (image.pid, signal_number(&info)))),
                    }
                }
            }
            late.extend(tracee.check_alive().is_err().then_some((image.pid, libc::SIGKILL)));
        }
        late
    }

    /// Ends the processes. `meanwhile` is done while the kernel frees their memory.
    pub fn end(mut self, meanwhile: impl FnOnce()) {
        self.gpus.abandon();
        // Children come first, so that the daemon finds the rest below the root if this program is killed.
        self.tree.pids().into_iter().rev().for_each(|pid| _ = linux::wait::kill(pid, libc::SIGKILL));
        meanwhile();
        let connections = self.tree.take_connections();
        crate::restore::reap(&self.tree.into_tids());
        connections.abort();
    }
}

/// Fails unless this machine has the files of the processes as their own has them. The images then name this machine's files.
/// `scratch`: those that have come along.
pub fn fit_files(images: &mut [ProcessImage], scratch: &[PathBuf]) -> Result<(), String> {
    scratch::adopt(images, scratch)?;
    let first = &images[0].supplement;
    // An open has NFS ask its server for what it has cached (nfs(5), "Close-to-open cache consistency").
    first.places.iter().for_each(|place| drop(File::open(path(&place.path))));
    for mark in &first.marks {
        drop(marks::open_quietly(&mark.path));
        let mut opens =
            images.iter().flat_map(|image| &image.files.files).filter(|file| file.link == mark.path);
        match marks::compare(mark) {
            Change::None => {}
            Change::Grown(_) if opens.any(|file| file.flags as i32 & libc::O_APPEND != 0) => {}
            Change::Gone => return Err(format!("{} is not there", path(&mark.path).display())),
            _ => return Err(format!("{} has other contents there", path(&mark.path).display())),
        }
    }
    programs::find(None, images);
    Ok(())
}

/// The numbers here and before of the files that the processes use, and of those that have come along: `copied`.
pub fn numbers(first: &ProcessImage, mut copied: Vec<Renumbered>) -> Numbers {
    let marks = first.supplement.marks.iter().map(|mark| (path(&mark.path), mark.id));
    let places = first.supplement.places.iter().map(|place| (path(&place.path), place.id));
    let mut used = Vec::from_iter(places.chain(marks));
    // The first file of a device decides about the number of that.
    used.sort_by_key(|&(path, _)| is_installed(path) || path == "/");
    copied.extend(used.into_iter().filter_map(|(path, id)| {
        let here = linux::file_identity::of(path).ok()?;
        Some(Renumbered { here: Stamp::timeless((here.dev, here.ino)), was: Stamp::timeless(id) })
    }));
    Numbers { binding: copied.len(), files: copied }
}
