//! Attributes: stat, chmod and the like, the figures of file systems, access, targets of links, extended attributes.

use crate::lease::Object;
use crate::proto::fuse::{
    Answer, NumberOut, Reader, Request, SetattrIn, StatfsOut, XattrIn, errno_of, fattr, op,
};
use crate::proto::{Fact, Outcome, Stat, TOKEN_DIR_ID};
use crate::server::call::Call;
use crate::server::leases::versions;
use crate::server::nodes::{Body, Node};
use crate::server::{number, places};
use linux::xattr;
use nix::errno::Errno;
use nix::fcntl::AtFlags;
use nix::sys::stat::{FchmodatFlags, Mode, UtimensatFlags};
use nix::sys::time::TimeSpec;
use nix::unistd::{AccessFlags, Gid, Uid};
use std::ffi::CString;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

/// Longest extended attribute (`XATTR_SIZE_MAX`), and list of names.
const XATTR_MAX: usize = 65536;

/// Answers a GETATTR or a STATX. `handle`: the open file that is about to be read.
pub fn getattr(call: &mut Call<'_>, handle: Option<u64>) -> Answer<Outcome> {
    let (shared, node) = (call.shared, call.node()?);
    let lease = shared.leases.begin(&node, Object::attributes(node.id));
    let version =
        handle.and_then(|handle| versions::of_contents(call, &node, &shared.handles.get(handle).ok()?));
    if let Some(mapped) = node.fd().ok().and_then(|file| shared.mapping_of(file.as_fd())) {
        shared.leases.begin_length(&node, &mapped);
    }
    let stat = stat(call, &node)?;
    call.add_leased(lease, Fact::Stat { node: node.id, stat });
    Ok(Outcome::Stat { stat, version })
}

fn stat(call: &Call<'_>, node: &Node) -> Answer<Stat> {
    match node.body {
        Body::TokenDir => call.stat_of_token_dir(),
        Body::Link(..) => places::stat_of_link(call),
        _ => Ok(Stat { is_stream: node.is_stream(), ..call.shared.devices.find(node.fd()?.as_fd())?.stat() }),
    }
}

/// Repeats a change of a program's file for a moment while it is refused. The host's kernel has found that no guest runs the
/// program, but a deputy may have it for a second longer than its guest.
pub fn outwait_deputy<T>(change: impl Fn() -> Answer<T>) -> Answer<T> {
    for pause_ms in [1, 2, 5, 12, 30, 100, 250, 600, 500] {
        match change() {
            Err(Errno::ETXTBSY) => std::thread::sleep(Duration::from_millis(pause_ms)),
            done => return done,
        }
    }
    change()
}

pub fn setattr(call: &mut Call<'_>, set: SetattrIn) -> Answer<Outcome> {
    let (node, all) = (call.node()?, call.shared.descriptors.as_fd());
    let (name, has) = (number(node.fd()?), |bits| set.valid & bits != 0);
    call.assume_over(&[&node])?;
    if has(fattr::SIZE) {
        let size = i64::try_from(set.size).map_err(|_| Errno::EFBIG)?;
        match has(fattr::FH) {
            true => nix::unistd::ftruncate(&call.shared.handles.get(set.fh)?.file, size)?,
            false => outwait_deputy(|| nix::unistd::truncate(name.path().as_c_str(), size))?,
        }
    }
    if has(fattr::ATIME | fattr::MTIME) {
        let time = |is_set, is_now, seconds, nanoseconds: u32| match (has(is_set), has(is_now)) {
            (false, _) => TimeSpec::UTIME_OMIT,
            (true, true) => TimeSpec::UTIME_NOW,
            (true, false) => TimeSpec::new(seconds, nanoseconds.into()),
        };
        let atime = time(fattr::ATIME, fattr::ATIME_NOW, set.atime, set.atimensec);
        let mtime = time(fattr::MTIME, fattr::MTIME_NOW, set.mtime, set.mtimensec);
        // The link in /proc is the one that is followed, so this ends at the node itself, even at a symbolic link.
        nix::sys::stat::utimensat(all, name.as_str(), &atime, &mtime, UtimensatFlags::FollowSymlink)?;
        if !has(fattr::MTIME) {
            // inotify(7) reports that like a read.
            call.shared.leases.recall(call.shared, node.id);
        }
    }
    if has(fattr::UID | fattr::GID) {
        let (owner, group) = (
            has(fattr::UID).then(|| Uid::from_raw(set.uid)),
            has(fattr::GID).then(|| Gid::from_raw(set.gid)),
        );
        nix::unistd::fchownat(all, name.as_str(), owner, group, AtFlags::empty())?;
    }
    if has(fattr::MODE) {
        let mode = Mode::from_bits_truncate(set.mode & 0o7777);
        nix::sys::stat::fchmodat(all, name.as_str(), mode, FchmodatFlags::FollowSymlink)?;
    }
    Ok(Outcome::Stat { stat: stat(call, &node)?, version: None })
}

