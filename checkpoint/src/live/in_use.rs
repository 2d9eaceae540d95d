//! Finds the pages of mapped files that a process uses. The source does not send them, as the target has the files.
//! The target reads them ahead, or the process would wait for each of them.

use super::mapping_kind::{Kind, kind};
use crate::image::{Backing, Vma};
use linux::fd::pidfd_open;
use linux::pagemap_scan::{IS_FILE, Scanner};
use linux::proc::{self, maps};
use linux::read_ahead::will_need;
use std::io;
use std::os::fd::AsFd;

/// Two ranges with a smaller gap than this between them are read as one, bytes. The kernel maps 16 pages at a page
/// fault.
const NEAR: u64 = 64 << 10;
/// Length of one request to read ahead, bytes. Of a longer range the kernel reads no more than its read-ahead
/// (`force_page_cache_ra` in mm/readahead.c), which nobody sets lower than this.
const PIECE: u64 = 128 << 10;

/// Address ranges where a process uses pages of mapped files, in rising order.
pub fn files_in_use(pid: i32) -> io::Result<Vec<(u64, u64)>> {
    let maps = proc::read(pid, "maps")?;
    let is_read = |vma: &Vma| matches!(vma.backing, Backing::File(_)) && kind(vma, false) == Kind::Own;
    let mut scanner = Scanner::open(pid)?;
    let mut ranges: Vec<(u64, u64)> = Vec::new();
    for vma in maps::parse(&maps).iter().filter(|vma| is_read(vma)) {
        for region in scanner.occupied(vma.start, vma.end, true)? {
            match ranges.last_mut() {
                _ if region.categories & IS_FILE == 0 => {}
                Some(last) if last.1 >= vma.start && region.start - last.1 < NEAR => last.1 = region.end,
                _ => ranges.push((region.start, region.end)),
            }
        }
    }
    Ok(ranges)
}

/// Begins to read these ranges of a process' mapped files. Pages that cannot be read ahead are read when the process
/// needs them.
pub fn read_ahead(pid: i32, ranges: &[(u64, u64)]) {
    let Ok(process) = pidfd_open(pid) else { return };
    for &(start, end) in ranges {
        let mut pieces = (start..end).step_by(PIECE as usize);
        let told =
            pieces.try_for_each(|at| will_need(process.as_fd(), at, end.min(at.saturating_add(PIECE))));
        if let Err(error) = told {
            tracing::debug!(pid, %error, "mapped files are not read ahead at {start:#x}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_program_is_in_use() {
        let pid = std::process::id() as i32;
        let ranges = files_in_use(pid).expect("it lives");
        let here = this_program_is_in_use as *const () as u64;
        assert!(ranges.iter().any(|&(start, end)| (start..end).contains(&here)));
        assert!(ranges.array_windows().all(|[one, next]| one.1 <= next.0));
        read_ahead(pid, &ranges);
        assert!(files_in_use(i32::MAX).is_err());
    }
}
