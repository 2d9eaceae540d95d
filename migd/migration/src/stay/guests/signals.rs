//! Gives the guests the signals that were sent to their deputies or to their groups at home.
//!
//! The kernel signals a group in one step, and so must the host. Otherwise a script would start its next program
//! between the signal to its child and its own, or the program that its handler starts would get the signal.

use super::Guests;
use crate::syscalls::caller::inner_id;
use checkpoint::deputy::{self, SigInfo, signal_number};
use checkpoint::tracee::{Tracee, TraceeError};
use linux::fd::pidfd_send_signal;
use machine::process;
use std::collections::BTreeSet;
use std::os::fd::AsFd;
use wire::session::ToHost;

/// Most looks for processes that were forked while their parents were killed or stopped.
const MOST_LOOKS: usize = 20;

impl Guests {
    /// The PID on this node of the process whose deputy has the PID `inside`.
    fn with_deputy(&self, inside: i32) -> Option<i32> {
        let guest = self.known.iter().find(|guest| guest.inside == inside).map(|guest| guest.pid);
        // A new deputy may catch a signal before its process is taken in here.
        guest.or_else(|| self.new_deputies.contains(&inside).then(|| self.stay.pid_here(inside))?)
    }

    /// Gives the guests the signal that a message of home's has brought.
    pub fn take_signal(&mut self, message: ToHost) {
        self.stay.view.get().inspect(|view| _ = view.settle_names());
        match message {
            ToHost::Signal { pid, tid, info } => self.pass_signal(pid, tid, &info),
            ToHost::GroupSignal { group, info, spared } => self.signal_group(group, &info, &spared),
            ToHost::Kill { pid, signal } => self.kill(pid, signal),
            _ => return,
        }
        self.stay.view.get().inspect(|view| view.signal_is_passed());
    }

    /// Queues a signal in the guest as if it had been sent to it here, with home's siginfo.
    pub fn pass_signal(&mut self, pid: i32, tid: Option<i32>, info: &[u8]) {
        let (Some(guest), Ok(info)) = (self.with_deputy(pid), SigInfo::try_from(info)) else { return };
        let mut is_queued = false;
        let queue = |tracee: &mut Tracee| {
            let thread = tid.and_then(|tid| process::index_inside(tracee, tid));
            deputy::requeue_signal(tracee, thread, &info).inspect(|()| is_queued = true)
        };
        match self.act_in(guest, queue) {
            Err(error) if !is_queued => self.signal_plainly(guest, &info, &error),
            Ok(()) | Err(TraceeError::Died { .. }) => {}
            Err(error) => tracing::error!(%error, "a guest was not thawed after a signal"),
        }
    }

    /// Signals a guest in which nothing can be queued. One of its threads may be waiting for a slow disk, or for the child of a vfork(2).
    fn signal_plainly(&mut self, guest: i32, info: &SigInfo, error: &TraceeError) {
        // A guest that has just ended needs no signal.
        if !matches!(error, TraceeError::Died { .. }) {
            tracing::warn!(%error, "a guest gets a signal without its sender");
            self.send_signal(guest, deputy::signal_number(info));
        }
    }

    /// Sends a plain signal to one guest, or to all of them.
    pub fn kill(&mut self, pid: Option<i32>, signal: i32) {
        // These must have acted when home asks for stops, which it does next.
        if let (Some(pid), libc::SIGSTOP | libc::SIGCONT) = (pid, signal) {
            return self.with_deputy(pid).into_iter().for_each(|here| self.send_signal(here, signal));
        }
        if let (Some(pid), libc::SIGKILL) = (pid, signal) {
            return self.kill_one(pid);
        }
        // Only a process outside of its namespace can stop or kill a PID 1.
        if let Some(first) = self.with_deputy(1).filter(|_| pid.is_none_or(|pid| pid == 1)) {
            let _ = linux::wait::kill(first, signal);
        }
        let local_children = if pid.is_none() { self.local_children() } else { Vec::new() };
        let Some(sandbox) = &mut self.sandbox else { return };
        let meant = self.known.iter_mut().filter(|guest| pid.is_none_or(|pid| pid == guest.inside));
        let guests = meant.map(|guest| {
            guest.is_killed |= signal == libc::SIGKILL;
            guest.inside
        });
        let new = pid.filter(|pid| self.new_deputies.contains(pid));
        for inside in guests.chain(new).chain(local_children.iter().map(|found| found.ids.pid)) {
            let _ = sandbox.kill(inside, signal);
        }
    }

    /// Kills a guest before home's next message, which may be an order to send it on. Home may have made its deputy in a move.
    fn kill_one(&mut self, inside: i32) {
        // Home may wait for the end, also in the rounds of a move.
        if let Some(at) = self.new_deputies.iter().position(|&new| new == inside) {
            self.new_deputies.remove(at);
            self.have_deputies(&[inside]);
        }
        if let Some(guest) = self.known.iter_mut().find(|guest| guest.inside == inside) {
            guest.is_killed = true;
            // The guest may have ended.
            let _ = pidfd_send_signal(guest.pidfd.as_fd(), libc::SIGKILL);
        } else if self.stay.is_relative(inside) {
            self.stay.pid_here(inside).into_iter().for_each(|here| self.send_signal(here, libc::SIGKILL));
        }
    }

    /// Signals the processes of a group, except for `spared`. The group and these processes have their numbers at home.
    pub fn signal_group(&mut self, group: i32, info: &[u8], spared: &[i32]) {
        let Ok(info) = SigInfo::try_from(info) else { return };
        let signal = signal_number(&info);
        // The kernel acts on these when they are sent, so they cannot be queued.
        if ![libc::SIGKILL, libc::SIGSTOP, libc::SIGCONT].contains(&signal) {
            let queued = self.queue_in_group(group, &info, spared);
            self.stay.thawed();
            match queued {
                Ok(()) | Err(TraceeError::Died { .. }) => return,
                Err(error) => tracing::warn!(%error, group, "a group gets a signal without its sender"),
            }
        }
        let mut done = BTreeSet::new();
        let looks = if [libc::SIGKILL, libc::SIGSTOP].contains(&signal) { MOST_LOOKS } else { 1 };
        for _ in 0..looks {
            let all = self.pids().into_iter();
            let new: Vec<i32> =
                all.filter(|&pid| self.is_meant(pid, group, spared) && done.insert(pid)).collect();
            if new.is_empty() {
                break;
            }
            new.into_iter().for_each(|pid| self.send_signal(pid, signal));
        }
    }

    /// Queues the signal while all guests are frozen. After an error, no process has got it.
    fn queue_in_group(&mut self, group: i32, info: &SigInfo, spared: &[i32]) -> Result<(), TraceeError> {
        let mut tracees = self.freeze_all()?.into_tracees();
        for tracee in &mut tracees {
            if self.is_meant(tracee.process(), group, spared)
                && let Err(error) =
                    tracee.install_stub(&[]).and_then(|()| deputy::requeue_signal(tracee, None, info))
            {
                self.signal_plainly(tracee.process(), info, &error);
            }
        }
        for error in tracees.into_iter().rev().filter_map(|tracee| tracee.thaw().err()) {
            if !matches!(error, TraceeError::Died { .. }) {
                tracing::error!(%error, group, "a guest was not thawed after a signal");
            }
        }
        Ok(())
    }

    /// Whether a process of this node is to get the signal.
    fn is_meant(&self, pid: i32, group: i32, spared: &[i32]) -> bool {
        self.relation_of(pid).0 == group && inner_id(pid).is_some_and(|inside| !spared.contains(&inside))
    }
}
