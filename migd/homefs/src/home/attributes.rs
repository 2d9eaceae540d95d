//! Attributes: stat, chmod and its kin, file systems' figures, access, extended attributes.

use std::ffi::CString;
use std::os::fd::AsFd;
use std::sync::atomic::Ordering;

use linux::xattr;
use nix::errno::Errno;
use nix::fcntl::AtFlags;
use nix::sys::stat::{FchmodatFlags, Mode, UtimensatFlags};
use nix::sys::time::TimeSpec;
use nix::unistd::{AccessFlags, Gid, Uid};

use super::devices::{Found, Shown, put_attr};
use super::nodes::{Body, Node};
use super::{Brings, Call, delegations, early_changes, files, names, number, places};
use crate::abi::{Answer, FRESH, OWNED, Reader, Reply, TOKEN_DIR_ID, fattr};
use crate::home_stat::{self, HomeStat};

/// Longest extended attribute (`XATTR_SIZE_MAX`), and list of names.
const XATTR_MAX: usize = 65536;

pub(super) fn getattr(call: &mut Call<'_>, r: Reader<'_>) -> Answer<()> {
    let node = call.shared.nodes.get(call.header.nodeid)?;
    let is_folder = node.kind == libc::S_IFDIR && node.device.is_some_and(|device| device.changes_only_here);
    if is_folder || node.kind == libc::S_IFREG && !node.is_stream() {
        call.brings = Brings { marks: FRESH, said: call.shared.said.load(Ordering::SeqCst), ..call.brings };
    }
    call.brings.grant = delegations::of_open_file(call, &node, r.0);
    let home = put_attributes(call, &node)?;
    if home_stat::is_asked(call.header.opcode, r.0) {
        home.put(&mut call.thread.reply);
    }
    Ok(())
}

/// Writes `struct fuse_attr_out`, with time-outs of 0: the host may remember nothing of it.
fn put_attributes(call: &mut Call<'_>, node: &Node) -> Answer<HomeStat> {
    if node.id == TOKEN_DIR_ID {
        names::put_token_dir_attr(call, |out| out.bytes(&[0; 16]))?;
        return Ok(HomeStat::default());
    }
    let found = find(call, node)?;
    let shown = if node.is_stream() { Shown::Stream } else { Shown::Plain };
    call.thread.reply.bytes(&[0; 16]);
    put_attr(&mut call.thread.reply, &found, shown);
    Ok(found.home_stat())
}

fn find(call: &Call<'_>, node: &Node) -> Answer<Found> {
    match node.body {
        Body::Link(..) => places::attributes_of_link(call),
        _ => call.shared.devices.find(node.fd()?.as_fd()),
    }
}

pub(super) fn setattr(call: &mut Call<'_>, mut r: Reader<'_>) -> Answer<()> {
    let node = call.shared.nodes.get(call.header.nodeid)?;
    let valid = r.u32()?;
    r.u32()?;
    let handle = r.u64()?;
    let size = r.u64()?;
    let _lock_owner = r.u64()?;
    let (atime, mtime, _ctime) = (r.u64()?, r.u64()?, r.u64()?);
    let (atime_nsec, mtime_nsec, _ctime_nsec) = (r.u32()?, r.u32()?, r.u32()?);
    let mode = r.u32()?;
    r.u32()?;
    let (uid, gid) = (r.u32()?, r.u32()?);
    let name = number(node.fd()?);
    call.assume()?;
    let all = call.shared.descriptors.as_fd();
    // A host joins the changes of several calls in this order (`host/writes.rs`).
    if valid & fattr::SIZE != 0 {
        let size = i64::try_from(size).map_err(|_| Errno::EFBIG)?;
        if valid & fattr::FH != 0 {
            nix::unistd::ftruncate(&call.shared.handles.get(handle)?.file, size)?;
        } else {
            files::outwait_deputy(|| {
                by_path(&node, |path| Ok(nix::unistd::truncate(path.as_c_str(), size)?))
            })?;
        }
    }
    if valid & (fattr::ATIME | fattr::MTIME) != 0 {
        let time = |set, now, seconds: u64, nanoseconds: u32| match valid {
            v if v & set == 0 => TimeSpec::UTIME_OMIT,
            v if v & now != 0 => TimeSpec::UTIME_NOW,
            _ => TimeSpec::new(seconds as i64, i64::from(nanoseconds)),
        };
        let atime = time(fattr::ATIME, fattr::ATIME_NOW, atime, atime_nsec);
        let mtime = time(fattr::MTIME, fattr::MTIME_NOW, mtime, mtime_nsec);
        // Following ends at the node itself, even at a symbolic link: the link in /proc is the one
        // that is followed.
        let follow = UtimensatFlags::FollowSymlink;
        nix::sys::stat::utimensat(all, name.as_str(), &atime, &mtime, follow)?;
        if valid & fattr::MTIME == 0 {
            call.shared.leases.was_touched(call.shared, node.id);
        }
    }
    if valid & (fattr::UID | fattr::GID) != 0 {
        let owner = (valid & fattr::UID != 0).then(|| Uid::from_raw(uid));
        let group = (valid & fattr::GID != 0).then(|| Gid::from_raw(gid));
        nix::unistd::fchownat(all, name.as_str(), owner, group, AtFlags::empty())?;
    }
    if valid & fattr::MODE != 0 {
        let mode = Mode::from_bits_truncate(mode & 0o7777);
        nix::sys::stat::fchmodat(all, name.as_str(), mode, FchmodatFlags::FollowSymlink)?;
    }
    if !call.header.is_ahead() && takes_changes(&node) {
        call.brings.marks |= OWNED;
    }
    put_attributes(call, &node).map(drop)
}

