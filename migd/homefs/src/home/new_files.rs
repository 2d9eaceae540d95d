//! Files that are made as they are opened, also those that a guest takes for made already (`host/new_files.rs`).

use std::ffi::CString;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::Ordering;

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, fcntl, openat};
use nix::sys::stat::Mode;
use nix::sys::statvfs::fstatvfs;
use nix::unistd::AccessFlags;

use super::devices::Found;
use super::early_changes::{has_room, may_change_ahead};
use super::files::{new_handle, put_file, put_open, wanted};
use super::nodes::{Key, Node};
use super::{Call, attributes, delegations, names, spares};
use crate::abi::{
    Answer, NOTIFY_PERMIT, OWNED, Reader, Reply, WANTS_PERMIT, WANTS_SPARES, WITH_LATE_DELEGATIONS,
};

/// Files of one permit.
const PERMITTED: u64 = 256;
/// Inodes that must be free for a permit.
const FREE_INODES: u64 = 1 << 15;

/// The parts of `struct fuse_create_in`.
struct Creation {
    flags: OFlag,
    exclusive: OFlag,
    mode: Mode,
    umask: u32,
}

impl Creation {
    /// Reads the request, and has the thread act for its caller.
    fn begin(call: &mut Call<'_>, r: &mut Reader<'_>) -> Answer<Creation> {
        let (flags, mode, umask, _open_flags) = (r.u32()?, r.u32()?, r.u32()?, r.u32()?);
        call.assume()?;
        call.thread.umask(umask);
        let exclusive = OFlag::from_bits_truncate(flags as i32) & OFlag::O_EXCL;
        Ok(Creation { flags: wanted(flags), exclusive, mode: Mode::from_bits_truncate(mode & 0o7777), umask })
    }

    /// Opens the file with this name. A new one is the spare, if there is one.
    fn named(
        &self,
        call: &Call<'_>,
        folder: &Node,
        name: &CString,
        spare: Option<OwnedFd>,
    ) -> Answer<OwnedFd> {
        // O_NONBLOCK keeps the open from waiting, in case somebody has just made a FIFO of this name.
        let flags = self.flags | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC | OFlag::O_NOCTTY | OFlag::O_NONBLOCK;
        names::make(call, folder, name, |folder| {
            match spare.map(|spare| spares::name(call.shared, &spare, folder, name, flags)) {
                Some(Ok(file)) => Ok(file),
                _ => openat(folder, name.as_c_str(), flags | OFlag::O_CREAT | self.exclusive, self.mode),
            }
        })
    }

    fn nameless(&self, folder: &Node) -> Answer<OwnedFd> {
        openat(
            folder.fd()?,
            ".",
            self.flags | self.exclusive | OFlag::O_TMPFILE | OFlag::O_CLOEXEC,
            self.mode,
        )
    }
}

pub(super) fn create(call: &mut Call<'_>, mut r: Reader<'_>) -> Answer<()> {
    let parent = call.shared.nodes.get(call.header.nodeid)?;
    let (creation, name) = (Creation::begin(call, &mut r)?, names::c_name(&mut r)?);
    let file = creation.named(call, &parent, &name, None)?;
    if let Some(kind) = permit_if_wanted(call, &parent, creation.umask)
        && creation.umask & WANTS_SPARES != 0
    {
        spares::make(call, (&parent, kind), creation.mode, spares::AT_ONCE);
    }
    finish_create(call, (&parent, Some(&name)), file, creation.flags)
}

pub(super) fn tmpfile(call: &mut Call<'_>, mut r: Reader<'_>) -> Answer<()> {
    let parent = call.shared.nodes.get(call.header.nodeid)?;
    let creation = Creation::begin(call, &mut r)?;
    finish_create(call, (&parent, None), creation.nameless(&parent)?, creation.flags)
}

/// Makes a file to which the host has given its numbers, and writes its entry.
pub(super) fn create_ahead(call: &mut Call<'_>, mut r: Reader<'_>) -> Answer<()> {
    let (shared, connection) = (call.shared, call.connection.id);
    let parent = shared.nodes.get(call.header.nodeid)?;
    let (creation, name) = (Creation::begin(call, &mut r)?, names::c_name(&mut r)?);
    let (node, handle) = (r.u64()?, r.u64()?);
    // The folder may have got a default access control list, or another group, since its permit.
    let wanted = r.u64().ok().and_then(|inode| Some((inode, spares::kind_in(call, &parent)?)));
    let rights = creation.mode.bits() & !(creation.umask & 0o777);
    let spare = wanted.and_then(|(inode, kind)| spares::take(call, inode, kind, rights));
    if let Some((_, kind)) = wanted.filter(|_| spare.is_some()) {
        spares::make(call, (&parent, kind), creation.mode, 1);
    }
    let (file, made) = match creation.named(call, &parent, &name, spare) {
        Ok(file) => (file, Ok(())),
        Err(errno) => {
            // The guest could not move with a descriptor that leads nowhere.
            (creation.nameless(&parent)?, Err(errno))
        }
    };
    let said = shared.said.load(Ordering::SeqCst);
    let found = settle(call, &file, creation.flags)?;
    names::bring_attributes(call, &found, said);
    let place = shared.reopen(&file, OFlag::O_PATH)?;
    let make = |kept| names::file_node(node, kept, 0, &found);
    shared.nodes.enter_reserved(connection, node, Key::of(&found, 0), place, make)?;
    shared
        .handles
        .add_reserved(connection, new_handle(handle, file, true, creation.flags, Some(found.device)))?;
    names::put_entry(&mut call.thread.reply, node, &found);
    made
}

