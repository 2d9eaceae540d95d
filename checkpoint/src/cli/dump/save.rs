//! One attempt of `migckpt dump`: freezes the processes, writes their image, and ends them or lets them go.

use super::{DumpArguments, Error, make_whole};
use crate::cli::caller::Caller;
use crate::cli::container::Inside;
use crate::cli::interrupt::Interrupt;
use crate::cli::place::Sink;
use crate::cli::{Location, programs};
use crate::dump::objects::Object;
use crate::dump::tree::{self, FrozenTree};
use crate::dump::{Run, marks, objects};
use crate::gpu::{Gpus, trailer};
use crate::holder::Holder;
use crate::image::ProcessImage;
use crate::image::stream::{Compress, Options, StreamStats, StreamWriter};
use crate::inspect::sockets::Others;
use crate::inspect::{self, Blocker, Inventory, Rules};
use crate::restore::{dry_run, reap};
use crate::tracee::TraceeError;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::collections::BTreeMap;
use std::io::Write;
use std::time::{Duration, Instant};

pub(super) struct Saved {
    pub stats: StreamStats,
    pub processes: usize,
    /// For how long they have stood still.
    pub stood: Duration,
    /// The memory that they had on GPUs.
    pub gpu_bytes: u64,
    /// The PID of the holder of their connections.
    pub holder: Option<u32>,
    /// The processes of a container. They are ended last of all, as this program may end with them.
    pub doomed: Option<FrozenTree>,
}

/// An image that still lacks the GPU memory, and its name.
struct Draft {
    sink: Sink,
    stats: StreamStats,
    /// The PIDs of the processes, and their states.
    pids: Vec<i32>,
    images: Vec<ProcessImage>,
    holder: Option<Holder>,
}

pub(super) fn save(
    (arguments, caller, container): (&DumpArguments, Option<&Caller>, Option<&Inside>),
    found: &[(i32, Inventory)],
    sink: Sink,
    interrupt: &Interrupt,
) -> Result<Saved, Error> {
    make_whole(arguments.pid, found)?;
    if let Some((pid, _)) = found.iter().find(|(pid, _)| linux::landlock::confines(*pid) == Some(true)) {
        let text = "is in a Landlock sandbox, whose rules cannot be read: it is restored without them";
        let _ = writeln!(std::io::stderr().lock(), "migckpt: process {pid} {text}");
    }
    let mut gpus = match container {
        None => Gpus::find(&Vec::from_iter(found.iter().map(|(pid, _)| *pid)))?,
        Some(_) => Gpus::default(),
    };
    gpus.reserve()?;
    let since = Instant::now();
    let mut frozen = gpus.freeze(arguments.pid)?;
    let (processes, gpu_bytes) = (frozen.pids().len(), gpus.bytes());
    let goes_on = arguments.leave_running || arguments.leave_stopped;
    // GPU memory is written while the processes run again.
    let goes_on_early = goes_on && !gpus.is_empty();
    let written = write(&mut frozen, &gpus, (arguments, caller, container), sink, interrupt);
    let mut draft = match written {
        Ok(draft) => draft,
        Err(error) => return Err(give_up(frozen, &mut gpus, error, interrupt)),
    };
    let mut saved =
        Saved { stats: draft.stats, processes, stood: Duration::ZERO, gpu_bytes, holder: None, doomed: None };
    if goes_on_early {
        let given = gpus.give_back(&mut frozen);
        let_go(frozen, arguments)?;
        saved.stood = since.elapsed();
        // Whatever has become of the GPUs, the image is good.
        saved.stats =
            complete(&mut draft.sink, draft.stats, (&draft.pids, &draft.images), arguments, interrupt)?;
        draft.sink.commit()?;
        given.map_err(Error::Stranded)?;
    } else {
        let completed =
            complete(&mut draft.sink, draft.stats, (&draft.pids, &draft.images), arguments, interrupt);
        match completed.and_then(|stats| Ok(draft.sink.commit().map(|()| stats)?)) {
            Ok(stats) => saved.stats = stats,
            Err(error) => return Err(give_up(frozen, &mut gpus, error, interrupt)),
        }
        gpus.abandon();
        if container.is_some() && !goes_on {
            frozen.tracees_mut().try_for_each(|tracee| tracee.end_with_tracer())?;
            return Ok(Saved { stood: since.elapsed(), doomed: Some(frozen), ..saved });
        }
        let_go(frozen, arguments)?;
        saved.stood = since.elapsed();
    }
    // The files are linked after the freeze, so that no process waits for that.
    if let (Location::Directory(to), false) =
        (Location::of(&arguments.to), arguments.with_programs || container.is_some())
    {
        programs::keep(&to, &draft.images);
    }
    Ok(Saved { holder: draft.holder.map(Holder::stay), ..saved })
}

