//! Facts about a process before and during a move, gathered without stopping it.

pub mod confinement;
pub mod containers;
pub mod limits;
pub mod shareable;

pub use checkpoint::container::find::is_restorer;

use crate::rights;
use api::{Blocker, Explanation};
use checkpoint::dump::sockets::moving;
use checkpoint::image::{FileKind, FilesImage, ProcessImage};
use checkpoint::inspect::sockets::staying;
use checkpoint::inspect::{self, InventoryError, Rules};
use linux::namespaces::{
    Namespaces, PidNamespace, UserMaps, inner_group, inner_id, inner_parent, inner_session,
};
use linux::proc::status::{Stat, Status};
use shareable::Shareable;
use std::collections::BTreeSet;
use wire::sandbox::ProcessIds;

/// Bytes a second that a move is taken to carry, for predictions: a plain stream over a fast link.
const ASSUMED_RATE: u64 = 600 << 20;

/// The part of a move's time before the freeze that does not depend on the memory, ms.
const FIXED_MS: u64 = 15;

/// The freeze of a process that writes little (docs/figures.md): the part that does not depend on the memory,
/// and what each GiB of memory adds, ms.
const FIXED_FREEZE_MS: u64 = 30;

const FREEZE_MS_PER_GIB: u64 = 25;

/// Pauses before processes that have a blocker are looked at again, ms.
const LOOK_AGAIN_MS: [u64; 3] = [5, 20, 50];

/// Advice for the user about blockers.
pub fn advice(blockers: &[Blocker]) -> String {
    inspect::advice(blockers.iter().map(|blocker| blocker.kind.as_str()), Rules::Homed)
}

fn named(blockers: Vec<inspect::Blocker>) -> Vec<Blocker> {
    blockers.into_iter().map(|b| Blocker { kind: b.shown_kind().into(), what: b.what }).collect()
}

/// The inventory of a process and of each of its descendants.
pub(crate) type Inventories = Vec<(i32, inspect::Inventory)>;

/// The inventories of a process and its descendants, which are to be moved together, and what blocks them.
/// Running processes change while they are examined (a mapping is another one by the time that it is asked
/// about). So a blocker counts only if each look finds it. `freezes_next`: no memory goes ahead of the freeze.
pub(crate) fn inspect(
    pid: i32,
    relatives: &[i32],
    freezes_next: bool,
) -> Result<(Inventories, Vec<Blocker>), InventoryError> {
    let look = if freezes_next { inspect::inspect_tree_quickly } else { inspect::inspect_tree };
    let mut found = look(pid, Rules::Homed, relatives)?;
    let mut blockers = of_all(pid, &found);

    for pause_ms in LOOK_AGAIN_MS {
        if blockers.is_empty() {
            break;
        }
        std::thread::sleep(std::time::Duration::from_millis(pause_ms));
        found = look(pid, Rules::Homed, relatives)?;
        let now = of_all(pid, &found);
        blockers.retain(|blocker| now.contains(blocker));
    }
    Ok((found, blockers))
}

/// The blockers of all processes. A blocker of a descendant names the descendant.
fn of_all(root: i32, found: &Inventories) -> Vec<Blocker> {
    let each = found.iter().flat_map(|(pid, one)| one.blockers.iter().map(|blocker| (*pid, blocker.clone())));
    let mut out = of_each(root, each);
    let creds: Vec<_> =
        found.iter().filter_map(|&(pid, _)| Some((pid, Status::read(pid).ok()?.credentials(0)?))).collect();
    let users = UserMaps::of(root).ok().flatten();
    out.extend(rights::blockers(creds.iter().map(|(pid, creds)| (*pid, creds)), users.as_ref()));
    out.extend(named(containers::blockers(root)));
    out
}

pub(crate) fn of_one(root: i32, pid: i32, blocker: Blocker) -> Blocker {
    if pid == root {
        return blocker;
    }
    Blocker { what: format!("its descendant {pid}: {}", blocker.what), ..blocker }
}

