//! Things that processes of a tree share with each other, as threads do (clone(2)), and which process can fork each of
//! them: only a process that has a thing can share it with a child.

use super::family::sort_sharers;
use super::relations::{self, ForkedBy, Relation};
use super::tree;
use crate::image::ProcessImage;
use crate::image::shares::SharesImage;
use crate::inspect::Blocker;
use linux::kcmp::Shared;
use linux::proc;
use linux::proc::status::Stat;
use std::collections::BTreeMap;

/// One living process of a tree, with the facts that matter here.
#[derive(Debug, Clone, Copy)]
struct Member {
    pid: i32,
    ppid: i32,
    sid: i32,
    exit_signal: i32,
    /// The thread of the parent that has the process as its child.
    parent_tid: i32,
    shares: SharesImage,
}

/// For each process, the first of those that it shares something with, by their PIDs here.
pub fn of_family(pids: &[i32]) -> Vec<SharesImage> {
    let mut found = vec![SharesImage::default(); pids.len()];
    if pids.len() < 2 {
        return found;
    }
    let places: BTreeMap<i32, usize> = pids.iter().zip(0..).map(|(&pid, at)| (pid, at)).collect();
    let memory = sort_sharers(pids, Shared::Memory);
    // Processes without common memory cannot share signal actions: handlers are addresses.
    let handlers = memory.iter().flat_map(|set| sort_sharers(set, Shared::Handlers)).collect();
    let files = sort_sharers(pids, Shared::Files);
    let fs = sort_sharers(pids, Shared::Fs);
    type Field = fn(&mut SharesImage) -> &mut i32;
    let kinds: [(Vec<Vec<i32>>, Field); 4] = [
        (memory, |shares| &mut shares.memory),
        (files, |shares| &mut shares.files),
        (fs, |shares| &mut shares.fs),
        (handlers, |shares| &mut shares.handlers),
    ];
    for (sets, field) in kinds {
        for set in sets {
            let mut sharers: Vec<usize> = set.iter().filter_map(|pid| places.get(pid).copied()).collect();
            sharers.sort_unstable();
            let Some((&first, others)) = sharers.split_first() else { continue };
            for &other in others {
                *field(&mut found[other]) = pids[first];
            }
        }
    }
    found
}

/// Whether a child that `maker` forks can have everything in `shares`.
fn can_give(maker: &Member, shares: &SharesImage) -> bool {
    let theirs = maker.shares.each();
    shares
        .each()
        .iter()
        .zip(theirs)
        .all(|(&(with, ..), (makers, ..))| with == 0 || with == maker.pid || with == makers)
}

/// How each living process is forked so that it shares what it must. `fork_plan` is how its session and group want it.
/// `None` if no process that could fork it has everything that it shares.
fn plan(members: &[Member], fork_plan: &[ForkedBy]) -> Vec<Option<ForkedBy>> {
    let places: BTreeMap<i32, usize> = members.iter().zip(0..).map(|(one, at)| (one.pid, at)).collect();
    let of = |pid: i32| places.get(&pid).map(|&at| &members[at]);
    let one = |(at, (member, &forked_by)): (usize, (&Member, &ForkedBy))| {
        if at == 0 || member.shares.is_empty() {
            return Some(forked_by);
        }
        let maker = match forked_by {
            ForkedBy::Early | ForkedBy::Late => of(member.ppid),
            ForkedBy::Sibling(sibling) => of(sibling),
            _ => None,
        };
        if maker.is_some_and(|maker| can_give(maker, &member.shares)) {
            return Some(forked_by);
        }
        // CLONE_PARENT makes the new process a child of its maker's parent, with the maker's exit signal (clone(2)).
        let fits = |sibling: &&Member| {
            sibling.ppid == member.ppid
                && sibling.sid == member.sid
                && sibling.exit_signal == member.exit_signal
                && sibling.parent_tid == member.parent_tid
                && can_give(sibling, &member.shares)
        };
        let sibling = members[1..at].iter().find(fits)?;
        matches!(forked_by, ForkedBy::Late | ForkedBy::Early | ForkedBy::Sibling(_))
            .then_some(ForkedBy::Sibling(sibling.pid))
    };
    members.iter().zip(fork_plan).enumerate().map(one).collect()
}

fn of_images(images: &[ProcessImage]) -> Vec<Member> {
    let one = |image: &ProcessImage| Member {
        pid: image.pid,
        ppid: image.ppid,
        sid: image.sid,
        exit_signal: image.exit_signal,
        parent_tid: image.parent_tid,
        shares: image.shares,
    };
    images.iter().map(one).collect()
}

