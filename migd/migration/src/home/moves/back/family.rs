//! Gives the processes that come home deputies that are related as they are, and that run their programs.

use super::{Frozen, MoveHome};
use crate::error::MoveError;
use crate::home::Home;
use crate::job::deputies::Member;
use crate::job::deputies::leaders::{end, fork_order};
use crate::job::deputies::new_deputy::{Maker, of_child};
use crate::job::deputies::witnesses::Witnesses;
use crate::resources::processes::programs;
use crate::rights::Users;
use checkpoint::deputy::groups::{self, Joiner};
use checkpoint::deputy::{Deputy, children, pass_one, program, rights};
use checkpoint::image::ProcessImage;
use checkpoint::inspect::relations::{self, Relation};
use checkpoint::restore::prefill::InheritedMemory;
use linux::namespaces::{PidNamespace, inner_group, inner_parent};
use std::os::fd::AsFd;
use wire::sandbox::ProcessIds;

/// A mapping that home may have no room for, bytes. Without one, the freeze is spared a trial of the program.
const LARGE: u64 = 256 << 20;

impl MoveHome {
    /// Makes deputies for the processes that come home without having one, and for the zombies that lead their sessions. All
    /// other deputies are frozen.
    pub fn fork_deputies(
        &mut self,
        images: &[ProcessImage],
        users: &Users,
        numbers: &PidNamespace,
    ) -> Result<(), MoveError> {
        let zombies = || images.iter().flat_map(|image| &image.zombies);
        let is_new = |one: &Relation| match one.ended {
            true => images.iter().any(|image| image.sid == one.pid) && !numbers.is_in_use(one.pid),
            false => self.frozen.iter().all(|frozen| frozen.image.pid != one.pid),
        };
        let new = relations::of_images(images).into_iter().filter(is_new);
        let announced: Vec<ProcessIds> =
            new.map(|Relation { pid, ppid, pgid, sid, .. }| ProcessIds { pid, ppid, pgid, sid }).collect();
        fork_order(&announced).into_iter().map(|at| announced[at]).try_for_each(|ids| {
            let image = images.iter().find(|image| image.pid == ids.pid);
            let of_zombie =
                || zombies().find(|zombie| zombie.pid == ids.pid).map(|zombie| zombie.exit_signal);
            let exit_signal =
                image.map(|image| image.exit_signal).or_else(of_zombie).unwrap_or(libc::SIGCHLD);
            self.fork_deputy(ids, exit_signal, image, images, users)
        })
    }

    /// Makes one deputy. `image` is that of its process, unless that is a zombie.
    fn fork_deputy(
        &mut self,
        ids: ProcessIds,
        exit_signal: i32,
        image: Option<&ProcessImage>,
        all: &[ProcessImage],
        users: &Users,
    ) -> Result<(), MoveError> {
        let deputies: Vec<i32> = self.frozen.iter().map(|frozen| frozen.tracee.pid()).collect();
        // A host's image lacks some capabilities, but a standby has nothing else.
        let creds = image.map(|image| users.find(image.creds.owner()).unwrap_or(&image.creds));
        let maker = Maker::among(&deputies, ids, creds)?;
        let relative = &mut self.frozen[maker.at];
        let of = relative.image.pid;
        let inherits_memory =
            |image| all.iter().any(|parent| parent.pid == of && InheritedMemory::is_for(image, parent));
        let inheritor = (image.is_some_and(inherits_memory) && maker.other_user.is_none()).then_some(ids.pid);
        self.memory
            .before_forks(of, &mut relative.tracee, inheritor.as_slice())
            .map_err(MoveError::failed)?;
        let made = maker.make(&mut relative.tracee, exit_signal, &mut self.family);
        let restored = self.memory.after_forks(of, &mut relative.tracee);
        let carried = maker.passes_on(&relative.carried);
        let known = of_child(&relative.image, ids);
        self.frozen.push(Frozen::new(made.map_err(MoveError::failed)?, known, carried, true));
        restored.map_err(MoveError::failed)
    }

    /// Ends the deputies that were frozen or made only to fork the orphans of their sessions.
    pub fn end_leaders(&mut self, images: &[ProcessImage]) -> Result<(), MoveError> {
        let comes = |pid: i32| images.iter().any(|image| image.pid == pid);
        while let Some(at) = self.frozen.iter().rposition(|frozen| !comes(frozen.image.pid)) {
            let leader = self.frozen.remove(at);
            let deputy = match leader.is_new {
                true => Deputy::park_again(leader.tracee, &leader.image)?,
                false => Deputy::park_prefilled(leader.tracee, leader.queued)?,
            };
            end(deputy, images);
        }
        Ok(())
    }

