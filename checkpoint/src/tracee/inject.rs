//! System calls run inside the frozen process, and the stub they run from.

use super::restart::{self, ERESTARTNOINTR};
use super::stops::is_continued;
use super::tasks::backoff::Backoff;
use super::{MAX_THREADS, STOP_LIMIT, Stub, Tracee, TraceeError, failed, tasks};
use crate::patches::stub::{self, Journal, Phase};
use crate::patches::trampoline;
use linux::kcmp;
use linux::ptrace::{self, Regs, Stop};
use nix::errno::Errno;
use std::hash::{BuildHasher, RandomState};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

/// A debugger's trap flag, which must not stop an injected call.
const TRAP_FLAG: u64 = 0x100;
/// Most stops of an injected call. A forgotten rseq registration makes them endless.
const MAX_STOPS: u32 = 200;
/// Lowest address tried for a stub (`vm.mmap_min_addr`).
const LOWEST: u64 = 0x1_0000;
/// Upper end of the addresses for a stub.
const HIGHEST: u64 = 0x7fff_f000_0000;

/// Lets a thread run to its next stop, at a system call at the latest. `leads`: see [`Tracee::leads_others`].
pub(super) fn next_stop(tid: i32, leads: bool) -> Result<Option<Stop>, TraceeError> {
    ptrace::cont_to_syscall(tid, 0).map_err(failed("PTRACE_SYSCALL", tid))?;
    await_stop(tid, leads)
}

/// Waits for the next stop of a thread that runs, or its end.
fn await_stop(tid: i32, leads: bool) -> Result<Option<Stop>, TraceeError> {
    let mut backoff = Backoff::default();
    loop {
        if leads {
            ptrace::await_any();
        }
        match ptrace::wait_own(tid, !leads).map_err(failed("waitpid", tid))? {
            None if !backoff.is_eager() && tasks::is_zombie(tid) => return Err(TraceeError::Died { tid }),
            None => backoff.pause(),
            stop => return Ok(stop),
        }
    }
}

impl Tracee {
    /// Whether a thread is the leader of others. If the process is killed, such a thread's end is reported only after theirs have
    /// been waited for, so a wait for it alone would never end.
    pub(super) fn leads_others(&self, tid: i32) -> bool {
        // Beside threads that run, even the leader's number may change hands.
        self.is_part || self.threads.len() > 1 && tid == self.process()
    }

    pub(super) fn require_stub(&self) -> Result<Stub, TraceeError> {
        self.stub.ok_or(TraceeError::Unfit { pid: self.pid, what: "there is no stub in it" })
    }

    /// Length of the scratch area, bytes.
    pub const SCRATCH_LEN: usize = stub::SCRATCH_LEN;

    /// Address of the scratch area; 0 without a stub.
    pub fn scratch(&self) -> u64 {
        self.stub.map_or(0, |stub| stub.at + stub::SCRATCH)
    }

    /// Start and length of the stub.
    pub fn stub_range(&self) -> Option<(u64, u64)> {
        self.stub.map(|stub| (stub.at, stub.len))
    }

    /// Writes the journal: the registers and the mask that every thread must get back.
    pub fn write_journal(&mut self, phase: Phase) -> Result<(), TraceeError> {
        let Some(stub) = self.stub else { return Ok(()) };
        let room = ((stub.len - stub::ENTRIES) / stub::ENTRY_LEN) as usize;
        let threads =
            self.threads.iter().take(room).map(|t| (t.found.tid, t.found.sigmask, t.found.regs)).collect();
        let journal = Journal { phase, threads };
        self.write_mem(stub.at + stub::ENTRIES, &journal.entries())?;
        self.write_mem(stub.at + stub::JOURNAL, &journal.header())
    }

    pub(super) fn read_journal(&self) -> Result<Option<Journal>, TraceeError> {
        self.stub.map_or(Ok(None), |stub| self.journal_of(stub))
    }

    fn journal_of(&self, stub: Stub) -> Result<Option<Journal>, TraceeError> {
        let room = ((stub.len - stub::ENTRIES) / stub::ENTRY_LEN) as usize;
        let mut header = [0; 16];
        self.read_mem(stub.at + stub::JOURNAL, &mut header)?;
        let Some((phase, count)) = Journal::parse_header(&header, room.min(MAX_THREADS)) else {
            return Ok(None);
        };
        let mut entries = vec![0; count * stub::ENTRY_LEN as usize];
        self.read_mem(stub.at + stub::ENTRIES, &mut entries)?;
        Ok(Some(Journal::parse_entries(phase, &entries)))
    }

