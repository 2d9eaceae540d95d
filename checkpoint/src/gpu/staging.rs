//! The *staging area*: memory in a process into which the driver copies the process' GPU memory.
//!
//! Left alone, the driver maps that memory when the process already stands still, and unmaps it when the process gets its GPU back.
//! Instead, the area is mapped and populated while the process runs, and is handed to the driver in place of a new mapping. It also
//! outlasts the driver's use of it, so that it can be written to an image while the process runs again.
//!
//! The area has the same address in every process and at every checkpoint. It begins with a header that holds the process'
//! [`GpuImage`], by which a later command finds out what an earlier one has left.

use crate::image::gpu::GpuImage;
use crate::inspect::parallel;
use crate::ranges::{Ranges, without};
use crate::tracee::{SystemCall, Tracee, TraceeError};
use linux::mapping::PAGE;
use linux::process_vm;
use nix::errno::Errno;

/// The start of the header. This is far from where the kernel, CUDA, Go and AddressSanitizer place their mappings.
const HEADER: u64 = 0x3f00_0000_0000;
/// The size of a huge page. The header takes one, so that the body is aligned.
const HUGE_PAGE: u64 = 2 << 20;
/// The start of what the driver gets.
pub const BODY: u64 = HEADER + HUGE_PAGE;
/// The header begins with these bytes, which JSON follows up to the first zero.
const MAGIC: &[u8] = b"migckpt GPU staging area 1\n";
const MOST_JSON: usize = 64 << 10;
/// Smaller mappings of the driver are not worth replacing, bytes.
const SMALLEST: u64 = 16 << 20;

/// The staging area of one process.
#[derive(Debug)]
pub struct Staging {
    pid: i32,
    /// The thread that makes the system calls for the area: the driver's own, which the program does not notice.
    thread: i32,
    /// The length of the body, bytes.
    bytes: u64,
    /// How much of the body the driver has taken.
    taken: u64,
    /// The parts of that which the driver has not given back.
    in_use: Ranges,
}

impl Staging {
    /// The start and the end of an area with a body of this length.
    pub fn mapping(bytes: u64) -> (u64, u64) {
        (HEADER, BODY.saturating_add(bytes))
    }

    /// Maps an area of at least this length into a process that runs. It has no pages yet.
    pub fn create(pid: i32, thread: i32, bytes: u64) -> Result<Staging, TraceeError> {
        let staging = Staging::existing(pid, thread, bytes.next_multiple_of(HUGE_PAGE), 0);
        let length = HUGE_PAGE + staging.bytes;
        let prot = (libc::PROT_READ | libc::PROT_WRITE) as u64;
        let flags = (libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_FIXED_NOREPLACE) as u64;
        let mut held = Tracee::hold_one(pid, thread)?;
        let mapped = held.call_without_stub(libc::SYS_mmap, [HEADER, length, prot, flags, u64::MAX, 0])?;
        if mapped != HEADER as i64 {
            let (operation, errno) = ("mapping memory for its GPU memory", Errno::from_raw(-mapped as i32));
            return Err(TraceeError::Inside { operation, tid: thread, errno });
        }
        // A fork would make the driver copy each page that it pins. A kernel without huge pages refuses the second advice.
        for advice in [libc::MADV_DONTFORK, libc::MADV_HUGEPAGE] {
            held.call_without_stub(libc::SYS_madvise, [HEADER, length, advice as u64, 0, 0, 0])?;
        }
        held.thaw().map(|()| staging)
    }

    /// An area that a process has already, of which the driver uses the first `taken` bytes.
    pub fn existing(pid: i32, thread: i32, bytes: u64, taken: u64) -> Staging {
        Staging {
            pid,
            thread,
            bytes,
            taken,
            in_use: [(BODY, BODY.saturating_add(taken))].into_iter().collect(),
        }
    }

    /// The record in the header of a process' area. `None`: it has no area.
    pub fn read_header(pid: i32) -> Option<GpuImage> {
        let mut header = vec![0; MOST_JSON];
        process_vm::read(pid, HEADER, &mut header[..MAGIC.len()])
            .ok()
            .filter(|()| header.starts_with(MAGIC))?;
        process_vm::read(pid, HEADER + MAGIC.len() as u64, &mut header).ok()?;
        serde_json::from_slice(header.split(|byte| *byte == 0).next()?).ok()
    }

    pub fn write_header(&self, image: &GpuImage) -> Result<(), TraceeError> {
        let json = serde_json::to_vec(image).expect("the record has only numbers and strings");
        self.write(HEADER, &[MAGIC, &json, &[0]].concat())
    }

    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    pub fn taken(&self) -> u64 {
        self.taken
    }

