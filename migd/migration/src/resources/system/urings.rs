//! io_uring(7). The filter cannot see a ring's requests, and a job cannot come home while one is under way. So a guest may
//! have the rings of an event loop ([`linux::uring`]), and goes home before the kernel takes any other request.

use super::messages::Question;
use crate::syscalls::caller::array_at;
use crate::syscalls::{Outcome, Supervision, descriptors};
use checkpoint::inspect::limits::bounds_address_space;
use linux::fd::pidfd_getfd;
use linux::process_vm as memory;
use linux::seccomp::{self, Call};
use linux::uring::{ENTRIES, Layout, PARAMETERS, Uring, WITHOUT_ARRAY, polled};
use nix::errno::Errno;
use std::os::fd::{AsFd, BorrowedFd};

/// Decides about io_uring_setup(2) or io_uring_enter(2).
pub fn decide(shared: &Supervision, call: &Call, name: &str, guest: BorrowedFd<'_>) -> Outcome {
    let hooks = &shared.hooks;
    if call.nr == libc::SYS_io_uring_setup {
        return match Layout::here() {
            Ok(layout) if can_come_home(call) => {
                Outcome::native_if(hooks.ask(Question::MakesUring(layout)), 1, name)
            }
            Ok(layout) if wants_polled(call) => match hooks.ask(Question::MakesUring(layout)) {
                Ok(reply) if reply.result == 1 => {
                    give_stand_in(shared, call).map_or_else(Outcome::error, |()| Outcome::Answered)
                }
                Ok(_) => Outcome::Retreat(name.into()),
                Err(_) => Outcome::Again,
            },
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

fn wants_polled(setup: &Call) -> bool {
    setup.args[0] as u32 == polled::ENTRIES
        && array_at::<PARAMETERS>(setup, setup.args[1]).is_ok_and(|wanted| wanted[..] == polled::wanted())
        && !bounds_address_space(setup.tid)
}

fn give_stand_in(shared: &Supervision, setup: &Call) -> Result<(), Errno> {
    // The end of a ring interrupts the thread that has made it.
    let maker = std::thread::Builder::new().spawn(polled::stand_in).map_err(|_| Errno::ENOMEM)?;
    let (ring, told) = maker.join().map_err(|_| Errno::ENOMEM)??;
    let pinned = shared.pin(setup).ok_or(Errno::ENOENT)?;
    memory::write(setup.tid, setup.args[1], &told)?;
    seccomp::answer_with_file(shared.listener.as_fd(), setup.id, ring.as_fd(), true)?;
    pinned.has_ended();
    Ok(())
}

fn can_come_home(setup: &Call) -> bool {
    /// `struct io_uring_params`: sq_entries, cq_entries, flags.
    const FLAGS_AT: u64 = 8;
    let flags = || array_at(setup, setup.args[1].wrapping_add(FLAGS_AT)).map(u32::from_ne_bytes);
    setup.args[0] as u32 == ENTRIES
        && flags().is_ok_and(|flags| flags & !WITHOUT_ARRAY == 0)
        // A ring gets back its address by way of all the address space.
        && !bounds_address_space(setup.tid)
}
