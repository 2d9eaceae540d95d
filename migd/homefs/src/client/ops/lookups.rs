//! Look-ups, and requests that make a name.

use crate::client::cache::NAME_SECONDS;
use crate::client::call::Call;
use crate::client::threads::{mount_points, renames};
use crate::proto::fuse::{Answer, EntryOut};
use crate::proto::{Entry, Hints, Outcome, Prefetch, Purpose, Walk};
use linux::path_call::{self, PathCall, path_at};
use linux::proc::call_of_asker;
use nix::errno::Errno;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use zerocopy::IntoBytes;

pub fn lookup(call: &Call<'_>) -> Answer<()> {
    let (view, name) = (call.view, call.request.names()?[0].1);
    if view.tree.is_opened_by(call.tid()) {
        // The kernel has forgotten the file whose pages are to be dropped.
        return Err(Errno::ESTALE);
    }
    let may_know = call.may_know();
    if mount_points::pass(call, name).or_else(|| view.moved_folders.place(call, name)).is_some() {
        return Ok(());
    }
    let opening = view.openings.look_up(call, name).map(Some);
    let found = match opening.or_else(|| may_know.then(|| view.cache.look_up(&call.header, name))?) {
        Some(found) => found,
        None => match ask(call, if may_know { prefetch(call, name) } else { Hints::default() }) {
            Ok(Outcome::Entry(entry)) => Some(entry),
            Ok(Outcome::FixedEntry(entry)) => {
                let seconds =
                    if view.threads.mount_points.keep(call, name, entry) { 0 } else { NAME_SECONDS };
                return give(call, entry, seconds);
            }
            Err(Errno::ENOENT) => None,
            other => return Err(other.err().unwrap_or(Errno::EIO)),
        },
    };
    if found.is_some_and(|entry| renames::repeat_if_overtaken(call, name, entry)) {
        return Ok(());
    }
    if let Some(entry) = found.filter(|entry| entry.stat.kind() == libc::S_IFDIR) {
        view.moved_folders.found(call.header.nodeid, name, entry.node);
    }
    let reply = |out: EntryOut| call.answer_now(Ok(out.as_bytes()));
    // Home cannot lead a task to its folder past a name that the kernel remembers.
    let give_name = || match may_know {
        true => view.cache.give_name(&call.header, name, found, reply),
        false => reply(found.unwrap_or_default().out(0)),
    };
    if !call.settled(give_name) {
        view.cache.forget(found.map(|entry| (entry.node, 1)).into_iter());
    }
    Ok(())
}

/// Answers a SYMLINK, MKNOD, MKDIR or LINK.
pub fn make(call: &Call<'_>) -> Answer<()> {
    let Outcome::Entry(entry) = call.ask(Hints::default())? else { return Err(Errno::EIO) };
    if let (libc::S_IFDIR, Some((folder, name))) = (entry.stat.kind(), call.waiter.changed_names.first()) {
        call.view.moved_folders.found(*folder, name, entry.node);
    }
    give(call, entry, 0)
}

/// Gives the kernel an entry that has been counted.
fn give(call: &Call<'_>, entry: Entry, seconds: u64) -> Answer<()> {
    if !call.settled(|| call.answer_now(Ok(entry.out(seconds).as_bytes()))) {
        call.view.cache.forget([(entry.node, 1)].into_iter());
    }
    Ok(())
}

fn ask(call: &Call<'_>, hints: Hints) -> Answer<Outcome> {
    match call.ask(hints)? {
        Outcome::Automount(path) => {
            let purpose = Purpose::Automount { enters: !only_looks(call.tid(), &path) };
            call.ask(Hints { purpose, ..Hints::default() })
        }
        outcome => Ok(outcome),
    }
}

/// The hints for the look-up of an unknown name: the rest of the program's path, and the folder's prefetch.
fn prefetch(call: &Call<'_>, name: &[u8]) -> Hints {
    if let Some(walks) = call.view.libraries.take_walks().filter(|walks| !walks.is_empty()) {
        return Hints { walks, ..Hints::default() };
    }
    let rest_of = |path: Vec<u8>| {
        let names: Vec<&[u8]> = path.split(|byte| *byte == b'/').collect();
        Some(names[names.iter().position(|other| *other == name)?..].join(&b'/'))
    };
    let rest =
        call.may_wait.then(|| path_call::named_paths(call.tid()).into_iter().find_map(rest_of)).flatten();
    let opens = rest.is_some() && PathCall::opens_for_reading(call.tid());
    let (wants_list, mut walks) =
        call.view.cache.miss_name(&call.header, opens && rest.as_deref() == Some(name));
    if let Some(path) = rest.filter(|rest| opens || rest != name) {
        walks.retain(|walk| walk.path != path);
        walks.insert(0, Walk { from: call.header.nodeid, path, open: opens.then_some(Prefetch::Contents) });
    }
    Hints { wants_list, walks, ..Hints::default() }
}

/// Whether a thread's call is sure to end at an automount without entering it.
fn only_looks(tid: i32, trigger: &[u8]) -> bool {
    let path = call_of_asker(tid).and_then(|(number, [first, second, flags, ..])| match number {
        libc::SYS_stat | libc::SYS_lstat | libc::SYS_access | libc::SYS_readlink => path_at(tid, None, first),
        libc::SYS_getxattr | libc::SYS_lgetxattr | libc::SYS_listxattr | libc::SYS_llistxattr => {
            path_at(tid, None, first)
        }
        libc::SYS_statx if flags & libc::AT_NO_AUTOMOUNT as u64 == 0 => None,
        libc::SYS_statx
        | libc::SYS_newfstatat
        | libc::SYS_faccessat
        | libc::SYS_faccessat2
        | libc::SYS_readlinkat => path_at(tid, Some(first as i32), second),
        _ => None,
    });
    // Equal paths have no link that leads further, but they may differ by a last slash.
    path.is_some_and(|path| {
        path == Path::new(OsStr::from_bytes(trigger))
            && !matches!(path.as_os_str().as_bytes(), [.., b'/'] | [.., b'/', b'.'])
    })
}