    /// Finds a stub that an earlier tracer left.
    pub(super) fn find_stub(&self, maps: &str) -> Option<Stub> {
        let ranges: Vec<(u64, u64, &str)> = maps.lines().filter_map(parse_range).collect();
        let is_code = |(start, end, perms): &(u64, u64, &str)| {
            let mut magic = [0; 16];
            end - start == stub::PAGE
                && perms.contains('x')
                && self.read_mem(start + stub::MAGIC_AT, &mut magic).is_ok()
                && &magic == stub::MAGIC
        };
        let pairs = ranges.windows(2).filter(|pair| is_code(&pair[0]) && pair[1].0 == pair[0].1);
        pairs
            .map(|pair| Stub { at: pair[0].0, len: pair[1].1 - pair[0].0, site: None })
            .find(|&stub| !self.is_of_a_sharer(stub))
    }

    /// Whether a stub belongs to another process that has the same memory.
    fn is_of_a_sharer(&self, stub: Stub) -> bool {
        let first = self.journal_of(stub).ok().flatten().and_then(|journal| Some(journal.threads.first()?.0));
        first.is_some_and(|tid| {
            let of = linux::proc::status::Status::read(tid).ok().and_then(|status| status.decimal("Tgid"));
            of.is_some_and(|group| group != self.process() as u64)
                && kcmp::shared(self.pid, tid, kcmp::Shared::Memory) == Ok(true)
        })
    }

    /// Forgets the stub: another process with the same memory has removed it, or will.
    pub fn forget_stub(&mut self) {
        (self.stub, self.maps) = (None, None);
    }

    /// Unmaps the stub, by an instruction in the vDSO. The threads then stand there until they get registers.
    pub fn remove_stub(&mut self) -> Result<(), TraceeError> {
        let Some(stub) = self.stub.take() else { return Ok(()) };
        let site = match stub.site {
            Some(site) => site,
            None => self.syscall_site(&self.maps()?)?,
        };
        let got = self.run_at_site(site, libc::SYS_munmap, [stub.at, stub.len, 0, 0, 0, 0])?;
        if got != 0 {
            let (tid, errno) = (self.pid, Errno::from_raw(-got as i32));
            return Err(TraceeError::Inside { operation: "unmapping the stub", tid, errno });
        }
        Ok(())
    }

    /// Runs one system call in thread `i`, from the stub. Returns the kernel's raw result (a negative errno on
    /// failure).
    pub fn syscall(&mut self, i: usize, nr: libc::c_long, args: [u64; 6]) -> Result<i64, TraceeError> {
        let stub = self.require_stub()?;
        self.prepare_call(i, stub.at + stub::CODE_SYSCALL, nr, args)?;
        self.run_to_exit(self.tid(i), nr, false)
    }

    /// Like [`Tracee::syscall`], but a negative result is an error that names `operation`.
    pub fn must(
        &mut self,
        i: usize,
        operation: &'static str,
        nr: libc::c_long,
        args: [u64; 6],
    ) -> Result<i64, TraceeError> {
        let got = self.syscall(i, nr, args)?;
        if (-4095..0).contains(&got) {
            let errno = Errno::from_raw(-got as i32);
            return Err(TraceeError::Inside { operation, tid: self.tid(i), errno });
        }
        Ok(got)
    }

    /// Runs a call that waits, with an interrupt pending that ends the wait at once. The call's result, and what the
    /// kernel keeps of it for the task, are those of a call that a stop has interrupted.
    pub fn interrupted_call(&mut self, i: usize, nr: i64, args: [u64; 6]) -> Result<i64, TraceeError> {
        let stub = self.require_stub()?;
        self.prepare_call(i, stub.at + stub::CODE_SYSCALL, nr, args)?;
        self.run_to_exit(self.tid(i), nr, true)
    }