pub fn statfs(call: &mut Call<'_>) -> Answer<()> {
    let fs = nix::sys::statvfs::fstatvfs(call.node()?.fd()?)?;
    call.thread.payload.put(&StatfsOut {
        blocks: fs.blocks(),
        bfree: fs.blocks_free(),
        bavail: fs.blocks_available(),
        files: fs.files(),
        ffree: fs.files_free(),
        bsize: fs.block_size() as u32,
        namelen: fs.name_max() as u32,
        frsize: fs.fragment_size() as u32,
        spare: [0; 7],
    });
    Ok(())
}

/// Answers an ACCESS, READLINK, GETXATTR or LISTXATTR. The host may repeat the reply as long as the attributes stay.
pub fn repeatable(call: &mut Call<'_>, request: Request<'_>) -> Answer<()> {
    let node = call.node()?;
    let lease = (!call.is_led()).then(|| call.shared.leases.begin(&node, Object::attributes(node.id)));
    let done = match request.header.opcode {
        op::ACCESS => access(call, &node, AccessFlags::from_bits_truncate(request.arguments::<i32>()? & 7)),
        op::READLINK => readlink(call, &node),
        _ => read_xattr(call, &node, request),
    };
    if matches!(done, Ok(()) | Err(Errno::EACCES | Errno::ENODATA)) {
        call.add_leased(lease.flatten(), Fact::Repeatable);
    }
    done
}

fn access(call: &Call<'_>, node: &Node, mask: AccessFlags) -> Answer<()> {
    if node.id == TOKEN_DIR_ID {
        return if mask.contains(AccessFlags::W_OK) { Err(Errno::EACCES) } else { Ok(()) };
    }
    // A process that is led to a directory has it already, whatever its rights are by now.
    let enters = mask == AccessFlags::X_OK && node.kind == libc::S_IFDIR;
    if !enters || places::arrive(call, node.id).is_none() {
        check_access(call, node, mask)?;
    }
    if enters {
        call.shared.moves.enter(call.shared, node.id);
    }
    Ok(())
}

/// Whether the caller may access the node in this way. The thread's own ids are those that the guest's kernel wants checked.
pub fn check_access(call: &Call<'_>, node: &Node, mask: AccessFlags) -> Answer<()> {
    call.assume_over(&[node])?;
    nix::unistd::faccessat(&call.shared.descriptors, number(node.fd()?).as_str(), mask, AtFlags::AT_EACCESS)
}

fn readlink(call: &mut Call<'_>, node: &Node) -> Answer<()> {
    let target = match node.body {
        Body::Link(goal, up) => places::read_link(call, goal, up)?,
        _ => call.assume().and_then(|()| nix::fcntl::readlinkat(node.fd()?, ""))?.as_bytes().to_vec(),
    };
    call.thread.payload.put(&target[..]);
    Ok(())
}

fn xattr_name(r: &mut Reader<'_>) -> Answer<CString> {
    CString::new(r.string()?).map_err(|_| Errno::EINVAL)
}

/// Reads an extended attribute, or the list of them. A size of 0 asks for the length only.
fn read_xattr(call: &mut Call<'_>, node: &Node, request: Request<'_>) -> Answer<()> {
    let (mut r, file) = (Reader(request.body), number(node.fd()?));
    let size = r.parse::<XattrIn>()?.size as usize;
    call.assume_over(&[node])?;
    let room = call.thread.payload.room(size.min(XATTR_MAX));
    let length = match request.header.opcode {
        op::GETXATTR => xattr::get(&file.path(), &xattr_name(&mut r)?, room),
        _ => xattr::list(&file.path(), room),
    };
    match (size, length.map_err(errno_of)?) {
        (0, length) => call.thread.payload.put(&NumberOut::new(length)),
        (_, length) => call.thread.payload.advance(length),
    }
    Ok(())
}

/// Makes a SETXATTR or a REMOVEXATTR.
pub fn change_xattr(call: &mut Call<'_>, request: Request<'_>) -> Answer<()> {
    let node = call.node()?;
    let (mut r, file) = (Reader(request.body), number(node.fd()?));
    call.assume_over(&[&node])?;
    if request.header.opcode == op::REMOVEXATTR {
        return xattr::remove(&file.path(), &xattr_name(&mut r)?).map_err(errno_of);
    }
    let XattrIn { size, flags } = r.parse()?;
    xattr::set(&file.path(), &xattr_name(&mut r)?, r.bytes(size as usize)?, flags as i32).map_err(errno_of)
}
