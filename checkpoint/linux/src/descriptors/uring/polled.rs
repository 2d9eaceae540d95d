//! The second ring of libuv 1.45 to 1.48, from which a thread of the kernel takes requests for files (`IORING_SETUP_SQPOLL`).
//!
//! Julia and CMake have one, and never use it. No filter sees what that thread does, so a guest gets a *stand-in*: a plain ring
//! that says that its thread sleeps. A program that puts a request there calls io_uring_enter(2) to wake the thread.

use super::{ARRAY, Layout, Mapped, PARAMETERS, Parameters, REQUEST, TAIL, Uring, set_up_with};
use nix::errno::Errno;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

/// Number of requests that such a ring holds.
pub const ENTRIES: u32 = 64;
/// Offsets and lengths of its two mappings, bytes.
pub const PARTS: [(u64, usize); 2] =
    [(super::QUEUES.0, 4096), (super::REQUESTS.0, ENTRIES as usize * REQUEST)];
/// libuv's `flags`, `sq_thread_cpu` and `sq_thread_idle`, which follow the two sizes in `struct io_uring_params`.
const SETTINGS: [u32; 3] = [2, 0, 10];
/// The index of the flags in [`Layout::requests`], and `IORING_SQ_NEED_WAKEUP`.
const FLAGS: usize = 4;
const SLEEPS: u32 = 1;
/// Length of `struct io_uring_cqe`.
const RESULT: u32 = 16;
const SLEEPS_WITHIN: Duration = Duration::from_secs(5);

/// The `struct io_uring_params` with which libuv asks for the ring.
pub fn wanted() -> Vec<u8> {
    with_settings(Parameters::default())
}

fn with_settings(mut told: Parameters) -> Vec<u8> {
    told.settings[2..5].copy_from_slice(&SETTINGS);
    let words = [&told.settings[..], &told.requests, &told.unused, &told.results, &told.also_unused].concat();
    debug_assert_eq!(words.len() * 4, PARAMETERS);
    words.into_iter().flat_map(u32::to_ne_bytes).collect()
}

/// Makes a stand-in, and gives the `struct io_uring_params` that the kernel would have told of the real ring.
pub fn stand_in() -> Result<(OwnedFd, Vec<u8>), Errno> {
    let (ring, told) = set_up_with(ENTRIES)?;
    Mapped::of(ring.as_fd(), PARTS[0])?.write(told.requests[FLAGS], &SLEEPS.to_ne_bytes());
    Ok((ring, with_settings(told)))
}

impl Uring {
    /// Reads a ring of [`ENTRIES`] requests.
    pub fn read_polled(ring: BorrowedFd<'_>) -> Result<Uring, Errno> {
        let [queues, requests] = PARTS.map(|part| Mapped::of(ring, part)?.read());
        Ok(Uring { layout: Layout::here()?, queues: queues?, requests: requests? })
    }

    /// Whether this is such a ring, or its stand-in.
    pub fn is_polled(&self) -> bool {
        [self.queues.len(), self.requests.len()] == PARTS.map(|part| part.1)
    }

    /// Whether the ring says that its thread has to be woken.
    pub fn sleeps(&self) -> bool {
        self.word(self.layout.requests[FLAGS]) & SLEEPS != 0
    }

    /// Whether libuv has set the ring up, and has put no request there.
    pub fn is_unused(&self) -> bool {
        self.word(self.layout.requests[TAIL]) == 0
            && (0..ENTRIES).all(|index| self.word(self.polled_array().saturating_add(4 * index)) == index)
    }

    /// The array follows the results, of which this ring has fewer.
    fn polled_array(&self) -> u32 {
        self.layout.requests[ARRAY].saturating_sub(2 * (super::ENTRIES - ENTRIES) * RESULT)
    }

    /// Gives these contents to a new ring of [`ENTRIES`]. One without a thread becomes a stand-in.
    pub fn fill_polled(&self, ring: BorrowedFd<'_>, has_thread: bool) -> Result<(), Errno> {
        if Layout::here()? != self.layout || !self.is_polled() || self.why_not().is_some() {
            return Err(Errno::EINVAL);
        }
        let (mut queues, at) = (Mapped::of(ring, PARTS[0])?, self.layout.requests);
        if !has_thread {
            queues.write(at[FLAGS], &SLEEPS.to_ne_bytes());
        }
        // A request that waits must not be taken before the process runs again.
        let begun = Instant::now();
        while self.word(at[TAIL]) != 0 && !Uring::read_polled(ring)?.sleeps() {
            if begun.elapsed() > SLEEPS_WITHIN {
                return Err(Errno::EBUSY);
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        Mapped::of(ring, PARTS[1])?.write(0, &self.requests);
        queues.write(
            self.polled_array(),
            self.queues.get(self.polled_array() as usize..).ok_or(Errno::EINVAL)?,
        );
        queues.write(at[TAIL], &self.word(at[TAIL]).to_ne_bytes());
        Ok(())
    }
}
