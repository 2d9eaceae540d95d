//! Creates the processes of an image, each by an injected clone3(2) in its parent, and fills them.
//!
//! ```mermaid
//! sequenceDiagram
//!   participant R as restorer
//!   participant P as parent
//!   participant C as child
//!   R->>P: mappings, memory
//!   R->>P: its session; clone3 for each child
//!   P->>C: memory, copy-on-write
//!   R->>C: descriptors, mappings that differ, pages that differ
//!   R->>C: session, its own children …
//!   R->>P: when all memory is there: groups; ended processes end
//!   R->>C: the rest of its state, children before parents
//!   R->>P: the rest of its state
//! ```
//!
//! Memory that parent and child had in common is common again, and is not in the image twice. None of the processes
//! runs. Until they are released, the kernel ends them with the restorer.

pub mod ahead;
pub(super) mod core_flag;
pub(super) mod create_children;
pub(super) mod cross_process;
mod groups;
pub(crate) mod locks;
pub mod numbers;
pub mod reports;

use super::descriptors::terminals;
use super::{FileSource, Filled, Rebuild, RebuildOptions, RestoreError, go_on, seal};
use crate::image::ProcessImage;
use crate::image::stream::{Item, StreamReader};
use crate::tracee::{Call, Tracee};
use create_children::ForkPlan;
use linux::ptrace::{self, Stop};
use linux::wait;
use std::collections::BTreeMap;
use std::io::Read;
use std::time::{Duration, Instant};

/// Longest wait for the end of processes that were killed.
const END_LIMIT: Duration = Duration::from_secs(5);

/// Work of the caller while processes are created and filled.
pub trait Hooks: FileSource {
    /// Gives a child its descriptor table. Until then the child has its parent's, which is complete.
    fn give_files(
        &mut self,
        who: usize,
        images: &[ProcessImage],
        child: &mut Tracee,
    ) -> Result<(), RestoreError>;

    /// Tells that a process has made this session. The process' other children come next.
    fn session_made(&mut self, session: i32, leader: &mut Tracee) -> Result<(), RestoreError>;

    /// Tells that all processes have what is theirs alone. References to other processes come next.
    fn all_are_filled(&mut self) -> Result<(), RestoreError>;
}

/// One process of the family.
pub(super) struct Member {
    pub tracee: Tracee,
    filled: Option<Filled>,
    /// The memory with which the process began, if it was created here.
    born: Option<Memory>,
}

/// The memory with which a created process begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Memory {
    /// The parent's memory, copy-on-write.
    Parents,
    /// The memory of another process, which created this one in its parent's place.
    Anothers,
    /// The memory of the process that created this one. Both go on sharing it.
    Shared,
}

/// The processes of an image while they are restored. Dropped, all of them are ended.
pub struct Family<'a> {
    pub(super) images: &'a [ProcessImage],
    /// Options of the root, and those of all others.
    options: [RebuildOptions; 2],
    /// The processes, in the images' order.
    pub(super) members: Vec<Option<Member>>,
    /// The finished processes, in the images' order.
    ready: Vec<Tracee>,
    /// How all processes are born, with the temporary ones that end before anything runs: zombies, and leaders that are
    /// gone.
    plan: ForkPlan,
    places: BTreeMap<i32, usize>,
    /// The memory of the tasks that were made ahead, by their PIDs.
    prefills: BTreeMap<i32, super::Prefill>,
}

