//! Opens and closes.

use crate::client::cache::{Opener, opener_of};
use crate::client::call::Call;
use crate::client::hold::is_own_thread;
use crate::client::open_files::OpenFile;
use crate::client::streams;
use crate::client::threads::repeat;
use crate::client::tree::OWN_HANDLE;
use crate::client::{HostView, order};
use crate::proto::fuse::{Answer, IoctlIn, IoctlOut, OpenIn, OpenOut, fopen, op};
use crate::proto::{Entry, Hints, Opened, Outcome, Room};
use linux::fuse_device::HANDLE_OF;
use nix::errno::Errno;
use zerocopy::IntoBytes;

/// Answers an OPEN or an OPENDIR.
pub fn open(call: &Call<'_>) -> Answer<()> {
    let (view, node, open): (_, _, OpenIn) = (call.view, call.header.nodeid, call.request.arguments()?);
    if view.tree.is_opened_by(call.tid()) {
        let mut out = OpenOut { fh: OWN_HANDLE, open_flags: fopen::NOFLUSH, backing_id: 0 };
        view.local.passthrough.open(view, node, true, &mut out);
        call.answer_now(Ok(out.as_bytes()));
        return Ok(());
    }
    if open.writes() && repeat::at_home_if_delegated(call) {
        return Ok(());
    }
    let opener = (!open.writes()).then(|| opener_of(&call.header, open.flags));
    let (is_folder, may_know) = (call.header.opcode == op::OPENDIR, call.may_know());
    // The list comes with the open.
    let lacks_list = is_folder && may_know && view.cache.list(node).is_none();
    let kept = || view.cache.reopen(node, opener.filter(|_| may_know && !lacks_list)?);
    let opened = match view.openings.open(call).or_else(kept) {
        Some(opened) => opened,
        None => {
            let prefetches = may_know && !is_folder && opener.is_some() && !open.executes();
            let walks = match prefetches {
                true => view.libraries.take_walks().unwrap_or_else(|| view.cache.miss_open(node)),
                false => Vec::new(),
            };
            let pages = view.cache.pages(node);
            match ask(call, Hints { pages, wants_list: lacks_list, walks, ..Hints::default() })? {
                Outcome::Opened(opened) => opened,
                other => return not_opened(call, other),
            }
        }
    };
    give(call, None, opened, opener, open)
}

fn ask(call: &Call<'_>, hints: Hints) -> Answer<Outcome> {
    // The open of a FIFO depends on the ends that are open, and that of a program on its writers.
    order::await_earlier_closes(call);
    let received = match call.view.cache.is_stream(call.header.nodeid) {
        true => call.exchange_patiently(hints),
        false => call.exchange(hints),
    };
    received.result
}

fn not_opened(call: &Call<'_>, outcome: Outcome) -> Answer<()> {
    match outcome {
        Outcome::InMemory => {
            repeat::at_home(call, "a file in a tmpfs, which counts against its limit of memory");
            Ok(())
        }
        Outcome::Busy => Err(call.interrupt()),
        _ => Err(Errno::EIO),
    }
}

/// Answers a CREATE or a TMPFILE.
pub fn create(call: &Call<'_>) -> Answer<()> {
    match call.ask(Hints::default())? {
        Outcome::Created(entry, opened) => give(call, Some(entry), opened, None, call.request.arguments()?),
        other => not_opened(call, other),
    }
}

