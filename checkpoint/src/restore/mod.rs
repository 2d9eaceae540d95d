//! Rebuilds a process from its image, in a task that stands in the stub.
//!
//! [`Rebuild`] serves three ends ([`RebuildOptions`]): an image restored on its own, a guest on a host node, and
//! a deputy whose guest comes home. The caller brings the task (with its descriptors and all its threads), the pages,
//! and a way to open mapped files. Everything else is here. When [`Rebuild::finish`] returns, the task stands ready;
//! [`Tracee::release`] lets it run.

mod check;
mod cleanup;
mod descriptors;
pub mod dry_run;
mod error;
mod family;
mod memory;
mod options;
pub mod prefill;
pub mod shell;
mod sockets;
pub mod standalone;
mod table;
mod tasks;

pub use descriptors::files::make_local;
use descriptors::inside::path_to_own;
pub use descriptors::inside::{give_up_replaced, open_by_path, open_inside};
pub(crate) use descriptors::signal_driven;
pub use descriptors::terminals::remake as remake_terminal;
pub use descriptors::watches::watch_closed;
pub use descriptors::{numbers, pipes};
pub use error::RestoreError;
pub(crate) use family::core_flag::prepare as prepare_core_flag;
pub(crate) use family::create_children::finish_off;
pub(crate) use family::locks;
pub(crate) use family::reap;
pub use family::{ahead, reports};
pub use memory::layout::{open_program, set_program};
pub use memory::pkeys::are_here as has_protection_keys;
pub use memory::vdso::HomeVdso;
pub use memory::{memory_holder, missing, objects};
pub use options::{GUEST_CAPABILITIES, RebuildOptions};
pub use sockets::moving::MovingSockets;
pub(crate) use sockets::port_of_ended_connection;
pub use sockets::{Reserved, Site, backlog, packet, socket_of};
pub(crate) use standalone::changes;
pub use standalone::foreground;
pub use tasks::clocks;
pub(crate) use tasks::credentials;

use crate::image::objects::ObjectKey;
use crate::image::{Backing, MappedFile, MmImage, ProcessImage, Vma, VmaFlags};
use crate::tracee::siginfo::SigInfo;
use crate::tracee::{Tracee, cpu_clocks, is_continued};
use check::check_all;
pub use check::cpu_refusal;
use descriptors::{files, urings};
use linux::process_vm;
use linux::ptrace::Regs;
use memory::cow::{self, Inherited};
use memory::layout::{self, Directories, Program};
use memory::mappings::{self, Contents};
use memory::pkeys::Keys;
use memory::vdso;
use prefill::Prefill;
use std::os::unix::fs::FileExt;
use tasks::threads::{self, Inheritance};
use tasks::{new_threads, process_settings, seccomp, signals, timers, waits};

/// Opens the files and objects that a process has mapped. The caller implements it.
pub trait FileSource {
    /// Opens files inside the task, each with whether it is to be writable. Gives their descriptor numbers there, which
    /// the caller closes afterwards. By default, the task opens them by their paths and with its own rights.
    fn open_all_mapped(
        &mut self,
        tracee: &mut Tracee,
        files: &[(&MappedFile, bool)],
    ) -> Result<Vec<i32>, RestoreError> {
        open_by_path(tracee, files)
    }

    /// Whether a descriptor from [`Self::open_all_mapped`] is one that the task had before, and that must stay open.
    fn is_lent(&self, _fd: i32) -> bool {
        false
    }

    /// The file or segment from which mappings of an object are made.
    fn object(&mut self, key: ObjectKey) -> Result<objects::Source, RestoreError> {
        Err(RestoreError::Unfit(format!("mapped memory {}:{} cannot be made here", key.0, key.1)))
    }

    /// Opens a file of this program inside the task, to read and write. `ours`: its descriptor here, from
    /// [`Self::object`]. Gives the descriptor number in the task, which the caller closes afterwards.
    fn take_in(&mut self, tracee: &mut Tracee, ours: i32) -> Result<i32, RestoreError> {
        open_inside(tracee, &path_to_own(ours), true)
    }

