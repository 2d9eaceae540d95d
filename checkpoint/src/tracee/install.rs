//! Mapping the stub, into one process or into many at the same time.

use super::inject::SyscallSite;
use super::{Stub, Tracee, TraceeError, failed};
use crate::patches::stub::{self, Phase};
use linux::bpf::threads;
use linux::rlimit::{self, Lifted};
use linux::{kernel, ptrace};
use nix::errno::Errno;

/// The first kernel with PR_SET_SYSCALL_USER_DISPATCH.
const WITH_DISPATCH: (u32, u32) = (5, 11);

/// The place of a stub that is to be mapped.
#[derive(Clone, Copy)]
struct Plan {
    at: u64,
    len: u64,
    site: SyscallSite,
}

impl Plan {
    /// Arguments of mmap(2). The memory is never both writable and executable (PR_SET_MDWE), and a tracer can write to
    /// read-only pages.
    fn map(&self) -> [u64; 6] {
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_FIXED_NOREPLACE;
        let prot = libc::PROT_READ | libc::PROT_EXEC;
        [self.at, self.len, prot as u64, flags as u64, u64::MAX, 0]
    }

    /// Arguments of mprotect(2), for everything but the code: batches write their results there.
    fn protect(&self) -> [u64; 6] {
        let data = (libc::PROT_READ | libc::PROT_WRITE) as u64;
        [self.at + stub::PAGE, self.len - stub::PAGE, data, 0, 0, 0]
    }
}

/// Maps a stub into each process that has none, at the same time: while the tracer attends to one process, the others
/// run on other CPUs.
pub fn install_stubs(tracees: &mut [&mut Tracee]) -> Result<(), TraceeError> {
    let mut planned: Vec<(usize, Plan)> = Vec::with_capacity(tracees.len());
    for (who, tracee) in tracees.iter_mut().enumerate().filter(|(_, tracee)| tracee.stub.is_none()) {
        planned.push((who, tracee.plan(&[])?));
    }
    let calls = planned.iter().map(|&(who, plan)| (who, plan.site, libc::SYS_mmap, plan.map())).collect();
    let mapped = call_in_each(tracees, calls);
    let (mut there, mut others) = (Vec::with_capacity(planned.len()), Vec::new());
    for ((who, plan), got) in planned.into_iter().zip(mapped) {
        if matches!(got, Ok(got) if got == plan.at as i64) {
            // The stub is noted at once, so that it is unmapped again whatever becomes of the others.
            tracees[who].stub = Some(Stub { at: plan.at, len: plan.len, site: Some(plan.site) });
            there.push((who, plan));
        } else {
            others.push((who, got));
        }
    }
    let calls =
        there.iter().map(|&(who, plan)| (who, plan.site, libc::SYS_mprotect, plan.protect())).collect();
    for ((who, plan), got) in there.into_iter().zip(call_in_each(tracees, calls)) {
        match got? {
            0 => tracees[who].write_stub(plan)?,
            _ => {
                // The process' limits are in the way. The second attempt lifts them, or reports the reason.
                tracees[who].remove_stub()?;
                tracees[who].install_stub(&[])?;
            }
        }
    }
    for (who, got) in others {
        got?;
        // Another process with the same memory has just got its stub there, or the process' limits are in the way.
        tracees[who].install_stub(&[])?;
    }
    Ok(())
}

/// A call in the leader of a process: index of the tracee, its site, number, arguments.
type OneCall = (usize, SyscallSite, libc::c_long, [u64; 6]);

/// Runs the calls, and returns the kernel's raw result of each. All processes are stopped afterwards, whatever fails.
fn call_in_each(tracees: &mut [&mut Tracee], calls: Vec<OneCall>) -> Vec<Result<i64, TraceeError>> {
    let go_on = |tid: i32| ptrace::cont_to_syscall(tid, 0).map_err(failed("PTRACE_SYSCALL", tid));
    let begin = |&(who, site, nr, args): &OneCall| {
        tracees[who].prepare_at_site(site, nr, args)?;
        go_on(tracees[who].tid(0))
    };
    let begun: Vec<Result<(), TraceeError>> = calls.iter().map(begin).collect();
    // All leaders run to the entry of their calls first, and then to the exit.
    let enter = |(&(who, _, nr, _), begun): (&OneCall, Result<(), TraceeError>)| {
        begun?;
        let tid = tracees[who].tid(0);
        tracees[who].await_syscall_stop(tid, nr)?;
        go_on(tid)
    };
    let entered: Vec<Result<(), TraceeError>> = calls.iter().zip(begun).map(enter).collect();
    let exit = |(&(who, _, nr, _), entered): (&OneCall, Result<(), TraceeError>)| {
        entered?;
        let tid = tracees[who].tid(0);
        let got = tracees[who].await_exit(tid, nr)?;
        tracees[who].stand_as_found(0).map(|()| got)
    };
    calls.iter().zip(entered).map(exit).collect()
}

