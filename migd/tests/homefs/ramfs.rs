//! Guests on a file system whose times may miss a change. They never see anything older than what they have heard of.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use crate::support::{Join, Mounted, dice, mounted, text};
use patience::until;

/// Runs a test with the paths of such a folder at home, and for a guest.
fn on_ramfs(test: impl FnOnce(&Mounted, &Path, &Path) + Send + 'static) {
    mounted(Join::Tcp, |m| {
        text(m.with_mounts_of_home(
            &m.scratch,
            "chmod 755 . && mkdir ram && mount -t ramfs none ram && mkdir -p ram/a/b/c/d/e/f",
        ));
        let folder = m.directory(m.scratch.join("ram"));
        test(
            m,
            &PathBuf::from(format!("/proc/self/fd/{}", folder.as_raw_fd())),
            &m.path(m.scratch.join("ram")),
        );
    });
}

fn length(file: PathBuf) -> Option<u64> {
    fs::metadata(file).ok().map(|found| found.len())
}

#[test]
fn programs_get_homes_answers() {
    in_own_process!();
    on_ramfs(|m, _, _| {
        let ram = m.scratch.join("ram");
        let fill = "cd a/b/c/d/e/f; mkdir {0..9}; for n in {0..9}/{10..49}; do echo $n >$n; done; ln -s ../1 0/link; mkfifo 0/fifo";
        text(m.with_mounts_of_home(&ram, fill));
        for script in [
            "find a -type f -printf '%p %s %T@\\n'",
            "ls -lR a | grep -v fifo",
            "grep -r --exclude fifo . a",
            "for n in {10..49}; do stat -c %z a/b/../b/./c//d/e/f/0/link/../2/$n a/b/c/d/e/f/2/$n/in 2>&1; done; :",
        ] {
            assert_eq!(text(m.chroot(&ram, script)), text(m.with_mounts_of_home(&ram, script)));
        }
    });
}

#[test]
fn each_change_is_seen_after_a_word_of_homes() {
    in_own_process!();
    on_ramfs(|m, home, guest| {
        let mut roll = dice(1);
        let files: Vec<String> = ["a/b/c", "a/x/c"]
            .iter()
            .flat_map(|folder| (0..6).map(move |n| format!("{folder}/{n}")))
            .collect();
        for turn in 0..600 {
            let (by, file, other) = ([home, guest][roll(2)], &files[roll(12)], &files[roll(12)]);
            let _ = match roll(6) {
                0 => fs::rename(by.join("a/b"), by.join("a/x"))
                    .or_else(|_| fs::rename(by.join("a/x"), by.join("a/b"))),
                1 => fs::rename(by.join(file), by.join(other)),
                2 => fs::remove_file(by.join(file)),
                _ => fs::write(by.join(file), vec![0; turn]),
            };
            if by == home {
                m.arrive();
            }
            for file in [file, other].into_iter().chain(&files) {
                assert_eq!(length(guest.join(file)), length(home.join(file)), "{file} in turn {turn}");
            }
        }
    });
}

/// Home extends all files in turn. A guest that has seen one of them knows the least length of each other one.
#[test]
fn no_thread_sees_a_file_older_than_another_one_has_shown_it_to_be() {
    in_own_process!();
    const FILES: u64 = 12;
    on_ramfs(|_, home, guest| {
        let name = |n: u64| format!("a/b/{n:02}");
        let files: Vec<File> = (0..FILES).map(|n| File::create(home.join(name(n))).expect("made")).collect();
        let (newest, is_over) = (std::sync::atomic::AtomicU64::new(0), AtomicBool::new(false));
        let look = || {
            for n in (0..250).flat_map(|_| (0..FILES).chain((0..FILES).rev())) {
                let (known, now) = (newest.load(SeqCst), length(guest.join(name(n))).expect("there"));
                assert!(now + FILES > known, "file {n} has {now} bytes after {known} were seen");
                newest.fetch_max(now, SeqCst);
            }
        };
        std::thread::scope(|scope| {
            scope.spawn(|| {
                for (file, length) in files.iter().cycle().zip(0..).take_while(|_| !is_over.load(SeqCst)) {
                    file.set_len(length).expect("extended");
                    if length % (FILES + 1) == 0 {
                        std::thread::sleep(std::time::Duration::from_micros(200));
                    }
                }
            });
            let alone = scope.spawn(look).join();
            let together = [(); 3].map(|()| scope.spawn(look)).map(|thread| thread.join());
            is_over.store(true, SeqCst);
            assert!(alone.is_ok() && together.iter().all(Result::is_ok));
        });
    });
}

#[test]
fn a_program_that_only_polls_sees_a_new_file() {
    in_own_process!();
    on_ramfs(|_, home, guest| {
        assert_eq!([(); 3].map(|()| length(guest.join("a/b/done"))), [None; 3]);
        fs::write(home.join("a/b/done"), "").expect("written");
        until("the file", || guest.join("a/b/done").exists());
    });
}

#[test]
fn a_user_gets_nothing_from_a_folder_that_is_shut() {
    in_own_process!();
    const LOOKS: &str = r#"chmod 700 a/b/c; /usr/bin/python3 -c '
import os
for user in [0, 1000] * 50: os.seteuid(user); assert os.path.exists("a/b/c/d/e") == (user == 0)'"#;
    on_ramfs(|m, _, _| drop(text(m.chroot(&m.scratch.join("ram"), LOOKS))));
}

#[test]
fn home_forgets_the_files_that_came_in_vain_and_those_that_were_used_twice() {
    in_own_process!();
    on_ramfs(|m, home, guest| {
        let look = |n: usize| length(guest.join(format!("a/{n}")));
        look(0);
        let (before, _) = m.home.counts();
        (100..400).for_each(|n| fs::write(home.join(format!("a/{n}")), "").expect("written"));
        m.arrive();
        (100..200).for_each(|n| assert_eq!([look(n), look(n)], [Some(0); 2]));
        (100..400).for_each(|n| fs::remove_file(guest.join(format!("a/{n}"))).expect("removed"));
        until("all nodes to be forgotten", || look(0).is_none() && m.home.counts().0 <= before + 1);
    });
}