    /// Opens a file as [`Self::take_in`] does, for mappings through which nobody writes to it. A caller may open it
    /// only to read: a program that is open for writing cannot be run (ETXTBSY).
    fn take_in_to_read(&mut self, tracee: &mut Tracee, ours: i32) -> Result<i32, RestoreError> {
        self.take_in(tracee, ours)
    }
}

/// A rebuild under way.
pub struct Rebuild<'a> {
    tracee: &'a mut Tracee,
    image: &'a ProcessImage,
    options: RebuildOptions,
    filled: Filled,
}

/// State of a rebuild from the moment its mappings exist. It can be set aside until the rest follows.
#[derive(Default)]
struct Filled {
    contents: Contents,
    inherited: Option<Inherited>,
    /// Attributes that the task's other threads have from the leader. `Some`: the threads have been made, with all that
    /// is theirs but for credentials.
    born: Option<Inheritance>,
    /// The parent's task, if this task has not inherited its memory.
    parent: Option<i32>,
    queue_after: Vec<SigInfo>,
    /// Place of the task's program.
    program: Program,
    /// Starts and ends, in rising order, of memory whose contents are not placed.
    wiped: Vec<(u64, u64)>,
}

impl Filled {
    /// Leaves out the contents of memory that no copy of the process may have (madvise(2), `MAP_DROPPABLE`), if the
    /// options say so.
    fn wiping(self, image: &ProcessImage, options: RebuildOptions) -> Filled {
        let is_wiped =
            |vma: &&Vma| options.wipe && vma.flags.intersects(VmaFlags::DROPPABLE | VmaFlags::WIPEONFORK);
        let wiped = image.mm.vmas.iter().filter(is_wiped).map(|vma| (vma.start, vma.end)).collect();
        Filled { wiped, ..self }
    }
}

