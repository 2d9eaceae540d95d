//! Has a guest's closes reach home before its later requests.
//!
//! A program closes a file and says so, and another one at once locks or runs the file. But the kernel tells of a close in the
//! background, and another reader of `/dev/fuse` may be quicker with the next request. The kernel numbers its requests in their
//! order. So a request by which others can hear from the guest waits until all earlier ones have been read, and the closes among them sent.

use super::HostView;
use super::call::Call;
use super::page_writes::BESIDE_OTHERS;
use crate::proto::fuse::{IoctlIn, TransferIn, op};
use crate::proto::semaphore;
use linux::fuse_device::HANDLE_OF;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::statfs::statfs;
use parking_lot::{Condvar, Mutex};
use std::collections::BTreeSet;
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// The difference between the numbers of two requests (`FUSE_REQ_ID_STEP`).
const STEP: u64 = 2;
/// Longest wait for an earlier request. One whose thread was killed before it was read never comes.
const COMES_WITHIN: Duration = Duration::from_millis(50);
/// Each wait in vain has to be made up for by so many requests in order, and there may be so many in a row. Otherwise a kernel that
/// numbers its requests in another way would slow all work down.
const PRICE_OF_A_GAP: u32 = 200;
const MOST_GAPS: u32 = 8;
/// Most requests that are noted behind a missing one.
const MOST_AHEAD: usize = 1024;

#[derive(Default)]
struct State {
    /// No request up to this number is a close that has yet to be sent.
    through: u64,
    /// Later requests of which that is known.
    ahead: BTreeSet<u64>,
    debt: u32,
    waiters: u32,
}

impl State {
    /// Gives up the missing requests up to this number, and goes on as far as no other one is missing.
    fn go_on_from(&mut self, number: u64) {
        self.through = self.through.max(number);
        while let Some(&next) = self.ahead.first().filter(|next| **next <= self.through + STEP) {
            self.ahead.pop_first();
            self.through = self.through.max(next);
        }
    }
}

/// The order of the kernel's requests.
#[derive(Default)]
pub struct Order {
    state: Mutex<State>,
    changed: Condvar,
    /// The highest number that has been read.
    newest: AtomicU64,
}

impl Order {
    /// Notes that no later request has to wait for this one.
    pub fn pass(&self, number: u64) {
        let mut state = self.state.lock();
        if number <= state.through {
            return;
        }
        if number == state.through + STEP || state.ahead.len() >= MOST_AHEAD {
            state.debt = state.debt.saturating_sub(1);
            state.go_on_from(number);
            if state.waiters > 0 {
                self.changed.notify_all();
            }
        } else {
            state.ahead.insert(number);
        }
    }

    /// Waits until all requests before this one have passed.
    fn await_earlier(&self, number: u64, limit: Duration) {
        let (mut state, last) = (self.state.lock(), number.saturating_sub(STEP));
        if state.through < last && state.debt < MOST_GAPS * PRICE_OF_A_GAP {
            state.waiters += 1;
            self.changed.wait_while_for(&mut state, |state| state.through < last, limit);
            state.waiters -= 1;
            if state.through < last {
                tracing::debug!(
                    number = state.through + STEP,
                    "a request of the kernel's has not come in time"
                );
                state.debt += PRICE_OF_A_GAP;
                self.changed.notify_all();
            }
        }
        state.go_on_from(last);
    }
}