    /// Lets threads sleep on in calls for which the kernel has kept a restart block, calls `meanwhile`, and interrupts
    /// the threads again. Returns their results: `ERESTART_RESTARTBLOCK`, or the result of a call that has ended.
    pub fn sleep_on(
        &mut self,
        threads: &[usize],
        meanwhile: &mut dyn FnMut(),
    ) -> Result<Vec<i64>, TraceeError> {
        let stub = self.require_stub()?;
        let nr = libc::SYS_restart_syscall;
        for &i in threads {
            self.prepare_call(i, stub.at + stub::CODE_SYSCALL, nr, [0; 6])?;
            let tid = self.tid(i);
            ptrace::cont_to_syscall(tid, 0).map_err(failed("PTRACE_SYSCALL", tid))?;
            self.await_syscall_stop(tid, nr)?;
        }
        for &i in threads {
            let tid = self.tid(i);
            ptrace::cont_to_syscall(tid, 0).map_err(failed("PTRACE_SYSCALL", tid))?;
        }
        for &i in threads {
            await_sleep(self.tid(i));
        }
        meanwhile();
        let mut results = Vec::with_capacity(threads.len());
        for &i in threads {
            let tid = self.tid(i);
            ptrace::interrupt(tid).map_err(failed("PTRACE_INTERRUPT", tid))?;
            results.push(self.await_exit(tid, nr)?);
        }
        Ok(results)
    }

    pub(super) fn await_exit(&mut self, tid: i32, nr: i64) -> Result<i64, TraceeError> {
        self.await_syscall_stop(tid, nr)?;
        let regs = ptrace::regs(tid).map_err(failed("reading registers", tid))?;
        Ok(regs.rax() as i64)
    }

    /// Waits for the next system-call stop of a thread that runs.
    pub(super) fn await_syscall_stop(&mut self, tid: i32, nr: i64) -> Result<(), TraceeError> {
        for _ in 0..MAX_STOPS {
            match await_stop(tid, self.leads_others(tid))? {
                Some(Stop::Syscall) => return Ok(()),
                Some(Stop::Gone(_)) => return Err(TraceeError::Died { tid }),
                Some(Stop::Signal(signal)) if i32::from(signal) == libc::SIGSTOP => self.stop_owed = true,
                _ => {}
            }
            ptrace::cont_to_syscall(tid, 0).map_err(failed("PTRACE_SYSCALL", tid))?;
        }
        Err(TraceeError::Runaway { tid, nr, stops: MAX_STOPS })
    }

    /// Sets the registers of thread 0 for a call at a site.
    pub(super) fn prepare_at_site(
        &mut self,
        site: SyscallSite,
        nr: libc::c_long,
        args: [u64; 6],
    ) -> Result<(), TraceeError> {
        let (tid, found, mask) = (self.tid(0), self.threads[0].found.regs, self.threads[0].found.sigmask);
        let mut again = found;
        restart::repeat_by_hand(&mut again);
        let code = trampoline::code(&again, mask);
        // Some kernels let nobody write to pages of code.
        let Some(room) = site.room.filter(|&room| self.write_mem(room, &code).is_ok()) else {
            return self.prepare_call(0, site.at, nr, args);
        };
        let mut regs = found;
        regs.set_orig_rax(u64::MAX);
        regs.set_eflags(regs.eflags() & !TRAP_FLAG);
        set_call(&mut regs, room, nr, args);
        self.threads[0].touched = true;
        // Signals are blocked only when the thread is on the way that unblocks them.
        ptrace::set_regs(tid, &regs).map_err(failed("setting registers", tid))?;
        self.injection_regs(0).map(drop)
    }

    /// Runs a call of thread 0 at a site, where the thread then stands.
    pub(super) fn run_at_site(
        &mut self,
        site: SyscallSite,
        nr: libc::c_long,
        args: [u64; 6],
    ) -> Result<i64, TraceeError> {
        self.prepare_at_site(site, nr, args)?;
        self.run_to_exit(self.tid(0), nr, false)
    }

    pub(super) fn prepare_call(
        &mut self,
        i: usize,
        at: u64,
        nr: libc::c_long,
        args: [u64; 6],
    ) -> Result<(), TraceeError> {
        let mut regs = self.injection_regs(i)?;
        let tid = self.tid(i);
        set_call(&mut regs, at, nr, args);
        ptrace::set_regs(tid, &regs).map_err(failed("setting registers", tid))
    }

