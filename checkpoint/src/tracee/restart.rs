//! System calls that a freeze has interrupted, and how long they still have to wait.
//!
//! The kernel repeats these calls, in the task itself ([`Tracee::thaw`](super::Tracee::thaw)) and in another one
//! ([`Tracee::release`](super::Tracee::release)). A thread that goes on from an event stop with the kernel's code as
//! its result repeats its call, or, if a handler runs first, does what signal(7) says.
//!
//! The other task lacks the restart block. It gets one by the call itself, made again with the time that is left
//! ([`crate::restore`]).
//!
//! The codes are in the kernel's `include/linux/errno.h`. signal(7) lists the calls that give a bare `EINTR`.

use crate::bytes::{u32_at, u64_at};
use linux::path_call::PathCall;
use linux::ptrace::Regs;

const ERESTARTSYS: i64 = -512;
pub(super) const ERESTARTNOINTR: i64 = -513;
const ERESTARTNOHAND: i64 = -514;
const ERESTART_RESTARTBLOCK: i64 = -516;
const EINTR: i64 = -(libc::EINTR as i64);
const ENOMEM: i64 = -(libc::ENOMEM as i64);
const ESTALE: i64 = -(libc::ESTALE as i64);
const EFAULT: i64 = -(libc::EFAULT as i64);
/// Length of the `syscall` instruction.
const SYSCALL_LEN: u64 = 2;

/// io_pgetevents(2), whose number libc lacks.
const SYS_IO_PGETEVENTS: i64 = 333;

/// Waits that answer `EINTR` to an interrupt that no handler saw (signal(7) lists them as never
/// restarted). At a ptrace event stop no handler has run yet, so the program must not see it.
const BARE_EINTR_WAITS: [libc::c_long; 8] = [
    libc::SYS_epoll_wait,
    libc::SYS_epoll_pwait,
    libc::SYS_epoll_pwait2,
    libc::SYS_rt_sigtimedwait,
    libc::SYS_semtimedop,
    libc::SYS_semop,
    libc::SYS_io_getevents,
    SYS_IO_PGETEVENTS,
];

/// Transfers that answer a bare `EINTR` too: on a socket with a time-out (socket(7), SO_RCVTIMEO), and on a FUSE file
/// whose server was told of the interrupt (FUSE cannot answer `ERESTARTSYS`, fs/fuse/dev.c). Opening a FIFO is among
/// them, and so is fallocate(2), which any signal ends on hugetlbfs and on the tmpfs of older kernels.
const BARE_EINTR_TRANSFERS: [libc::c_long; 27] = [
    libc::SYS_open,
    libc::SYS_openat,
    libc::SYS_openat2,
    libc::SYS_creat,
    libc::SYS_read,
    libc::SYS_write,
    libc::SYS_readv,
    libc::SYS_writev,
    libc::SYS_pread64,
    libc::SYS_pwrite64,
    libc::SYS_preadv,
    libc::SYS_pwritev,
    libc::SYS_preadv2,
    libc::SYS_pwritev2,
    libc::SYS_splice,
    libc::SYS_sendfile,
    libc::SYS_copy_file_range,
    libc::SYS_recvfrom,
    libc::SYS_recvmsg,
    libc::SYS_recvmmsg,
    libc::SYS_sendto,
    libc::SYS_sendmsg,
    libc::SYS_accept,
    libc::SYS_accept4,
    libc::SYS_sendmmsg,
    libc::SYS_connect,
    libc::SYS_fallocate,
];

/// Whether the thread is in a call that the kernel will repeat, or end with `EINTR`, when it goes on.
pub fn is_interrupted(regs: &Regs) -> bool {
    let codes = [ERESTARTSYS, ERESTARTNOINTR, ERESTARTNOHAND, ERESTART_RESTARTBLOCK];
    regs.orig_rax() as i64 >= 0 && codes.contains(&(regs.rax() as i64))
}

/// Whether the time left of the call is in the kernel's restart block, and nowhere else.
pub fn is_in_restart_block(regs: &Regs) -> bool {
    regs.orig_rax() as i64 >= 0 && regs.rax() as i64 == ERESTART_RESTARTBLOCK
}