/// Sends a [`NOTIFY_PERMIT`] if the request's `umask` asks for one, and nothing is in sight that could hinder new files. Returns
/// the folder's kind if it takes spares.
pub(super) fn permit_if_wanted(call: &mut Call<'_>, folder: &Node, umask: u32) -> Option<u64> {
    (umask & WANTS_PERMIT != 0 && takes_files(call, folder) == Ok(true)).then_some(())?;
    let kind = spares::kind_in(call, folder).filter(|_| spares::has_plain_flags(call.shared, folder));
    let mut notice = Reply::empty();
    notice.u64(folder.id);
    notice.u32(call.header.uid);
    notice.u32(call.header.gid);
    notice.u64(call.shared.nodes.reserve(PERMITTED));
    notice.u64(call.shared.handles.reserve(PERMITTED));
    notice.u64(PERMITTED);
    kind.inspect(|kind| notice.u64(*kind));
    call.connection.send_by(|wire| wire.send_soon(notice.finish_notification(NOTIFY_PERMIT)));
    kind
}

fn takes_files(call: &mut Call<'_>, folder: &Node) -> Answer<bool> {
    let (shared, user) = (call.shared, (call.header.uid, call.header.gid));
    attributes::check_access(call, folder, AccessFlags::W_OK | AccessFlags::X_OK)?;
    let (found, disk) = (shared.devices.find(folder.fd()?.as_fd())?, fstatvfs(folder.fd()?)?);
    // In a folder like /tmp, anybody may try to take a name first.
    let is_own = found.st.stx_uid == user.0 && u32::from(found.st.stx_mode) & libc::S_IWOTH == 0;
    // Btrfs counts no inodes.
    let has_inodes = disk.files() == 0 || disk.files_available() >= FREE_INODES;
    Ok(is_own
        && shared.identity.squash(user.0, user.1) == user
        && found.device.takes_writes()
        && has_room(&disk)
        && !shared.late_failures.has_lost_bytes()
        && has_inodes
        && shared.has_descriptors())
}

/// Gives a file that was just opened the flags that the guest wants, if it is a regular one.
fn settle(call: &Call<'_>, file: &OwnedFd, wanted: OFlag) -> Answer<Found> {
    let found = call.shared.devices.find(file.as_fd())?;
    if found.kind() != libc::S_IFREG {
        return Err(Errno::ESTALE); // the kernel looks again
    }
    if !wanted.contains(OFlag::O_NONBLOCK) {
        fcntl(file, FcntlArg::F_SETFL(wanted & (OFlag::O_APPEND | OFlag::O_NOATIME)))?;
    }
    Ok(found)
}

/// Writes the entry and the handle of a file that was just opened by its name.
fn finish_create(
    call: &mut Call<'_>,
    (parent, name): (&Node, Option<&CString>),
    file: OwnedFd,
    wanted: OFlag,
) -> Answer<()> {
    let found = settle(call, &file, wanted)?;
    let node = call.shared.reopen(&file, OFlag::O_PATH)?;
    let id = names::enter(call.shared, call.connection, node, parent.view, &found)?;
    let cached = found.device.cached;
    let handle = call
        .shared
        .handles
        .add(Some(call.connection.id), |id| new_handle(id, file, cached, wanted, Some(found.device)))?;
    names::put_entry(&mut call.thread.reply, id, &found);
    put_open(call, &handle);
    let (owner, _) = call.shared.identity.squash(call.header.uid, call.header.gid);
    let is_owned = found.st.stx_uid == owner && may_change_ahead(call, Some(found.device), &handle, wanted);
    if is_owned && (name.is_some() || call.connection.wire.version() >= WITH_LATE_DELEGATIONS) {
        call.brings.grant = delegations::of_file(call, &*call.shared.nodes.get(id)?, handle.file.as_fd())
            .and_then(|grant| {
                name.map_or(Some(grant), |name| delegations::of_name(call, parent, name, id, &found))
            });
    }
    if cached {
        put_file(call, &handle, false);
    }
    if is_owned {
        call.brings.marks |= OWNED;
    }
    Ok(())
}