impl<'a> Family<'a> {
    /// Begins with the root, which has its PID and descriptors, and is in its session. Its descendants are created
    /// later.
    pub fn of(
        images: &'a [ProcessImage],
        root: Tracee,
        options: [RebuildOptions; 2],
    ) -> Result<Family<'a>, RestoreError> {
        let mut members = vec![Some(Member { tracee: root, filled: None, born: None })];
        members.resize_with(images.len(), || None);
        let places = images.iter().zip(0..).map(|(image, at)| (image.pid, at)).collect();
        let plan = ForkPlan::plan(images);
        let mut family =
            Family { images, options, members, ready: Vec::new(), plan, places, prefills: BTreeMap::new() };
        let avoid: Vec<(u64, u64)> =
            images.iter().flat_map(|image| &image.mm.vmas).map(|vma| (vma.start, vma.end)).collect();
        if let Some(Some(root)) = family.members.first_mut() {
            root.tracee.end_with_tracer()?;
            // All processes will have the stub at the same place.
            root.tracee.install_stub(&avoid)?;
            // If SIGCHLD were ignored, the ends of children would leave no zombies (sigaction(2)). With this action,
            // stops cause no signal.
            let mut action = [0; 32];
            action[8] = libc::SA_NOCLDSTOP as u8;
            let args = [libc::SIGCHLD as u64, 0, 0, 8, 0, 0];
            let default = Call::must("setting an action", libc::SYS_rt_sigaction, args).input(1, &action);
            root.tracee.must_all(0, &[default])?;
        }
        Ok(family)
    }

    /// Unbinds the root's end from that of the thread that made it. The root still ends with its tracer.
    pub(super) fn forget_parent_death(&mut self) -> Result<(), RestoreError> {
        let Some(Some(root)) = self.members.first_mut() else { return Ok(()) };
        let args = [libc::PR_SET_PDEATHSIG as u64, 0, 0, 0, 0, 0];
        root.tracee.must(0, "PR_SET_PDEATHSIG", libc::SYS_prctl, args)?;
        Ok(())
    }

    /// Gives a root that was made empty its descriptors and its terminal.
    pub(super) fn furnish_root(&mut self, hooks: &mut dyn Hooks) -> Result<(), RestoreError> {
        let Some(Some(root)) = self.members.first_mut() else { return Ok(()) };
        hooks.give_files(0, self.images, &mut root.tracee)?;
        let image = &self.images[0];
        if image.sid == image.pid { hooks.session_made(image.sid, &mut root.tracee) } else { Ok(()) }
    }

    /// Creates all processes, and fills them with the memory that comes from `stream`.
    pub fn fill<R: Read>(
        &mut self,
        stream: &mut StreamReader<R>,
        hooks: &mut dyn Hooks,
    ) -> Result<(), RestoreError> {
        for who in 0..self.images.len() {
            let next = self.fill_one(who, stream, hooks)?;
            if next != (who + 1 < self.images.len()).then_some(who + 1) {
                return Err(RestoreError::Unfit("the image lacks the memory of a process".into()));
            }
            self.create_children(who, hooks)?;
        }
        groups::join(self)?;
        let mut tracees: Vec<&mut Tracee> =
            self.members.iter_mut().flatten().map(|member| &mut member.tracee).collect();
        terminals::set_foreground(self.images, &mut tracees)?;
        self.end_the_ended()
    }

    /// Rebuilds one process' memory from the stream. Gives the index of the process whose memory comes next.
    fn fill_one<R: Read>(
        &mut self,
        who: usize,
        stream: &mut StreamReader<R>,
        hooks: &mut dyn Hooks,
    ) -> Result<Option<usize>, RestoreError> {
        let image = &self.images[who];
        let parent = self.places.get(&image.ppid).map(|&up| &self.images[up]);
        let options = self.options[usize::from(who > 0)];
        let above = self.place_of(image.ppid).and_then(|up| self.members[up].as_ref());
        let above = above.map(|parent| parent.tracee.pid());
        let member = self.members[who].as_mut().ok_or_else(|| not_made(image))?;
        if member.born.is_some() && image.shares.files == 0 {
            hooks.give_files(who, self.images, &mut member.tracee)?;
        }
        let mut rebuild = match (parent, member.born) {
            _ if let Some(prefill) = self.prefills.remove(&image.pid) => {
                ahead::begin(&mut member.tracee, image, prefill, hooks, options)?
            }
            (Some(parent), Some(Memory::Parents)) => {
                Rebuild::begin_forked(&mut member.tracee, image, &parent.mm, Some(parent), hooks, options)?
            }
            (_, Some(Memory::Shared)) => Rebuild::begin_sharing(&mut member.tracee, image, options)?,
            _ => Rebuild::begin(&mut member.tracee, image, hooks, options)?,
        };
        if let Some(parent) = above {
            rebuild.set_parent(parent);
        }
        let next = loop {
            match stream.next()? {
                Item::Data { .. } | Item::Zero { .. } | Item::Same { .. } if image.shares.memory != 0 => {
                    return Err(RestoreError::Unfit("the image has a shared memory twice".into()));
                }
                Item::Data { addr, bytes } => rebuild.data(addr, bytes)?,
                Item::Zero { addr, len } => rebuild.zero(addr, len)?,
                Item::Same { addr, len } => rebuild.same(addr, len)?,
                Item::Process(next) => break Some(next),
                Item::End => break None,
                Item::State(_) | Item::Object(_) => {
                    return Err(RestoreError::Unfit("a state or an object among the memory".into()));
                }
            }
        };
        rebuild.end_of_contents()?;
        rebuild.make_threads()?;
        member.filled = Some(rebuild.filled);
        Ok(next)
    }

    /// Rebuilds the rest of all processes. They stand ready for their release, in the images' order.
    /// `renumbered`: the files that they know by other numbers.
    pub fn finish(
        &mut self,
        hooks: &mut dyn Hooks,
        renumbered: &numbers::Numbers,
    ) -> Result<(), RestoreError> {
        reports::stop_again(self)?;
        for (who, image) in self.images.iter().enumerate().rev() {
            let options = self.options[usize::from(who > 0)];
            let member = self.members[who].as_mut().ok_or_else(|| not_made(image))?;
            let filled = member.filled.take().ok_or_else(|| not_made(image))?;
            Rebuild { tracee: &mut member.tracee, image, options, filled }.complete()?;
        }
        self.ready = std::mem::take(&mut self.members).into_iter().flatten().map(|one| one.tracee).collect();
        hooks.all_are_filled()?;
        cross_process::settle(self.images, &mut self.ready)?;
        let led = numbers::keep(self.images, &mut self.ready, renumbered)?;
        // All calls restart before any stub is removed: processes that share a memory share the stub in it.
        let calls: Result<Vec<_>, _> =
            self.images.iter().zip(&mut self.ready).map(|(image, tracee)| go_on(tracee, image)).collect();
        for (who, ((image, tracee), mut registers)) in
            self.images.iter().zip(&mut self.ready).zip(calls?).enumerate()
        {
            let options = self.options[usize::from(who > 0)];
            if !registers.iter_mut().all(|(_, regs)| led[who].catch(regs)) {
                let why = format!(
                    "process {} stands in the middle of a stat(2): try again while it runs",
                    image.pid
                );
                return Err(RestoreError::Unfit(why));
            }
            // The other processes stand stopped already.
            let stop = options.stop && who == 0;
            seal(tracee, image, RebuildOptions { stop, ..options }, registers)?;
        }
        Ok(())
    }

    /// The processes, in the images' order. The caller lets them run.
    pub fn into_tracees(mut self) -> Vec<Tracee> {
        std::mem::take(&mut self.ready)
    }

    pub(super) fn place_of(&self, pid: i32) -> Option<usize> {
        self.places.get(&pid).copied()
    }
}