/// Sets the registers as the kernel does when it repeats a call (`arch_do_signal_or_restart`,
/// arch/x86/kernel/signal.c).
pub fn repeat_by_hand(regs: &mut Regs) {
    if is_interrupted(regs) {
        let nr = if is_in_restart_block(regs) { libc::SYS_restart_syscall as u64 } else { regs.orig_rax() };
        regs.set_rax(nr);
        regs.set_rip(regs.rip() - SYSCALL_LEN);
    }
}

/// Makes the kernel repeat a call with its number and arguments, without its restart block.
pub fn restart_by_number(regs: &mut Regs) {
    regs.set_rax(ERESTARTNOHAND as u64);
}

/// Makes the kernel repeat a call, unless a handler without `SA_RESTART` runs first.
pub fn restart_as_actions_say(regs: &mut Regs) {
    regs.set_rax(ERESTARTSYS as u64);
}

/// Makes the kernel repeat a call, whatever signal comes.
pub fn restart_always(regs: &mut Regs) {
    regs.set_rax(ERESTARTNOINTR as u64);
}

/// Makes a call that a stop has interrupted fail with `EINTR`, as if a handler had run. Returns whether the thread was in one.
pub fn fail_interrupted(regs: &mut Regs) -> bool {
    let fails = is_interrupted(regs) && regs.rax() as i64 != ERESTARTNOINTR;
    if fails {
        regs.set_rax(EINTR as u64);
    }
    fails
}

/// Whether the kernel keeps nothing of this call when a stop interrupts it.
pub fn is_forgotten(nr: i64) -> bool {
    BARE_EINTR_WAITS.contains(&nr)
}

/// Calls for the extended attributes of a file that a path names.
pub const ATTRIBUTES_BY_PATH: [libc::c_long; 8] = [
    libc::SYS_getxattr,
    libc::SYS_lgetxattr,
    libc::SYS_setxattr,
    libc::SYS_lsetxattr,
    libc::SYS_listxattr,
    libc::SYS_llistxattr,
    libc::SYS_removexattr,
    libc::SYS_lremovexattr,
];

/// Whether this call has done nothing if one of its paths has failed.
pub fn ends_with_its_path(nr: i64) -> bool {
    const WITH_TWO_PATHS: [libc::c_long; 5] =
        [libc::SYS_rename, libc::SYS_renameat, libc::SYS_renameat2, libc::SYS_link, libc::SYS_linkat];
    PathCall::knows(nr) || WITH_TWO_PATHS.contains(&nr) || ATTRIBUTES_BY_PATH.contains(&nr)
}

/// Turns a result that only the tracer's stop has caused into a repetition of the call. Returns whether it did.
///
/// `EINTR` becomes a repetition unless a handler runs first, which the kernel sees when the thread goes on.
///
/// `EFAULT` of a sleep is hidden as well: the kernel writes the time left only when it interrupts the sleep
/// (`nanosleep_copyout`, kernel/time/hrtimer.c). A sleep whose own argument is at a bad address fails again.
///
/// `ENOMEM` is the only error by which FUSE can end a path that leads on to another mount (`fuse_dentry_revalidate`).
/// It also ends a transfer that is to be repeated whatever a signal's action says.
///
/// `ESTALE` of a path comes of a folder that has been moved, if the host could not hold the thread to repeat its call.
pub fn hide_interrupt(regs: &mut Regs) -> bool {
    let nr = regs.orig_rax() as i64;
    let code = match regs.rax() as i64 {
        // Waits are never repeated after a handler, transfers as the signal's action says (signal(7)).
        EINTR if BARE_EINTR_WAITS.contains(&nr) => ERESTARTNOHAND,
        EINTR if BARE_EINTR_TRANSFERS.contains(&nr) => ERESTARTSYS,
        // A guest's return from a handler waits for its supervisor.
        ERESTARTSYS if nr == libc::SYS_rt_sigreturn => ERESTARTNOINTR,
        // tcdrain(3).
        EINTR if nr == libc::SYS_ioctl && regs.rsi() == libc::TCSBRK && regs.rdx() != 0 => ERESTARTNOHAND,
        // The kernel has no restart block of this sleep yet.
        EFAULT if [libc::SYS_nanosleep, libc::SYS_clock_nanosleep].contains(&nr) => ERESTARTNOHAND,
        EFAULT if nr == libc::SYS_restart_syscall => ERESTART_RESTARTBLOCK,
        // A guest has no page of a semaphore that has stayed at home.
        EFAULT if nr == libc::SYS_futex => ERESTARTNOINTR,
        ENOMEM if ends_with_its_path(nr) || BARE_EINTR_TRANSFERS.contains(&nr) => ERESTARTNOINTR,
        ESTALE if ends_with_its_path(nr) => ERESTARTNOINTR,
        _ => return false,
    };
    regs.set_rax(code as u64);
    true
}

