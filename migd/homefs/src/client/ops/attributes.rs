//! Attributes, rights, targets of links, and extended attributes.

use crate::client::call::Call;
use crate::client::open_files::OpenFile;
use crate::client::threads::{repeat, stat};
use crate::proto::fuse::{Answer, AttrOut, Reader, SetattrIn, XattrIn, fattr, op};
use crate::proto::{Hints, Outcome, Stat, ToHome, Version};
use nix::errno::Errno;
use zerocopy::IntoBytes;

/// Calls that write or truncate a file, or change its owner.
const WRITES: [libc::c_long; 17] = [
    libc::SYS_open,
    libc::SYS_openat,
    libc::SYS_creat,
    libc::SYS_truncate,
    libc::SYS_write,
    libc::SYS_writev,
    libc::SYS_pwrite64,
    libc::SYS_pwritev,
    libc::SYS_pwritev2,
    libc::SYS_sendfile,
    libc::SYS_copy_file_range,
    libc::SYS_ftruncate,
    libc::SYS_fallocate,
    libc::SYS_chown,
    libc::SYS_lchown,
    libc::SYS_fchown,
    libc::SYS_fchownat,
];

/// Answers a GETATTR or a STATX.
pub fn getattr(call: &Call<'_>) -> Answer<()> {
    let file = call.file();
    let found = match &file {
        Some(file) if file.state().reads_pages => before_read(call, file)?,
        Some(file) if file.state().is_direct => before_seek(call, file)?,
        _ => {
            let known =
                call.may_know().then(|| call.view.cache.stat(call.header.pid, call.header.nodeid)).flatten();
            known.map_or_else(|| ask(call).map(|(found, _)| found), Ok)?
        }
    };
    let answer = || match call.header.opcode {
        op::STATX => call.answer_now(Ok(found.statx().as_bytes())),
        _ => call.answer_now(Ok(attr_out(&found).as_bytes())),
    };
    call.settled(|| if file.is_some() { _ = answer() } else { stat::complete(call, &found, answer) });
    Ok(())
}

fn attr_out(found: &Stat) -> AttrOut {
    AttrOut { attr: found.attr(), ..AttrOut::default() }
}

fn ask(call: &Call<'_>) -> Answer<(Stat, Option<Version>)> {
    match call.ask(Hints::default())? {
        Outcome::Stat { stat, version } => Ok((stat, version)),
        _ => Err(Errno::EIO),
    }
}

/// The attributes of a file whose pages the kernel is about to read. Those of another version are dropped first: a change need
/// not show in the attributes, and the kernel discards these if another thread's write or look ends meanwhile.
fn before_read(call: &Call<'_>, file: &OpenFile) -> Answer<Stat> {
    let (cache, node) = (&call.view.cache, file.node);
    super::opens::note_use(call.view, file);
    if let Some(found) = cache.stat_of_pages(node).filter(|_| call.may_know()) {
        return Ok(found);
    }
    let (found, version) = ask(call)?;
    if (version.is_none() || cache.pages(node) != version)
        && call.may_wait
        && call.view.tree.renew(node, Some(found.size))
    {
        cache.set_pages(node, version);
    }
    Ok(found)
}

/// The attributes for an lseek(2) to the end. The kernel goes by the length that it knows, and discards this answer if it takes an older
/// one to another thread meanwhile. So it gets the length first, which makes it discard the older answers.
fn before_seek(call: &Call<'_>, file: &OpenFile) -> Answer<Stat> {
    let (found, _) = ask(call)?;
    if call.may_wait {
        call.view.tree.renew_length(file.node, found.size);
    }
    Ok(found)
}

pub fn setattr(call: &Call<'_>) -> Answer<()> {
    let set: SetattrIn = call.request.arguments()?;
    if set.valid & fattr::SIZE != 0 && repeat::at_home_if_delegated(call) {
        return Ok(());
    }
    call.answer(attr_out(&ask(call)?.0).as_bytes())
}

/// Answers an ACCESS, READLINK, GETXATTR or LISTXATTR.
pub fn repeatable(call: &Call<'_>) -> Answer<()> {
    let (view, node) = (call.view, call.header.nodeid);
    if call.header.opcode == op::GETXATTR && precedes_write(call) {
        return Err(Errno::ENODATA);
    }
    if let Some(known) = call.may_know().then(|| view.cache.repeated(call.request)).flatten() {
        // That is the request of chdir(2), and home follows the renames of working directories.
        if known.is_ok()
            && call.header.opcode == op::ACCESS
            && call.request.arguments() == Ok(libc::X_OK)
            && view.cache.is_folder(node)
        {
            view.home.mention(&ToHome::Entered(node));
        }
        return call.answer(&known?);
    }
    let received = call.exchange(Hints::default());
    received.repeatable.inspect(|lease| view.cache.keep_reply(*lease, call.request, received.bytes()));
    call.answer(received.bytes()?)
}

/// Whether the kernel asks for a file's capabilities, in order to take them away before a write. Home's kernel does that by itself.
fn precedes_write(call: &Call<'_>) -> bool {
    let mut r = Reader(call.request.body);
    r.parse::<XattrIn>().and_then(|_| r.string()) == Ok(b"security.capability")
        && linux::proc::call_of(call.tid()).is_some_and(|(number, _)| WRITES.contains(&number))
}