/// Names blockers of the process `root` and its descendants, each of which comes with its PID.
pub(crate) fn of_each(root: i32, found: impl IntoIterator<Item = (i32, inspect::Blocker)>) -> Vec<Blocker> {
    let name = |(pid, blocker)| named(vec![blocker]).into_iter().map(move |named| of_one(root, pid, named));
    found.into_iter().flat_map(name).collect()
}

/// Blockers in images that were just read.
pub fn blockers_of_images(images: &[ProcessImage]) -> Vec<Blocker> {
    let root = images.first().map_or(0, |image| image.pid);
    let mut out = Vec::new();
    for image in images {
        let mut blockers = named(inspect::image_blockers(image, Rules::Homed));
        let lost = inspect::shared_epolls::lost_target(image, images);
        if let Some(what) = lost.filter(|_| blockers.is_empty()) {
            blockers.push(Blocker { kind: "fd".into(), what });
        }
        out.extend(blockers.into_iter().map(|blocker| of_one(root, image.pid, blocker)));
    }
    out.extend(named(images.iter().flat_map(|image| moving::blockers_in_flight(&image.files)).collect()));
    let mut strangers = Vec::new();
    inspect::owners::not_in_image(images, Rules::Homed, &mut strangers);
    out.extend(named(strangers));
    out
}

/// Further blockers in images whose target is a host.
pub fn blockers_for_hosts(images: &[ProcessImage]) -> Vec<Blocker> {
    let root = images.first().map_or(0, |image| image.pid);
    let of_image = |image: &ProcessImage| {
        let (pid, mut found) = (image.pid, named(inspect::proc_files::of_image(image)));
        found.extend(named(inspect::urings::blockers(&image.files, &image.mm.vmas)));
        found.extend(named(inspect::owners::for_hosts(image, images)));
        found.extend(named(inspect::filters::blocker(image, &images[0]).into_iter().collect()));
        if image.threads.iter().any(|thread| thread.apart.ended.is_some()) {
            let what = "its first thread has ended, and the others run on".into();
            found.push(Blocker { kind: "kernel".into(), what });
        }
        if image.limits.iter().any(|&(resource, soft, _)| (resource, soft) == (libc::RLIMIT_FSIZE, 0)) {
            let what = "its limit of file sizes is 0 (ulimit -f), to which a host would hold its pipes and terminals too".into();
            found.push(Blocker { kind: "kernel".into(), what });
        }
        found.into_iter().map(move |blocker| of_one(root, pid, blocker))
    };
    images.iter().flat_map(of_image).collect()
}

/// The result of a look at running processes.
pub struct Look {
    /// Blockers and a prediction.
    pub explanation: Explanation,
    /// The processes have no blocker, no socket that stays at home, and no memory that others could have too. So their
    /// shepherd would learn nothing from a look of its own.
    pub is_plain: bool,
    /// The sockets of TCP and UDP that would stay at home.
    pub connections: Vec<staying::Staying>,
}

/// Looks at a process and its descendants, before a move or for `migrate --explain`. `relatives` are the other processes of their job.
pub fn explain(
    pid: i32,
    to: &str,
    relatives: &[i32],
    node: &limits::NodeGroups,
) -> Result<Look, InventoryError> {
    let pid = containers::behind_restorers(pid);
    let (namespaces, look) = (Namespaces::of(pid), || look_at(pid, to, relatives, node));
    if namespaces.are_ours() {
        return look();
    }
    // The kernel lists only the sockets and segments of the caller's namespaces.
    let joined = linux::threads::aside("container", || namespaces.join(pid).map(|()| look()));
    joined.flatten().map_err(|source| InventoryError::Io { pid, source })?
}