/// Whether only the rights of their callers decide about changes of files on the node's disk (`host/changers.rs`).
fn takes_changes(node: &Node) -> bool {
    let disk = || nix::sys::statvfs::fstatvfs(node.fd()?);
    node.device.is_some_and(|device| device.takes_writes())
        && disk().is_ok_and(|disk| early_changes::has_room(&disk))
}

pub(super) fn statx(call: &mut Call<'_>, r: Reader<'_>) -> Answer<()> {
    let node = call.shared.nodes.get(call.header.nodeid)?;
    if node.id == TOKEN_DIR_ID {
        return Err(Errno::EOPNOTSUPP);
    }
    let found = find(call, &node)?;
    call.thread.reply.bytes(&[0; 32]); // time-outs, flags, spare
    put_statx(&mut call.thread.reply, &found, node.is_stream());
    if home_stat::is_asked(call.header.opcode, r.0) {
        found.home_stat().put(&mut call.thread.reply);
    }
    Ok(())
}

/// Writes all that a host needs to answer stat(2) and statx(2) of a folder or a regular file.
pub(super) fn put_stat(out: &mut Reply, found: &Found) {
    put_attr(out, found, Shown::Plain);
    put_statx(out, found, false);
    found.home_stat().put(out);
}

/// Writes `struct fuse_statx` (the layout of `struct statx`).
pub(super) fn put_statx(out: &mut Reply, found: &Found, stream: bool) {
    let st = &found.st;
    let mode = if stream { libc::S_IFREG | u32::from(st.stx_mode & 0o7777) } else { u32::from(st.stx_mode) };
    out.u32(st.stx_mask & (libc::STATX_BASIC_STATS | libc::STATX_BTIME));
    out.u32(st.stx_blksize);
    out.u64(st.stx_attributes);
    out.u32(st.stx_nlink);
    out.u32(st.stx_uid);
    out.u32(st.stx_gid);
    out.u32(mode);
    out.u64(found.shown_inode());
    out.u64(if stream { 0 } else { st.stx_size });
    out.u64(if stream { 0 } else { st.stx_blocks });
    out.u64(st.stx_attributes_mask);
    for time in [&st.stx_atime, &st.stx_btime, &st.stx_ctime, &st.stx_mtime] {
        out.u64(time.tv_sec as u64);
        out.u32(time.tv_nsec);
        out.u32(0);
    }
    out.u32(if stream { 0 } else { st.stx_rdev_major });
    out.u32(if stream { 0 } else { st.stx_rdev_minor });
    out.bytes(&[0; 8 + 112]); // the device is the host's matter
}

pub(super) fn statfs(call: &mut Call<'_>) -> Answer<()> {
    let node = call.shared.nodes.get(call.header.nodeid)?;
    let fs = nix::sys::statvfs::fstatvfs(node.fd()?)?;
    let out = &mut call.thread.reply;
    out.u64(fs.blocks());
    out.u64(fs.blocks_free());
    out.u64(fs.blocks_available());
    out.u64(fs.files());
    out.u64(fs.files_free());
    out.u32(fs.block_size() as u32);
    out.u32(fs.name_max() as u32);
    out.u32(fs.fragment_size() as u32);
    out.bytes(&[0; 28]);
    Ok(())
}