    /// Registers to run stub code with in thread `i`. The thread counts as changed from here on, and all its signals
    /// are blocked.
    pub(super) fn injection_regs(&mut self, i: usize) -> Result<Regs, TraceeError> {
        let thread = &mut self.threads[i];
        if !thread.masked {
            tasks::block_all(thread.found.tid)?;
            thread.masked = true;
        }
        thread.touched = true;
        thread.at_event_stop = false;
        let mut regs = thread.found.regs;
        // The thread is in no system call for the kernel, which would otherwise "restart" the call that it was stopped
        // in.
        regs.set_orig_rax(u64::MAX);
        // The stub uses no stack. The program's stack pointer is not kept, as sigaltstack(2) refuses to change the
        // stack that its caller is on.
        regs.set_rsp(0);
        regs.set_eflags(regs.eflags() & !TRAP_FLAG);
        Ok(regs)
    }

    /// Gives thread `i` its own registers and mask while it has no stub to stand in: if this program is killed at this
    /// moment, the thread goes on from where it was found, and the kernel repeats the call that was interrupted.
    pub(super) fn stand_as_found(&mut self, i: usize) -> Result<(), TraceeError> {
        let thread = &mut self.threads[i];
        let tid = thread.found.tid;
        // The mask comes first, while the thread is still on its way back.
        ptrace::set_sigmask(tid, thread.found.sigmask).map_err(failed("setting the signal mask", tid))?;
        thread.masked = false;
        ptrace::set_regs(tid, &thread.found.regs).map_err(failed("setting registers", tid))
    }

    /// Takes thread `i` into the hold loop of the stub, where it waits for a tracer that finds the journal.
    pub(super) fn stand_in_stub(&mut self, i: usize) -> Result<(), TraceeError> {
        let stub = self.require_stub()?;
        let mut regs = self.injection_regs(i)?;
        regs.set_rip(stub.at + stub::CODE_HOLD);
        let tid = self.tid(i);
        ptrace::set_regs(tid, &regs).map_err(failed("setting registers", tid))
    }

    /// Has all threads stand still even if this tracer dies. Only [`super::recover_offered`] lets them go then.
    pub fn hold_for_offer(&mut self) -> Result<(), TraceeError> {
        self.write_journal(Phase::Offered)?;
        (0..self.threads.len()).try_for_each(|i| self.stand_in_stub(i))
    }

    /// Runs a thread through two system-call stops, at the entry and the exit. With `interrupt`, the thread cannot
    /// sleep in between.
    fn run_to_exit(&mut self, tid: i32, nr: i64, interrupt: bool) -> Result<i64, TraceeError> {
        let mut entered = false;
        for _ in 0..MAX_STOPS {
            let stop = if entered && nr == libc::SYS_clone3 {
                self.run_clone(tid)
            } else {
                next_stop(tid, self.leads_others(tid))
            };
            match stop? {
                Some(Stop::Syscall) if entered => {
                    let mut regs = ptrace::regs(tid).map_err(failed("reading registers", tid))?;
                    if nr != libc::SYS_clone3 || regs.rax() as i64 != ERESTARTNOINTR {
                        return Ok(regs.rax() as i64);
                    }
                    // The kernel makes no task while a SIGSTOP is pending (`copy_process`, kernel/fork.c). The call is made again.
                    regs.set_rip(regs.rip() - 2);
                    regs.set_rax(nr as u64);
                    regs.set_orig_rax(u64::MAX);
                    ptrace::set_regs(tid, &regs).map_err(failed("setting registers", tid))?;
                    entered = false;
                }
                Some(Stop::Syscall) => {
                    entered = true;
                    if interrupt {
                        ptrace::interrupt(tid).map_err(failed("PTRACE_INTERRUPT", tid))?;
                    }
                }
                Some(Stop::Gone(_)) => return Err(TraceeError::Died { tid }),
                Some(Stop::Clone) => self.made = ptrace::event_message(tid).ok().map(|made| made as i32),
                // SIGSTOP cannot be blocked, and a stop here would hang the injected call.
                Some(Stop::Signal(signal)) if i32::from(signal) == libc::SIGSTOP => self.stop_owed = true,
                // All other signals are blocked: the stop is an event, or a fault that will come again.
                _ => {}
            }
        }
        Err(TraceeError::Runaway { tid, nr, stops: MAX_STOPS })
    }

