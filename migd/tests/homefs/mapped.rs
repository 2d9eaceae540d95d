//! Files that programs write through memory and by descriptors, while others open them.

use crate::support::{Join, beside, mounted, text};
use std::fs::{self, File};
use std::time::Duration;

/// Two processes write the same file in turns, and each sees what the other has written. Every other open of the file
/// makes the kernel drop its pages, and read them again while a write is still on its way. Through the cache, an old
/// page would stay.
#[test]
fn written_in_turns_while_others_open_it() {
    in_own_process!();
    if linux::kernel::version() < (6, 7) {
        return skips::skip_this("before Linux 6.7 a guest goes home to map such a file");
    }
    for join in [Join::Memory, Join::SlowWrites] {
        mounted(join, |m| {
            fs::write(m.scratch.join("script"), include_str!("../../../tests/programs/works/mapped.py"))
                .expect("written");
            let at_home = File::create_new(m.scratch.join("mapped")).expect("created");
            m.home.add_mapped(at_home.into()).expect("handed over");
            let (file, mut round) = (m.path(m.scratch.join("mapped")), 0);
            let open = || {
                let _ = File::open(&file);
                std::thread::sleep(Duration::from_micros(round * 7919 % 3000));
                round += 1;
            };
            beside(open, || {
                assert!(text(m.chroot(&m.scratch, "python3 script 300")).starts_with("ended 0 "))
            });
        });
    }
}