/// How each process of an image is forked. `fork_plan` is how the sessions and groups want it.
pub fn fork_plan(images: &[ProcessImage], fork_plan: &[ForkedBy]) -> Vec<ForkedBy> {
    let planned = plan(&of_images(images), fork_plan);
    planned.into_iter().map(|forked_by| forked_by.unwrap_or(ForkedBy::Never)).collect()
}

/// Names what processes of an image share and cannot share again.
pub fn in_image(images: &[ProcessImage], blockers: &mut Vec<Blocker>) {
    if images.iter().all(|image| image.shares.is_empty()) {
        return;
    }
    name(&of_images(images), &of_the_living(&relations::of_images(images)), blockers);
}

/// Names what running processes share and cannot share again.
pub fn alive(family: &[i32], relations: &[Relation], blockers: &mut Vec<Blocker>) {
    let relations: Vec<Relation> = relations.iter().filter(|one| !one.ended).copied().collect();
    let live_tids: Vec<i32> = relations.iter().map(|one| proc::live_tid(one.pid)).collect();
    let mut shares = of_family(&live_tids);
    for field in
        shares.iter_mut().flat_map(|one| [&mut one.memory, &mut one.files, &mut one.fs, &mut one.handlers])
    {
        *field = relations
            .iter()
            .zip(&live_tids)
            .find(|&(_, live_tid)| live_tid == field)
            .map_or(0, |(one, _)| one.pid);
    }
    if shares.iter().all(SharesImage::is_empty) {
        return;
    }
    let mut parents: BTreeMap<i32, i32> = BTreeMap::new();
    for &parent in family {
        parents.extend(tree::children_of_threads(parent).into_iter().map(|(tid, child)| (child, tid)));
    }
    let members: Vec<Member> = relations
        .iter()
        .zip(shares)
        .map(|(one, shares)| Member {
            pid: one.pid,
            ppid: one.ppid,
            sid: one.sid,
            exit_signal: Stat::read(one.pid).ok().and_then(|stat| stat.number(38)).unwrap_or(0) as i32,
            parent_tid: parents.get(&one.pid).copied().unwrap_or(0),
            shares,
        })
        .collect();
    name(&members, &relations::fork_plan(&relations), blockers);
}

/// How the living processes are forked.
fn of_the_living(relations: &[Relation]) -> Vec<ForkedBy> {
    let fork_plan = relations::fork_plan(relations);
    relations.iter().zip(fork_plan).filter(|(one, _)| !one.ended).map(|(_, forked_by)| forked_by).collect()
}

fn name(members: &[Member], fork_plan: &[ForkedBy], blockers: &mut Vec<Blocker>) {
    for (member, forked_by) in members.iter().zip(plan(members, fork_plan)) {
        let (None, Some((with, _, what))) =
            (forked_by, member.shares.each().into_iter().find(|one| one.0 != 0))
        else {
            continue;
        };
        let what = format!(
            "process {} shares {what} with process {with}, and neither its parent nor a sibling has all that \
             it shares",
            member.pid
        );
        blockers.push(Blocker { kind: "tree", what });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(pid: i32, ppid: i32, files: i32) -> Member {
        let shares = SharesImage { files, ..SharesImage::default() };
        Member { pid, ppid, sid: 1, exit_signal: 17, parent_tid: ppid, shares }
    }

    #[test]
    fn who_bears_whom() {
        use ForkedBy::{Late, Root, Sibling};
        let fork_plan = [Root, Late, Late, Late];
        // The parent has the table, or shares it with the process that has it.
        let chain = [member(1, 0, 0), member(2, 1, 1), member(3, 2, 1), member(4, 3, 1)];
        assert_eq!(plan(&chain, &fork_plan), fork_plan.map(Some));
        // A sibling has the table.
        let siblings = [member(1, 0, 0), member(2, 1, 0), member(3, 1, 2), member(4, 1, 2)];
        assert_eq!(plan(&siblings, &fork_plan), [Root, Late, Sibling(2), Sibling(2)].map(Some));
        // A sibling with another exit signal cannot fork the process.
        let mut other = siblings;
        other[1].exit_signal = 0;
        assert_eq!(plan(&other, &fork_plan)[2], None);
        // The process that has the table is neither parent nor sibling.
        let far = [member(1, 0, 0), member(2, 1, 0), member(3, 1, 0), member(4, 3, 2)];
        assert_eq!(plan(&far, &fork_plan)[3], None);
        let mut blockers = Vec::new();
        name(&far, &fork_plan, &mut blockers);
        assert!(blockers[0].what.starts_with("process 4 shares its descriptor table with process 2"));
    }

    #[test]
    fn nobody_shares_by_fork() {
        assert_eq!(of_family(&[std::process::id() as i32, 1]), [SharesImage::default(); 2]);
    }
}
