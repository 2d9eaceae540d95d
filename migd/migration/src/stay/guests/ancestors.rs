//! Tells whether local children can wait for their deputies when a guest with a deputy ends.
//!
//! A deputy is made by the deputy of a relative. If all local children got theirs at each such end, the end of any of them would do the same
//! again, and home would make a deputy for each short program of a script or a build.

use wire::sandbox::ProcessIds;

/// Whether home can make the deputies of these local children at any later time. `known`: the living guests that have one.
///
/// Each local child must descend from such a guest. It must be in that guest's group and session, or in ones that local children lead.
pub fn can_wait(local_children: &[ProcessIds], known: &[ProcessIds]) -> bool {
    let child = |pid: i32| local_children.iter().find(|ids| ids.pid == pid);
    local_children.iter().all(|ids| {
        // The relations were read one by one, and so may have a circle.
        let line = std::iter::successors(Some(ids), |below| child(below.ppid)).take(local_children.len());
        let ancestor = line.last().and_then(|eldest| known.iter().find(|guest| guest.pid == eldest.ppid));
        ancestor.is_some_and(|ancestor| {
            [(ids.pgid, ancestor.pgid), (ids.sid, ancestor.sid)]
                .into_iter()
                .all(|(own, inherited)| own == inherited || child(own).is_some())
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn can(local_children: &[(i32, i32, i32, i32)]) -> bool {
        let local_children =
            local_children.iter().map(|&(pid, ppid, pgid, sid)| ProcessIds { pid, ppid, pgid, sid });
        can_wait(
            &local_children.collect::<Vec<ProcessIds>>(),
            &[ProcessIds { pid: 10, ppid: 2, pgid: 10, sid: 5 }],
        )
    }

    #[test]
    fn descendants_of_a_guest_wait() {
        assert!(can(&[]));
        assert!(can(&[(20, 10, 10, 5), (21, 20, 10, 5), (22, 21, 10, 5)]));
        // `timeout` and `setsid`, each with its program.
        assert!(can(&[(20, 10, 20, 5), (21, 20, 20, 5), (30, 10, 30, 30), (31, 30, 30, 30)]));
    }

    #[test]
    fn orphans_and_members_of_a_group_without_its_leader_do_not() {
        assert!(!can(&[(20, 10, 10, 5), (21, 1, 10, 5)]));
        assert!(!can(&[(21, 10, 20, 5)]));
        assert!(!can(&[(21, 10, 21, 20)]));
        assert!(!can(&[(20, 21, 10, 5), (21, 20, 10, 5)]));
    }
}
