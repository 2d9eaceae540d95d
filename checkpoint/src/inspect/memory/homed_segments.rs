//! Names System V segments that keep their processes at home.
//!
//! Nobody at home can write to a segment while guests have it ([`crate::deputy::segments`]). So a family leaves only with segments
//! that one of its processes has made, and that no other process has attached.

use super::segments::{Segment, maps_one_of, segment_of, segments};
use crate::image::{Backing, MappedFile, Vma};
use crate::inspect::Blocker;
use crate::inspect::processes::family::Family;
use linux::proc::status::Status;
use std::collections::BTreeMap;

const CAP_IPC_OWNER: u64 = 1 << 15;

pub fn blockers(pid: i32, family: &Family, vmas: &[Vma], blockers: &mut Vec<Blocker>) {
    let attached: BTreeMap<i32, &MappedFile> = vmas
        .iter()
        .filter_map(|vma| match &vma.backing {
            Backing::File(file) => Some((segment_of(file)?, file)),
            _ => None,
        })
        .collect();
    let all = if attached.is_empty() { Vec::new() } else { segments() };
    for (id, file) in attached {
        let why = match all.iter().find(|segment| segment.id == id) {
            Some(segment) => why_not(pid, family, segment, file),
            None => Some("this IPC namespace does not have".into()),
        };
        let what = why.map(|why| format!("System V shared memory: segment {id}, which {why}"));
        blockers.extend(what.map(|what| Blocker { kind: "mapping", what }));
    }
}

fn why_not(pid: i32, family: &Family, segment: &Segment, file: &MappedFile) -> Option<String> {
    if !segment.removed && !family.has(segment.maker) {
        return Some(format!("process {} has made", segment.maker));
    }
    if segment.key != libc::IPC_PRIVATE && segment.mode & 0o022 != 0 {
        return Some(format!("other users can find by its key {:#x}, and write to", segment.key));
    }
    if !may_attach(pid, segment) {
        return Some("it might not be allowed to attach again".into());
    }
    let mapped = [(file.dev, file.ino, &file.path[..])].into();
    // This program holds the segment in the freeze.
    let mut others = family.outsiders().filter(|&other| other != std::process::id() as i32);
    let other = others.find(|&other| maps_one_of(other, &mapped) && !family.is_newcomer(other))?;
    Some(format!("process {other} has attached as well"))
}

/// Whether a process may attach a segment for reading and writing, whatever its groups are.
fn may_attach(pid: i32, segment: &Segment) -> bool {
    let Ok(status) = Status::read(pid) else { return false };
    let needed = if status.numbers("Uid").get(1) == Some(&segment.owner.0) { 0o600 } else { 0o666 };
    segment.mode & needed == needed || status.mask("CapEff").is_some_and(|all| all & CAP_IPC_OWNER != 0)
}
