//! io_uring(7). The filter cannot see a ring's requests, and a job cannot come home while one is under way. So a guest may
//! have the rings of an event loop ([`linux::uring`]), and goes home before the kernel takes any other request.

use super::{Outcome, SupervisorHooks, descriptors, memory};
use crate::messages::session::Question;
use checkpoint::inspect::limits::bounds_address_space;
use linux::fd::pidfd_getfd;
use linux::seccomp::Call;
use linux::uring::{ENTRIES, Layout, Uring, WITHOUT_ARRAY};
use nix::errno::Errno;
use std::os::fd::{AsFd, BorrowedFd};

/// Decides about io_uring_setup(2) or io_uring_enter(2).
pub fn decide(call: &Call, name: &str, guest: BorrowedFd<'_>, hooks: &dyn SupervisorHooks) -> Outcome {
    if call.nr == libc::SYS_io_uring_setup {
        return match Layout::here() {
            Ok(layout) if can_come_home(call) => {
                Outcome::native_if(hooks.ask(Question::MakesUring(layout)), 1, name)
            }
            _ => Outcome::Retreat(name.into()),
        };
    }
    // A file of home's is no ring, and closing a copy of it may be a request that this process serves itself.
    if descriptors::concerns_home(call) {
        return Outcome::NATIVE;
    }
    match pidfd_getfd(guest, call.args[0] as i32).and_then(|ring| Uring::read(ring.as_fd())) {
        Ok(ring) if ring.stays_at_rest() => Outcome::NATIVE,
        Err(Errno::EBADF | Errno::EOPNOTSUPP) => Outcome::NATIVE,
        _ => Outcome::Retreat(name.into()),
    }
}

fn can_come_home(setup: &Call) -> bool {
    /// `struct io_uring_params`: sq_entries, cq_entries, flags.
    const FLAGS_AT: u64 = 8;
    let mut flags = [0; 4];
    setup.args[0] as u32 == ENTRIES
        && memory::read(setup.tid, setup.args[1].wrapping_add(FLAGS_AT), &mut flags).is_ok()
        && u32::from_ne_bytes(flags) & !WITHOUT_ARRAY == 0
        // A ring gets back its address by way of all the address space.
        && !bounds_address_space(setup.tid)
}