/// Gives the kernel an open file, with its entry if it is new.
fn give(
    call: &Call<'_>,
    entry: Option<Entry>,
    mut opened: Opened,
    opener: Option<Opener>,
    open: OpenIn,
) -> Answer<()> {
    let (view, node) = (call.view, entry.map_or(call.header.nodeid, |entry| entry.node));
    let (handle, version, contents) = (opened.handle, opened.version, opened.contents.take());
    let (is_file, mut out) =
        (call.header.opcode != op::OPENDIR, OpenOut { fh: handle, open_flags: opened.flags, backing_id: 0 });
    // Before Linux 6.7, such a file could not be mapped shared.
    if opened.is_changing
        && !open.executes()
        && view.hooks.may_remember()
        && linux::kernel::version() >= (6, 7)
    {
        out.open_flags |= fopen::DIRECT_IO;
    }
    let keeps_pages = version.is_some() && view.cache.pages(node) == version;
    out.open_flags |= if keeps_pages { fopen::KEEP_CACHE } else { 0 };
    if is_file {
        view.local.passthrough.open(view, node, entry.is_none() && !open.writes(), &mut out);
    }
    let has = |flag| out.open_flags & flag != 0;
    if open.writes() {
        view.write_behind.open(handle, if opened.takes_write_behind { Room::Disk } else { Room::None });
    }
    if is_file && !has(fopen::DIRECT_IO | fopen::NOFLUSH) && !view.hooks.may_remember() {
        view.threads.note_mapped(node);
    }
    if is_file && view.libraries.are_opened_by(call.tid()) {
        view.cache.note_mapped(node);
    }
    let file = view.open_files.add(node, opened, is_file && !has(fopen::NOFLUSH));
    let mut state = file.state();
    let reads_pages = has(fopen::NOFLUSH) && !has(fopen::DIRECT_IO | fopen::PASSTHROUGH);
    state.is_direct = has(fopen::DIRECT_IO) && !has(fopen::STREAM);
    let is_new_reader = reads_pages && !std::mem::replace(&mut state.reads_pages, true);
    state.dropped_pages = version.filter(|_| !keeps_pages && !has(fopen::PASSTHROUGH));
    (state.opener, state.contents) = (opener, contents.filter(|_| !keeps_pages));
    drop(state);
    view.cache.add_readers(node, is_new_reader.into());
    let body = [entry.map(|entry| entry.out(0)).as_slice().as_bytes(), out.as_bytes()].concat();
    if !call.settled(|| call.answer_now(Ok(&body))) {
        file.state().dropped_pages = None;
        end(view, node, handle, is_file);
        view.home.close(&[handle]);
        view.cache.forget(entry.map(|entry| (entry.node, 1)).into_iter());
    }
    Ok(())
}

/// Notes a request for an open file. If its open has dropped the pages, that is done by now.
pub fn note_use(view: &HostView, file: &OpenFile) {
    let dropped = file.state().dropped_pages.take();
    dropped.inspect(|version| view.cache.set_pages(file.node, Some(*version)));
}

/// Answers the close(2) of one descriptor, which waits for the writes before it. This process' own copies report nothing.
pub fn flush(call: &Call<'_>) -> Answer<()> {
    let may_have_failed =
        |file: &OpenFile| std::mem::take(&mut file.state().is_written) || call.view.write_behind.has_failed();
    if !is_own_thread(call.tid()) && call.file().is_some_and(|file| may_have_failed(&file)) {
        return call.forward(Hints::default());
    }
    call.answer_now(Ok(&[]));
    Ok(())
}

/// Answers a RELEASE or a RELEASEDIR.
pub fn release(call: &Call<'_>) -> Answer<()> {
    let (view, handle): (_, u64) = (call.view, call.request.arguments()?);
    if let Some(file) = end(view, call.header.nodeid, handle, call.header.opcode == op::RELEASE) {
        view.openings.tell_opened(&view.home)?;
        note_use(view, &file);
        let opener = file.state().opener;
        if file.is_stream() {
            view.streams.readiness.may_have_changed();
            // The close of a terminal or a socket may wait, so it is no message that home takes in passing.
            call.exchange(Hints::default());
        } else if !opener.is_some_and(|opener| view.cache.keep_closed(file.node, opener, file.opened.clone()))
        {
            view.home.close(&[handle]);
        }
    }
    call.answer_now(Ok(&[]));
    Ok(())
}

/// Ends an open on this host.
fn end(view: &HostView, node: u64, handle: u64, is_file: bool) -> Option<std::sync::Arc<OpenFile>> {
    if is_file {
        view.local.passthrough.release(node);
    }
    let (file, was_last) = view.open_files.remove(handle)?;
    if was_last {
        view.write_behind.close(handle);
        let was_reader = file.state().reads_pages;
        view.cache.add_readers(node, -isize::from(was_reader));
    }
    Some(file)
}

/// Answers the private ioctl, which asks for a file's handle, and those that ask whether it is a terminal.
pub fn ioctl(call: &Call<'_>) -> Answer<()> {
    let ioctl: IoctlIn = call.request.arguments()?;
    if ioctl.cmd != HANDLE_OF {
        return streams::terminal_tests::answer(call, ioctl);
    }
    // The handle may get a lock, or go to another node.
    call.file().inspect(|file| file.state().opener = None);
    call.answer_now(Ok(&[IoctlOut::default().as_bytes(), ioctl.fh.as_bytes()].concat()));
    Ok(())
}