    /// Sends a SIGSTOP that came during injection again, unless a SIGCONT has come since.
    pub(super) fn deliver_owed_stop(&mut self) {
        self.stop_owed |= std::mem::take(&mut self.stop_saved);
        self.deliver_unsaved_stop();
    }

    /// Notes that an image is being made. Returns whether it must have a SIGSTOP pending that came during injection.
    pub(crate) fn save_owed_stop(&mut self) -> bool {
        self.stop_saved |= std::mem::take(&mut self.stop_owed);
        self.stop_saved
    }

    /// Like [`Tracee::deliver_owed_stop`], for a deputy: its guest has the stop that is in its image.
    pub(crate) fn deliver_unsaved_stop(&mut self) {
        if std::mem::take(&mut self.stop_owed) && !is_continued(self.pid) {
            // The call fails only if the process has ended.
            let _ = linux::wait::kill(self.pid, libc::SIGSTOP);
        }
    }

    /// Ends thread `i` (not the leader) by exit(2). The kernel writes nothing of it to memory, as the place may be
    /// another thread's by now.
    pub fn end_thread(&mut self, i: usize) -> Result<(), TraceeError> {
        self.end_unseen(i)?;
        match self.syscall(i, libc::SYS_exit, [0; 6]) {
            Err(TraceeError::Died { .. }) => {
                self.threads.remove(i);
                Ok(())
            }
            Err(error) => Err(error),
            Ok(_) => Err(TraceeError::Unfit { pid: self.pid, what: "a thread does not exit" }),
        }
    }

    /// Keeps the kernel from clearing a word and marking futexes in memory at the end of thread `i` (`mm_release`,
    /// kernel/fork.c).
    fn end_unseen(&mut self, i: usize) -> Result<(), TraceeError> {
        /// Length of a `struct robust_list_head`.
        const ROBUST_LIST_HEAD: u64 = 24;
        self.must(i, "set_tid_address", libc::SYS_set_tid_address, [0; 6])?;
        let none = [0, ROBUST_LIST_HEAD, 0, 0, 0, 0];
        self.must(i, "set_robust_list", libc::SYS_set_robust_list, none).map(drop)
    }

    /// Kills the process. Its memory, which other processes may have too, stays as it is.
    pub fn end(mut self) -> Result<(), TraceeError> {
        self.install_stub(&[])?;
        (0..self.thread_count()).try_for_each(|i| self.end_unseen(i))?;
        self.remove_stub()?;
        self.kill()
    }

    /// Kills the process as it stands, and waits for its end as its tracer.
    pub(crate) fn kill(self) -> Result<(), TraceeError> {
        let pid = self.pid;
        linux::wait::kill(pid, libc::SIGKILL).map_err(failed("kill", pid))?;
        let mut tids = self.into_tids();
        let deadline = Instant::now() + STOP_LIMIT;
        while !tids.is_empty() {
            tids.retain(|&tid| !matches!(ptrace::wait(tid, false), Ok(Some(Stop::Gone(_))) | Err(_)));
            if !tids.is_empty() && tids.iter().all(|&tid| tasks::is_overdue(tid, deadline)) {
                return Err(TraceeError::Unfit { pid, what: "it does not end" });
            }
            std::thread::sleep(Duration::from_micros(50));
        }
        Ok(())
    }

    /// Forgets where the vDSO is, as it is about to move.
    pub fn vdso_moves(&mut self) {
        if let Some(stub) = &mut self.stub {
            stub.site = None;
        }
    }

    /// Notes that the vDSO with this code is at this address, so that its `syscall` instruction need not be looked
    /// for.
    pub fn vdso_is_at(&mut self, code: &[u8], at: u64) {
        if let (Some(stub), Some(offset)) = (&mut self.stub, syscall_in(code)) {
            stub.site = Some(SyscallSite { at: at + offset, room: None });
        }
    }

    /// Start, end and permissions (as text) of every mapping.
    pub fn ranges(&self) -> Result<Vec<(u64, u64, String)>, TraceeError> {
        let range = |line| parse_range(line).map(|(start, end, perms)| (start, end, perms.to_string()));
        Ok(self.maps()?.lines().filter_map(range).collect())
    }

    /// Starts and ends of all mappings in user space, with those of the stub and the vDSO, in rising order.
    pub(crate) fn all_ranges(&self) -> Result<Vec<(u64, u64)>, TraceeError> {
        Ok(self.maps()?.lines().filter_map(bounds).filter(|&(start, _)| start < 1 << 63).collect())
    }

