//! Chooses the guests whose memory is sent ahead.
//!
//! At home it is placed in their deputies. So a guest that was forked here needs a deputy first, which runs its program.

use crate::host::Host;
use crate::stay::guests::Guest;
use crate::transfer::source::candidates::Candidate;
use checkpoint::inspect::tree;
use machine::process;
use std::io;
use std::time::{Duration, Instant};
use wire::sandbox::ProcessIds;

/// Memory of local children without a deputy for which a move waits for these, bytes.
const WORTH_DEPUTIES: u64 = 32 << 20;

/// Longest such wait.
const DEPUTIES_WITHIN: Duration = Duration::from_secs(1);

/// Has the deputies of guests that were forked here run their programs before any memory comes.
pub fn name_programs(host: &mut Host) -> io::Result<()> {
    host.departing.named.clear();
    if host.departing.manner.stop {
        return Ok(());
    }
    let young = host.guests.local_children().into_iter().filter_map(|found| process::usage(found.pid));
    if young.map(|usage| usage.rss_bytes).sum::<u64>() >= WORTH_DEPUTIES {
        host.guests.tell_local_children(true);
        let deadline = Instant::now() + DEPUTIES_WITHIN;
        while host.guests.awaits_deputies() && Instant::now() < deadline {
            host.inbox.wait(Instant::now() + Duration::from_millis(2), &[])?;
            host.attend_while_copying()?;
            host.guests.take_in_deputies();
        }
    }
    host.guests.tell_appearances();
    host.departing.named.clone_from(&host.guests.appearances);
    host.guests.telling.take().map_or(Ok(()), |telling| host.attend_until_closed(&telling))
}

/// The guests that can be followed, parents first.
pub fn candidates(host: &Host) -> Vec<Candidate> {
    let all = candidates_but(host, &[]);
    // The target would take the leader of such an orphan's session for gone, and give its number to another process.
    let comes_later = |sid: i32| all.iter().all(|one| one.ids.pid != sid) && host.stay.is_relative(sid);
    let orphans = all.iter().filter(|one| one.parent.is_none() && comes_later(one.ids.sid));
    let orphans: Vec<i32> = orphans.map(|one| one.pid).collect();
    if orphans.is_empty() { all } else { candidates_but(host, &orphans) }
}

/// Like [`candidates`]. `None`: the next host has to make further tasks in the freeze, or other filters than it would make ahead.
pub fn all_candidates(host: &Host) -> Option<Vec<Candidate>> {
    let (all, root) = (candidates(host), host.guests.welcome.as_ref()?.setup.root.pid);
    let top = all.first().filter(|top| top.ids.pid == root && !host.guests.has_confined)?;
    let is_complete = [host.guests.known.len(), tree::descendants(top.pid).len()] == [all.len(); 2];
    (is_complete
        && all[1..].iter().all(|one| one.parent.is_some())
        && host.guests.local_children().is_empty())
    .then_some(all)
}

/// The path and the inode number of a working directory.
pub type Directory = (Vec<u8>, u64);

pub fn directory_of(pid: i32) -> Option<Directory> {
    let found = linux::file_identity::of(format!("/proc/{pid}/cwd").as_ref()).ok()?;
    Some((linux::proc::link(pid, "cwd").ok()?, found.ino))
}

fn candidates_but(host: &Host, left_out: &[i32]) -> Vec<Candidate> {
    let mut all: Vec<Candidate> = Vec::new();
    for guest in
        host.guests.known.iter().filter(|guest| may_follow(host, guest) && !left_out.contains(&guest.pid))
    {
        let parent = process::parent(guest.pid).filter(|&parent| !guest.top && is_of_the_job(host, parent));
        // The target makes each task as a child of its parent's.
        let ppid = parent.map_or(Some(0), |parent| Some(all.iter().find(|up| up.pid == parent)?.ids.pid));
        let (pgid, sid) = host.guests.relation_at_home(guest.pid, guest.inside);
        let ids = ppid.map(|ppid| ProcessIds { pid: guest.inside, ppid, pgid, sid });
        all.extend(ids.map(|ids| Candidate { pid: guest.pid, ids, parent }));
    }
    all
}

fn is_of_the_job(host: &Host, pid: i32) -> bool {
    !host.stay.process_table.lock().pids.contains(&pid)
}

fn may_follow(host: &Host, guest: &Guest) -> bool {
    // A deputy that still has the memory of the old program executes no new one.
    let has_program =
        host.departing.named.contains_key(&guest.pid) && !host.departing.known.contains(&guest.inside);
    // A process whose first thread has ended goes whole, in the freeze.
    (!guest.forked || has_program) && linux::proc::live_tid(guest.pid) == guest.pid
}
