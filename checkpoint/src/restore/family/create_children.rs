//! Creates the child processes, each by its parent (or a sibling) in the session that it needs. Children that had
//! ended, and leaders that are gone, are created too, and end when the groups stand.

use super::{Family, Hooks, Member, Memory};
use crate::image::{ProcessImage, ZombieImage};
use crate::inspect::relations::{self, ForkedBy};
use crate::inspect::shares;
use crate::restore::RestoreError;
use crate::restore::shell::make_under;
use crate::restore::tasks::threads;
use crate::tracee::{Call, NewChild, Tracee, TraceeError};
use linux::ptrace::{self, Stop};
use linux::wait;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// Longest wait for the end of a temporary process.
const END_LIMIT: Duration = Duration::from_secs(5);

/// A temporary process, which ends when all others exist.
pub(super) struct Temporary {
    pub tracee: Tracee,
    /// PID in the image.
    pub pid: i32,
    /// The process that has it as a child, by its place among the images. A temporary process has no children.
    pub parent: usize,
    /// The zombie that the process leaves. `None`: it leaves none.
    pub zombie: Option<ZombieImage>,
}

/// How each process is born, and the temporary processes.
#[derive(Default)]
pub(super) struct ForkPlan {
    living: Vec<ForkedBy>,
    /// How the zombies of each process are forked.
    zombies: Vec<Vec<ForkedBy>>,
    pub temporary: Vec<Temporary>,
}

/// A process that is to be created.
#[derive(Clone, Copy)]
enum Child {
    Living(usize),
    /// A zombie: the place of its parent, and its number there.
    Zombie(usize, usize),
}

/// A process that creates another one.
#[derive(Clone, Copy)]
enum Maker {
    Member(usize),
    Temporary(usize),
}

impl ForkPlan {
    pub fn plan(images: &[ProcessImage]) -> ForkPlan {
        let mut all = relations::fork_plan(&relations::of_images(images)).into_iter();
        let mut plan = ForkPlan::default();
        for image in images {
            plan.living.extend(all.next());
            plan.zombies.push(all.by_ref().take(image.zombies.len()).collect());
        }
        plan.living = shares::fork_plan(images, &plan.living);
        plan
    }

    /// Children of `parent` that are forked so: zombies first, then the others in the images' order.
    fn of(&self, images: &[ProcessImage], parent: usize, is: impl Fn(ForkedBy) -> bool) -> Vec<Child> {
        let pid = images[parent].pid;
        let zombies = self.zombies.get(parent).into_iter().flatten().enumerate();
        let zombies = zombies.filter(|(_, forked_by)| is(**forked_by)).map(|(n, _)| Child::Zombie(parent, n));
        let living = self.living.iter().enumerate().skip(parent + 1);
        let living = living.filter(|&(who, &forked_by)| images[who].ppid == pid && is(forked_by));
        zombies.chain(living.map(|(who, _)| Child::Living(who))).collect()
    }
}