    /// Starts and ends of the vDSO and its data.
    pub(crate) fn ranges_of_vdso(&self) -> Result<Vec<(u64, u64)>, TraceeError> {
        let is_it = |line: &&str| {
            matches!(line.split_whitespace().nth(5), Some("[vdso]" | "[vvar]" | "[vvar_vclock]"))
        };
        let maps = self.maps()?;
        Ok(maps.lines().filter(is_it).filter_map(bounds).collect())
    }

    pub(super) fn maps(&self) -> Result<String, TraceeError> {
        Ok(String::from_utf8_lossy(&self.maps_as_told()?).into_owned())
    }

    /// The bytes of `maps`. Names of files in it may be no valid text.
    pub(super) fn maps_as_told(&self) -> Result<Vec<u8>, TraceeError> {
        linux::proc::read(self.pid, "maps").map_err(|e| tasks::io_error("reading maps", self.pid, &e))
    }

    /// Finds a place for a stub.
    ///
    /// Mostly it lies below the program, where nothing grows. There it is the same for all processes that are alike.
    ///
    /// A program may be linked so low that there is no room below it, and the next gap is the one into which its heap
    /// grows. The stub then lies inside the largest gap, far from its ends, where a heap, a stack and new mappings
    /// grow. Each tracing program chooses another place there, so that the stub of a guest is not where its deputy's
    /// is.
    pub(super) fn free_range(&self, maps: &str, len: u64, avoid: &[(u64, u64)]) -> Result<u64, TraceeError> {
        let mut taken: Vec<(u64, u64)> = maps.lines().filter_map(bounds).collect();
        taken.extend_from_slice(avoid);
        let program = maps.lines().find(|line| line.contains(['/', '['])).and_then(bounds);
        if let Some(place) = below(program.map_or(LOWEST, |program| program.0), &mut taken, len) {
            return Ok(place);
        }
        static CHANCE: LazyLock<u64> = LazyLock::new(|| RandomState::new().hash_one(()));
        let place = place_in(largest_gap(taken), len, CHANCE.wrapping_add(self.pid as u64));
        place.ok_or(TraceeError::Unfit { pid: self.pid, what: "no free address range for the stub" })
    }

    /// Finds a `syscall` instruction in the vDSO, so that no code of the program has to be changed. If a process
    /// has no vDSO, its C library or its program has such an instruction.
    pub(super) fn syscall_site(&self, maps: &str) -> Result<SyscallSite, TraceeError> {
        let (vdso, others): (Vec<&str>, Vec<&str>) = maps.lines().partition(|line| line.ends_with("[vdso]"));
        let of_vdso = vdso.first().and_then(|line| parse_range(line)).map(|(start, ..)| start);
        let ranges = vdso.into_iter().chain(others).filter_map(parse_range);
        for (start, end, _) in ranges.filter(|(.., perms)| perms.starts_with("r-x")) {
            let mut code = vec![0; (end - start) as usize];
            if self.read_mem(start, &mut code).is_ok()
                && let Some(at) = syscall_in(&code)
            {
                let room = (of_vdso == Some(start)).then(|| trampoline::room_in(&code)).flatten();
                return Ok(SyscallSite { at: start + at, room: room.map(|room| start + room.start as u64) });
            }
        }
        Err(TraceeError::Unfit { pid: self.pid, what: "it has no code with a system call" })
    }
}

/// The lowest place for `len` bytes that ends below `top`. A page on each side stays free, as a neighbour must not
/// become one mapping with the stub's pages.
fn below(top: u64, taken: &mut [(u64, u64)], len: u64) -> Option<u64> {
    taken.sort_unstable();
    let (room, mut at) = (len + 2 * stub::PAGE, LOWEST);
    for &(start, end) in taken.iter() {
        if start >= at && start - at >= room {
            break;
        }
        at = at.max(end);
    }
    (at + room <= top).then_some(at + stub::PAGE)
}

/// The largest free range between `LOWEST` and `HIGHEST`.
fn largest_gap(mut taken: Vec<(u64, u64)>) -> (u64, u64) {
    taken.sort_unstable();
    taken.push((HIGHEST, HIGHEST));
    let (mut largest, mut at) = ((LOWEST, LOWEST), LOWEST);
    for (start, end) in taken {
        let gap = (at, start.clamp(at, HIGHEST.max(at)));
        if gap.1 - gap.0 > largest.1 - largest.0 {
            largest = gap;
        }
        at = at.max(end);
    }
    largest
}

