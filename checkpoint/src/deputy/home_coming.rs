//! Prepares a deputy for its guest's image.

use super::{Deputy, SigInfo, signal_number};
use crate::image::ProcessImage;
use crate::inspect::tree::has_ended;
use crate::patches::stub;
use crate::tracee::{Call, Tracee, TraceeError};
use linux::namespaces::inner_id;
use linux::proc::status::Status;
use linux::ptrace::SIGINFO_LEN;
use linux::rlimit;

/// Has a deputy raise its own limits on memory and descriptors, if this program may not do that: another user's limits need
/// `CAP_SYS_RESOURCE`, which containers lack. The rebuild must then set the limits.
pub fn raise_own_limits(tracee: &mut Tracee) -> Result<(), TraceeError> {
    if rlimit::get(tracee.pid(), libc::RLIMIT_NOFILE).is_ok() {
        return Ok(());
    }
    let resources = || {
        rlimit::OF_MEMORY
            .into_iter()
            .chain([libc::RLIMIT_NOFILE])
            .map(|resource| [resource.into(), 0, 0, 0, 0, 0])
    };
    let get = |args| Call::must("getrlimit", libc::SYS_getrlimit, args).output(1, 16);
    let limits = tracee.must_all(0, &resources().map(get).collect::<Vec<_>>())?;
    let raises = resources().zip(limits).map(|(args, limit)| {
        Call::may("setrlimit", libc::SYS_setrlimit, args).input(1, &limit.answer(0)[8..].repeat(2))
    });
    tracee.must_all(0, &raises.collect::<Vec<_>>()).map(drop)
}

/// Gives the deputy just the threads that its guest has. Other threads end, and new ones are made under the TIDs that
/// they got on the host node.
pub fn reconcile_threads(tracee: &mut Tracee, wanted: &[i32]) -> Result<(), TraceeError> {
    let there = tracee.inner_tids();
    for i in (1..there.len()).rev() {
        if !wanted.contains(&there[i]) {
            tracee.end_thread(i)?;
        }
    }
    for &tid in wanted {
        if !there.contains(&tid) && tracee.add_thread(tid, true).is_err() {
            retry_for_pid(tracee, tid)?;
        }
    }
    Ok(())
}

/// Takes from a deputy, whose state was `known`, the settings that its guest has given up or changed. A rebuild only adds such.
pub fn drop_settings(
    tracee: &mut Tracee,
    known: &ProcessImage,
    image: &ProcessImage,
) -> Result<(), TraceeError> {
    let (before, now) = (known.misc.oom_score_adj, image.misc.oom_score_adj);
    // A host may have been unable to give the guest a negative score.
    if before != now && (before >= 0 || now > 0) {
        let _ = std::fs::write(format!("/proc/{}/oom_score_adj", tracee.pid()), now.to_string());
    }
    let clear = |name, option: i32| Call::may(name, libc::SYS_prctl, [option as u64, 0, 0, 0, 0, 0]);
    let calls = [
        (known.mm.thp_disable && !image.mm.thp_disable)
            .then(|| clear("PR_SET_THP_DISABLE", libc::PR_SET_THP_DISABLE)),
        (known.creds.securebits & !image.creds.securebits != 0)
            .then(|| clear("PR_SET_KEEPCAPS", libc::PR_SET_KEEPCAPS)),
    ];
    tracee.must_all(0, &calls.into_iter().flatten().collect::<Vec<_>>()).map(drop)
}

fn retry_for_pid(tracee: &mut Tracee, tid: i32) -> Result<(), TraceeError> {
    let made = tracee.retry_for_pid(tid, |tracee| match tracee.add_thread(tid, false)? {
        i if inner_id(tracee.tid(i)) == Some(tid) => Ok(Some(())),
        i => tracee.end_thread(i).map(|()| None),
    })?;
    made.ok_or(TraceeError::Unfit {
        pid: tracee.pid(),
        what: "a thread made on the host node cannot get its TID at home: another task has it",
    })
}