/// Lets the processes run on after an error. Returns the error to report.
fn give_up(mut frozen: FrozenTree, gpus: &mut Gpus, error: Error, interrupt: &Interrupt) -> Error {
    let given = gpus.give_back(&mut frozen);
    // The processes run on whatever this returns.
    let _ = frozen.thaw();
    match given {
        Err(worse) => worse.into(),
        Ok(()) if interrupt.came() => Error::Interrupted,
        Ok(()) => error,
    }
}

/// Adds the GPU memory of the processes with these PIDs and states to their image, and waits until all of it is on the disk.
fn complete(
    sink: &mut Sink,
    mut stats: StreamStats,
    (pids, images): (&[i32], &[ProcessImage]),
    arguments: &DumpArguments,
    interrupt: &Interrupt,
) -> Result<StreamStats, Error> {
    let goes_on = || if interrupt.came() { Err(Error::Interrupted) } else { Ok(()) };
    for (pid, record) in
        pids.iter().zip(images).filter_map(|(pid, image)| Some((*pid, image.supplement.gpu.as_deref()?)))
    {
        let mut pages = StreamWriter::new(&mut *sink, Options { compress: arguments.compress })?;
        trailer::write(pid, record, &mut pages, goes_on)?;
        stats += pages.finish()?.1;
    }
    sink.settle()?;
    goes_on().map(|()| stats)
}

fn write(
    frozen: &mut FrozenTree,
    gpus: &Gpus,
    (arguments, caller, container): (&DumpArguments, Option<&Caller>, Option<&Inside>),
    sink: Sink,
    interrupt: &Interrupt,
) -> Result<Draft, Error> {
    frozen.set_others(match (arguments.tcp_keep, arguments.tcp_close) {
        (true, _) => Others::Keep,
        (_, true) => Others::End,
        _ => Others::Refuse,
    });
    if frozen.has_children() && !arguments.tree {
        let what = "it has just made a child process".to_string();
        return Err(Error::Blocked(vec![Blocker { kind: "tree", what }]));
    }
    let mut images = frozen.read()?;
    gpus.describe(&frozen.pids(), &mut images);
    let mut blockers = tree::blockers(&images);
    blockers.extend(caller.and_then(|caller| caller.end_in(&mut images).err()));
    blockers.extend(
        inspect::new_surroundings(frozen.pids(), Rules::Standalone).into_iter().map(|(_, blocker)| blocker),
    );
    if let Some(Err(why)) = container.map(|inside| inside.container.add_to(&mut images)) {
        blockers.push(Blocker { kind: "container", what: why.to_string() });
    }
    if !blockers.is_empty() {
        return Err(Error::Blocked(blockers));
    }
    let objects =
        objects::collect_with(&frozen.pids(), &mut images, Rules::Standalone, arguments.with_programs)?;
    let unreachable = objects::unreachable(&images, &objects);
    if !unreachable.is_empty() {
        return Err(Error::Blocked(unreachable));
    }
    marks::add(&frozen.pids(), &mut images);
    // A container's temporary files are in the image, or cannot be looked for from outside.
    images[0].supplement.temporaries.retain(|_| container.is_none());
    images[0].supplement.went_on = arguments.leave_running || arguments.leave_stopped;
    if !arguments.elsewhere {
        let obstacles = dry_run::obstacles(&images, objects.iter().map(|object| &object.image));
        if !obstacles.is_empty() {
            return Err(Error::Unrestorable(obstacles));
        }
    }
    let holder = match frozen.connections().sockets() {
        sockets if arguments.tcp_keep && !sockets.is_empty() => {
            let holder = Holder::start(sockets, arguments.pid).map_err(Error::Holder)?;
            images[0].supplement.holder = holder.key().to_vec();
            Some(holder)
        }
        _ => None,
    };
    let following = trailer::announce(&mut images);
    let (contents, out) = ((&mut images[..], &objects[..]), (sink, arguments.compress));
    let (sink, stats) = stream(frozen, contents, &following, out, &|| interrupt.came())?;
    Ok(Draft { sink, stats, pids: frozen.pids(), images, holder })
}