fn not_made(image: &ProcessImage) -> RestoreError {
    RestoreError::Unfit(format!("process {} comes before it could be made", image.pid))
}

impl Drop for Family<'_> {
    fn drop(&mut self) {
        let members = std::mem::take(&mut self.members).into_iter().flatten().map(|member| member.tracee);
        let temporary = std::mem::take(&mut self.plan.temporary).into_iter().map(|one| one.tracee);
        end(members.chain(std::mem::take(&mut self.ready)).chain(temporary).collect());
    }
}

/// Ends processes that must not run: they are killed before they are released. Parents come before their children.
pub(super) fn end(tracees: Vec<Tracee>) {
    for tracee in tracees.iter().rev() {
        // The process is traced, so the PID is still its own.
        let _ = wait::kill(tracee.pid(), libc::SIGKILL);
    }
    reap(&tracees.into_iter().flat_map(Tracee::into_tids).collect::<Vec<i32>>());
}

/// Reaps the killed threads that the tracer must reap, so that the parent sees the end at once.
pub(crate) fn reap(tids: &[i32]) {
    let deadline = Instant::now() + END_LIMIT;
    // Leaders come last: their end is told when the other threads are reaped.
    for &tid in tids.iter().rev() {
        while Instant::now() < deadline {
            match ptrace::wait(tid, false) {
                Ok(Some(Stop::Gone(_))) | Err(_) => break,
                Ok(_) => std::thread::sleep(Duration::from_micros(200)),
            }
        }
    }
}