/// The rights that an ACCESS asks for.
pub(super) fn mask_in(mut r: Reader<'_>) -> Answer<AccessFlags> {
    Ok(AccessFlags::from_bits_truncate((r.u32()? & 7) as i32))
}

pub(super) fn access(call: &mut Call<'_>, r: Reader<'_>) -> Answer<()> {
    let node = call.shared.nodes.get(call.header.nodeid)?;
    let mask = mask_in(r)?;
    if node.id == TOKEN_DIR_ID {
        let writes = mask.contains(AccessFlags::W_OK);
        return if writes { Err(Errno::EACCES) } else { Ok(()) };
    }
    // A process that is led to a directory has it already, whatever its rights are by now.
    let enters = mask == AccessFlags::X_OK && node.kind == libc::S_IFDIR;
    if !enters || places::arrive(call, node.id).is_none() {
        check_access(call, &node, mask)?;
    }
    if enters {
        call.shared.moves.enter(call.shared, node.id);
    }
    Ok(())
}

/// Whether the caller may access the node in this way. AT_EACCESS: the check is made under the thread's own ids, which
/// are already the ones that the guest's kernel wants checked.
pub(super) fn check_access(call: &mut Call<'_>, node: &Node, mask: AccessFlags) -> Answer<()> {
    call.assume()?;
    let name = number(node.fd()?);
    nix::unistd::faccessat(call.shared.descriptors.as_fd(), name.as_str(), mask, AtFlags::AT_EACCESS)
}

/// Makes a call that takes no descriptor, with a path of the node.
fn by_path<T>(node: &Node, call: impl FnOnce(&CString) -> std::io::Result<T>) -> Answer<T> {
    let name = number(node.fd()?);
    call(&CString::new(format!("/proc/self/fd/{}", name.as_str())).map_err(|_| Errno::EINVAL)?).map_err(errno)
}

fn errno(error: std::io::Error) -> Errno {
    Errno::from_raw(error.raw_os_error().unwrap_or(libc::EIO))
}

pub(super) fn setxattr(call: &mut Call<'_>, mut r: Reader<'_>) -> Answer<()> {
    let node = call.shared.nodes.get(call.header.nodeid)?;
    let (size, flags) = (r.u32()? as usize, r.u32()?);
    let name = CString::new(r.string()?).map_err(|_| Errno::EINVAL)?;
    let value = r.bytes(size)?;
    call.assume()?;
    by_path(&node, |path| xattr::set(path, &name, value, flags as i32))
}

pub(super) fn getxattr(call: &mut Call<'_>, node: &Node, mut r: Reader<'_>) -> Answer<()> {
    let size = r.u32()? as usize;
    r.u32()?;
    let name = CString::new(r.string()?).map_err(|_| Errno::EINVAL)?;
    call.assume()?;
    answer_sized(call, size, |out| by_path(node, |path| xattr::get(path, &name, out)))
}

pub(super) fn listxattr(call: &mut Call<'_>, node: &Node, mut r: Reader<'_>) -> Answer<()> {
    let size = r.u32()? as usize;
    call.assume()?;
    answer_sized(call, size, |out| by_path(node, |path| xattr::list(path, out)))
}

/// Answers a request for an extended attribute or for the list of them. A size of 0 asks for the length only (`struct
/// fuse_getxattr_out`).
fn answer_sized(
    call: &mut Call<'_>,
    size: usize,
    get: impl FnOnce(&mut [u8]) -> Answer<usize>,
) -> Answer<()> {
    let out = &mut call.thread.reply;
    if size == 0 {
        let length = get(&mut [])?;
        out.u32(length as u32);
        out.u32(0);
        return Ok(());
    }
    let got = get(out.room(size.min(XATTR_MAX)))?;
    out.advance(got);
    Ok(())
}

pub(super) fn removexattr(call: &mut Call<'_>, mut r: Reader<'_>) -> Answer<()> {
    let node = call.shared.nodes.get(call.header.nodeid)?;
    let name = CString::new(r.string()?).map_err(|_| Errno::EINVAL)?;
    call.assume()?;
    by_path(&node, |path| xattr::remove(path, &name))
}
