//! Has deputies run the errands of their guests ([`Errand`]).

use super::{Away, Home, Place};
use crate::messages::session::Reply;
use crate::preflight::process_group;
use crate::syscalls::{AT_HOME_ONLY, Errand, LeaseCall, NO_DEPUTY};
use crate::terminal;
use checkpoint::deputy::Deputy;
use checkpoint::inspect::tree;
use checkpoint::tracee::{TraceeError, goes_on};
use linux::file_lock;
use nix::errno::Errno;
use std::os::fd::AsFd;

/// The calls that a host may have a deputy make. None of them takes an address, or waits.
const PLAIN: [i64; 8] = [
    libc::SYS_kill,
    libc::SYS_tgkill,
    libc::SYS_getpriority,
    libc::SYS_setpriority,
    libc::SYS_ioprio_get,
    libc::SYS_ioprio_set,
    libc::SYS_setpgid,
    libc::SYS_setsid,
];

impl Home {
    /// Runs an errand of the guest `owner`. `asker` is a relative of it that has a deputy.
    pub(super) fn run_errand(&mut self, asker: i32, owner: i32, errand: &Errand) -> Result<Reply, Errno> {
        let Place::Away(away) = &mut self.place else { return Err(Errno::EINTR) };
        match *errand {
            Errand::Plain(nr, _) if !PLAIN.contains(&nr) => Err(Errno::ENOSYS),
            Errand::Plain(libc::SYS_kill, [target, ..])
                if Some((target as i32).wrapping_neg()) == process_group(owner) =>
            {
                Err(AT_HOME_ONLY)
            }
            Errand::Plain(nr, args) => {
                if [libc::SYS_setpgid, libc::SYS_setsid].contains(&nr) {
                    self.witnesses.look_again();
                }
                away.have_done(owner, |deputy| deputy.call(nr, args))
            }
            Errand::Queue(target, signal, ref info) => {
                let info = info.as_slice().try_into().map_err(|_| Errno::EINVAL)?;
                away.have_done(owner, |deputy| deputy.queue_signal(target, signal, info))
            }
            // A job that starts again from a checkpoint would miss the messages that it has taken since.
            Errand::Ipc(_) if self.checkpoints.restart() => Err(AT_HOME_ONLY),
            Errand::Ipc(ref call) => {
                let (mut call, buffer) = call.clone().for_deputy().ok_or(Errno::ENOSYS)?;
                let mut bytes = std::mem::take(&mut call.bytes);
                bytes.resize(buffer.reads.max(buffer.writes), 0);
                let Reply { result, .. } = away.have_done(owner, |deputy| {
                    deputy.call_with(call.nr, call.args, buffer.argument.as_slice(), &mut bytes)
                })?;
                bytes.truncate(call.written(buffer, result));
                Ok(Reply { result, bytes })
            }
            Errand::Setting(ref call) => {
                let (addresses, mut bytes) = (call.addresses().ok_or(Errno::ENOSYS)?, call.bytes.clone());
                let Reply { result, .. } = away.have_done(owner, |deputy| {
                    deputy.call_with(call.nr, call.args, &addresses, &mut bytes)
                })?;
                Ok(Reply { result, bytes })
            }
            // A job that starts again from a checkpoint would lack the lease.
            Errand::Lease(call) if !call.is_for_deputy() || self.checkpoints.are_planned() => {
                Err(AT_HOME_ONLY)
            }
            Errand::Lease(LeaseCall { handle, fd, command, value }) => {
                let view =
                    self.view.as_ref().filter(|view| view.shared_with_deputy(handle)).ok_or(Errno::EBADF)?;
                let file = view.handle_file(handle).ok_or(Errno::EBADF)?;
                away.member(owner).ok_or(NO_DEPUTY)?;
                if let Err(refusal) = away.pass(owner, (fd, handle, file.as_fd())) {
                    return Ok(refusal);
                }
                view.recall(file.as_fd());
                let arguments = [fd, command, value].map(|argument| argument as u64);
                file_lock::without_trials(|| {
                    away.have_done(owner, |deputy| deputy.call(libc::SYS_fcntl, arguments))
                })
            }
            Errand::Foreground { handle, group, request, caller } => {
                let file =
                    self.view.as_ref().and_then(|view| view.handle_file(handle)).ok_or(Errno::EBADF)?;
                // Any deputy of the terminal's session can make the call.
                let maker = if away.member(owner).is_some() && caller.is_none() { owner } else { asker };
                if !terminal::may_set_foreground(file.as_fd(), (maker, caller), request)? {
                    return Ok(Reply::number(terminal::IN_BACKGROUND));
                }
                // Only a deputy passes the terminal's signals on.
                if caller.is_some_and(|(own, _)| own == group) && away.member(owner).is_none() {
                    return Err(NO_DEPUTY);
                }
                away.found_group(group);
                let reply = away.have_done(maker, |deputy| deputy.set_foreground(group));
                self.witnesses.look_again();
                self.witnesses.complete(away);
                reply
            }
        }
    }

    /// Whether a group has a process that is not of the job.
    pub(super) fn has_strangers(&self, group: i32) -> bool {
        let Place::Away(away) = &self.place else { return true };
        let is_stranger =
            |&pid: &i32| process_group(pid) == Some(group) && !away.family.contains(&pid) && tree::lives(pid);
        linux::proc::pids().iter().any(is_stranger)
    }
}

impl Away {
    /// Has the deputy `pid` make a call. `EINTR`: the deputy is stopped, or killed.
    pub(super) fn have_done(
        &mut self,
        pid: i32,
        call: impl FnOnce(&mut Deputy) -> Result<Option<i64>, TraceeError>,
    ) -> Result<Reply, Errno> {
        match call(&mut self.member(pid).ok_or(NO_DEPUTY)?.deputy) {
            Ok(result) => result.map(Reply::number).ok_or(Errno::EINTR),
            Err(_) if !goes_on(pid) => Err(Errno::EINTR),
            Err(error) => {
                tracing::warn!(pid, %error, "a deputy could not make a call for its guest");
                Err(AT_HOME_ONLY)
            }
        }
    }
}
