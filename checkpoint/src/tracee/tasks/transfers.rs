//! Has a thread finish a transfer that a tracer's stop has cut short.
//!
//! A stop ends a write to a full pipe as a signal does: the call returns the bytes that it has moved so far. A program without
//! signal handlers need not expect that, and `python3 -u` drops the rest. So the thread goes on in a page of [`code`], which makes
//! the call for the rest and returns the sum. Registers, stack and that page hold all of it, so it needs nothing of an image.

use super::state;
use crate::image::Backing;
use crate::patches::transfers::{self as code, Form, Rest};
use crate::tracee::{Thread, Tracee, restart};
use linux::mapping::PAGE;
use linux::proc::fdinfo::FdInfo;
use linux::proc::{self, maps};
use linux::process_vm::write_through;
use linux::ptrace::{self, Regs};
use std::ffi::CString;
use std::fs::File;
use std::os::fd::AsFd;

/// The kernel shortens a larger transfer by itself (`MAX_RW_COUNT`), so its program expects a part.
const MOST_BYTES: u64 = 0x7fff_f000;

/// Leads a thread at an event stop into the rest of its transfer, if it has one. If that fails, the program gets the part, as
/// after Ctrl-Z and `fg`.
pub(crate) fn finish(tid: i32) {
    lead(tid);
}

fn lead(tid: i32) -> Option<()> {
    let found = ptrace::regs(tid).ok().filter(|regs| regs.rax() as i64 > 0)?;
    let form = form_of(&found)?;
    let mem = state::open_mem(tid).ok()?;
    let page = code::page_of(&mem, &found);
    let call = if page.is_some() { code::first_call(&mem, &found)? } else { found };
    let rest = rest_of(&mem, &call, form).filter(|_| is_all_or_error(tid, &mem, &call) == Some(true))?;
    let page = page.or_else(|| find_page(tid, &mem)).or_else(|| map_page(tid, &mem))?;
    let (mut regs, frame) = code::enter(page, &call, form, &rest);
    // If a signal's handler runs first, the program gets the part, as it would have without the stop.
    restart::restart_by_number(&mut regs);
    write_through(&mem, regs.rsp(), &frame).ok()?;
    ptrace::set_regs(tid, &regs).ok()
}

fn form_of(call: &Regs) -> Option<Form> {
    Some(match call.orig_rax() as i64 {
        libc::SYS_write | libc::SYS_sendto | libc::SYS_read | libc::SYS_pread64 | libc::SYS_recvfrom => {
            Form::Buffer(1)
        }
        libc::SYS_getrandom => Form::Buffer(0),
        libc::SYS_sendfile => Form::Count(3),
        libc::SYS_copy_file_range => Form::Count(4),
        libc::SYS_writev | libc::SYS_readv => Form::Vector,
        libc::SYS_sendmsg | libc::SYS_recvmsg => Form::Message,
        _ => return None,
    })
}

/// Whether nothing but a signal, an error or the end of its input makes a call return a part.
fn is_all_or_error(tid: i32, mem: &File, call: &Regs) -> Option<bool> {
    let fd = call.rdi() as i32;
    let waits = || {
        let info = FdInfo::parse(&proc::read(tid, &format!("fdinfo/{fd}")).ok()?)?;
        Some(info.flags & libc::O_NONBLOCK as u32 == 0)
    };
    // The server of a guest's files is not asked: it may be this thread.
    let kind = || {
        let path = CString::new(format!("/proc/{tid}/fd/{fd}")).ok()?;
        let file =
            linux::statx::statx(nix::fcntl::AT_FDCWD, &path, libc::AT_STATX_DONT_SYNC, libc::STATX_TYPE)
                .ok()?;
        Some((u32::from(file.stx_mode) & libc::S_IFMT, file.stx_rdev_major, file.stx_rdev_minor))
    };
    let sends = |flags: u64| Some(flags as i32 & !(libc::MSG_NOSIGNAL | libc::MSG_MORE) == 0 && waits()?);
    let receives = |flags: u64| {
        let wants_all = flags as i32 & !(libc::MSG_NOSIGNAL | libc::MSG_CMSG_CLOEXEC) == libc::MSG_WAITALL;
        Some(wants_all && waits()? && kind()?.0 == libc::S_IFSOCK && is_stream(tid, fd)?)
    };
    match call.orig_rax() as i64 {
        libc::SYS_write | libc::SYS_writev => waits(),
        libc::SYS_sendto => sends(call.r10()),
        libc::SYS_sendmsg => sends(call.rdx()),
        libc::SYS_recvfrom => receives(call.r10()),
        // The kernel has overwritten the room for control messages with their length, so those of the rest would be lost.
        libc::SYS_recvmsg => Some(receives(call.rdx())? && code::words(mem, call.rsi(), 5)?[4] == 0),
        libc::SYS_sendfile => Some(waits()? && kind()?.0 != libc::S_IFIFO),
        libc::SYS_getrandom | libc::SYS_copy_file_range => Some(true),
        // `/dev/zero`, `full`, `random` and `urandom`.
        _ => Some(matches!(kind()?, (libc::S_IFCHR, 1, 5 | 7..=9))),
    }
}