/// A place for `len` bytes in the middle half of a gap, another one for each `seed`. A page on each side stays free,
/// as a neighbour must not become one mapping with the stub's pages.
fn place_in((start, end): (u64, u64), len: u64, seed: u64) -> Option<u64> {
    let free = (end - start).checked_sub(len + 2 * stub::PAGE)? / stub::PAGE;
    // Fibonacci hashing: neighbours lie far from each other.
    let spread = (u128::from(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15)) * u128::from(free / 2)) >> 64;
    Some(start + (1 + free / 4 + spread as u64) * stub::PAGE)
}

/// Sets the registers for a call by the instruction at this address.
pub(crate) fn set_call(regs: &mut Regs, at: u64, nr: libc::c_long, [a, b, c, d, e, f]: [u64; 6]) {
    regs.set_rip(at);
    regs.set_rax(nr as u64);
    regs.set_rdi(a);
    regs.set_rsi(b);
    regs.set_rdx(c);
    regs.set_r10(d);
    regs.set_r8(e);
    regs.set_r9(f);
}

/// Offset of a `syscall` instruction in code.
fn syscall_in(code: &[u8]) -> Option<u64> {
    code.windows(2).position(|pair| pair == [0x0f, 0x05]).map(|at| at as u64)
}

/// Waits until a thread that was let go into a call sleeps in it, or has come out. On a busy machine, the thread has
/// to wait for its turn.
fn await_sleep(tid: i32) {
    const LOOKS: u32 = 4000;
    const PAUSE: Duration = Duration::from_micros(50);
    for _ in 0..LOOKS {
        if tasks::state_of(tid) != Some('R') {
            break;
        }
        std::thread::sleep(PAUSE);
    }
}

fn bounds(line: &str) -> Option<(u64, u64)> {
    parse_range(line).map(|(start, end, _)| (start, end))
}

fn parse_range(line: &str) -> Option<(u64, u64, &str)> {
    let mut words = line.split_ascii_whitespace();
    let (start, end) = words.next()?.split_once('-')?;
    let perms = words.next()?;
    Some((u64::from_str_radix(start, 16).ok()?, u64::from_str_radix(end, 16).ok()?, perms))
}

/// The places from which a call can be made without a stub.
#[derive(Debug, Clone, Copy)]
pub(super) struct SyscallSite {
    /// Address of a `syscall` instruction.
    pub at: u64,
    /// Address of the room for the [`trampoline`], if the vDSO has any.
    pub room: Option<u64>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_grows_into_a_stub() {
        const LEN: u64 = 40 * stub::PAGE;
        let (program, libraries, stack) = (
            (0x18000, 0x20_0000),
            (0x7fff_c000_0000, 0x7fff_d000_0000),
            (0x7fff_ffdd_0000, 0x7fff_ffff_f000),
        );
        let gap = largest_gap(vec![stack, program, libraries, (1 << 63, u64::MAX)]);
        assert_eq!(gap, (program.1, libraries.0));
        for pid in 1..1000 {
            let at = place_in(gap, LEN, pid).expect("there is room");
            // A program that is linked low has terabytes for its heap.
            assert!(at > 1 << 44 && at + LEN < libraries.0 - (1 << 44) && at.is_multiple_of(stub::PAGE));
            assert!(at.abs_diff(place_in(gap, LEN, pid + 1).expect("room")) > LEN);
        }
    }

    #[test]
    fn a_stub_has_a_free_page_on_each_side() {
        const LEN: u64 = 40 * stub::PAGE;
        let gap = |pages: u64| (LOWEST, LOWEST + pages * stub::PAGE);
        assert_eq!(place_in(gap(41), LEN, 7), None);
        for (pages, pid) in (42..60).zip(1..) {
            let at = place_in(gap(pages), LEN, pid).expect("there is room");
            assert!(at > LOWEST && at + LEN < gap(pages).1, "{pages}");
        }
        assert_eq!(largest_gap(vec![(0, HIGHEST)]), (LOWEST, LOWEST));
        assert_eq!(largest_gap(Vec::new()), (LOWEST, HIGHEST));
    }
}
