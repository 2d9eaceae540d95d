//! The decisions that a view leaves to the owner of its guests.

use super::HostView;
use super::hold;
use super::pending::Waiter;
use crate::proto::ToHome;
use linux::path_call::PathCall;
use nix::errno::Errno;
use std::sync::Arc;

/// Decisions about a guest's file system that are left to the guest's owner.
pub trait HostHooks: Send + Sync {
    /// Called when a signal (or a tracer's interrupt) is pending for the thread `tid`, as numbered in the mounter's PID
    /// namespace, whose request on a pipe, a terminal or a FIFO waits at home. Call [`InterruptReply::interrupted`]
    /// when the thread may come out: home then ends the wait, and the call returns `EINTR` (or the bytes that did
    /// arrive). The kernel asks once for each request.
    fn interrupted(&self, _tid: i32, reply: InterruptReply) {
        reply.interrupted();
    }

    /// The process group at home of a thread that reads or writes a stream. `None`: that of the deputies.
    fn group_at_home(&self, _tid: i32) -> Option<i32> {
        None
    }

    /// True once the guests run; only then may cached replies be served. While they are built, home leads their tasks to places
    /// that may have no name.
    fn may_remember(&self) -> bool {
        true
    }

    /// Whether the thread `tid`, which waits in a stat(2) or on its way to `/proc` or `/dev`, may be traced until the call has ended, so that
    /// it gets home's numbers.
    fn may_hold(&self, _tid: i32) -> Hold {
        Hold::No
    }

    /// Whether this node may have the wrong answer to a call whose path leads to `/proc` or `/dev`. Must not wait.
    fn may_concern_home(&self, _call: &PathCall) -> bool {
        false
    }

    /// The reason why the thread `tid` has to make such a call at home, if it has to. May use home's files.
    fn needs_home(&self, _tid: i32, _call: &PathCall) -> Option<String> {
        None
    }

    /// Asks for the way home. A thread waits meanwhile, and this is called again every few seconds.
    fn retreat(&self, _reason: &str) {}

    /// Whether home may still hold a lock or an address that guests have given up by a close, of which the kernel tells nothing.
    fn has_untold_closes(&self) -> bool {
        false
    }

    /// Whether home may still hold a POSIX lock that a running guest has given up by a close.
    fn has_untold_unlocks(&self) -> bool {
        false
    }

    /// Has home give these up, and waits for that, but not for long.
    fn tell_closes(&self) {}

    /// Sends home what the guests have written to sockets. A request follows by which others can hear from them.
    fn send_written(&self) {}

    /// Called before a write of the thread `tid` goes home that has nothing but this number, as a PID file has.
    fn writes_number(&self, _tid: i32, _number: i32) {}

    /// Called when the thread `tid` has made one of many calls of stat(2) that [`HostView::stat_cache`] could have answered. The
    /// calls end at the address `behind`.
    fn wants_stat_cache(&self, _tid: i32, _behind: u64) {}
}

/// Answer of [`HostHooks::may_hold`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hold {
    /// The thread is a guest's, and may be traced.
    Yes,
    /// The thread's process is being frozen. The question is asked again until the thread is traced by others, or may
    /// be held.
    Later,
    /// The thread is not a guest's.
    No,
}

/// Hooks without special care: an interrupted thread comes out at once.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoHooks;

impl HostHooks for NoHooks {}

/// Permission for one thread to come out of its wait. If it is dropped, the thread goes on waiting.
#[must_use = "the thread waits until interrupted() is called"]
pub struct InterruptReply {
    pub(super) view: Arc<HostView>,
    pub(super) waiter: Arc<Waiter>,
    /// The request waits at home. Otherwise home has given it up already.
    pub(super) is_at_home: bool,
}

impl InterruptReply {
    /// Whether the thread still waits for this request.
    pub fn is_awaited(&self) -> bool {
        !self.waiter.is_answered()
    }

    /// Makes the thread stop at the end of its call, traced by the caller. `false`: a freeze stops it there, or nobody can.
    pub fn hold(&self) -> bool {
        hold::hold(&self.view, &self.waiter, false)
    }

    /// Lets the thread out. If its request has been answered meanwhile, nothing happens.
    pub fn interrupted(self) {
        match self.is_at_home {
            // If home is lost, all waits end.
            true => _ = self.view.home.tell(&ToHome::Interrupt(self.waiter.header.unique)),
            false => self.waiter.fail(Errno::EINTR),
        }
    }
}