/// Takes the signal that the park loop has caught and nobody has passed on, if there is one. The slot is empty
/// afterwards.
pub fn take_slot(tracee: &mut Tracee) -> Result<Option<SigInfo>, TraceeError> {
    let Some((at, _)) = tracee.stub_range() else { return Ok(None) };
    let mut info = [0; SIGINFO_LEN];
    tracee.read_mem(at + stub::SLOT, &mut info)?;
    if signal_number(&info) == 0 {
        return Ok(None);
    }
    tracee.write_mem(at + stub::SLOT, &[0; SIGINFO_LEN])?;
    Ok(Some(info))
}

impl Deputy {
    /// TIDs of the threads that have signals of their own pending, sent to the thread and not to the process. This is
    /// cheap: it reads `status` of at most `limit` threads.
    pub fn threads_with_signals(&self, limit: usize) -> Vec<i32> {
        self.tids[1..].iter().take(limit).copied().filter(|&tid| has_pending(tid, "SigPnd")).collect()
    }

    /// Takes the signals that are pending on those threads, oldest first for each thread. Each comes with the TID by
    /// which its thread knows itself.
    pub fn thread_signals(self, tids: &[i32]) -> Result<(Tracee, Vec<(i32, SigInfo)>), TraceeError> {
        let (mut tracee, caught) = self.freeze()?;
        let pid = tracee.inner_pid();
        let mut out: Vec<(i32, SigInfo)> = caught.into_iter().map(|info| (pid, info)).collect();
        for &tid in tids {
            let Some(i) = tracee.index_of(tid) else { continue };
            let tid = inner_id(tid).unwrap_or(tid);
            out.extend(drain(&mut tracee, i)?.into_iter().map(|info| (tid, info)));
        }
        Ok((tracee, out))
    }
}

/// Waits for children that have ended, as their parent has done where it ran. The children in `unknown` are left, as
/// the parent has not waited for them there.
pub fn reap_ended_children(tracee: &mut Tracee, unknown: &[i32]) -> Result<(), TraceeError> {
    let children = crate::inspect::tree::children(tracee.pid());
    for child in children {
        let ended = Status::read(child).ok().filter(|status| has_ended(child, status));
        if let Some(child) = ended.and_then(|status| status.inner_id()).filter(|it| !unknown.contains(it)) {
            let flags = (libc::WNOHANG | libc::__WALL) as u64;
            // ECHILD means that the child is gone by itself.
            tracee.syscall(0, libc::SYS_wait4, [child as u64, 0, flags, 0, 0, 0])?;
        }
    }
    Ok(())
}

/// Drops the signals that are pending on single threads. No signal may be pending on the process at that time.
pub fn drop_thread_signals(tracee: &mut Tracee) -> Result<(), TraceeError> {
    (0..tracee.thread_count()).try_for_each(|i| drain(tracee, i).map(drop))
}

/// Whether signals are pending on a thread (`SigPnd`) or on its whole process (`ShdPnd`).
fn has_pending(tid: i32, queue: &str) -> bool {
    Status::read(tid).is_ok_and(|status| status.mask(queue).is_some_and(|mask| mask != 0))
}

/// Takes all signals that the kernel has queued for the process or its leader while it was parked, oldest first.
pub fn drain_pending(tracee: &mut Tracee) -> Result<Vec<SigInfo>, TraceeError> {
    drain(tracee, 0)
}

/// Takes the signals that are pending on a thread. For the leader, these include the signals of the process.
pub(super) fn drain(tracee: &mut Tracee, i: usize) -> Result<Vec<SigInfo>, TraceeError> {
    let mut out = Vec::new();
    let Some((at, _)) = tracee.stub_range() else { return Ok(out) };
    let tid = tracee.tid(i);
    if !has_pending(tid, "SigPnd") && (i > 0 || !has_pending(tid, "ShdPnd")) {
        return Ok(out);
    }
    let scratch = tracee.scratch();
    // The kernel's own limit on queued signals is lower (RLIMIT_SIGPENDING).
    while out.len() < 65_536 {
        tracee.write_mem(scratch, &[0; 16])?;
        let args = [at + stub::SIGSET, scratch + 512, scratch, 8, 0, 0];
        if tracee.syscall(i, libc::SYS_rt_sigtimedwait, args)? <= 0 {
            break;
        }
        let mut info = [0; SIGINFO_LEN];
        tracee.read_mem(scratch + 512, &mut info)?;
        if super::signal_number(&info) == libc::SIGCONT {
            tracee.forget_owed_stop();
        }
        out.push(info);
    }
    Ok(out)
}
