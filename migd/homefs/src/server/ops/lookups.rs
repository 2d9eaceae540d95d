//! Look-ups: the one that a request asks for, and those that the host wants with it.

use super::{directories, files, token_dir};
use crate::devices::Found;
use crate::lease::Object;
use crate::proto::fuse::{Answer, ROOT_ID, check_name};
use crate::proto::{COVERED, Entry, Fact, MOST_ITEMS, MOST_WALKS, Outcome, Purpose, TOKEN_DIR_ID, Walk};
use crate::server::call::Call;
use crate::server::nodes::Node;
use crate::server::places;
use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::sys::stat::Mode;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;

/// Most bytes of prefetched contents in one reply.
const MOST_CONTENTS: usize = 512 << 10;

pub fn lookup(call: &mut Call<'_>, name: &[u8]) -> Answer<Outcome> {
    let folder = call.node()?;
    call.shared.intents.take(call);
    if folder.id == ROOT_ID && name == call.shared.token_name.as_bytes() {
        return Ok(Outcome::FixedEntry(Entry { node: TOKEN_DIR_ID, stat: call.stat_of_token_dir()? }));
    }
    if folder.id == TOKEN_DIR_ID {
        return token_dir::lookup(call, name).map(Outcome::Entry);
    }
    if let Some(entry) = places::step(call, folder.id, name)? {
        return Ok(Outcome::Entry(entry));
    }
    call.assume_over(&[&folder])?;
    if let Purpose::Automount { enters } = call.hints.purpose {
        // The wish for a folder makes the kernel mount.
        let found = find(call, &folder, name, if enters { OFlag::O_DIRECTORY } else { OFlag::empty() })?;
        return enter_found(call, &folder, name, found).map(Outcome::Entry);
    }
    let outcome = look_up(call, &folder, name);
    match &outcome {
        // The host counts the entry beside its fact.
        Ok(Outcome::Entry(entry)) => call.shared.nodes.count(call.connection.id, entry.node),
        Err(Errno::EACCES) => call.shared.moves.refuse(call.shared, folder.id, name),
        _ => {}
    }
    outcome
}

/// Looks a name up under leases, and adds the facts.
fn look_up(call: &mut Call<'_>, folder: &Node, name: &[u8]) -> Answer<Outcome> {
    if folder.id == ROOT_ID && COVERED.contains(&name) {
        return enter_name(call, folder, name).map(Outcome::FixedEntry);
    }
    let shared = call.shared;
    let lease = shared.leases.begin_in_folder(shared, folder, Object::name(folder.id, name));
    let fact = |node| (lease, Fact::Name { folder: folder.id, name: name.to_vec(), node });
    let (file, found) = match find(call, folder, name, OFlag::empty()) {
        Err(Errno::ENOENT) => {
            call.facts.push(fact(None));
            return Err(Errno::ENOENT);
        }
        found => found?,
    };
    if found.is_trigger() {
        return Ok(Outcome::Automount(shared.path_of(&file)?.into_os_string().into_vec()));
    }
    let mut entry = enter_found(call, folder, name, (file, found))?;
    call.facts.push(fact(Some(entry.node)));
    // Only attributes from after the beginning of their lease count.
    let leased = shared.nodes.get(entry.node).ok().and_then(|node| {
        let lease = shared.leases.begin(&node, Object::attributes(node.id))?;
        entry.stat = shared.devices.find(node.fd().ok()?.as_fd()).ok()?.stat();
        Some(lease)
    });
    call.facts.push((leased, Fact::Stat { node: entry.node, stat: entry.stat }));
    Ok(Outcome::Entry(entry))
}

/// Finds what the host wants with a request. This only reads, and whatever fails is left out.
pub fn prefetch(call: &mut Call<'_>) {
    let hints = call.hints;
    if hints.walks.is_empty() && !hints.wants_list || call.is_led() || call.assume().is_err() {
        return;
    }
    if hints.wants_list {
        directories::add_list(call);
    }
    let mut room = MOST_CONTENTS;
    for walk in hints.walks.iter().take(MOST_WALKS) {
        if let (Some(file), Some(prefetch)) = (follow(call, walk), walk.open) {
            files::prefetch_file(call, file, prefetch, &mut room);
        }
    }
}

/// Looks the names of a path up, unless this reply has them. Returns the node at its end.
fn follow(call: &mut Call<'_>, walk: &Walk) -> Option<u64> {
    let (shared, mut at) = (call.shared, walk.from);
    // The host's kernel holds the first folder meanwhile, and a server that does not answer must hold up only its own folders.
    let server = |folder: &Node| folder.device.filter(|device| device.has_server());
    let first = server(&*shared.nodes.get(at).ok()?);
    let folder = |at| shared.nodes.get(at).ok().filter(|it| server(it).is_none() || server(it) == first);
    for name in walk.path.split(|byte| *byte == b'/').filter(|name| !matches!(*name, b"" | b".")) {
        (check_name(name).is_ok() && call.facts.len() < MOST_ITEMS).then_some(())?;
        let known = call.facts.iter().find_map(|(_, fact)| match fact {
            Fact::Name { folder, name: other, node } if *folder == at && other == name => Some(*node),
            _ => None,
        });
        at = match known {
            Some(node) => node?,
            None if at == ROOT_ID && COVERED.contains(&name) => return None,
            None => match look_up(call, &*folder(at)?, name) {
                Ok(Outcome::Entry(entry)) => entry.node,
                _ => return None,
            },
        };
    }
    Some(at)
}

/// Looks a name up without a lease.
pub fn enter_name(call: &Call<'_>, folder: &Node, name: &[u8]) -> Answer<Entry> {
    enter_found(call, folder, name, find(call, folder, name, OFlag::empty())?)
}

pub fn find(call: &Call<'_>, folder: &Node, name: &[u8], flags: OFlag) -> Answer<(OwnedFd, Found)> {
    let flags = flags | OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    let file = nix::fcntl::openat(folder.fd()?, name, flags, Mode::empty())?;
    call.shared.devices.find_entry(file.as_fd()).map(|found| (file, found))
}

fn enter_found(
    call: &Call<'_>,
    folder: &Node,
    name: &[u8],
    (file, found): (OwnedFd, Found),
) -> Answer<Entry> {
    let entry = call.enter(file, folder.view, &found)?;
    if found.kind() == libc::S_IFDIR {
        call.shared.nodes.get(entry.node)?.place.learn(folder.id, name);
    }
    Ok(entry)
}