impl Family<'_> {
    /// Creates the children of process `who`, whose memory is there. Makes the session that the process leads.
    pub(crate) fn create_children(&mut self, who: usize, hooks: &mut dyn Hooks) -> Result<(), RestoreError> {
        let image = &self.images[who];
        let born =
            |family: &Self, forked_by: ForkedBy| family.plan.of(family.images, who, |one| one == forked_by);
        for child in born(self, ForkedBy::Early) {
            self.create(Maker::Member(who), child, 0)?;
        }
        if who > 0 && image.sid == image.pid {
            // A sibling may need the session before its own turn comes.
            self.make_session(Maker::Member(who))?;
            hooks.session_made(image.sid, self.tracee(Maker::Member(who))?)?;
        }
        for child in born(self, ForkedBy::Late) {
            self.create(Maker::Member(who), child, 0)?;
        }
        if let Some(parent) = self.place_of(image.ppid) {
            for sibling in self.plan.of(self.images, parent, |one| one == ForkedBy::Sibling(image.pid)) {
                self.create(Maker::Member(who), sibling, libc::CLONE_PARENT as u64)?;
            }
        }
        let lost = self.plan.of(self.images, who, |one| matches!(one, ForkedBy::Lost(_)));
        let sessions: BTreeSet<i32> = lost.iter().filter_map(|&one| self.lost_session(one)).collect();
        for session in sessions {
            let leader = self.lost_leader(who, session)?;
            for &child in
                lost.iter().filter(|&&one| self.lost_session(one) == Some(session)).collect::<Vec<_>>()
            {
                self.create(Maker::Temporary(leader), child, libc::CLONE_PARENT as u64)?;
            }
        }
        Ok(())
    }

    fn lost_session(&self, who: Child) -> Option<i32> {
        let forked_by = match who {
            Child::Living(who) => self.plan.living[who],
            Child::Zombie(parent, n) => self.plan.zombies[parent][n],
        };
        match forked_by {
            ForkedBy::Lost(session) => Some(session),
            _ => None,
        }
    }

    /// The leader of a session whose leader is gone: a zombie of `parent` with that number, or a process created for
    /// this.
    fn lost_leader(&mut self, parent: usize, session: i32) -> Result<usize, RestoreError> {
        if let Some(found) = self.plan.temporary.iter().position(|one| one.pid == session) {
            return Ok(found);
        }
        let leader = self.make_temporary(Maker::Member(parent), parent, session, 0, None)?;
        self.make_session(Maker::Temporary(leader))?;
        Ok(leader)
    }

    fn tracee(&mut self, maker: Maker) -> Result<&mut Tracee, RestoreError> {
        let found = match maker {
            Maker::Member(who) => self.members[who].as_mut().map(|member| &mut member.tracee),
            Maker::Temporary(n) => self.plan.temporary.get_mut(n).map(|one| &mut one.tracee),
        };
        found.ok_or_else(|| RestoreError::Unfit("a process is to be made by one that is not there".into()))
    }

    fn thread_of(&mut self, maker: Maker, parent_tid: i32) -> Result<usize, RestoreError> {
        let Maker::Member(who) = maker else { return Ok(0) };
        let image = &self.images[who];
        let Some(member) = &mut self.members[who] else { return Ok(0) };
        match image.threads.iter().position(|thread| thread.tid == parent_tid) {
            Some(at) if at > 0 => Ok(threads::order(&mut member.tracee, image)?[at]),
            // An ended leader has no children.
            _ if image.threads[0].apart.ended.is_some() => Ok(threads::order(&mut member.tracee, image)?[1]),
            _ => Ok(0),
        }
    }

    fn make_session(&mut self, who: Maker) -> Result<(), RestoreError> {
        self.tracee(who)?.must(0, "making a session", libc::SYS_setsid, [0; 6])?;
        Ok(())
    }

    fn create(&mut self, maker: Maker, who: Child, flags: u64) -> Result<(), RestoreError> {
        match who {
            // Its task was made ahead.
            Child::Living(child) if self.members[child].is_some() => Ok(()),
            Child::Living(child) => {
                let image = &self.images[child];
                let shared = image.shares.each().into_iter().filter(|&(with, ..)| with != 0);
                let flags = shared.fold(flags, |flags, (_, flag, _)| flags | flag);
                let new = NewChild { pid: image.pid, flags, exit_signal: image.exit_signal };
                let made = self.make(maker, new, image.parent_tid)?;
                let memory = match maker {
                    _ if image.shares.memory != 0 => Memory::Shared,
                    // A temporary process has the memory of its parent, which is the child's parent too.
                    Maker::Temporary(_) => Memory::Parents,
                    Maker::Member(who) if self.images[who].pid == image.ppid => Memory::Parents,
                    Maker::Member(_) => Memory::Anothers,
                };
                self.members[child] = Some(Member { tracee: made, filled: None, born: Some(memory) });
                Ok(())
            }
            Child::Zombie(parent, n) => {
                let zombie = self.images[parent].zombies[n];
                let made = self.make_temporary(maker, parent, zombie.pid, flags, Some(zombie))?;
                if zombie.sid == zombie.pid {
                    self.make_session(Maker::Temporary(made))?;
                }
                Ok(())
            }
        }
    }

    fn make_temporary(
        &mut self,
        maker: Maker,
        parent: usize,
        pid: i32,
        flags: u64,
        zombie: Option<ZombieImage>,
    ) -> Result<usize, RestoreError> {
        let (exit_signal, parent_tid) =
            zombie.map_or((libc::SIGCHLD, 0), |it| (it.exit_signal, it.parent_tid));
        let tracee = self.make(maker, NewChild { pid, flags, exit_signal }, parent_tid)?;
        self.plan.temporary.push(Temporary { tracee, pid, parent, zombie });
        Ok(self.plan.temporary.len() - 1)
    }

    /// Creates a process. `parent_tid`: the thread of its maker that has it as a child.
    fn make(&mut self, maker: Maker, child: NewChild, parent_tid: i32) -> Result<Tracee, RestoreError> {
        let thread = self.thread_of(maker, parent_tid)?;
        let tracee = self.tracee(maker)?;
        let made = make_under(child.pid, || match tracee.make_child(thread, child) {
            Err(TraceeError::Inside { errno, .. }) => Err(errno),
            other => Ok(other),
        });
        Ok(made??)
    }

    /// Creates a leader for process group `group`, whose leader is gone. `member`, a process of the group, forks it.
    pub(super) fn lost_group(&mut self, member: i32, group: i32) -> Result<(), RestoreError> {
        let temporary = self.plan.temporary.iter().position(|one| one.pid == member);
        let (maker, parent) = match (self.place_of(member), temporary) {
            (Some(who), _) => (Maker::Member(who), who),
            // The member is temporary, and has no children for which it could wait. So its parent, in the same session,
            // gets the leader as a child.
            (None, Some(n)) => (Maker::Temporary(n), self.plan.temporary[n].parent),
            (None, None) => return Err(RestoreError::Unfit("a group without members".into())),
        };
        let flags = match maker {
            Maker::Member(_) => 0,
            Maker::Temporary(_) => libc::CLONE_PARENT as u64,
        };
        let leader = self.make_temporary(maker, parent, group, flags, None)?;
        self.plan.temporary[leader].tracee.must(0, "making a group", libc::SYS_setpgid, [0; 6])?;
        Ok(())
    }

    /// Ends the temporary processes as they had ended. Their parents notice only the zombies, and get no signal.
    pub(super) fn end_the_ended(&mut self) -> Result<(), RestoreError> {
        let mut bereaved: BTreeMap<usize, u64> = BTreeMap::new();
        while let Some(one) = self.plan.temporary.pop() {
            let Temporary { mut tracee, pid, parent, zombie } = one;
            // A parent may signal its zombies, which it could not if they were root's.
            let user = self.images[parent].creds.owner().0.into();
            tracee.syscall(0, libc::SYS_setresuid, [user, user, user, 0, 0, 0])?;
            finish_off(tracee, zombie.map_or(0, |zombie| zombie.status))?;
            let signal = zombie.map_or(libc::SIGCHLD, |zombie| zombie.exit_signal);
            *bereaved.entry(parent).or_default() |= 1u64.checked_shl(signal as u32).unwrap_or(0) >> 1;
            if zombie.is_none() {
                let args = [pid as u64, 0, libc::__WALL as u64, 0, 0, 0];
                self.tracee(Maker::Member(parent))?.must(0, "waiting for a child", libc::SYS_wait4, args)?;
            }
        }
        for (parent, signals) in bereaved {
            forget_signals(self.tracee(Maker::Member(parent))?, signals)?;
        }
        Ok(())
    }
}

