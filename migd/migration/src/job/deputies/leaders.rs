//! Groups and sessions that were made away, and whose leaders may have ended before home hears of them.
//!
//! No process can get the number of a group or session that exists. So a leader that is still a zombie on the host must be one at
//! home too, from before the first member is there. The host tells of such a leader with the members, and its deputy stays a zombie
//! while other deputies are in its group or session.

use super::{Away, Member, end_deputy};
use checkpoint::deputy::{Deputy, groups};
use checkpoint::image::ProcessImage;
use linux::namespaces::{PidNamespace, inner_group, inner_parent};
use machine::process::{exit_status, process_group, session};
use std::collections::BTreeMap;
use wire::sandbox::ProcessIds;

/// The places of new processes in an order in which they can be made: each behind its parent and its session's leader.
pub fn fork_order(announced: &[ProcessIds]) -> Vec<usize> {
    let mut left: BTreeMap<i32, usize> = announced.iter().map(|ids| ids.pid).zip(0..).collect();
    let mut order = Vec::with_capacity(announced.len());
    // The first group of a session cannot be made again once it is empty.
    let (first, others): (Vec<&ProcessIds>, _) = announced.iter().partition(|ids| ids.pgid == ids.sid);
    for ids in first.into_iter().chain(others) {
        let mut waiting = Vec::from_iter(left.remove(&ids.pid));
        while let Some(&at) = waiting.last() {
            match left.remove(&announced[at].ppid).or_else(|| left.remove(&announced[at].sid)) {
                Some(earlier) => waiting.push(earlier),
                None => order.extend(waiting.pop()),
            }
        }
    }
    order
}

/// Ends the deputy of a process that is not among those that come home.
pub fn end(mut deputy: Deputy, images: &[ProcessImage]) {
    let pid = deputy.inner_pid();
    if images.iter().any(|image| image.pgid == pid) && !exists(&PidNamespace::of(deputy.pid()), pid) {
        // Its zombie would keep others from making the group. A failure shows when they join.
        let _ = deputy.call(libc::SYS_setpgid, [0; 3]);
    }
    let zombie = images.iter().flat_map(|image| &image.zombies).find(|zombie| zombie.pid == pid);
    // If its parent has waited for the process already, any status will do.
    end_deputy(deputy, zombie.map_or(0, |zombie| zombie.status));
}

fn exists(numbers: &PidNamespace, group: i32) -> bool {
    group <= 1 || numbers.has_group(group)
}

impl Away {
    /// The outer PID of a process of the job, if that is a zombie at home.
    pub fn zombie(&self, pid: i32) -> Option<i32> {
        self.family.get(&pid).and_then(|&pid| self.numbers.outer(pid)).filter(|&it| exit_status(it).is_some())
    }

    /// Frees the numbers of leaders whose deputies have ended before they led what this new process is in.
    pub fn make_way_for(&mut self, ids: ProcessIds) {
        let leaders = [Some(ids.pgid).filter(|&group| !exists(&self.numbers, group)), Some(ids.sid)];
        let zombies = leaders.into_iter().flatten().filter_map(|leader| self.zombie(leader));
        let parents: Vec<i32> = zombies.filter_map(inner_parent).collect();
        parents.into_iter().for_each(|pid| self.reap_children_of(pid));
    }

    /// Has a deputy wait for its children that have ended, but for the leaders of other deputies.
    pub fn reap_children_of(&mut self, pid: i32) {
        let pids = self.pids();
        let leads = |child, other| process_group(other) == Some(child) || session(other) == Some(child);
        let is_leader = |child| leads(child, child) && pids.iter().any(|&other| leads(child, other));
        let Some(member) = self.member(pid) else { return };
        if let Err(error) = member.deputy.reap(&member.image, is_leader) {
            tracing::debug!(pid, %error, "a deputy keeps its zombies");
        }
    }

    /// Puts the new deputies of a group's members into that group, which is made if need be.
    pub fn found_group(&mut self, group: i32) {
        let is_stray = |member: &Member| {
            member.forked && member.image.pgid == group && inner_group(member.deputy.pid()) != Some(group)
        };
        let is_able = |member: &Member| is_stray(member) && !member.deputy.is_stopped();
        let Some(at) = self.members.iter().position(is_able) else { return };
        // A deputy that cannot be handled shows that at its next turn.
        let join = |member: &mut Member| _ = member.deputy.call(libc::SYS_setpgid, [0, group as u64, 0]);
        let is_there = exists(&self.numbers, group);
        match self.member(group) {
            _ if is_there => {}
            Some(leader) => join(leader),
            None => self.found_through(at, group),
        }
        self.members.iter_mut().filter(|member| is_stray(member)).for_each(join);
    }

    /// Has the deputy at this place make a group whose leader has ended.
    fn found_through(&mut self, at: usize, group: i32) {
        self.family.insert(group);
        let (pid, inner) = (self.members[at].deputy.pid(), self.members[at].inner_pid());
        let member = self.members.remove(at).while_frozen(|tracee, _| {
            if let Err(error) = groups::found(tracee, group) {
                tracing::warn!(group, %error, "a group that was made away cannot be made at home");
            }
        });
        match member {
            Ok(member) => self.members.insert(at, member),
            Err(error) => {
                super::note_loss(pid, &error);
                self.host.kill_guest(Some(inner));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_orphan_is_made_behind_the_leader_of_its_session() {
        let ids = |(pid, ppid, sid)| ProcessIds { pid, ppid, pgid: sid, sid };
        let announced = [(10, 0, 30), (11, 10, 30), (20, 5, 2), (30, 20, 30), (40, 0, 99)].map(ids);
        assert_eq!(fork_order(&announced), [2, 3, 0, 1, 4]);
        assert_eq!(fork_order(&[ProcessIds { pgid: 10, ..ids((10, 0, 30)) }, ids((11, 0, 30))]), [1, 0]);
        // A host may name any relations.
        assert_eq!(fork_order(&[(10, 11, 10), (11, 10, 11)].map(ids)), [1, 0]);
    }
}
