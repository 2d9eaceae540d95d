//! Intercepts paths that lead to `/proc` and `/dev`, on which a host mounts file systems of its own.
//!
//! Nothing tells what a guest looks for in those. But each path leads there through a name in home's root, for which
//! the kernel asks every time. The host answers that itself, after a look at the path that the thread has named. If
//! only home has the answer to the call, the thread waits here until a freeze takes it there.

use super::RETREAT_AGAIN;
use crate::client::call::Call;
use crate::client::hold::{hold, release, tracer_of};
use crate::proto::fuse::ROOT_ID;
use crate::proto::{COVERED, Entry};
use linux::kernel;
use linux::path_call::PathCall;
use nix::errno::Errno;
use std::sync::OnceLock;
use std::time::{Duration, Instant};
use zerocopy::IntoBytes;

/// Interval at which a waiting thread is looked at.
const LOOK_EVERY: Duration = Duration::from_millis(1);
/// Longest wait of a thread that is traced and not interrupted. Its tracer may be waiting for this very call.
const TRACED_WAITS: Duration = Duration::from_secs(2);

/// Home's entries of the covered names.
#[derive(Default)]
pub struct MountPoints([OnceLock<Entry>; COVERED.len()]);

impl MountPoints {
    fn of(&self, call: &Call<'_>, name: &[u8]) -> Option<&OnceLock<Entry>> {
        Some(&self.0[COVERED.iter().position(|covered| call.header.nodeid == ROOT_ID && *covered == name)?])
    }

    /// Keeps home's entry for good, if the name is such a mount point. Old kernels unmount what covers a name if a thread is killed while it
    /// asks for the name (`fuse_dentry_revalidate`, mended in July 2023).
    pub fn keep(&self, call: &Call<'_>, name: &[u8], entry: Entry) -> bool {
        let mount_point = self.of(call, name).filter(|_| !matches!(kernel::version(), (6, 0 | 2..=4)));
        mount_point
            .inspect(|mount_point| _ = mount_point.set(entry).map(|()| call.view.cache.count(entry.node)))
            .is_some()
    }
}

/// Lets a thread cross such a mount point, or has it make its call again at home. `None`: the LOOKUP is of another name.
pub fn pass(call: &Call<'_>, name: &[u8]) -> Option<()> {
    let (view, tid) = (call.view, call.tid());
    let entry = view.threads.mount_points.of(call, name)?.get()?;
    let named = (call.may_wait && view.hooks.may_remember()).then(|| PathCall::of(tid)).flatten();
    let reason = named
        .filter(|named| view.hooks.may_concern_home(named))
        .and_then(|named| view.hooks.needs_home(tid, &named));
    if !reason.is_some_and(|reason| await_interrupt(call, &reason)) {
        view.cache.count(entry.node);
        call.answer_now(Ok(entry.out(0).as_bytes()));
        return Some(());
    }
    let is_held = hold(view, &call.waiter, false);
    // Any other error would unmount what covers the name. The thread's tracer has the call made again.
    call.answer_now(Err(Errno::ENOMEM));
    is_held.then(|| release(tid));
    Some(())
}

/// Asks for the way home, and waits until a freeze or a signal interrupts the thread. `false`: the thread has to go on here.
fn await_interrupt(call: &Call<'_>, reason: &str) -> bool {
    let (mut asked, mut untraced) = (None::<Instant>, Instant::now());
    loop {
        let is_traced = tracer_of(call.tid()) != Some(0);
        if !is_traced && asked.is_none_or(|asked| asked.elapsed() >= RETREAT_AGAIN) {
            call.view.hooks.retreat(reason);
            asked = Some(Instant::now());
        }
        if call.waiter.is_interrupted() {
            return true;
        }
        if !is_traced {
            untraced = Instant::now();
        }
        if call.view.home.is_given_up() || untraced.elapsed() > TRACED_WAITS {
            return false;
        }
        std::thread::sleep(LOOK_EVERY);
    }
}