impl<'a> Rebuild<'a> {
    /// Empties the task and maps everything; pages come next.
    pub fn begin(
        tracee: &'a mut Tracee,
        image: &'a ProcessImage,
        files: &mut dyn FileSource,
        options: RebuildOptions,
    ) -> Result<Rebuild<'a>, RestoreError> {
        check_all(image, tracee, options)?;
        threads::unregister_rseq(tracee)?;
        let special = layout::empty_but(tracee, &[])?;
        vdso::place(tracee, &special, image, options)?;
        let keys = Keys::arrange(tracee, &image.mm, false)?;
        let contents = mappings::map_all(tracee, &image.mm.vmas, &image.mm, files, keys)?;
        process_settings::set_policies(tracee, &image.traits, None)?;
        let filled = Filled { contents, program: program_of(image, files)?, ..Filled::default() };
        Ok(Rebuild { tracee, image, options, filled: filled.wiping(image, options) })
    }

    /// Begins the rebuild of a new child that has the part of the parent's memory that was placed ahead. [`Rebuild::set_parent`] tells
    /// where the rest is.
    pub fn begin_heir(
        tracee: &'a mut Tracee,
        image: &'a ProcessImage,
        inherited_memory: &prefill::InheritedMemory,
        files: &mut dyn FileSource,
        options: RebuildOptions,
    ) -> Result<Rebuild<'a>, RestoreError> {
        Rebuild::begin_forked(tracee, image, &inherited_memory.0, None, files, options)
    }

    /// Begins with a task that has these mappings, and the settings of its parent if that was rebuilt before.
    fn begin_forked(
        tracee: &'a mut Tracee,
        image: &'a ProcessImage,
        inherited: &MmImage,
        parent: Option<&ProcessImage>,
        files: &mut dyn FileSource,
        options: RebuildOptions,
    ) -> Result<Rebuild<'a>, RestoreError> {
        check_all(image, tracee, options)?;
        threads::unregister_rseq(tracee)?;
        let kept = crate::image::inherited::kept(inherited, &image.mm);
        let special = cow::unmap_others(tracee, &kept)?;
        vdso::place(tracee, &special, image, options)?;
        let keys = Keys::arrange(tracee, &image.mm, false)?;
        let (contents, mut inherited) = cow::fit(tracee, image, kept, files, keys)?;
        inherited.is_partial = parent.is_none();
        process_settings::set_policies(tracee, &image.traits, parent.map(|parent| &parent.traits))?;
        let program = program_of(image, files)?;
        let filled = Filled { contents, inherited: Some(inherited), program, ..Filled::default() };
        Ok(Rebuild { tracee, image, options, filled: filled.wiping(image, options) })
    }

    /// Begins the rebuild of a task in which memory of the process was placed ahead. The image brings only the memory
    /// that was not told ahead.
    pub fn begin_prefilled(
        tracee: &'a mut Tracee,
        image: &'a ProcessImage,
        prefill: Prefill,
        files: &mut dyn FileSource,
        options: RebuildOptions,
    ) -> Result<Rebuild<'a>, RestoreError> {
        check_all(image, tracee, options)?;
        threads::unregister_rseq(tracee)?;
        let contents = prefill.complete(tracee, image, files, options)?;
        process_settings::set_policies(tracee, &image.traits, None)?;
        Ok(Rebuild { tracee, image, options, filled: Filled { contents, ..Filled::default() } })
    }

    /// Begins the rebuild of a task that shares its memory with the task that made it. That memory is there already.
    fn begin_sharing(
        tracee: &'a mut Tracee,
        image: &'a ProcessImage,
        options: RebuildOptions,
    ) -> Result<Rebuild<'a>, RestoreError> {
        check_all(image, tracee, options)?;
        Ok(Rebuild { tracee, image, options, filled: Filled::default() })
    }

    /// The task that is being filled.
    pub fn tracee(&mut self) -> &mut Tracee {
        self.tracee
    }

    /// Places contents.
    pub fn data(&mut self, addr: u64, bytes: &[u8]) -> Result<(), RestoreError> {
        for (from, to) in crate::ranges::without((addr, addr + bytes.len() as u64), &self.filled.wiped) {
            self.place(from, &bytes[(from - addr) as usize..(to - addr) as usize])?;
        }
        Ok(())
    }

    fn place(&mut self, addr: u64, bytes: &[u8]) -> Result<(), RestoreError> {
        let Some(inherited) = &mut self.filled.inherited else {
            return self.filled.contents.data(self.tracee, addr, bytes);
        };
        for (addr, bytes) in inherited.different(self.tracee, addr, bytes) {
            self.filled.contents.data(self.tracee, addr, bytes)?;
        }
        Ok(())
    }

    /// Makes a range zero.
    pub fn zero(&mut self, addr: u64, len: u64) -> Result<(), RestoreError> {
        if let Some(inherited) = &mut self.filled.inherited {
            // Pages of anonymous memory are zero when they have been dropped.
            let end = addr.saturating_add(len);
            for vma in self.image.mm.vmas.iter().filter(|vma| vma.start < end && vma.end > addr) {
                if vma.is_huge() || matches!(vma.backing, Backing::File(_)) {
                    let (from, to) = (vma.start.max(addr), vma.end.min(end));
                    inherited.written(from, to - from);
                }
            }
        }
        self.filled.contents.zero(self.tracee, addr, len)
    }

    /// Gives a range the pages that the parent has at the same addresses.
    pub fn same(&mut self, addr: u64, len: u64) -> Result<(), RestoreError> {
        for (from, to) in crate::ranges::without((addr, addr.saturating_add(len)), &self.filled.wiped) {
            match &mut self.filled.inherited {
                Some(inherited) if inherited.is_partial => {
                    for (from, to) in inherited.keep_some(from, to) {
                        self.copy_from_parent(from, to - from)?;
                    }
                }
                Some(inherited) => inherited.same(from, to - from)?,
                None => self.copy_from_parent(from, to - from)?,
            }
        }
        Ok(())
    }

    fn copy_from_parent(&mut self, addr: u64, len: u64) -> Result<(), RestoreError> {
        let lost = || RestoreError::Unfit("memory of a parent, and there is none".into());
        let pid = self.filled.parent.ok_or_else(lost)?;
        let parent = std::fs::File::open(format!("/proc/{pid}/mem"))
            .map_err(|source| RestoreError::file("reading a parent's memory", source))?;
        let end = addr.checked_add(len).ok_or_else(lost)?;
        let mut buffer = vec![0; len.min(1 << 20) as usize];
        for at in (addr..end).step_by(1 << 20) {
            let part = &mut buffer[..(end - at).min(1 << 20) as usize];
            process_vm::fault_in(pid, at, part.len() as u64);
            parent.read_exact_at(part, at).map_err(|_| lost())?;
            self.filled.contents.data(self.tracee, at, part)?;
        }
        Ok(())
    }

    /// Sets the parent's task, whose memory was placed before. [`Self::same`] copies pages from it unless this task has
    /// inherited them.
    pub fn set_parent(&mut self, pid: i32) {
        self.filled.parent = Some(pid);
    }

    /// Tells that the task has its program open already, under this number. The rebuild closes it afterwards.
    pub fn set_program(&mut self, fd: i32) {
        self.filled.program = Program::Open(fd);
    }

    /// Drops inherited pages that are not the child's. All contents have been placed.
    pub fn end_of_contents(&mut self) -> Result<(), RestoreError> {
        match &mut self.filled.inherited {
            Some(inherited) => inherited.drop_stale(self.tracee),
            None => Ok(()),
        }
    }

    /// Makes the other threads, with their TIDs. A task that has its threads already needs no call. All contents must
    /// have been placed: the threads register structures in that memory.
    pub fn make_threads(&mut self) -> Result<(), RestoreError> {
        self.filled.born = new_threads::make(self.tracee, self.image)?;
        Ok(())
    }

    /// Has a guest's task enter this user namespace, with its ids. It must have only one thread.
    pub fn enter_users(&mut self, namespace: std::os::fd::BorrowedFd<'_>) -> Result<(), RestoreError> {
        if self.options.exe && matches!(self.filled.program, Program::Named) {
            // Only root can open a program that has lost its name.
            let mm = &self.image.mm;
            self.filled.program = Program::Open(open_program(self.tracee, mm.program(), &mm.vmas)?);
        }
        self.options.ids = false;
        tasks::user_namespace::enter(self.tracee, self.image, namespace)
    }

    /// Sets signals to be queued behind those that the image has pending.
    pub fn queue_after(&mut self, signals: Vec<SigInfo>) {
        self.filled.queue_after = signals;
    }

    /// Rebuilds the rest, takes the stub away, and leaves the task ready for its release.
    pub fn finish(mut self) -> Result<(), RestoreError> {
        // The parent can only take the report of a stop that has happened (`reports::take_stops`).
        let is_known = self.image.signals.stopped_by.is_some() && self.image.report.stop_taken;
        if self.options.stop && is_known && !is_continued(self.tracee.pid()) {
            self.tracee.stop_by(libc::SIGSTOP)?;
            self.options.stop = false;
        }
        let (tracee, image, options) = self.complete()?;
        let registers = go_on(tracee, image)?;
        seal(tracee, image, options, registers)
    }

    /// Rebuilds the rest, and leaves the task in the stub, which [`seal`] removes.
    fn complete(self) -> Result<(&'a mut Tracee, &'a ProcessImage, RebuildOptions), RestoreError> {
        let Rebuild { tracee, image, options, filled } = self;
        let Filled { contents, queue_after, born, program, .. } = filled;
        if options.epolls {
            files::make_inside(tracee, &image.files, options.is_guest)?;
        }
        if image.shares.memory == 0 {
            urings::map_all(tracee, image)?;
        }
        contents.settle(tracee)?;
        let mut calls = Vec::new();
        if image.shares.memory == 0 {
            calls = layout::set_mm(tracee, image, options.exe, &program)?;
        }
        let directories = Directories::of(tracee.tid(0), &image.fs, options.place)?;
        calls.extend(process_settings::lock_future(image));
        calls.extend(layout::membarrier(image));
        calls.extend(signals::actions(tracee.pid(), image));
        directories.give(tracee, 0, calls)?;
        let order = threads::order(tracee, image)?;
        timers::set(tracee, &order, image, options.clocks)?;
        if options.limits {
            threads::set_limits(tracee, image)?;
        }
        for (&i, thread) in order.iter().zip(&image.threads) {
            if let Some(own) = &thread.apart.fs {
                Directories::of(tracee.tid(i), own, options.place)?.give(tracee, i, Vec::new())?;
            }
        }
        let mut calls = if options.misc { layout::misc(tracee.pid(), image) } else { Vec::new() };
        if options.place {
            // A guest stays in the control groups of its node.
            process_settings::settle(tracee, image)?;
        }
        calls.extend(process_settings::of_process(image));
        tracee.must_all(0, &calls)?;
        if options.seccomp {
            // The filters come before the credentials: the threads still have the right to install them.
            seccomp::install(tracee, &order, image)?;
        }
        threads::set_threads(tracee, &order, image, options, born.as_ref())?;
        signals::queue_pending(tracee, image, &order, &queue_after, options.clocks)?;
        // A change of credentials has reset the dumpable flag (credentials(7), PR_SET_DUMPABLE).
        let mut calls =
            if options.credentials.is_some() || options.misc { layout::dumpable(image) } else { Vec::new() };
        calls.extend(process_settings::at_last(image));
        tracee.must_all(0, &calls)?;
        if options.epolls {
            signal_driven::arm(tracee, image)?;
        } else {
            urings::start_threads(tracee, image)?;
        }
        if options.is_guest {
            files::open_proc_inside(tracee, &image.files, image.pid)?;
        }
        if image.shares.memory == 0 {
            cpu_clocks::go_on(tracee, image, &order);
        }
        Ok((tracee, image, options))
    }
}