    /// Fills the area with zeros after the last range that the driver still uses. This also makes those pages resident.
    pub fn clear(&mut self) -> Result<(), TraceeError> {
        self.taken = self.in_use.iter().last().map_or(0, |(_, end)| (end - BODY).next_multiple_of(HUGE_PAGE));
        let zeros = vec![0; HUGE_PAGE as usize];
        let pages = Vec::from_iter((BODY + self.taken..BODY + self.bytes).step_by(zeros.len()));
        parallel::over(&pages, |page| self.write(page, &zeros)).into_iter().collect()
    }

    /// Writes into the area.
    pub fn write(&self, addr: u64, bytes: &[u8]) -> Result<(), TraceeError> {
        process_vm::write(self.pid, addr, bytes)
            .map_err(|errno| TraceeError::kernel("staging GPU memory", self.pid, errno))
    }

    /// The call that the driver makes in place of this one, if this one maps or unmaps the copy of the GPU's memory.
    pub fn intercept(&mut self, (number, arguments): SystemCall, may_take: bool) -> Option<SystemCall> {
        const OPTIONAL: u64 = (libc::MAP_POPULATE | libc::MAP_NORESERVE) as u64;
        let [addr, length, prot, flags, ..] = arguments;
        let length = length.checked_next_multiple_of(PAGE)?;
        let is_plain_memory = addr == 0
            && prot == (libc::PROT_READ | libc::PROT_WRITE) as u64
            && flags & !OPTIONAL == (libc::MAP_PRIVATE | libc::MAP_ANONYMOUS) as u64;
        match number {
            libc::SYS_mmap
                if may_take && is_plain_memory && (SMALLEST..=self.bytes - self.taken).contains(&length) =>
            {
                let start = BODY + self.taken;
                self.taken += length;
                self.in_use.add(start, start + length);
                // A remapping to the same length changes nothing, and returns the address.
                Some((libc::SYS_mremap, [start, length, length, 0, 0, 0]))
            }
            libc::SYS_munmap if addr >= BODY && addr.saturating_add(length) <= BODY + self.taken => {
                self.in_use.remove(addr, addr + length);
                // Advice for no bytes changes nothing, and returns 0.
                Some((libc::SYS_madvise, [addr, 0, libc::MADV_NORMAL as u64, 0, 0, 0]))
            }
            _ => None,
        }
    }

    /// Unmaps the area from a process that is not frozen, except for what the driver still uses.
    pub fn remove(&self) -> Result<(), TraceeError> {
        let mut held = Tracee::hold_one(self.pid, self.thread)?;
        for (start, end) in without(Staging::mapping(self.bytes), &Vec::from_iter(self.in_use.iter())) {
            held.call_without_stub(libc::SYS_munmap, [start, end - start, 0, 0, 0, 0])?;
        }
        held.thaw()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn map(length: u64, flags: libc::c_int) -> SystemCall {
        (libc::SYS_mmap, [0, length, 3, (flags | libc::MAP_ANONYMOUS) as u64, u64::MAX, 0])
    }

    #[test]
    fn the_driver_gets_consecutive_parts_while_they_fit() {
        let mut staging = Staging::existing(0, 0, 100 * MIB, 0);
        let mut start_of =
            |call, may_take| staging.intercept(call, may_take).map(|(_, arguments)| arguments[0]);
        assert_eq!(start_of(map(40 * MIB, libc::MAP_PRIVATE), false), None);
        assert_eq!(start_of(map(40 * MIB, libc::MAP_SHARED), true), None);
        assert_eq!(start_of(map(40 * MIB, libc::MAP_PRIVATE | libc::MAP_STACK), true), None);
        assert_eq!(start_of(map(MIB, libc::MAP_PRIVATE), true), None);
        assert_eq!(start_of(map(40 * MIB - 1, libc::MAP_PRIVATE | libc::MAP_POPULATE), true), Some(BODY));
        assert_eq!(start_of(map(61 * MIB, libc::MAP_PRIVATE), true), None);
        assert_eq!(start_of(map(60 * MIB, libc::MAP_PRIVATE), true), Some(BODY + 40 * MIB));
    }

    #[test]
    fn only_what_the_driver_unmaps_of_the_area_is_free_again() {
        let mut staging = Staging::existing(0, 0, 100 * MIB, 60 * MIB);
        let unmap = |addr, length| (libc::SYS_munmap, [addr, length, 0, 0, 0, 0]);
        assert_eq!(staging.intercept(unmap(0x7f00_0000_0000, 40 * MIB), false), None);
        assert!(staging.intercept(unmap(BODY, 40 * MIB), false).is_some());
        assert_eq!(Vec::from_iter(staging.in_use.iter()), [(BODY + 40 * MIB, BODY + 60 * MIB)]);
    }
}
