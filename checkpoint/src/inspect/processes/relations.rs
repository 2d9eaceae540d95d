//! Sessions and process groups of a tree, and how a restore makes them again.
//!
//! A process enters a session by making it or by being forked in it (setsid(2)). A group exists only while a process
//! has its number or is in it (setpgid(2)). Where the leader of a session or group has ended, a temporary process
//! with the leader's number stands in. It makes the session or group, forks its members (`CLONE_PARENT` makes them
//! children of its own parent) or waits until they have joined, and ends.

use crate::image::ProcessImage;
use crate::inspect::Blocker;
use std::collections::BTreeMap;

/// One process of a tree. It lives, or has ended and was not waited for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Relation {
    /// PID.
    pub pid: i32,
    /// The parent's PID. The root's does not matter.
    pub ppid: i32,
    /// Process group.
    pub pgid: i32,
    /// Session.
    pub sid: i32,
    /// The process has ended, and its parent has not waited for it.
    pub ended: bool,
}

/// The relations of all processes of an image, each followed by its zombies.
pub fn of_images(images: &[ProcessImage]) -> Vec<Relation> {
    let mut relations = Vec::new();
    for image in images {
        let (pid, ppid, pgid, sid) = (image.pid, image.ppid, image.pgid, image.sid);
        relations.push(Relation { pid, ppid, pgid, sid, ended: false });
        relations.extend(image.zombies.iter().map(|zombie| Relation {
            pid: zombie.pid,
            ppid: image.pid,
            pgid: zombie.pgid,
            sid: zombie.sid,
            ended: true,
        }));
    }
    relations
}

/// Whether a child is in an older session than the one that its parent made: it was forked before that.
pub fn is_older_than_its_parents_session(child: &Relation, parent: &Relation) -> bool {
    parent.sid == parent.pid && child.sid != parent.sid && child.sid != child.pid
}

/// How a restore brings a process into the session that it needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ForkedBy {
    /// The process is the root.
    Root,
    /// The parent forks the process before it makes its own session.
    Early,
    /// The parent forks the process in the session that the parent is in.
    Late,
    /// The sibling with this PID forks the process, as soon as the sibling has made its session.
    Sibling(i32),
    /// A temporary process with this number forks the process. It is a child of the same parent, and makes the
    /// session.
    Lost(i32),
    /// The process cannot come into its session.
    Never,
    /// The parent is not in the tree, or comes after the process.
    Stranger,
}

/// How each process is forked. The root comes first, and parents come before their children.
pub fn fork_plan(relations: &[Relation]) -> Vec<ForkedBy> {
    let places: BTreeMap<i32, usize> = relations.iter().zip(0..).map(|(one, at)| (one.pid, at)).collect();
    let parent = |at: usize| {
        let found = places.get(&relations[at].ppid).copied();
        found.filter(|&up| at > 0 && up < at && !relations[up].ended)
    };
    // The session that each process must be forked into; `None` if any will do, as the process makes its own.
    let mut needs: Vec<Option<i32>> = vec![None; relations.len()];
    for (at, one) in relations.iter().enumerate().rev() {
        if one.sid != one.pid {
            needs[at] = Some(one.sid);
        }
        if let (Some(up), Some(need)) = (parent(at), needs[at])
            && relations[up].sid == relations[up].pid
            && need != relations[up].pid
        {
            needs[up] = Some(need);
        }
    }
    let mut forked: Vec<i32> = Vec::with_capacity(relations.len());
    let mut through: BTreeMap<i32, i32> = BTreeMap::new();
    let mut fork_plan = Vec::with_capacity(relations.len());
    for (at, one) in relations.iter().enumerate() {
        let (forked_by, session) = match (at, parent(at), needs[at]) {
            (0, ..) => (ForkedBy::Root, one.sid),
            (_, None, _) => (ForkedBy::Stranger, one.sid),
            (_, Some(up), None) => (ForkedBy::Late, relations[up].sid),
            (_, Some(up), Some(need)) => {
                let above = &relations[up];
                let leader = places.get(&need).map(|&place| (place, relations[place]));
                let forked_by = match leader {
                    _ if need == above.sid => ForkedBy::Late,
                    _ if up > 0 && need == forked[up] => ForkedBy::Early,
                    Some((place, leader)) if !leader.ended => {
                        let sibling = leader.ppid == one.ppid && leader.sid == need && place < at;
                        if sibling { ForkedBy::Sibling(need) } else { ForkedBy::Never }
                    }
                    _ if need == relations[0].sid => ForkedBy::Never,
                    Some((_, zombie)) if zombie.ppid != one.ppid || zombie.sid != need => ForkedBy::Never,
                    // The temporary leader can have only one parent.
                    _ if *through.entry(need).or_insert(one.ppid) == one.ppid => ForkedBy::Lost(need),
                    _ => ForkedBy::Never,
                };
                (forked_by, need)
            }
        };
        fork_plan.push(forked_by);
        forked.push(session);
    }
    fork_plan
}

