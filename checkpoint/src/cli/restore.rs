//! `migckpt restore`: brings a process back, and waits for it as if it had been started here.

use super::child::wait_for;
use super::container::{self, Place};
use super::handover::{self, Carrier};
use super::interrupt::Held;
use super::own_pids::{self, Outside};
use super::scratch::Trial;
use super::{
    FAILED, Failure, IS_QUIET, Location, NOT_MIGRATABLE, REFUSED, files, json, line, note, place, programs,
    scratch,
};
use crate::dump::tree;
use crate::gpu::GpuError;
use crate::image::ProcessImage;
use crate::image::stream::{StreamError, StreamReader};
use crate::image::streams::Input;
use crate::restore::RestoreError;
use crate::restore::clocks::Clocks;
use crate::restore::foreground::Foreground;
use crate::restore::standalone::{Numbers, Standalone, rebuild};
use crate::series::copies::Copies;
use crate::series::journal::{Review, Running, Writer};
use crate::series::scratch::{Saved, unmark};
use crate::series::store::{self, Checkpoint};
use crate::tracee::TraceeError;
use linux::renumbering::Renumbered;
use nix::errno::Errno;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// Bring a saved process back under its own PIDs, wait for it, and take its exit status (128+N when it
/// dies of signal N).
///
/// A terminal, and pipes to other processes, at its standard input, output and error are replaced by
/// those of this command. Signals sent to this command are passed on. A process that was stopped
/// stays stopped.
#[derive(Debug, clap::Args)]
pub struct RestoreArguments {
    /// The image's directory; - is the standard input (the process then reads /dev/null)
    #[arg(value_name = "DIR|-")]
    image: PathBuf,
    /// Do not wait: leave it running in a session of its own
    #[arg(long)]
    detach: bool,
    /// Take mapped programs and libraries by their names, even if they are not the files that were
    /// mapped (an image of another machine with the same packages)
    #[arg(long)]
    other_files: bool,
    /// Restore it on a CPU that lacks instructions which the first one had; if it uses one of them, it dies
    /// of SIGILL
    #[arg(long)]
    other_cpu: bool,
    /// Let it go on with its files as they are, although they have changed since it was saved
    #[arg(long)]
    changed_files: bool,
    /// Let it read on from this command's standard input, although it had begun to read a pipe. Give it only the rest
    #[arg(long)]
    new_input: bool,
    /// Set files that it writes, and that have grown since it was saved, back to the length that they had: what
    /// it wrote after a dump with --leave-running, or after an earlier restore, would come twice. Files of which a
    /// checkpoint has copies get their contents back, and changes in its journal are taken back
    #[arg(long)]
    truncate_outputs: bool,
    /// In a PID namespace of its own, where its PIDs are free; outside it has others. Ordinary users, who may
    /// not choose PIDs elsewhere, always get one
    #[arg(long)]
    own_pids: bool,
    /// As --own-pids, if other programs have its PIDs
    #[arg(long)]
    own_pids_if_taken: bool,
    /// Rebuild everything, then end it before it runs: whether the image can be restored here
    #[arg(long, conflicts_with = "detach")]
    dry_run: bool,
    /// With --detach: print what was done as JSON
    #[arg(long, requires = "detach")]
    json: bool,
    /// Print only errors: the standard error is also that of the process
    #[arg(short, long)]
    quiet: bool,
    /// Leave it in the control groups of this command, for the queue
    #[arg(long, hide = true)]
    own_groups: bool,
    /// Take a job over from another home, for migd
    #[arg(long, hide = true, conflicts_with_all = ["detach", "dry_run"])]
    take_over: bool,
    /// The PIDs of the children that this process has had before the command
    #[arg(long, hide = true)]
    inherited: Option<String>,
}