/// Repeats a call that a supervisor was to decide on, if the stop has ended the call before the supervisor heard of
/// it. Nothing of the call was done, and calls that never wait know no `EINTR`.
pub fn repeat_undecided(regs: &mut Regs) -> bool {
    let undecided = regs.rax() as i64 == ERESTARTSYS;
    if undecided {
        regs.set_rax(ERESTARTNOINTR as u64);
    }
    undecided
}

/// Calls that fill a `struct stat` or `statx`.
pub const STATS: [libc::c_long; 5] =
    [libc::SYS_stat, libc::SYS_fstat, libc::SYS_lstat, libc::SYS_newfstatat, libc::SYS_statx];

/// Whether the thread stands at the end of a stat(2) that has succeeded.
pub fn is_answered_stat(regs: &Regs) -> bool {
    regs.rax() == 0 && STATS.contains(&(regs.orig_rax() as i64)) && !begins_handler(regs)
}

/// Whether the thread is about to begin a signal handler. It then still has the number of the call at whose end the
/// signal came, and zero in the register for the result (`x64_setup_rt_frame`, arch/x86/kernel/signal_64.c).
fn begins_handler(regs: &Regs) -> bool {
    /// Size of `struct ucontext`, behind which the frame has the `siginfo_t`.
    const CONTEXT: u64 = 304;
    let context = regs.rsp().wrapping_add(8);
    regs.rdx() == context && regs.rsi() == context.wrapping_add(CONTEXT)
}

/// Repeats a stat(2) that has succeeded. On the node where the thread goes on, the file may have another number, and
/// what a guest is told of a file is corrected only while nobody else holds its thread.
pub fn repeat_stat(regs: &mut Regs) -> bool {
    let answered = is_answered_stat(regs);
    if answered {
        regs.set_rax(ERESTARTNOINTR as u64);
    }
    answered
}

/// Treats a thread that is about to resume its call as one that is still in it.
///
/// The kernel has put such a thread before its `syscall` with the number of restart_syscall(2)
/// (`arch_do_signal_or_restart`, arch/x86/kernel/signal.c). A freeze that comes soon after another finds it there. The
/// restart block that it would go on with exists in no other task. `read` reads the thread's memory.
pub fn undo_restart(regs: &mut Regs, read: &mut dyn FnMut(u64, &mut [u8]) -> bool) -> bool {
    const SYSCALL: [u8; SYSCALL_LEN as usize] = [0x0f, 0x05];
    let mut code = [0; SYSCALL.len()];
    let is_about_to = regs.rax() == libc::SYS_restart_syscall as u64;
    if !is_about_to || !read(regs.rip(), &mut code) || code != SYSCALL {
        return false;
    }
    regs.set_rip(regs.rip() + SYSCALL_LEN);
    regs.set_rax(ERESTART_RESTARTBLOCK as u64);
    // On its way out of the kernel, the thread still has its call's own number.
    if (regs.orig_rax() as i64) < 0 {
        regs.set_orig_rax(libc::SYS_restart_syscall as u64);
    }
    true
}

/// The place of a waiting call's time-out. The time-out is relative, so a repetition would wait for the whole time
/// again. Register numbers are those of [`Regs`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Timeout {
    /// Milliseconds, in this register; a negative number is no limit.
    Millis(usize),
    /// A `struct timespec` that this register points to.
    Time(usize),
}

