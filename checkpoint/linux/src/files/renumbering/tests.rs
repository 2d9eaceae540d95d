//! Checks tables against seeded histories, and runs the code in this process.

use super::*;
use crate::stat_sites::testing::Calls;
use std::ffi::CString;
use std::fs::File;
use std::os::fd::AsRawFd;

/// Seeded numbers below a limit.
fn numbers(mut seed: u64) -> impl FnMut(u64) -> u64 {
    move |limit| {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (seed >> 33) % limit
    }
}

#[test]
fn files_keep_their_numbers_on_each_machine_and_share_them_with_no_other() {
    let all = Vec::from_iter((1..=3).flat_map(|device| (1..=6).map(move |inode| (device, inode))));
    for seed in 0..2000 {
        let mut next = numbers(seed);
        let count = 1 + next(8) as usize;
        let mut place = || {
            let mut free = all.clone();
            let mut one = |_| Stamp {
                id: free.remove(next(free.len() as u64) as usize),
                changed: (1 + next(3) as i64, 5),
            };
            Vec::from_iter((0..count).map(&mut one))
        };
        let first = place();
        let (mut table, mut before) = (Table::default(), first.clone());
        for _ in 0..4 {
            let now = place();
            table = table
                .after(&Vec::from_iter(now.iter().zip(before).map(|(&here, was)| Renumbered { here, was })));
            assert_eq!(Vec::from_iter(now.iter().map(|&here| table.shows(here))), first, "seed {seed}");
            let shown = BTreeSet::from_iter(all.iter().map(|&id| table.shows(Stamp::timeless(id)).id));
            assert_eq!(shown.len(), all.len(), "seed {seed}");
            assert_eq!(
                table.shows(Stamp { changed: (9, 9), ..now[0] }),
                Stamp { changed: (9, 9), ..first[0] }
            );
            assert_eq!(Table::decode(&table.encode()), table);
            before = now;
        }
        let back = Vec::from_iter(first.iter().zip(before).map(|(&here, was)| Renumbered { here, was }));
        assert!(table.after(&back).is_empty(), "seed {seed}");
    }
}

#[test]
fn each_call_tells_what_the_table_shows() {
    const ELSEWHERE: u64 = libc::makedev(259, 70_000);
    let folder = tempfile::tempdir().expect("a folder");
    let paths = Vec::from_iter((0..100).map(|n| folder.path().join(n.to_string())));
    let files = Vec::from_iter(paths.iter().map(|path| File::create(path).expect("made")));
    let stamp = |file: &File| Stamp::from(&file.metadata().expect("is there"));
    let copied = (1..).zip(&files[..77]).map(|(n, file)| Renumbered {
        here: Stamp { changed: if n % 2 == 0 { stamp(file).changed } else { (1, 1) }, ..stamp(file) },
        was: Stamp { id: (ELSEWHERE, u64::MAX / n), changed: (n as i64, 999_999_999) },
    });
    let table = Table::default().after(&Vec::from_iter(copied));
    let (mut page, memory) = (code::new_page(), code::memory_of(&table));
    page[code::HEADER + 8..][..8].copy_from_slice(&(memory.as_ptr() as u64).to_le_bytes());
    let (calls, cwd) = (Calls::new(page, 0), libc::AT_FDCWD as u64);

    for (path, file) in paths.iter().zip(&files) {
        let (name, wanted) =
            (CString::new(path.as_os_str().as_encoded_bytes()).expect("a name"), table.shows(stamp(file)));
        assert_eq!(wanted.id.0, ELSEWHERE);
        let (name, mut words) = (name.as_ptr() as u64, [0u64; 32]);
        let mut ask = |number, mut arguments: [u64; 5], buffer: usize| {
            words.fill(0);
            arguments[buffer] = words.as_mut_ptr() as u64;
            assert_eq!(calls.call(number, arguments), 0);
            words
        };
        for found in [
            ask(libc::SYS_stat, [name, 0, 0, 0, 0], 1),
            ask(libc::SYS_lstat, [name, 0, 0, 0, 0], 1),
            ask(libc::SYS_fstat, [file.as_raw_fd() as u64, 0, 0, 0, 0], 1),
            ask(libc::SYS_newfstatat, [cwd, name, 0, 0, 0], 2),
        ] {
            assert_eq!(
                Stamp { id: (found[0], found[1]), changed: (found[13] as i64, found[14] as i64) },
                wanted
            );
        }
        let found = ask(libc::SYS_statx, [cwd, name, 0, libc::STATX_BASIC_STATS.into(), 0], 4);
        let device = libc::makedev(found[17] as u32, (found[17] >> 32) as u32);
        assert_eq!(Stamp { id: (device, found[4]), changed: (found[12] as i64, found[13] as i64) }, wanted);
    }
    assert_eq!(calls.call(libc::SYS_stat, [c"/".as_ptr() as u64, 8, 0, 0, 0]), -i64::from(libc::EFAULT));
}
