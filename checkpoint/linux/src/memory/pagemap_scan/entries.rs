//! Reads the entries of `/proc/PID/pagemap`, one for each page (Documentation/admin-guide/mm/pagemap.rst), on kernels
//! without [`PAGEMAP_SCAN`](super::super::pagemap_scan).

use super::{IS_FILE, IS_PRESENT, IS_SWAPPED, Region};
use crate::mapping::PAGE;
use nix::errno::Errno;
use std::fs::File;
use std::os::unix::fs::FileExt;

/// The mappings in a text of `smaps` that have pages in memory or in swap: starts and ends.
pub(crate) fn populated(smaps: &str) -> Vec<(u64, u64)> {
    let range = |line: &str| {
        let (start, end) = line.split(' ').next()?.split_once('-')?;
        Some((u64::from_str_radix(start, 16).ok()?, u64::from_str_radix(end, 16).ok()?))
    };
    let (mut out, mut current): (Vec<(u64, u64)>, _) = (Vec::new(), None);
    for line in smaps.lines() {
        let has_some = ["Rss:", "Swap:"]
            .iter()
            .filter_map(|key| line.strip_prefix(key))
            .any(|rest| rest.trim() != "0 kB");
        if has_some {
            out.extend(current.take());
        } else if let Some(found) = range(line) {
            current = Some(found);
        }
    }
    out
}

/// Regions of pages with equal categories. `categories` classifies one entry, given the address of its page.
pub(crate) fn regions(
    pagemap: &File,
    start: u64,
    end: u64,
    mut categories: impl FnMut(u64, u64) -> u64,
) -> Result<Vec<Region>, Errno> {
    let mut out: Vec<Region> = Vec::new();
    let mut words = vec![0u8; 8 * 4096];
    let mut at = start;
    while at < end {
        let pages = ((end - at) / PAGE).clamp(1, 4096);
        let bytes = &mut words[..pages as usize * 8];
        pagemap
            .read_exact_at(bytes, at / PAGE * 8)
            .map_err(|error| error.raw_os_error().map_or(Errno::EIO, Errno::from_raw))?;
        for (page, &word) in bytes.as_chunks().0.iter().enumerate() {
            let entry = u64::from_le_bytes(word);
            let from = at + page as u64 * PAGE;
            let categories = categories(from, entry);
            if categories & (IS_PRESENT | IS_SWAPPED) == 0 {
                continue;
            }
            match out.last_mut() {
                Some(last) if last.end == from && last.categories == categories => last.end += PAGE,
                _ => out.push(Region { start: from, end: from + PAGE, categories }),
            }
        }
        at += pages * PAGE;
    }
    Ok(out)
}

/// The categories that an entry shows: `IS_PRESENT`, `IS_SWAPPED`, `IS_FILE`.
pub(crate) fn categories_of(entry: u64) -> u64 {
    let bit = |at: u32, category: u64| if entry >> at & 1 == 1 { category } else { 0 };
    // Bit 58 marks a guard page, which looks as if it were in swap.
    if entry >> 58 & 1 == 1 {
        return 0;
    }
    bit(63, IS_PRESENT) | bit(62, IS_SWAPPED) | bit(61, IS_FILE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_memory_is_not_read_page_by_page() {
        let text = "7f0000000000-7f8000000000 ---p 00000000 00:00 0 \nSize:  536870912 kB\nRss:   0 kB\nSwap:  0 kB\n\
            7f8000000000-7f8000002000 rw-p 00000000 00:00 0 \nRss:   4 kB\nSwap:  4 kB\n\
            7f9000000000-7f9000002000 rw-p 00000000 00:00 0 [stack]\nRss:   0 kB\nSwap:  8 kB\n";
        assert_eq!(
            populated(text),
            [(0x7f80_0000_0000, 0x7f80_0000_2000), (0x7f90_0000_0000, 0x7f90_0000_2000)]
        );
    }

    #[test]
    fn a_guard_page_holds_nothing() {
        assert_eq!(categories_of(1 << 58 | 1 << 62), 0);
        assert_eq!(categories_of(1 << 63), IS_PRESENT);
    }
}