/// The relative time-out of the call that a thread is in.
pub fn timeout(regs: &Regs) -> Option<Timeout> {
    const RDX: usize = 12;
    const R8: usize = 9;
    const R10: usize = 7;
    const RDI: usize = 14;
    let found = match regs.orig_rax() as i64 {
        libc::SYS_poll => Timeout::Millis(RDX),
        libc::SYS_epoll_wait | libc::SYS_epoll_pwait => Timeout::Millis(R10),
        libc::SYS_nanosleep => Timeout::Time(RDI),
        // TIMER_ABSTIME is not set. No timer wakes a thread that sleeps on a clock of CPU time: the time left is known
        // only if the kernel has written it.
        libc::SYS_clock_nanosleep
            if regs.rsi() & 1 == 0 && (regs.r10() != 0 || matches!(regs.rdi(), 0 | 1 | 7 | 11)) =>
        {
            Timeout::Time(RDX)
        }
        // Of the futex operations, only FUTEX_WAIT (0) has a relative time-out.
        libc::SYS_futex if regs.rsi() & 0x7f == 0 => Timeout::Time(R10),
        libc::SYS_epoll_pwait2 | libc::SYS_semtimedop => Timeout::Time(R10),
        libc::SYS_rt_sigtimedwait => Timeout::Time(RDX),
        libc::SYS_io_getevents | SYS_IO_PGETEVENTS => Timeout::Time(R8),
        _ => return None,
    };
    Some(found)
}

/// The length of a time-out, ns; `None` if there is no limit, or it cannot be read. `read` reads the thread's memory.
pub fn timeout_ns(
    regs: &Regs,
    timeout: Timeout,
    read: &mut dyn FnMut(u64, &mut [u8]) -> bool,
) -> Option<u64> {
    match timeout {
        Timeout::Millis(register) => u64::try_from(regs.0[register] as i32).ok().map(|ms| ms * 1_000_000),
        Timeout::Time(register) => time_at(regs.0[register], read),
    }
}

/// A time as a call's argument in milliseconds. It is rounded up, as the call must not come back early.
pub fn millis(ns: u64) -> u64 {
    ns.div_ceil(1_000_000).min(i32::MAX as u64)
}

/// A time as the `struct timespec` that the kernel reads.
pub fn timespec(ns: u64) -> [u8; 16] {
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&(ns / 1_000_000_000).to_le_bytes());
    bytes[8..].copy_from_slice(&(ns % 1_000_000_000).to_le_bytes());
    bytes
}

/// The address to which the kernel has written the time left of a sleep, if the caller wanted to know.
pub fn remainder_at(regs: &Regs) -> Option<u64> {
    let at = match regs.orig_rax() as i64 {
        libc::SYS_nanosleep => regs.rsi(),
        libc::SYS_clock_nanosleep => regs.r10(),
        _ => 0,
    };
    (at != 0).then_some(at)
}

/// The nanoseconds of a `struct timespec` in the thread's memory.
pub fn time_at(addr: u64, read: &mut dyn FnMut(u64, &mut [u8]) -> bool) -> Option<u64> {
    let mut bytes = [0; 16];
    if addr == 0 || !read(addr, &mut bytes) {
        return None;
    }
    let word = |at: usize| u64_at(&bytes, at) as i64;
    let (seconds, nanos) = (u64::try_from(word(0)).ok()?, u64::try_from(word(8)).ok()?);
    Some(seconds.saturating_mul(1_000_000_000).saturating_add(nanos))
}

/// The call of a thread that waits in this place of the kernel (`/proc/TID/wchan`). Only calls that leave a restart
/// block are told apart.
pub fn call_by_place(place: &str, regs: &Regs) -> Option<i64> {
    match place {
        _ if place.contains("futex") => Some(libc::SYS_futex),
        _ if place.contains("poll") => Some(libc::SYS_poll),
        _ if place.contains("nanosleep") || place.contains("alarm") => {
            // The first argument of clock_nanosleep(2) is a clock's number (negative for CPU time), that of
            // nanosleep(2) an address.
            let first = regs.rdi();
            let is_clock = first < 0x1000 || (first as i64) < 0 || (1 << 31..1 << 32).contains(&first);
            Some(if is_clock { libc::SYS_clock_nanosleep } else { libc::SYS_nanosleep })
        }
        _ => None,
    }
}

