//! Changes of names: make, link, rename, remove.

use super::lookups::{enter_name, find};
use crate::proto::fuse::{Answer, MkdirIn, MknodIn, Reader, Request, op};
use crate::proto::{Entry, Stat, decode_dev};
use crate::server::call::Call;
use crate::server::nodes::Node;
use crate::server::{number, places, sockets};
use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, RenameFlags};
use nix::sys::stat::{Mode, SFlag};
use nix::unistd::UnlinkatFlags;

/// Makes a SYMLINK, MKNOD, MKDIR or LINK.
pub fn make(call: &mut Call<'_>, request: Request<'_>) -> Answer<Entry> {
    let (folder, name) = (call.node()?, request.names()?[0].1);
    call.assume_over(&[&folder])?;
    match request.header.opcode {
        op::SYMLINK => {
            let mut r = Reader(request.body);
            let target = r.name().and_then(|_| r.string())?;
            nix::unistd::symlinkat(target, folder.fd()?, name)?;
        }
        op::MKDIR => {
            let MkdirIn { mode, umask } = request.arguments()?;
            call.thread.umask(umask);
            nix::sys::stat::mkdirat(folder.fd()?, name, Mode::from_bits_truncate(mode & 0o7777))?;
        }
        op::LINK => {
            // The file is named by its link in /proc: AT_EMPTY_PATH would need a capability that is given up for a user.
            let old = call.shared.nodes.get(request.arguments()?)?;
            call.assume_over(&[&folder, &old])?;
            let old = number(old.fd()?);
            nix::unistd::linkat(
                &call.shared.descriptors,
                old.as_str(),
                folder.fd()?,
                name,
                AtFlags::AT_SYMLINK_FOLLOW,
            )?;
        }
        _ => return mknod(call, &folder, name, request.arguments()?),
    }
    enter_name(call, &folder, name)
}

fn mknod(
    call: &mut Call<'_>,
    folder: &Node,
    name: &[u8],
    MknodIn { mode, rdev, umask, .. }: MknodIn,
) -> Answer<Entry> {
    let kind = match mode & libc::S_IFMT {
        0 => libc::S_IFREG,
        kind => kind,
    };
    let rdev = match kind {
        libc::S_IFREG | libc::S_IFIFO | libc::S_IFSOCK => 0,
        // Home's kernel wants CAP_MKNOD, which a thread that acts for a user does not have.
        libc::S_IFCHR | libc::S_IFBLK => libc::makedev(decode_dev(rdev).0, decode_dev(rdev).1),
        _ => return Err(Errno::EINVAL),
    };
    // bind(2) takes no mode.
    call.thread.umask(umask | !mode);
    let (place, rights) = (folder.fd()?, Mode::from_bits_truncate(mode & 0o7777));
    let bound = if kind == libc::S_IFSOCK { sockets::bind(call, name) } else { None };
    bound.unwrap_or_else(|| {
        nix::sys::stat::mknodat(&place, name, SFlag::from_bits_truncate(kind), rights, rdev)
    })?;
    if !matches!(kind, libc::S_IFIFO | libc::S_IFCHR) {
        return enter_name(call, folder, name);
    }
    // The kernel insists on the type that it has asked for (`create_new_entry`), where a LOOKUP would show a stream. So this entry
    // has a node of its own, which the next look-up of the name replaces. S_IFSOCK stands for any type that is no stream.
    let (file, found) = find(call, folder, name, OFlag::empty())?;
    let make = |id, kept| Node { kind: libc::S_IFSOCK, ..Node::of_file(id, kept, 0, &found) };
    let node = call.shared.nodes.enter_file(call.connection.id, None, found.mount(), file, make)?;
    Ok(Entry { node, stat: Stat { is_stream: false, ..found.stat() } })
}

/// Makes an UNLINK or an RMDIR.
pub fn remove(call: &mut Call<'_>, request: Request<'_>) -> Answer<()> {
    let (folder, name) = (call.node()?, request.names()?[0].1);
    let flag = if request.header.opcode == op::RMDIR {
        UnlinkatFlags::RemoveDir
    } else {
        UnlinkatFlags::NoRemoveDir
    };
    call.assume_over(&[&folder])?;
    nix::unistd::unlinkat(folder.fd()?, name, flag).map(|()| call.shared.last_removal.note())
}

pub fn rename(call: &mut Call<'_>, request: Request<'_>) -> Answer<()> {
    let [(from, old), (to, new)] = request.names()?[..] else { return Err(Errno::EINVAL) };
    let (from, to) = (call.shared.nodes.get(from)?, call.shared.nodes.get(to)?);
    let flags = RenameFlags::from_bits(request.rename_flags()?).ok_or(Errno::EINVAL)?;
    call.assume_over(&[&from, &to])?;
    nix::fcntl::renameat2(from.fd()?, old, to.fd()?, new, flags)?;
    call.shared.last_removal.note();
    // The host's kernel moves directories by itself.
    places::learn_name(call.shared, &to, new);
    if flags.contains(RenameFlags::RENAME_EXCHANGE) {
        places::learn_name(call.shared, &from, old);
    }
    Ok(())
}