/// Groups whose leader is gone. Each comes with the index of the member that forks the temporary leader.
pub fn lost_groups(relations: &[Relation]) -> Vec<(i32, usize)> {
    let mut lost: BTreeMap<i32, usize> = BTreeMap::new();
    let Some(root) = relations.first() else { return Vec::new() };
    for (at, one) in relations.iter().enumerate().skip(1) {
        let with_root = one.pgid == root.pgid && one.sid == root.sid;
        // The leader of a new session also leads the group with the session's number.
        let with_session = one.sid == one.pgid && one.sid != root.sid;
        let led = with_session || relations.iter().any(|other| other.pid == one.pgid);
        if !with_root && !led {
            lost.entry(one.pgid).or_insert(at);
        }
    }
    lost.into_iter().collect()
}

/// Names sessions and groups that cannot be made again. The root comes first. `in_use` tells whether a process outside
/// has a number.
pub fn blockers(relations: &[Relation], in_use: &dyn Fn(i32) -> bool, blockers: &mut Vec<Blocker>) {
    let Some(root) = relations.first() else { return };
    let mut block = |what: String| blockers.push(Blocker { kind: "tree", what });
    let known = |pid: i32| relations.iter().any(|other| other.pid == pid);
    for (one, forked_by) in relations.iter().zip(fork_plan(relations)) {
        let Relation { pid, sid, .. } = *one;
        match forked_by {
            ForkedBy::Stranger => block(format!("process {pid} is no descendant of process {}", root.pid)),
            ForkedBy::Lost(number) if !known(number) && in_use(number) => block(format!(
                "process {pid} is in the session of process {number}, which does not belong to the tree"
            )),
            ForkedBy::Never => {
                block(format!("process {pid} is in session {sid}, into which it cannot be born again"));
            }
            _ => {}
        }
        let with_root = one.pgid == root.pgid && one.sid == root.sid;
        let elsewhere = |other: &Relation| other.pid == one.pgid && other.sid != one.sid;
        if !with_root && one.pgid != pid && relations.iter().any(elsewhere) {
            block(format!("process {pid} is in group {}, whose leader is in another session", one.pgid));
        }
    }
    for (group, at) in lost_groups(relations) {
        if in_use(group) {
            block(format!(
                "process {} is in the group of process {group}, which does not belong to the tree",
                relations[at].pid
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tree(relations: &[(i32, i32, i32, i32)]) -> Vec<Relation> {
        let relation = |&(pid, ppid, pgid, sid)| Relation { pid, ppid, pgid, sid, ended: false };
        relations.iter().map(relation).collect()
    }

    fn refused(relations: &[(i32, i32, i32, i32)]) -> Vec<String> {
        let mut found = Vec::new();
        blockers(&tree(relations), &|pid| pid == 5, &mut found);
        found.into_iter().map(|blocker| blocker.what).collect()
    }

    fn born(relations: &[(i32, i32, i32, i32)]) -> Vec<ForkedBy> {
        fork_plan(&tree(relations)).split_off(1)
    }

    #[test]
    fn a_shell_with_jobs() {
        // An ordinary script, and one with groups of its own.
        assert!(refused(&[(10, 1, 10, 5), (11, 10, 10, 5), (12, 10, 10, 5)]).is_empty());
        assert!(refused(&[(10, 1, 10, 10), (11, 10, 11, 10), (12, 10, 11, 10)]).is_empty());
        // The root is in somebody else's group.
        assert!(refused(&[(10, 1, 7, 5), (11, 10, 7, 5)]).is_empty());
    }

    #[test]
    fn a_daemon_of_its_own_session() {
        let daemon = [(10, 1, 10, 5), (11, 10, 11, 11), (12, 11, 11, 11)];
        assert!(refused(&daemon).is_empty());
        assert_eq!(born(&daemon), [ForkedBy::Late, ForkedBy::Late]);
        // Process 12 was forked before its parent made a session. Process 14 was forked before its grandparent did, too.
        let early = [(10, 1, 10, 5), (11, 10, 11, 11), (12, 11, 10, 5)];
        assert_eq!(born(&early), [ForkedBy::Late, ForkedBy::Early]);
        let earlier = [(10, 1, 10, 5), (11, 10, 11, 11), (12, 11, 12, 12), (13, 12, 11, 11), (14, 12, 10, 5)];
        assert_eq!(born(&earlier)[3], ForkedBy::Never, "in one session only it can have been forked");
        let both = [(10, 1, 10, 5), (11, 10, 11, 11), (12, 11, 12, 12), (14, 12, 10, 5)];
        assert_eq!(born(&both), [ForkedBy::Late, ForkedBy::Early, ForkedBy::Early]);
    }

    #[test]
    fn who_has_lost_its_leader() {
        let group = [(10, 1, 10, 5), (12, 10, 11, 5)];
        assert!(refused(&group).is_empty());
        assert_eq!(lost_groups(&tree(&group)), [(11, 1)]);
        let session = [(10, 1, 10, 5), (12, 10, 12, 11), (13, 10, 11, 11)];
        assert!(refused(&session).is_empty());
        assert_eq!(born(&session), [ForkedBy::Lost(11), ForkedBy::Lost(11)]);
        assert_eq!(lost_groups(&tree(&session)), []);
        // A temporary leader with two parents cannot be made.
        let two = [(10, 1, 10, 5), (11, 10, 10, 5), (12, 10, 7, 7), (13, 11, 7, 7)];
        assert_eq!(born(&two)[2], ForkedBy::Never);
        assert_eq!(refused(&two).len(), 1);
        // A leader in another session leads another group.
        assert_eq!(refused(&[(10, 1, 10, 5), (11, 10, 11, 11), (12, 10, 11, 5)]).len(), 1);
        // The leader of the session or group lives outside the tree.
        assert_eq!(refused(&[(10, 1, 10, 10), (12, 10, 5, 5)]).len(), 1);
        assert_eq!(refused(&[(10, 1, 10, 10), (12, 10, 5, 10)]).len(), 1);
    }

    #[test]
    fn adopted_by_a_subreaper() {
        // Process 12 was a grandchild of 11. Its parent has ended, and 10 has adopted it.
        let orphan = [(10, 1, 10, 5), (11, 10, 11, 11), (12, 10, 11, 11)];
        assert_eq!(born(&orphan), [ForkedBy::Late, ForkedBy::Sibling(11)]);
        // The leader is a zombie: a child of the same parent, then of another one.
        let mut zombie = tree(&orphan);
        zombie[1].ended = true;
        assert_eq!(fork_plan(&zombie)[2], ForkedBy::Lost(11));
        let mut other = tree(&[(10, 1, 10, 5), (9, 10, 10, 5), (11, 9, 11, 11), (12, 10, 11, 11)]);
        other[2].ended = true;
        assert_eq!(fork_plan(&other)[3], ForkedBy::Never);
    }

    #[test]
    fn a_stranger() {
        assert!(refused(&[(10, 1, 10, 5), (12, 99, 10, 5)])[0].contains("no descendant"));
    }
}