/// Writes the states, objects and memory of frozen processes. `carried`: ranges that are left out, by the PIDs in the images.
pub(in crate::cli) fn stream<W: Write>(
    frozen: &FrozenTree,
    (images, objects): (&mut [ProcessImage], &[Object]),
    carried: &BTreeMap<i32, Vec<(u64, u64)>>,
    (out, compress): (W, Compress),
    is_called_off: &dyn Fn() -> bool,
) -> Result<(W, StreamStats), Error> {
    let mut stream = StreamWriter::new(out, Options { compress })?;
    let vdso = images[0].mm.vdso.clone();
    for image in images.iter_mut().skip(1).filter(|image| image.mm.vdso == vdso) {
        // The stream needs equal contents only once.
        image.mm.vdso.clear();
    }
    for image in &*images {
        stream.state(image)?;
    }
    let container = images[0].supplement.container.as_mut();
    let has_objects = container.is_some() || !objects.is_empty();
    container
        .map_or(Ok(()), |container| crate::container::files::write(container, &mut stream, is_called_off))?;
    for object in objects {
        stream.object(&object.image)?;
        object.for_each_run(|offset, bytes| match is_called_off() {
            true => Err(Error::Interrupted),
            false => Ok(stream.data(offset, bytes)?),
        })?;
    }
    for index in 0..images.len() {
        if index > 0 || has_objects {
            stream.process(index)?;
        }
        let carried = carried.get(&images[index].pid).map_or(&[][..], Vec::as_slice);
        frozen.for_each_run_outside(images, index, carried, |run| {
            if is_called_off() {
                return Err(Error::Interrupted);
            }
            match run {
                Run::Data { addr, bytes } => stream.data(addr, bytes)?,
                Run::Zero { addr, len } => stream.zero(addr, len)?,
                Run::Same { addr, len } => stream.same(addr, len)?,
            }
            Ok::<(), Error>(())
        })?;
    }
    Ok(stream.finish()?)
}

/// Ends the processes or lets them go, after their image is safe.
fn let_go(mut frozen: FrozenTree, arguments: &DumpArguments) -> Result<(), TraceeError> {
    if arguments.leave_running {
        return frozen.thaw();
    }
    let signal = if arguments.leave_stopped { Signal::SIGSTOP } else { Signal::SIGKILL };
    for pid in frozen.pids() {
        // The process is traced, so the number still belongs to it. The signal is delivered when the threads are let
        // go.
        kill(Pid::from_raw(pid), signal).map_err(|errno| TraceeError::kernel("kill", pid, errno))?;
    }
    if arguments.leave_stopped {
        return frozen.thaw();
    }
    let connections = frozen.take_connections();
    reap(&frozen.into_tids());
    if !arguments.tcp_keep {
        connections.abort();
    }
    Ok(())
}
