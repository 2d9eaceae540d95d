//! Children made from inside a process that is being rebuilt.
//!
//! A child made by clone3(2) in its parent starts with the parent's memory, copy-on-write, and with
//! all else that fork inherits. It is seized by the kernel before it runs an instruction (ptrace(2),
//! `PTRACE_O_TRACEFORK`), and stands in its own copy of the stub, in the hold loop.

use super::{Thread, ThreadState, Tracee, TraceeError, tasks};
use linux::ptrace;
use std::time::Instant;

/// A child to be made.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NewChild {
    /// PID of the child, in its maker's PID namespace; 0 for any.
    pub pid: i32,
    /// `CLONE_*` flags. With `CLONE_PARENT`, the child is a sibling of its maker, and reports its end by the same
    /// signal.
    pub flags: u64,
    /// The signal that tells the parent of the child's end; 0 for none.
    pub exit_signal: i32,
}

impl Tracee {
    /// Makes the kernel kill the process if this tracer ends before it lets the process go.
    pub fn end_with_tracer(&mut self) -> Result<(), TraceeError> {
        self.set_options(ptrace::O_TRACESYSGOOD | ptrace::O_EXITKILL)
    }

    /// Makes a child by clone3(2) in thread `i`. The child is frozen, with the same stub.
    pub fn make_child(&mut self, i: usize, child: NewChild) -> Result<Tracee, TraceeError> {
        let maker = self.tid(i);
        let scratch = self.scratch();
        // struct clone_args: flags pidfd child_tid parent_tid exit_signal stack stack_size tls
        // set_tid set_tid_size cgroup
        let mut words = [0u64; 11];
        words[0] = child.flags;
        if child.flags & libc::CLONE_PARENT as u64 == 0 {
            words[4] = child.exit_signal as u64;
        }
        if child.pid != 0 {
            (words[8], words[9]) = (scratch + 128, 1);
        }
        self.write_mem(scratch, words.map(u64::to_le_bytes).as_flattened())?;
        self.write_mem(scratch + 128, &child.pid.to_le_bytes())?;
        let options = self.options | ptrace::O_TRACEFORK | ptrace::O_TRACEVFORK | ptrace::O_TRACECLONE;
        tasks::set_options(maker, options)?;
        self.made = None;
        let got = self.must(i, "making a child", libc::SYS_clone3, [scratch, 88, 0, 0, 0, 0]);
        if let Err(error) = tasks::set_options(maker, self.options).and(got) {
            // The child of a maker that was killed would wait for ever.
            let _ = self.made.take().map(|pid| self.take_over(pid).and_then(Tracee::kill));
            return Err(error);
        }
        // The PID as this tracer knows it, which may be in another namespace.
        let Some(pid) = self.made.take() else {
            return Err(TraceeError::Unfit { pid: self.pid, what: "the child just made is not there" });
        };
        self.take_over(pid).inspect_err(|_| {
            let _ = linux::wait::kill(pid, libc::SIGKILL);
            super::pass_end_on(pid);
        })
    }

    /// Has a process that stands in its stub execute a program, before whose first instruction it then stands, without a
    /// stub. Its other threads must be gone. `title` is the command line. An error mostly leaves the process as it was.
    pub fn execute_as(mut self, program: &[u8], title: &[u8]) -> (Tracee, Result<(), TraceeError>) {
        let scratch = self.scratch();
        // An empty environment, the only argument, and the texts.
        let name = scratch + 32;
        let words = [0, name + program.len() as u64 + 1, 0, 0].map(u64::to_le_bytes).concat();
        let put = self.write_mem(scratch, &[&words, program, &[0], title, &[0]].concat());
        let args = [name, scratch + 8, scratch, 0, 0, 0];
        let executed = put.and_then(|()| self.must(0, "executing its program", libc::SYS_execve, args));
        if let Err(error) = executed {
            return (self, Err(error));
        }
        let pid = self.pid;
        let begun = tasks::open_mem(pid).and_then(|mem| Ok((tasks::read_thread(&mem, pid)?, mem)));
        match begun {
            Ok((found, mem)) => {
                self.live = false;
                let mut tracee = Tracee::of(pid, mem);
                (tracee.threads, tracee.options) = (vec![Thread::new(found)], self.options);
                tracee.group_stop = self.group_stop;
                (tracee, Ok(()))
            }
            Err(error) => (self, Err(error)),
        }
    }

    /// Has a new child go on where its parent was found, when it is thawed.
    pub fn thaw_like(&mut self, parent: &Tracee) {
        let found = &mut self.threads[0].found;
        *found = ThreadState { tid: found.tid, rseq: found.rseq, ..parent.original(0).clone() };
    }

    fn take_over(&self, pid: i32) -> Result<Tracee, TraceeError> {
        tasks::must_stop(pid, Instant::now() + super::STOP_LIMIT)?;
        // The child has inherited the options by which it was caught.
        tasks::set_options(pid, self.options)?;
        let mem = tasks::open_mem(pid)?;
        let leader = Thread::made(tasks::read_thread(&mem, pid)?);
        let mut child = Tracee::of(pid, mem);
        (child.threads, child.stub, child.options) = (vec![leader], self.stub, self.options);
        Ok(child)
    }
}