    /// Puts the deputies of processes that were forked away into their groups. They are frozen in the order of the images.
    pub fn join_groups(&mut self, images: &[ProcessImage]) -> Result<(), MoveError> {
        let mut joiners = Vec::new();
        for (frozen, image) in self.frozen.iter_mut().zip(images).filter(|(frozen, _)| frozen.forked) {
            let (pid, group, tracee) = (image.pid, image.pgid, &mut frozen.tracee);
            if image.sid == pid {
                children::relate(tracee, pid, pid);
            } else if group > 0 && inner_group(tracee.pid()) != Some(group) {
                joiners.push(Joiner { pid, group, tracee });
            }
        }
        for (at, error) in groups::join_all(&mut joiners) {
            let Joiner { pid, group, .. } = joiners[at];
            tracing::warn!(pid, group, %error, "a process is in another group at home");
        }
        let mut all = self.frozen.iter_mut().zip(images);
        Ok(all.try_for_each(|(frozen, image)| groups::put_zombies(&mut frozen.tracee, &image.zombies))?)
    }

    /// Lets a child of which no memory has come ahead inherit its parent's, if that is much. The parent's deputy is frozen.
    pub fn inherit(
        &mut self,
        member: Member,
        image: &ProcessImage,
        all: &[ProcessImage],
    ) -> Result<Member, MoveError> {
        let ProcessImage { pid, ppid, .. } = *image;
        let inherits_memory = !self.memory.prefills.contains_key(&pid)
            && all.iter().any(|parent| InheritedMemory::is_for(image, parent))
            && self.memory.is_worth_a_fork(ppid, &image.mm.vmas)
            && inner_parent(member.deputy.pid()) == Some(ppid);
        let Some(parent) = self.frozen.iter_mut().find(|frozen| inherits_memory && frozen.image.pid == ppid)
        else {
            return Ok(member);
        };
        let Some(inherited_memory) = self.memory.inherited_memory(ppid, &mut parent.tracee).ok().flatten()
        else {
            return Ok(member);
        };
        let (member, is_new) = member
            .refork(&mut parent.tracee, &parent.image)
            .inspect_err(|_| self.host.kill_guest(Some(pid)))?;
        self.memory.inherited_memories.extend(is_new.then_some((pid, inherited_memory)));
        Ok(member)
    }

    /// Gives the deputies that were made in this freeze the signals that their groups have got since it began. Every
    /// process has a deputy by now, so the witnesses end.
    pub fn hear_witnesses(&mut self, witnesses: &mut Witnesses) {
        for frozen in self.frozen.iter_mut().filter(|frozen| frozen.is_new) {
            let pid = frozen.tracee.pid();
            frozen.queued.extend(witnesses.missed_by(pid));
        }
        witnesses.dismiss(&self.family);
    }

    /// Has the frozen deputy at this place execute a program of which home had not heard.
    pub fn run_program(&mut self, at: usize, image: &ProcessImage, home: &Home) -> Result<(), MoveError> {
        let frozen = &mut self.frozen[at];
        if image.creds.no_new_privs {
            rights::forbid_new(&mut frozen.tracee)?;
        }
        // A host sends memory ahead only of programs that it has named, and the deputy has tried those.
        let has_memory = self.memory.prefills.get(&image.pid).is_some_and(|it| it.lock().is_whole());
        if has_memory || programs::has_program(&home.job, frozen.tracee.pid(), image) {
            return Ok(());
        }
        let avoid: Vec<(u64, u64)> = image.mm.vmas.iter().map(|vma| (vma.start, vma.end)).collect();
        let is_large = avoid.iter().any(|(start, end)| end.saturating_sub(*start) >= LARGE);
        // A program that was removed or replaced is executed through a descriptor, which the rebuild closes.
        let path = match home.job.view.as_ref().and_then(|view| view.file_at(image.mm.program())) {
            Some(file) => program::path_of(pass_one(&mut frozen.tracee, file.as_fd())?),
            None => image.mm.exe.clone(),
        };
        if is_large && !program::can_execute(&mut frozen.tracee, &path) {
            return Ok(());
        }
        self.memory.take(image.pid);
        self.memory.inherited_memories.remove(&image.pid);
        let mut frozen = self.frozen.remove(at);
        frozen.tracee = program::execute(frozen.tracee, &path, &image.mm.exe, &mut frozen.image, &avoid)
            .inspect_err(|_| self.host.kill_guest(Some(image.pid)))?;
        self.frozen.insert(at, frozen);
        Ok(())
    }
}