fn look_at(pid: i32, to: &str, relatives: &[i32], node: &limits::NodeGroups) -> Result<Look, InventoryError> {
    let (found, mut blockers) = inspect(pid, relatives, false)?;
    let pids: Vec<i32> = found.iter().map(|(pid, _)| *pid).collect();
    blockers.extend(confinement::blockers(&pids, node));
    let mut connections = staying::of_internet(&tables_of(&found), relatives, false, |_| false);
    let mut seen = BTreeSet::new();
    connections.retain(|one| seen.insert(one.ino));
    blockers.extend(crate::resources::sockets::staying::Staying::blockers(
        &tables_of(&found),
        relatives,
        &connections,
    ));
    let is_plain = blockers.is_empty()
        && connections.is_empty()
        && !asks_about_routes(&found)
        && staying::among(&tables_of(&found), true).is_empty()
        && Shareable::of_found(&found).is_empty();
    let bytes = found.iter().map(|(_, inventory)| inventory.bytes).sum::<u64>();
    let explanation = Explanation {
        pid,
        pids,
        to: to.into(),
        next: advice(&blockers),
        blockers,
        predicted_bytes: bytes,
        predicted_ms: predicted_ms(bytes),
        predicted_freeze_ms: predicted_freeze_ms(bytes),
    };
    Ok(Look { explanation, is_plain, connections })
}

pub(crate) fn tables_of(found: &Inventories) -> Vec<(i32, &FilesImage)> {
    found.iter().map(|(pid, inventory)| (*pid, &inventory.files)).collect()
}

/// Whether the processes have a socket of rtnetlink(7). Home has to answer its next question.
pub(crate) fn asks_about_routes(found: &Inventories) -> bool {
    found.iter().flat_map(|(_, one)| &one.files.files).any(|file| file.kind == FileKind::RouteSocket)
}

/// Predicted time of a move of so much memory, ms. The freeze is a part of it.
pub fn predicted_ms(bytes: u64) -> u64 {
    bytes.saturating_mul(1000) / ASSUMED_RATE + FIXED_MS + predicted_freeze_ms(bytes)
}

/// Predicted freeze of a process with so much memory, ms.
pub fn predicted_freeze_ms(bytes: u64) -> u64 {
    FIXED_FREEZE_MS + bytes.saturating_mul(FREEZE_MS_PER_GIB) / (1 << 30)
}

/// How a process is related in its own PID namespace.
pub(crate) fn inner_ids(pid: i32) -> Option<ProcessIds> {
    let (ppid, pgid, sid) = (inner_parent(pid)?, inner_group(pid)?, inner_session(pid)?);
    Some(ProcessIds { pid: inner_id(pid)?, ppid, pgid, sid })
}

/// How a process is related in its own PID namespace, and its ancestors there, outermost first. A process whose session's leader is none of
/// them has that leader put before it, dead or alive: a session is joined only by a fork.
pub fn relations(pid: i32) -> Option<(ProcessIds, Vec<ProcessIds>)> {
    const MOST: usize = 32;
    let numbers = PidNamespace::of(pid);
    let ids = |pid| {
        if !numbers.is_ours() {
            return inner_ids(pid);
        }
        let stat = Stat::read(pid).ok()?;
        let [ppid, pgid, sid] = [4, 5, 6].map(|field| stat.number(field).map(|number| number as i32));
        Some(ProcessIds { pid, ppid: ppid?, pgid: pgid?, sid: sid? })
    };
    let root = ids(pid)?;
    let of_one = |last: &ProcessIds| ids(numbers.outer(last.ppid)?).filter(|ids| ids.pid > 1);
    let mut line: Vec<ProcessIds> = std::iter::successors(Some(root), of_one).take(MOST).collect();
    line.reverse();
    let mut ancestors: Vec<ProcessIds> = Vec::with_capacity(line.len());
    for ids in line {
        if ids.sid > 1 && ids.sid != ids.pid && ancestors.iter().all(|other| other.pid != ids.sid) {
            ancestors.push(ProcessIds { pid: ids.sid, ppid: 0, pgid: ids.sid, sid: ids.sid });
        }
        ancestors.push(ids);
    }
    // The last element is the process itself.
    ancestors.pop();
    Some((root, ancestors))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_move_is_predicted_to_take_longer_than_its_freeze() {
        for bytes in [0, 1 << 20, 1 << 30, u64::MAX] {
            assert!(predicted_ms(bytes) > predicted_freeze_ms(bytes), "{bytes} bytes");
        }
    }
}