/// Finds the task's program. A program to which no name leads is an object of the image, open in this program.
fn program_of(image: &ProcessImage, files: &mut dyn FileSource) -> Result<Program, RestoreError> {
    let Some(key) = image.supplement.program else { return Ok(Program::Named) };
    match files.object(key)? {
        objects::Source::File(ours) => Ok(Program::At(path_to_own(ours))),
        objects::Source::Segment(_) => Err(RestoreError::inconsistent("a segment is no program")),
    }
}

/// Restarts the calls in which the threads were. Gives each thread's index in the task, and the registers with which it
/// goes on.
fn go_on(tracee: &mut Tracee, image: &ProcessImage) -> Result<Vec<(usize, Regs)>, RestoreError> {
    let order = threads::order(tracee, image)?;
    let of_one = |(&i, thread)| Ok((i, waits::go_on(tracee, i, thread)?));
    order.iter().zip(&image.threads).map(of_one).collect()
}

/// Removes the stub, and leaves the task ready for its release.
fn seal(
    tracee: &mut Tracee,
    image: &ProcessImage,
    options: RebuildOptions,
    registers: Vec<(usize, Regs)>,
) -> Result<(), RestoreError> {
    tracee.remove_stub()?;
    for ((i, regs), thread) in registers.into_iter().zip(&image.threads) {
        threads::set_registers(tracee, i, thread, regs, &image.misc.cpu)?;
    }
    if let Some(status) = image.threads[0].apart.ended {
        tracee.lose_leader(status)?;
    }
    if options.stop && image.signals.stopped_by.is_some() && !is_continued(tracee.pid()) {
        // The stop comes last: an injected call would take the signal away.
        signals::stop(tracee);
    }
    Ok(())
}