/// The call of a thread whose interrupted call the kernel has restarted once already. The thread is then in
/// restart_syscall(2): its call's own number is lost, but not the arguments. It can be one of four calls.
///
/// Most programs load the number by `mov eax, NUMBER` right before `syscall`. If there is no such instruction, the
/// arguments tell. `read` reads the thread's memory.
pub fn original_call(regs: &Regs, read: &mut dyn FnMut(u64, &mut [u8]) -> bool) -> Option<i64> {
    const CALLS: [libc::c_long; 4] =
        [libc::SYS_nanosleep, libc::SYS_clock_nanosleep, libc::SYS_poll, libc::SYS_futex];
    let mut code = [0; 5];
    // The instruction pointer is behind `syscall`.
    if read(regs.rip().wrapping_sub(SYSCALL_LEN + 5), &mut code) && code[0] == 0xb8 {
        let number = u32_at(&code, 1).into();
        if CALLS.contains(&number) {
            return Some(number);
        }
    }
    let mut is_time = |addr: u64| {
        let mut bytes = [0; 16];
        addr != 0 && read(addr, &mut bytes) && u64_at(&bytes, 8) < 1_000_000_000
    };
    // FUTEX_WAIT or FUTEX_WAIT_BITSET, with FUTEX_PRIVATE_FLAG or without, and FUTEX_CLOCK_REALTIME.
    let waits = matches!(regs.rsi() & !0x180, 0 | 9);
    if waits
        && regs.rdi().is_multiple_of(4)
        && regs.rdi() > 0xffff
        && is_time(regs.r10())
        && !is_time(regs.rdi())
    {
        return Some(libc::SYS_futex);
    }
    // The arguments are a clock's number, and no flags.
    if regs.rdi() < 16 && regs.rsi() == 0 && is_time(regs.rdx()) {
        return Some(libc::SYS_clock_nanosleep);
    }
    if is_time(regs.rdi()) && (regs.rsi() == 0 || regs.rsi() > 0xffff) {
        return Some(libc::SYS_nanosleep);
    }
    (regs.rsi() <= 1 << 20).then_some(libc::SYS_poll)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stopped_in(nr: i64, result: i64) -> Regs {
        let mut regs = Regs([0; 27]);
        regs.set_rip(0x1002);
        regs.set_orig_rax(nr as u64);
        regs.set_rax(result as u64);
        regs
    }

    #[test]
    fn a_handler_is_not_taken_for_the_call_that_it_interrupts() {
        let mut regs = stopped_in(libc::SYS_newfstatat, 0);
        assert!(is_answered_stat(&regs));
        // The state in which the kernel begins a handler.
        regs.set_rsp(0x7ff0_0008);
        regs.set_rdi(libc::SIGALRM as u64);
        regs.set_rdx(0x7ff0_0010);
        regs.set_rsi(0x7ff0_0010 + 304);
        assert!(!is_answered_stat(&regs) && !repeat_stat(&mut regs));
    }

    #[test]
    fn hides_an_interrupt_and_nothing_else() {
        for (nr, result, code) in [
            (libc::SYS_epoll_wait, EINTR, ERESTARTNOHAND),
            (libc::SYS_read, EINTR, ERESTARTSYS),
            (libc::SYS_openat, EINTR, ERESTARTSYS),
            (libc::SYS_connect, EINTR, ERESTARTSYS),
            (libc::SYS_fallocate, EINTR, ERESTARTSYS),
            (libc::SYS_statx, ENOMEM, ERESTARTNOINTR),
            (libc::SYS_rename, ESTALE, ERESTARTNOINTR),
            (libc::SYS_clock_nanosleep, EFAULT, ERESTARTNOHAND),
            (libc::SYS_restart_syscall, EFAULT, ERESTART_RESTARTBLOCK),
        ] {
            let mut regs = stopped_in(nr, result);
            assert!(!is_interrupted(&regs) && hide_interrupt(&mut regs) && is_interrupted(&regs));
            assert_eq!((regs.rax() as i64, regs.rip(), regs.orig_rax()), (code, 0x1002, nr as u64));
        }
        for mut regs in [
            stopped_in(libc::SYS_read, 17),
            stopped_in(libc::SYS_read, EFAULT),
            stopped_in(libc::SYS_close, EINTR),
            stopped_in(libc::SYS_ioctl, EINTR),
            stopped_in(libc::SYS_mmap, ENOMEM),
        ] {
            assert!(!hide_interrupt(&mut regs) && !is_interrupted(&regs));
        }
        let mut regs = stopped_in(-1, EINTR);
        assert!(!hide_interrupt(&mut regs));
    }

    #[test]
    fn one_that_is_about_to_go_on_waiting_is_waiting() {
        let mut code = |at: u64, buffer: &mut [u8]| {
            buffer.copy_from_slice(&[0x0f, 0x05]);
            at == 0x1000
        };
        let about_to = |orig: i64, rax: i64| {
            let mut regs = stopped_in(orig, rax);
            regs.set_rip(0x1000);
            regs
        };
        for (orig, call) in
            [(-1, libc::SYS_restart_syscall), (libc::SYS_clock_nanosleep, libc::SYS_clock_nanosleep)]
        {
            let mut regs = about_to(orig, libc::SYS_restart_syscall);
            assert!(undo_restart(&mut regs, &mut code) && is_in_restart_block(&regs));
            assert_eq!((regs.rip(), regs.orig_rax()), (0x1002, call as u64));
            assert!(!undo_restart(&mut regs, &mut code), "once is enough");
        }
        let mut regs = about_to(-1, libc::SYS_read);
        assert!(!undo_restart(&mut regs, &mut code), "by its number any task can");
    }

    #[test]
    fn finds_the_call_that_was_restarted_before() {
        let mut regs = stopped_in(libc::SYS_restart_syscall, ERESTART_RESTARTBLOCK);
        let mut by_code = |at: u64, buffer: &mut [u8]| {
            buffer.copy_from_slice(&[0xb8, 0xca, 0, 0, 0][..buffer.len()]);
            at == 0x1000 - 5
        };
        assert_eq!(original_call(&regs, &mut by_code), Some(libc::SYS_futex));
        // Only a time at 0x20000 can be read.
        let mut by_time = |at: u64, buffer: &mut [u8]| {
            buffer.fill(0);
            at == 0x20000
        };
        regs.set_rdi(0x20000);
        assert_eq!(original_call(&regs, &mut by_time), Some(libc::SYS_nanosleep));
        regs.set_rdi(1);
        regs.set_rdx(0x20000);
        assert_eq!(original_call(&regs, &mut by_time), Some(libc::SYS_clock_nanosleep));
        regs.set_rdi(0x30000);
        regs.set_rsi(128);
        regs.set_r10(0x20000);
        assert_eq!(original_call(&regs, &mut by_time), Some(libc::SYS_futex));
        regs.set_rsi(3);
        assert_eq!(original_call(&regs, &mut by_time), Some(libc::SYS_poll));
    }

    #[test]
    fn finds_the_call_by_where_it_sleeps() {
        let mut regs = stopped_in(libc::SYS_restart_syscall, ERESTART_RESTARTBLOCK);
        assert_eq!(call_by_place("futex_do_wait", &regs), Some(libc::SYS_futex));
        assert_eq!(call_by_place("poll_schedule_timeout.constprop.0", &regs), Some(libc::SYS_poll));
        assert_eq!(call_by_place("0", &regs), None);
        for (first, call) in [
            (1, libc::SYS_clock_nanosleep),
            (-6i64 as u64, libc::SYS_clock_nanosleep),
            (-6i32 as u32 as u64, libc::SYS_clock_nanosleep),
            (0x7f14_d912_3910, libc::SYS_nanosleep),
        ] {
            regs.set_rdi(first);
            assert_eq!(call_by_place("do_nanosleep", &regs), Some(call), "{first:#x}");
        }
    }

    #[test]
    fn knows_what_is_relative() {
        let mut memory = |at: u64, buffer: &mut [u8]| {
            buffer.copy_from_slice(&[[2u8, 0, 0, 0, 0, 0, 0, 0], [7, 0, 0, 0, 0, 0, 0, 0]].concat());
            at == 0x2000
        };
        let mut regs = stopped_in(libc::SYS_futex, ERESTART_RESTARTBLOCK);
        regs.set_r10(0x2000);
        let found = timeout(&regs).expect("relative");
        assert_eq!(timeout_ns(&regs, found, &mut memory), Some(2_000_000_007));
        // The time-out of FUTEX_WAIT_BITSET is absolute.
        regs.set_rsi(9 | 128);
        assert_eq!(timeout(&regs), None);
        let mut regs = stopped_in(libc::SYS_poll, ERESTART_RESTARTBLOCK);
        for (ms, wanted) in [(250u64, Some(250_000_000)), (0xffff_ffff, None), (u64::MAX, None)] {
            regs.set_rdx(ms);
            let found = timeout(&regs).expect("relative");
            assert_eq!(timeout_ns(&regs, found, &mut memory), wanted);
        }
        let mut regs = stopped_in(libc::SYS_clock_nanosleep, ERESTART_RESTARTBLOCK);
        regs.set_r10(0x30);
        assert_eq!(remainder_at(&regs), Some(0x30));
        regs.set_rsi(1);
        assert_eq!(timeout(&regs), None);
    }
}