pub fn run(arguments: &RestoreArguments, carrier: &Carrier) -> Result<ExitCode, Failure> {
    if arguments.inherited.is_none() {
        own_pids::name_inherited()?;
    }
    if arguments.take_over {
        return handover::take_over(carrier);
    }
    IS_QUIET.store(arguments.quiet, Ordering::Relaxed);
    let newest = place::newest(Location::of(&arguments.image));
    // The restore says why an image cannot be used.
    let fits = |image: &ProcessImage| arguments.other_cpu || crate::restore::cpu_refusal(image).is_none();
    let mut images =
        files::states(&newest).filter(|images| tree::blockers(images).is_empty() && images.iter().all(fits));
    // This comes before a user namespace, in which the user's groups have no numbers.
    let (mut before, mut journal) = (Preconditions::default(), None);
    if let Some(images) = &mut images {
        if !own_pids::may_choose() && !arguments.dry_run {
            await_ports(&images[0]);
        }
        (before, journal) = prepare(arguments, &newest, images)?;
    }
    let are_taken = || arguments.own_pids_if_taken && images.as_deref().is_some_and(own_pids::have_strangers);
    let terminal = Foreground::of_this_program().filter(|_| !arguments.detach);
    let own = std::process::id();
    let location = Location::of(&arguments.image);
    let mut stream =
        StreamReader::new(place::open(&newest)?.0).map_err(|error| unreadable(&location, error))?;
    let states = stream.states().map_err(|error| unreadable(&location, error))?;
    let how = Standalone {
        detach: arguments.detach,
        no_input: location == Location::Stream || before.input == Input::Ended && !arguments.new_input,
        other_files: arguments.other_files,
        other_cpu: arguments.other_cpu,
        changed_files: arguments.changed_files,
        truncate_outputs: arguments.truncate_outputs,
        again: place::was_restored(&location),
        is_trial: arguments.dry_run,
        own_groups: arguments.own_groups,
        empty_root: None,
    };
    let request = Request { arguments, newest: &newest, location, before: &before, how };
    let status = if states[0].supplement.container.is_some() {
        let location = request.location.seen_from_inside();
        container::restore(states, stream, how, |images, stream, place, files| {
            let (outside, empty_root) = match place {
                Place::First(outside) => (Some(outside), None),
                Place::Beside(clocks) => (None, Some(clocks)),
            };
            restore(
                Request { location, how: Standalone { empty_root, ..how }, ..request },
                images,
                stream,
                outside,
                Numbers { files, binding: 0 },
            )
        })
    } else if arguments.own_pids || !own_pids::may_choose() || are_taken() {
        own_pids::run(|outside| restore(request, states, stream, Some(outside), Numbers::default()))
    } else {
        restore(request, states, stream, None, Numbers::default())
    };
    if let Some(terminal) = terminal.filter(|_| own == std::process::id()) {
        terminal.take_back();
    }
    if arguments.detach && status.is_ok() {
        // Nobody tells when the job ends.
        std::mem::forget(journal);
    }
    status
}

/// Waits while ended connections hold ports of the image. Only root can take these from the kernel.
fn await_ports(first: &ProcessImage) {
    /// A connection ends after a minute in `FIN_WAIT2` at most, and another one in `TIME_WAIT` (tcp(7)).
    const LIMIT: Duration = Duration::from_secs(130);
    let (held, begun) = (|| crate::restore::port_of_ended_connection(&first.files.sockets), Instant::now());
    held().inspect(|port| note(&format!("waiting up to a minute: an ended connection holds port {port}")));
    while held().is_some() && begun.elapsed() < LIMIT {
        std::thread::sleep(Duration::from_millis(250));
    }
}

/// The state of an image's files and input before its restore.
#[derive(Default)]
struct Preconditions {
    review: Review,
    input: Input,
    /// The copy of the scratch, and the numbers of the files that have been made from it.
    scratch: Option<(Saved, Vec<Renumbered>)>,
}

/// Makes the files as they were, or refuses. The writer has to live as long as the job.
fn prepare(
    arguments: &RestoreArguments,
    image: &Location,
    images: &mut [ProcessImage],
) -> Result<(Preconditions, Option<Writer>), Failure> {
    let checkpoint = match image {
        Location::Directory(path) => store::number_of(path, "json").and_then(|_| Checkpoint::at(path).ok()),
        Location::Stream => None,
    };
    let input = match checkpoint.as_ref().map(|one| one.manifest.input).unwrap_or_default() {
        Input::Untouched if images[0].supplement.has_unread_input => Input::Begun,
        input => input,
    };
    if input == Input::Begun && !arguments.new_input {
        let why = "it was reading a pipe at its standard input, and no image holds the rest of that";
        let next = "start it again; or give it the rest of its input, and let it read that: --new-input";
        return Err(Failure::new(NOT_MIGRATABLE, format!("{} was not restored", image.name()), why, next));
    }
    let (mut review, mut writer, mut is_live) = (Review::default(), None, false);
    let scratch = scratch::find(image, checkpoint.as_ref(), arguments.dry_run)?;
    if let Some(checkpoint) = &checkpoint {
        let is_bound = !arguments.changed_files && !arguments.dry_run;
        review = files::review(checkpoint, images, if is_bound { Running::Refuse } else { Running::Ignore })?;
        is_live = review.is_live();
        if !arguments.changed_files {
            files::check(checkpoint, &review, arguments.truncate_outputs)?;
        }
        if is_bound {
            writer = files::put_back(checkpoint, &mut review)?;
        } else if !arguments.dry_run {
            // A journal that stays names the files at the next restore.
            writer = std::mem::take(&mut review).forgo(checkpoint).ok().flatten();
        }
    }
    let put_back = |saved: Saved| {
        unmark(images, &saved.tops);
        // A job that still runs must not lose its files.
        let stays = arguments.dry_run || is_live && saved.tops.iter().any(|top| top.exists());
        let copied = if stays { Vec::new() } else { saved.put_back().map_err(scratch::in_the_way)? };
        Ok((saved, copied))
    };
    let scratch = scratch.map(put_back).transpose()?;
    if !arguments.changed_files {
        files::check_temporaries(image, images, &review, arguments.dry_run)?;
    }
    Ok((Preconditions { review, input, scratch }, writer))
}

