//! Tells whether natives can wait for their deputies when a guest with a deputy ends.
//!
//! A deputy is made by the deputy of a relative. If all natives got theirs at each such end, the end of any of them would do the same
//! again, and home would make a deputy for each short program of a script or a build.

use crate::sandbox::Kin;

/// Whether home can make the deputies of these natives at any later time. `known`: the living guests that have one.
///
/// Each native must descend from such a guest. It must be in that guest's group and session, or in ones that natives lead.
pub(super) fn can_wait(natives: &[Kin], known: &[Kin]) -> bool {
    let native = |pid: i32| natives.iter().find(|kin| kin.pid == pid);
    natives.iter().all(|kin| {
        // The relations were read one by one, and so may have a circle.
        let line = std::iter::successors(Some(kin), |below| native(below.ppid)).take(natives.len());
        let forebear = line.last().and_then(|eldest| known.iter().find(|guest| guest.pid == eldest.ppid));
        forebear.is_some_and(|forebear| {
            [(kin.pgid, forebear.pgid), (kin.sid, forebear.sid)]
                .into_iter()
                .all(|(own, inherited)| own == inherited || native(own).is_some())
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn can(natives: &[(i32, i32, i32, i32)]) -> bool {
        let natives = natives.iter().map(|&(pid, ppid, pgid, sid)| Kin { pid, ppid, pgid, sid });
        can_wait(&natives.collect::<Vec<Kin>>(), &[Kin { pid: 10, ppid: 2, pgid: 10, sid: 5 }])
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