/// Lets a process end with a wait status.
pub(crate) fn finish_off(mut tracee: Tracee, status: i32) -> Result<(), RestoreError> {
    let pid = tracee.pid();
    let signal = if libc::WIFSIGNALED(status) { libc::WTERMSIG(status) } else { 0 };
    let at = |operation| move |errno| TraceeError::kernel(operation, pid, errno);
    if signal != 0 && signal != libc::SIGKILL {
        let default = Call::must("setting an action", libc::SYS_rt_sigaction, [signal as u64, 0, 0, 8, 0, 0]);
        tracee.must_all(0, &[default.input(1, &[0; 32])])?;
        super::core_flag::prepare(&mut tracee, libc::WCOREDUMP(status))?;
        ptrace::set_sigmask(pid, !(1 << (signal - 1))).map_err(at("setting the signal mask"))?;
        wait::kill(pid, signal).map_err(at("kill"))?;
        ptrace::cont(pid, 0).map_err(at("PTRACE_CONT"))?;
    } else if signal != 0 {
        wait::kill(pid, signal).map_err(at("kill"))?;
    } else {
        let code = libc::WEXITSTATUS(status) as u64;
        match tracee.syscall(0, libc::SYS_exit_group, [code, 0, 0, 0, 0, 0]) {
            Err(TraceeError::Died { .. }) => {
                tracee.into_tids();
                return Ok(());
            }
            Ok(_) => return Err(TraceeError::Unfit { pid, what: "it does not exit" }.into()),
            Err(error) => return Err(error.into()),
        }
    }
    tracee.into_tids();
    let deadline = Instant::now() + END_LIMIT;
    while Instant::now() < deadline {
        match ptrace::wait(pid, false).map_err(at("waitpid"))? {
            Some(Stop::Gone(_)) => return Ok(()),
            Some(Stop::Signal(sent)) => ptrace::cont(pid, sent).map_err(at("PTRACE_CONT"))?,
            Some(_) => ptrace::cont(pid, 0).map_err(at("PTRACE_CONT"))?,
            None => std::thread::sleep(Duration::from_micros(50)),
        }
    }
    Err(TraceeError::Unfit { pid, what: "it does not end" }.into())
}

/// Takes away signals that the restore has caused. The process' pending signals come from the image.
pub(super) fn forget_signals(tracee: &mut Tracee, signals: u64) -> Result<(), RestoreError> {
    // All signals are blocked, so that they stay pending.
    for _ in 0..ENDS {
        let call = Call::may("forgetting a signal", libc::SYS_rt_sigtimedwait, [0, 0, 0, 8, 0, 0]);
        let call = call.input(0, &signals.to_le_bytes()).input(2, &[0; 16]);
        let replies = tracee.must_all(0, &[call])?;
        if replies.first().is_none_or(|reply| reply.value < 0) {
            break;
        }
    }
    Ok(())
}

/// Most signals that are taken: each end of a process may cause one, and real-time signals queue.
const ENDS: usize = crate::image::MAX_PROCESSES + 64;