fn unreadable(location: &Location, error: StreamError) -> Failure {
    let what = format!("cannot read the image {}", location.name());
    Failure::new(FAILED, what, error, "the image cannot be used; take another one")
}

/// The image that is to be restored, with the options of the restore.
struct Request<'a> {
    arguments: &'a RestoreArguments,
    /// The place that the user has named, and the image there.
    location: Location,
    newest: &'a Location,
    before: &'a Preconditions,
    how: Standalone,
}

/// Restores a process. `outside` is given if this program is the first process of a PID namespace.
fn restore(
    Request { arguments, location, newest, before, how }: Request<'_>,
    mut images: Vec<ProcessImage>,
    mut stream: StreamReader<Box<dyn std::io::Read>>,
    mut outside: Option<Outside>,
    mut numbers: Numbers,
) -> Result<ExitCode, Failure> {
    let is_container = images[0].supplement.container.is_some();
    before.review.amend(&mut images, arguments.dry_run);
    let mut trial = Trial::default();
    if let Some((saved, copied)) = &before.scratch {
        let copied = if arguments.dry_run { trial.cover(saved)? } else { copied.clone() };
        scratch::adopt(saved, &mut images)?;
        // Other files may have had other numbers after any restore.
        let binding = if arguments.changed_files { 0 } else { copied.len() };
        numbers = Numbers { binding, ..handover::numbers(&images[0], copied) };
    }
    let blockers = tree::blockers(&images);
    if !blockers.is_empty() {
        return Err(Failure {
            exit: NOT_MIGRATABLE,
            what: format!("process {} cannot be restored from this image", images[0].pid),
            why: blockers.iter().map(ToString::to_string).collect(),
            next: "save the process again without what is named above".into(),
        });
    }
    if location == Location::Stream
        && !is_container
        && std::path::Path::new(&format!("/proc/{}", images[0].pid)).exists()
    {
        place::take_in(stream.input()).map_err(|error| unreadable(&location, error.into()))?;
    }
    let signals =
        Held::hold().map_err(|errno| Failure::new(FAILED, "cannot hold signals back", errno, "try again"))?;
    let directory = match &location {
        Location::Directory(path) if path.is_file() => path.parent(),
        Location::Directory(path) => Some(path.as_path()),
        Location::Stream => None,
    };
    let replaced = match arguments.other_files {
        true => Vec::new(),
        false => programs::find(directory, &mut images),
    };
    let copies = match newest {
        Location::Directory(path) => store::number_of(path, "json").map(|_| Copies::of(path)),
        Location::Stream => None,
    };
    let rebuilt = rebuild(&mut images, &mut stream, how, copies.as_ref(), &numbers);
    let image = &images[0];
    let restored = rebuilt.map_err(|error| failure(image, &error))?;
    replaced.iter().chain(restored.notes()).for_each(|text| note(text));
    let before = match (how.again, image.supplement.went_on) {
        (true, _) => Some("this image has been restored before"),
        (_, true) => Some("the process has gone on since it was saved"),
        _ => None,
    };
    if let Some(before) = before.filter(|_| !arguments.dry_run) {
        note(&format!(
            "{before}: random numbers that the program makes from its own memory (keys of OpenSSL) come again"
        ));
    }
    if arguments.dry_run {
        // Dropping the processes ends them. A PID 1 ends only with its tracer.
        if how.empty_root.is_some() {
            std::mem::forget(restored)
        } else {
            drop(restored)
        }
        line(&format!("process {} can be restored", image.pid));
        return Ok(ExitCode::SUCCESS);
    }
    let clocks = restored.clocks();
    // The mark comes before the process runs: a user who sees it run may take the image away.
    place::mark_restored(&location);
    if !arguments.detach {
        restored.take_terminal(image);
    }
    let unsafe_for = |error: std::io::Error| {
        Failure::new(FAILED, "cannot close this program to the container", error, "try again")
    };
    if is_container {
        nix::sys::prctl::set_dumpable(false).map_err(|errno| unsafe_for(errno.into()))?;
    }
    let pid = restored.release().map_err(|error| {
        if !how.again {
            place::unmark_restored(&location);
        }
        failure(image, &error)
    })?;
    if is_container {
        drop(stream);
        container::give_up_rights().map_err(unsafe_for)?;
    }
    if let Some(outside) = &mut outside {
        outside.tell_running();
    }
    tell_jump(image, clocks);
    tell_stopped(image);
    if arguments.detach {
        if arguments.json {
            json(&serde_json::json!({
                "pid": pid,
                "threads": image.threads.len(),
                "processes": images.len(),
            }));
        } else {
            line(&format!("process {pid} restored"));
        }
        return Ok(outside.map_or(ExitCode::SUCCESS, |outside| outside.end(0)));
    }
    if how.empty_root.is_some() {
        return Ok(ExitCode::SUCCESS);
    }
    let status = wait_for(pid, &signals)?;
    Ok(outside.map_or(ExitCode::from(status), |outside| outside.end(status)))
}