impl Tracee {
    /// Maps the stub at a free address outside `avoid` (ranges of start and end).
    ///
    /// Does nothing if there is a stub already.
    pub fn install_stub(&mut self, avoid: &[(u64, u64)]) -> Result<(), TraceeError> {
        if self.stub.is_some() {
            return Ok(());
        }
        let mut refused = self.map_stub(avoid)?;
        if matches!(refused, Some(Errno::ENOMEM | Errno::EAGAIN)) {
            // A program that has used up its limits must be able to move as well.
            let _lifted = Lifted::of(self.pid, &rlimit::OF_MEMORY);
            refused = self.map_stub(avoid)?;
        }
        refused.map_or(Ok(()), |errno| Err(self.inside("mapping the stub", errno)))
    }

    /// Maps the stub. Returns the kernel's error if it refuses.
    fn map_stub(&mut self, avoid: &[(u64, u64)]) -> Result<Option<Errno>, TraceeError> {
        let mut plan = self.plan(avoid)?;
        let mut got = self.call_at_site(plan.site, libc::SYS_mmap, plan.map())?;
        if got == -i64::from(libc::EEXIST) {
            plan = self.plan(avoid)?;
            got = self.call_at_site(plan.site, libc::SYS_mmap, plan.map())?;
        }
        if got != plan.at as i64 {
            return Ok(Some(Errno::from_raw(-got as i32)));
        }
        let got = self.call_at_site(plan.site, libc::SYS_mprotect, plan.protect())?;
        if got != 0 {
            self.call_at_site(plan.site, libc::SYS_munmap, [plan.at, plan.len, 0, 0, 0, 0])?;
            return Ok(Some(Errno::from_raw(-got as i32)));
        }
        self.write_stub(plan).map(|()| None)
    }

    /// Runs a call of thread 0 from the vDSO. Nothing would hold the thread there afterwards, so it gets its own
    /// registers back.
    pub(super) fn call_at_site(
        &mut self,
        site: SyscallSite,
        nr: libc::c_long,
        args: [u64; 6],
    ) -> Result<i64, TraceeError> {
        let got = self.run_at_site(site, nr, args)?;
        self.stand_as_found(0).map(|()| got)
    }

    /// Moves the stub if one of `wanted` (ranges of start and end) needs its place. Returns whether it has moved.
    ///
    /// The old stub is unmapped only when the new one is complete. A tracer that finds the process meanwhile finds one
    /// of them.
    pub fn make_way(&mut self, wanted: &[(u64, u64)]) -> Result<bool, TraceeError> {
        let Some(old) = self.stub else { return Ok(false) };
        // A gap is needed too, as alike mappings side by side become one.
        let needs_it = |&(start, end): &(u64, u64)| start <= old.at + old.len && end >= old.at;
        if !wanted.iter().any(needs_it) {
            return Ok(false);
        }
        let phase = self.read_journal()?.map_or(Phase::Frozen, |journal| journal.phase);
        let mut caught = [0; ptrace::SIGINFO_LEN];
        self.read_mem(old.at + stub::SLOT, &mut caught)?;
        (self.stub, self.maps) = (None, None);
        let moved = self.install_stub(wanted).and_then(|()| {
            self.write_mem(self.scratch() - stub::SCRATCH + stub::SLOT, &caught)?;
            self.write_journal(phase)
        });
        if let Err(error) = moved {
            self.stub = Some(old);
            return Err(error);
        }
        self.must(0, "unmapping the stub", libc::SYS_munmap, [old.at, old.len, 0, 0, 0, 0])?;
        Ok(true)
    }

    fn plan(&mut self, avoid: &[(u64, u64)]) -> Result<Plan, TraceeError> {
        self.refuse_dispatchers()?;
        let len = stub::stub_len(self.threads.len() + stub::MORE_THREADS);
        // The text from the freeze may be out of date, if another process with the same memory was frozen later. Then
        // the place is taken, and another one is looked for.
        let maps = self.maps.take().map_or_else(|| self.maps_as_told(), Ok)?;
        let maps = String::from_utf8_lossy(&maps);
        Ok(Plan { at: self.free_range(&maps, len, avoid)?, len, site: self.syscall_site(&maps)? })
    }