/// Has a request wait for the closes that it must not overtake.
pub fn await_turn(call: &Call<'_>) {
    let Call { view, header, request, .. } = call;
    view.order.newest.fetch_max(header.unique, Ordering::SeqCst);
    let writes_pages =
        header.opcode == op::WRITE && request.arguments().is_ok_and(|it: TransferIn| it.is_write_back());
    if writes_pages {
        view.page_writes.asked(header.unique);
    }
    let is_close = matches!(header.opcode, op::RELEASE | op::RELEASEDIR);
    if !is_close {
        view.order.pass(header.unique);
    }
    let is_observable = match header.opcode {
        op::WRITE | op::RELEASE => call.file().is_some_and(|file| file.is_stream()),
        op::READ => semaphore::handle_of_node(header.nodeid).is_some(),
        _ => !call.waiter.changed_names.is_empty(),
    };
    // The supervisor asks for a file's handle before it has home lock the file, or send through it.
    let asks_for_handle =
        header.opcode == op::IOCTL && request.arguments().is_ok_and(|it: IoctlIn| it.cmd == HANDLE_OF);
    if is_observable || asks_for_handle || matches!(header.opcode, op::WRITE | op::SETATTR) {
        await_earlier_closes(call);
        if !writes_pages && call.may_wait && view.page_writes.are_unsettled() {
            // That wait would otherwise wait for this close.
            view.order.pass(header.unique);
            view.await_pages(BESIDE_OTHERS);
        }
    }
    if is_observable && call.may_wait {
        view.hooks.send_written();
    }
    // A close may end a flock(2) for which others wait. It may also be that of a killed guest, whose locks have to stay if it starts
    // again from a checkpoint.
    let has_untold = match header.opcode {
        op::RELEASE => call.may_wait && view.hooks.has_untold_unlocks(),
        _ => is_observable && view.hooks.has_untold_closes(),
    };
    if has_untold {
        view.hooks.tell_closes();
    }
}

/// Waits until the closes before a request have been sent, but not for long.
pub fn await_earlier_closes(call: &Call<'_>) {
    call.view.order.await_earlier(call.header.unique, COMES_WITHIN);
}

impl HostView {
    /// Waits until the closes that the kernel has told of have been sent, but not for long. To be called before a message that is no request.
    pub fn send_closes(&self) {
        self.await_requests();
        if self.page_writes.are_unsettled() {
            self.await_pages(BESIDE_OTHERS);
        }
    }

    /// Like [`HostView::send_closes`], also for a close that a reader has taken and not noted yet. The number of a later request
    /// shows that gap, which costs a round trip.
    pub fn send_all_closes(&self) {
        if let Some(root) = self.tree.root() {
            let _ = linux::private_fds::ask(|| statfs(root).map(drop));
        }
        self.send_closes();
    }

    /// Waits until the kernel's requests so far have been read, and the closes among them sent. `false`: some are left after a moment.
    pub(super) fn await_requests(&self) -> bool {
        let (Some(device), begun) = (self.device.file(), Instant::now()) else { return true };
        let has_requests = || {
            let mut asked = [PollFd::new(device.as_fd(), PollFlags::POLLIN)];
            poll(&mut asked, PollTimeout::ZERO).is_ok() && asked[0].revents() == Some(PollFlags::POLLIN)
        };
        while has_requests() && begun.elapsed() < COMES_WITHIN {
            std::thread::sleep(Duration::from_micros(20));
        }
        let are_read = begun.elapsed() < COMES_WITHIN;
        self.order.await_earlier(self.order.newest.load(Ordering::SeqCst) + STEP, COMES_WITHIN);
        are_read
    }

    /// Waits until home has made the closes that were sent so far, but not for long.
    pub fn await_closes(&self) {
        const LONGEST: Duration = Duration::from_secs(1);
        let begun = Instant::now();
        while self.home.serves(op::RELEASE) && begun.elapsed() < LONGEST {
            std::thread::sleep(Duration::from_micros(100));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FOR_EVER: Duration = Duration::from_hours(1);

    #[test]
    fn a_word_waits_for_a_close_that_another_reader_has() {
        let order = Order::default();
        [2, 8, 6].into_iter().for_each(|number| order.pass(number));
        std::thread::scope(|scope| {
            scope.spawn(|| order.await_earlier(8, FOR_EVER));
            while order.state.lock().waiters == 0 {
                std::thread::yield_now();
            }
            order.pass(4);
        });
        let state = order.state.lock();
        assert_eq!((state.through, state.ahead.len(), state.debt), (8, 0, 0));
    }

    #[test]
    fn numbers_that_never_come_cost_only_a_few_waits() {
        let order = Order::default();
        for gap in 1..100 {
            order.pass(10 * gap);
            order.await_earlier(10 * gap, if gap <= MOST_GAPS.into() { Duration::ZERO } else { FOR_EVER });
            assert_eq!(order.state.lock().through, 10 * gap);
        }
    }
}