fn tell_jump(image: &ProcessImage, clocks: Clocks) {
    if let Clocks::Jump(ns) = clocks {
        note(&format!(
            "the clocks of process {} that count from boot have jumped by {}.{:03} s: for them to go \
             on takes a time namespace (CAP_SYS_ADMIN, CONFIG_TIME_NS)",
            image.pid,
            ns / 1_000_000_000,
            ns / 1_000_000 % 1000
        ));
    }
}

fn tell_stopped(image: &ProcessImage) {
    if image.signals.stopped_by.is_some() {
        note(&format!("process {0} is stopped, as it was; kill -CONT {0} continues it", image.pid));
    }
}

fn failure(image: &ProcessImage, error: &RestoreError) -> Failure {
    let what = format!("process {} was not restored; the image is as it was", image.pid);
    if let RestoreError::Changed { option, .. } = error {
        let next =
            format!("put the file back as it was, or let the process go on with it as it is: {option}");
        return Failure::new(NOT_MIGRATABLE, what, error, next);
    }
    let (exit, next) = match error {
        RestoreError::Taken { .. } => {
            let next = "end what has the number or wait for its end, or give the process a PID namespace: --own-pids";
            (NOT_MIGRATABLE, next)
        }
        RestoreError::Fork { errno: Errno::EPERM, .. } => {
            (REFUSED, "become the superuser (CAP_CHECKPOINT_RESTORE and CAP_SYS_PTRACE)")
        }
        RestoreError::Fork { errno: Errno::EINVAL, .. } => {
            (NOT_MIGRATABLE, "raise kernel.pid_max above that number")
        }
        RestoreError::Tracee(TraceeError::Inside {
            operation: "making a thread",
            errno: Errno::EEXIST,
            ..
        }) => (NOT_MIGRATABLE, "a TID of it is in use; try again later"),
        RestoreError::Tracee(TraceeError::Kernel { errno: Errno::EPERM, .. }) => {
            (REFUSED, "become the superuser, and see kernel.yama.ptrace_scope")
        }
        RestoreError::Clocks { errno: Errno::EPERM, .. } => (REFUSED, "become the superuser (CAP_SYS_ADMIN)"),
        RestoreError::Clocks { .. } => {
            (NOT_MIGRATABLE, "restore it on a kernel with time namespaces (CONFIG_TIME_NS)")
        }
        RestoreError::HugePages { .. } => {
            (FAILED, "free some or reserve more (vm.nr_hugepages, hugetlbpage.rst), then try again")
        }
        RestoreError::Unfit(why) if crate::restore::cpu_refusal(image).as_ref() == Some(why) => (
            NOT_MIGRATABLE,
            "restore it on a CPU like the first, or risk that it dies of SIGILL here: --other-cpu",
        ),
        RestoreError::Unfit(_) => (NOT_MIGRATABLE, "restore it where what is named above is as it was"),
        RestoreError::Gpu(error @ GpuError::Misfit(_)) => (NOT_MIGRATABLE, error.advice()),
        RestoreError::Gpu(GpuError::Lost(..)) => (FAILED, "try again; nvidia-smi shows the state of the GPU"),
        RestoreError::Gpu(error) => (FAILED, error.advice()),
        RestoreError::Stream(_) => (FAILED, "the image cannot be used; take another one"),
        RestoreError::File { source, .. } if source.kind() == std::io::ErrorKind::StorageFull => {
            (FAILED, "make room there, then try again")
        }
        RestoreError::File { .. } | RestoreError::Child(_) => {
            (FAILED, "put back what is named above, then try again")
        }
        _ => (FAILED, "try again; migckpt inspect tells what the image holds"),
    };
    Failure::new(exit, what, error, next)
}