    fn write_stub(&mut self, plan: Plan) -> Result<(), TraceeError> {
        let mut page = stub::CODE.to_vec();
        page.resize(stub::MAGIC_AT as usize, 0xcc);
        page.extend_from_slice(stub::MAGIC);
        page.resize(stub::CODE_BATCH as usize, 0xcc);
        page.extend_from_slice(&stub::BATCH_CODE);
        self.write_mem(plan.at, &page)?;
        self.write_mem(plan.at + stub::SIGSET, &u64::MAX.to_le_bytes())?;
        self.stub = Some(Stub { at: plan.at, len: plan.len, site: Some(plan.site) });
        // From here on the stub is whole, and the journal holds for the threads that stand in it.
        self.write_journal(Phase::Frozen)?;
        self.stand_in_stub(0)
    }

    /// Names the limit behind an error. The room that a limit leaves is known before a freeze, but not all of it, and
    /// not for long.
    fn inside(&self, operation: &'static str, errno: Errno) -> TraceeError {
        let unfit = |what| TraceeError::Unfit { pid: self.pid, what };
        match errno {
            Errno::ENOMEM => unfit(
                "it may not map what a freeze needs in it (its limits of address space and data, vm.max_map_count)",
            ),
            Errno::EAGAIN => unfit(
                "it may not lock what a freeze needs in it (mlockall with MCL_FUTURE, and its limit of locked memory)",
            ),
            errno => TraceeError::Inside { operation, tid: self.pid, errno },
        }
    }

    /// Refuses a process with a thread that handles its own system calls: it would be handed the injected ones too.
    fn refuse_dispatchers(&self) -> Result<(), TraceeError> {
        let told: Option<Vec<bool>> =
            (0..self.thread_count()).map(|i| ptrace::dispatches_calls(self.tid(i))).collect();
        let dispatches = match told {
            Some(told) => told.contains(&true),
            // Before Linux 6.4, only the kernel's own structures tell.
            None if kernel::version() >= WITH_DISPATCH => threads::look(self.process())
                .is_some_and(|all| all.iter().any(|thread| thread.dispatches_calls)),
            None => false,
        };
        let what = "it handles its own system calls (PR_SET_SYSCALL_USER_DISPATCH)";
        if dispatches { Err(TraceeError::Unfit { pid: self.pid, what }) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use linux::proc::status::Status;
    use std::io::{BufRead, BufReader, Write};
    use std::process::{Command, Stdio};

    /// Seizes a process, begins a call at its site, and leaves it after so many stops. `false`: its vDSO has no room.
    fn forsake(pid: i32, stops: usize) -> bool {
        // The end of a thread is the death of a tracer.
        let trace = move || {
            let mut tracee = Tracee::freeze(pid).expect("frozen");
            let site = tracee.syscall_site(&tracee.maps().expect("its mappings")).expect("a site");
            if site.room.is_none() {
                return false;
            }
            tracee.prepare_at_site(site, libc::SYS_getppid, [1, 2, 3, 4, 5, 6]).expect("prepared");
            for _ in 0..stops {
                ptrace::cont_to_syscall(pid, 0).and_then(|()| ptrace::wait(pid, true)).expect("a stop");
            }
            std::mem::forget(tracee);
            true
        };
        let has_room = std::thread::spawn(trace).join().expect("no panic");
        while Status::read(pid).expect("lives").decimal("TracerPid") != Some(0) {
            std::thread::yield_now();
        }
        has_room
    }

    #[test]
    fn a_process_goes_on_whose_tracer_dies_at_any_step_of_a_call() {
        // The shell is found in a read, while it computes, and while it waits for a child.
        let script = "while read n; do i=0; while [ $i -lt 3000 ]; do i=$((i + 1)); done; \
                      sleep 0.01; echo $((n + i)); done";
        let mut command = Command::new("bash");
        command.args(["-c", script]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().expect("starts");
        let (mut input, output) = child.stdin.take().zip(child.stdout.take()).expect("pipes");
        let mut answers = BufReader::new(output).lines().map(|line| line.expect("a line"));
        let pid = child.id() as i32;
        for n in 0..19 {
            if n > 0 && n % 2 == 0 && !forsake(pid, n % 3) {
                skips::skip_this("the vDSO has no room");
                break;
            }
            writeln!(input, "{n}").expect("written");
            if n % 2 == 1 {
                std::thread::sleep(std::time::Duration::from_millis(n as u64));
                forsake(pid, n % 3);
            }
            assert_eq!(answers.next(), Some((n + 3000).to_string()));
        }
        // SIGTERM would wait if the signals were still blocked.
        linux::wait::kill(pid, libc::SIGTERM).expect("sent");
        assert!(!child.wait().expect("ends").success());
    }
}