fn is_stream(tid: i32, fd: i32) -> Option<bool> {
    let socket = linux::fd::copy_of(proc::process_of(tid), fd).ok()?;
    Some(linux::socket::number(socket.as_fd(), libc::SOL_SOCKET, libc::SO_TYPE) == Ok(libc::SOCK_STREAM))
}

/// The rest of a call that has returned; `None` if the call has moved all its bytes.
fn rest_of(mem: &File, call: &Regs, form: Form) -> Option<Rest> {
    let vector = |at: u64, count: u64| {
        let count = Some(count as usize).filter(|&count| count <= libc::UIO_MAXIOV as usize)?;
        Some((at, code::words(mem, at, 2 * count)?))
    };
    let (table, pieces) = match form {
        Form::Buffer(n) => (0, vec![code::argument(call, n), code::argument(call, n + 1)]),
        Form::Count(n) => (0, vec![0, code::argument(call, n)]),
        Form::Vector => vector(call.rsi(), call.rdx())?,
        Form::Message => code::words(mem, call.rsi(), 4).and_then(|header| vector(header[2], header[3]))?,
    };
    let (pieces, _) = pieces.as_chunks();
    pieces.iter().try_fold(MOST_BYTES, |room, &[_, len]| room.checked_sub(len))?;
    let entry = |index: usize| table + (index * size_of::<libc::iovec>()) as u64;
    let mut done = call.rax();
    for (index, &[at, len]) in pieces.iter().enumerate() {
        if done < len {
            return Some(Rest {
                at: at.wrapping_add(done),
                len: len - done,
                further: entry(index + 1)..entry(pieces.len()),
            });
        }
        done -= len;
    }
    None
}

const PROTECTION: i32 = libc::PROT_READ | libc::PROT_EXEC;

/// The page of an earlier stop. It may have become one mapping with a neighbour.
fn find_page(tid: i32, mem: &File) -> Option<u64> {
    let all = maps::parse(&proc::read(tid, "maps").ok()?);
    let alike = all.iter().filter(|vma| vma.backing == Backing::Anon && vma.prot == PROTECTION as u32);
    alike.flat_map(|vma| [vma.start, vma.end - PAGE]).find(|&page| code::is_at(mem, page))
}

/// Has the thread map the page, and takes it to an event stop again.
fn map_page(tid: i32, mem: &File) -> Option<u64> {
    let mut tracee = Tracee::of(tid, mem.try_clone().ok()?);
    (tracee.live, tracee.is_part) = (false, true);
    // Suspending filters is not allowed everywhere, and needed only where there are filters.
    let _ = ptrace::set_options(tid, tracee.options | ptrace::O_SUSPEND_SECCOMP);
    tracee.threads.push(Thread::new(state::read_thread(mem, tid).ok()?));
    let flags = (libc::MAP_PRIVATE | libc::MAP_ANONYMOUS) as u64;
    let mapped = tracee.call_without_stub(libc::SYS_mmap, [0, PAGE, PROTECTION as u64, flags, u64::MAX, 0]);
    tracee.threads[0].give_back().ok()?;
    tracee.deliver_owed_stop();
    let page = u64::try_from(mapped.ok()?).ok()?;
    write_through(mem, page, &code::CODE).ok().map(|()| page)
}
