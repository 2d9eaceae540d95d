//! Gives a frozen process a board of attributes ([`linux::stat_board`]), and takes it away again.
//!
//! The code stays in the process for good, as a signal's handler may have to return into it. Where the board was, the
//! process has zeros, which lead each call straight to the kernel. So an image needs to know nothing of boards.

use super::{Tracee, TraceeError, fds};
use crate::image::{Backing, Vma};
use linux::proc::maps;
use linux::stat_board::code::{self, MAGIC, SITE_LEN, Site};
use linux::stat_board::{self, Board};
use std::os::fd::AsFd;

const PAGE: u64 = code::PAGE as u64;
const BOARD_LEN: u64 = stat_board::LEN as u64;
/// Lowest address for a mapping (`vm.mmap_min_addr`).
const LOWEST: u64 = 0x1_0000;
/// Greatest distance between a site and its page.
const REACH: u64 = 1 << 30;
const ZEROS: i32 = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;

/// Has the calls that the process makes just before the address `behind` ask the board first. `false`: the code there is not
/// fit for that. The process needs a stub.
pub fn give(tracee: &mut Tracee, behind: u64, board: &Board) -> Result<bool, TraceeError> {
    let vmas = maps::parse(&tracee.maps_as_told()?);
    let site = behind.saturating_sub(SITE_LEN as u64);
    // A program that makes its own code may move it.
    let is_of_a_file = |vma: &Vma| matches!(vma.backing, Backing::File(_)) && !vma.shared && is_code(vma);
    if !vmas.iter().any(|vma| vma.start < site && behind <= vma.end && is_of_a_file(vma)) {
        return Ok(false);
    }
    let mut bytes = [0; 1 + SITE_LEN];
    tracee.read_mem(site - 1, &mut bytes)?;
    let pages = pages(tracee, &vmas);
    let page = match Site::read(site, bytes) {
        Some(Site::Led(page)) => pages.contains(&page).then_some(page),
        Some(Site::Plain(mov)) => {
            let near = pages.into_iter().find(|page| page.abs_diff(site) < REACH);
            lead(tracee, (site, mov), near, &vmas)?
        }
        None => None,
    };
    let Some(page) = page else { return Ok(false) };
    let fd = fds::pass_one(tracee, board.as_fd())?;
    let mapped =
        map(tracee, (page + PAGE, BOARD_LEN), libc::PROT_READ, libc::MAP_SHARED | libc::MAP_FIXED, fd);
    tracee.syscall(0, libc::SYS_close, [fd as u64, 0, 0, 0, 0, 0])?;
    mapped.map(|()| true)
}

/// Whether a process has a board.
pub fn has(pid: i32) -> bool {
    let name = stat_board::NAME.to_bytes();
    linux::proc::read(pid, "maps").is_ok_and(|maps| memchr::memmem::find(&maps, name).is_some())
}

/// Puts zeros in the place of the process' boards. The process needs a stub.
pub fn take(tracee: &mut Tracee) -> Result<(), TraceeError> {
    for page in pages(tracee, &maps::parse(&tracee.maps_as_told()?)) {
        map(tracee, (page + PAGE, BOARD_LEN), libc::PROT_READ, ZEROS | libc::MAP_FIXED, -1)?;
    }
    Ok(())
}

fn is_code(vma: &Vma) -> bool {
    vma.prot == (libc::PROT_READ | libc::PROT_EXEC) as u32
}

/// The addresses of the pages with the code, each of which has a board or its place behind it.
fn pages(tracee: &Tracee, vmas: &[Vma]) -> Vec<u64> {
    let of_pair = |pair: &[Vma]| {
        let [code, board] = pair else { return None };
        let is_place = board.start == code.end
            && board.end - board.start >= BOARD_LEN
            && board.prot == libc::PROT_READ as u32;
        let (page, mut magic) = (code.end - PAGE, [0; MAGIC.len()]);
        let is_ours = is_place && code.backing == Backing::Anon && is_code(code);
        (is_ours && tracee.read_mem(page, &mut magic).is_ok() && magic == *MAGIC).then_some(page)
    };
    vmas.windows(2).filter_map(of_pair).collect()
}

/// Leads a site into the page `near`, or into a new one. Returns the page.
fn lead(
    tracee: &mut Tracee,
    (site, mov): (u64, [u8; 5]),
    near: Option<u64>,
    vmas: &[Vma],
) -> Result<Option<u64>, TraceeError> {
    let Some(at) = near.or_else(|| room_below(site, vmas)) else { return Ok(None) };
    let mut page = code::new_page();
    if near.is_some() {
        tracee.read_mem(at, &mut page)?;
    } else {
        map(tracee, (at, PAGE + BOARD_LEN), libc::PROT_READ, ZEROS | libc::MAP_FIXED_NOREPLACE, -1)?;
        map(tracee, (at, PAGE), libc::PROT_READ | libc::PROT_EXEC, ZEROS | libc::MAP_FIXED, -1)?;
    }
    let Some(jump) = code::add_entry(&mut page, at, site, mov) else { return Ok(None) };
    tracee.write_mem(at, &page)?;
    // One instruction replaces one, so no thread stands inside it.
    tracee.write_mem(site, &jump).map(|()| Some(at))
}

/// The place for a page and a board at the upper end of the nearest gap below a site. Nothing grows there: a heap begins at
/// the lower end of its gap, and the stack lies above all code.
fn room_below(site: u64, vmas: &[Vma]) -> Option<u64> {
    let ends = std::iter::once(LOWEST).chain(vmas.iter().map(|vma| vma.end));
    let gaps = ends.zip(vmas).filter(|(_, above)| above.start <= site);
    let places =
        gaps.filter_map(|(end, above)| above.start.checked_sub(PAGE + BOARD_LEN).filter(|&at| at >= end));
    places.last().filter(|at| site - at < REACH)
}

fn map(
    tracee: &mut Tracee,
    (at, len): (u64, u64),
    prot: i32,
    flags: i32,
    fd: i32,
) -> Result<(), TraceeError> {
    let arguments = [at, len, prot as u64, flags as u64, fd as u64, 0];
    tracee.must(0, "mapping a board of attributes", libc::SYS_mmap, arguments).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_code_goes_into_the_nearest_gap_below_its_site() {
        let vmas = maps::parse(
            b"400000-500000 r-xp 0 08:01 7 /a\n900000-a00000 rw-p 0 00:00 0 [heap]\n\
              7f0000000000-7f0000100000 r--p 0 08:01 8 /b\n7f0000101000-7f0000200000 r-xp 0 08:01 9 /c\n\
              7f0000200000-7f0080000000 rw-p 0 00:00 0 \n7f0080000000-7f0080100000 r-xp 0 08:01 10 /d\n",
        );
        let below = |end: u64| Some(end - PAGE - BOARD_LEN);
        assert_eq!(room_below(0x40_1000, &vmas), below(0x40_0000));
        assert_eq!(room_below(0x7f00_0010_2000, &vmas), below(0x7f00_0000_0000));
        assert_eq!(room_below(0x7f00_8000_1000, &vmas), None);
    }
}
