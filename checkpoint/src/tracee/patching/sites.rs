//! The pages of code into which calls of a process are led.
//!
//! The code stays in the process for good, as a signal's handler may have to return into it.

use crate::image::{Backing, Vma};
use crate::tracee::{Tracee, TraceeError};
use linux::mapping::PAGE;
use std::ops::Range;

/// Greatest distance between a site and its page.
pub const REACH: u64 = 1 << 30;
pub const ZEROS: i32 = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
/// Lowest address for a mapping (`vm.mmap_min_addr`).
const LOWEST: u64 = 0x1_0000;

pub fn is_code(vma: &Vma) -> bool {
    vma.prot == (libc::PROT_READ | libc::PROT_EXEC) as u32
}

/// Whether these bytes are code of a file. A program that makes its own code may move it.
pub fn is_fixed(vmas: &[Vma], bytes: Range<u64>) -> bool {
    let is_of_a_file = |vma: &Vma| matches!(vma.backing, Backing::File(_)) && !vma.shared && is_code(vma);
    vmas.iter().any(|vma| vma.start <= bytes.start && bytes.end <= vma.end && is_of_a_file(vma))
}

/// The addresses of the pages that begin with `magic`, and have data of this length and these rights behind them.
pub fn pages(tracee: &Tracee, vmas: &[Vma], magic: &[u8; 16], (len, prot): (u64, i32)) -> Vec<u64> {
    let of_pair = |pair: &[Vma]| {
        let [code, data] = pair else { return None };
        let is_place = data.start == code.end && data.end - data.start >= len && data.prot == prot as u32;
        let (page, mut first) = (code.end - PAGE, [0; 16]);
        let is_ours = is_place && code.backing == Backing::Anon && is_code(code);
        (is_ours && tracee.read_mem(page, &mut first).is_ok() && first == *magic).then_some(page)
    };
    vmas.windows(2).filter_map(of_pair).collect()
}

/// Maps an empty page for code near a site, with zeros of this length and these rights behind it. `None`: there is no room.
pub fn add_page(
    tracee: &mut Tracee,
    vmas: &[Vma],
    site: u64,
    (len, prot): (u64, i32),
) -> Result<Option<u64>, TraceeError> {
    let Some(at) = room_below(site, PAGE + len, vmas) else { return Ok(None) };
    map(tracee, (at, PAGE + len), prot, ZEROS | libc::MAP_FIXED_NOREPLACE, -1)?;
    map(tracee, (at, PAGE), libc::PROT_READ | libc::PROT_EXEC, ZEROS | libc::MAP_FIXED, -1).map(Some)
}

/// The place for so many bytes at the upper end of the nearest gap below a site. Nothing grows there: a heap begins at the lower
/// end of its gap, and the stack lies above all code.
fn room_below(site: u64, len: u64, vmas: &[Vma]) -> Option<u64> {
    let ends = std::iter::once(LOWEST).chain(vmas.iter().map(|vma| vma.end));
    let gaps = ends.zip(vmas).filter(|(_, above)| above.start <= site);
    let places = gaps.filter_map(|(end, above)| above.start.checked_sub(len).filter(|&at| at >= end));
    places.last().filter(|at| site - at < REACH)
}

pub fn map(
    tracee: &mut Tracee,
    (at, len): (u64, u64),
    prot: i32,
    flags: i32,
    fd: i32,
) -> Result<u64, TraceeError> {
    let arguments = [at, len, prot as u64, flags as u64, fd as u64, 0];
    tracee.must(0, "mapping memory for stat(2)", libc::SYS_mmap, arguments).map(|at| at as u64)
}

/// Whether a process has mapped a memfd with this name.
pub fn has_mapped(pid: i32, name: &std::ffi::CStr) -> bool {
    linux::proc::read(pid, "maps").is_ok_and(|maps| memchr::memmem::find(&maps, name.to_bytes()).is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_code_goes_into_the_nearest_gap_below_its_site() {
        const LEN: u64 = 2 << 20;
        let vmas = linux::proc::maps::parse(
            b"400000-500000 r-xp 0 08:01 7 /a\n900000-a00000 rw-p 0 00:00 0 [heap]\n\
              7f0000000000-7f0000100000 r--p 0 08:01 8 /b\n7f0000101000-7f0000200000 r-xp 0 08:01 9 /c\n\
              7f0000200000-7f0080000000 rw-p 0 00:00 0 \n7f0080000000-7f0080100000 r-xp 0 08:01 10 /d\n",
        );
        assert_eq!(room_below(0x40_1000, LEN, &vmas), Some(0x40_0000 - LEN));
        assert_eq!(room_below(0x7f00_0010_2000, LEN, &vmas), Some(0x7f00_0000_0000 - LEN));
        assert_eq!(room_below(0x7f00_8000_1000, LEN, &vmas), None);
    }
}
