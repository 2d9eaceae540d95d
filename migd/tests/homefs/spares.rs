//! Guests that make one file after the other, and look at each or at its folder. They seldom wait, and are told the truth.

use std::ffi::{CStr, CString};
use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::time::{Duration, Instant};

use homefs::abi::{Reader, op};
use linux::inotify;
use nix::sys::stat::{FileStat, fstat, stat};

use crate::new_files::{Making, as_in_a_house, folder_with_permit, gets_ahead, new_folder, sent};
use crate::support::{Mounted, native, text};

/// Makes an empty file, and looks at it as Python does.
fn looked_at(path: &Path) -> io::Result<(File, FileStat)> {
    let file = File::create(path)?;
    let told = fstat(&file)?;
    Ok((file, told))
}

const LOOKING: Making = |path| looked_at(path)?.0.write_all(b"guest");

/// Whether the file that a thread has just made is a spare.
fn was_ahead(m: &Mounted) -> bool {
    m.arrive();
    sent()(op::CREATE_AHEAD) > 0
}

fn modified(found: &FileStat) -> (i64, i64) {
    (found.st_mtime, found.st_mtime_nsec)
}

fn a_new_file_is_as_its_maker_is_told(m: &Mounted) {
    let (here, mut before, mut ahead) = (folder_with_permit(m, "folder", LOOKING), (0, 0), 0);
    let lasting = |it: &FileStat| (it.st_ino, it.st_mode, it.st_nlink, it.st_uid, it.st_gid, it.st_blksize);
    for n in 0..400 {
        let path = here.join(format!("new{n}"));
        let (mut file, told) = looked_at(&m.path(&path)).expect("made");
        let written = n % 3 * 100;
        file.write_all(&vec![7; written]).expect("written");
        let then = fstat(&file).expect("told");
        ahead += usize::from(was_ahead(m));
        let truly = stat(&path).expect("there");
        assert_eq!((lasting(&told), told.st_size), (lasting(&truly), 0), "{n}");
        assert_eq!((then.st_size, truly.st_size), (written as i64, written as i64), "{n}");
        assert!(modified(&told) <= modified(&truly) && before <= modified(&truly), "{n}");
        assert!(written == 0 || modified(&then) == modified(&truly), "{n}");
        assert_eq!(fstat(&file).as_ref().map(modified), Ok(modified(&truly)), "{n}");
        before = modified(&truly);
    }
    assert!(ahead > 100, "only {ahead} files were made ahead");
}

fn a_new_file_inherits_what_it_would_at_home(m: &Mounted) {
    // The list lets the user 7 in (include/uapi/linux/posix_acl_xattr.h).
    let list = "python3 -c 'import os, struct; os.setxattr(\".\", \"system.posix_acl_default\", struct.pack(\"I\" + 5 * \"HHi\", \
        2, 1, 7, -1, 2, 7, 7, 4, 5, -1, 16, 7, -1, 32, 0, -1))'";
    let describe = |folder: &Path, name: &str| {
        let lists = format!("python3 -c 'import os; print(os.listxattr(\"{name}\"))'");
        text(native(folder, &format!("stat -c '%a %u %g' {name}; lsattr {name} | cut -d ' ' -f 1; {lists}")))
    };
    for (n, change) in ["chgrp 7 . && chmod g+s .", "chgrp 7 .", "chattr +d .", list].into_iter().enumerate()
    {
        let here = new_folder(m, &format!("other{n}"));
        // Not every file system has flags and lists.
        native(&here, change);
        fs::write(here.join("home"), "").expect("written");
        folder_with_permit(m, &format!("plain{n}"), LOOKING);
        (0..20).for_each(|n| LOOKING(&m.path(here.join(n.to_string()))).expect("made"));
        m.arrive();
        assert_eq!(describe(&here, "19"), describe(&here, "home"), "{change}");
    }
    // A folder changes while it has a permit.
    let here = folder_with_permit(m, "late", LOOKING);
    std::os::unix::fs::chown(&here, None, Some(7)).expect("given");
    fs::set_permissions(&here, Permissions::from_mode(0o2755)).expect("set");
    LOOKING(&m.path(here.join("next"))).expect("made");
    m.arrive();
    assert_eq!(fs::metadata(here.join("next")).expect("there").gid(), 7);
}

fn each_new_file_has_its_own_rights(m: &Mounted) {
    let here = folder_with_permit(m, "folder", LOOKING);
    for (n, mode) in [0o644, 0o755, 0o600, 0o444].into_iter().cycle().take(80).enumerate() {
        let path = here.join(format!("new{n}"));
        let file = File::options().write(true).create(true).truncate(true).mode(mode).open(m.path(&path));
        let told = fstat(file.expect("made")).expect("told");
        m.arrive();
        assert_eq!([told.st_mode, stat(&path).expect("there").st_mode], [libc::S_IFREG | mode; 2]);
    }
}

fn spares_that_are_open() -> usize {
    let links =
        fs::read_dir("/proc/self/fd").expect("listed").flatten().filter_map(|fd| fd.path().read_link().ok());
    links.filter(|link| link.to_string_lossy().contains("/folder/#")).count()
}

fn watchers_hear_only_of_true_files_and_no_spare_stays(m: &Mounted) {
    let (here, watcher) = (new_folder(m, "folder"), inotify::make(true).expect("made"));
    let changes = libc::IN_ALL_EVENTS & !(libc::IN_OPEN | libc::IN_ACCESS | libc::IN_CLOSE_NOWRITE);
    let path = CString::new(here.as_os_str().as_encoded_bytes()).expect("a path");
    inotify::add(watcher.as_fd(), &path, changes).expect("watched");
    assert!(gets_ahead(m, &here, LOOKING, 2000));
    (0..50).for_each(|n| LOOKING(&m.path(here.join(format!("new{n}")))).expect("made"));
    m.arrive();
    assert!(spares_that_are_open() > 0);
    let begun = Instant::now();
    while spares_that_are_open() > 0 {
        assert!(begun.elapsed() < Duration::from_secs(60), "the spares stay");
        std::thread::sleep(Duration::from_millis(100));
    }
    let (mut events, mut masks) = (vec![0; 1 << 20], Vec::new());
    let length = nix::unistd::read(&watcher, &mut events).expect("events");
    // `struct inotify_event`: watch, mask, cookie, and the length of the name that follows.
    let mut r = Reader(&events[..length]);
    while let (Ok(_), Ok(mask), Ok(_), Ok(length)) = (r.u32(), r.u32(), r.u32(), r.u32()) {
        let name = CStr::from_bytes_until_nul(r.bytes(length as usize).expect("a name")).expect("a name");
        assert!(here.join(&*name.to_string_lossy()).exists(), "{mask:#x} of {name:?}");
        masks.push(mask);
    }
    let count = |mask| masks.iter().filter(|other| **other == mask).count();
    let files = fs::read_dir(&here).expect("listed").count();
    assert_eq!([libc::IN_CREATE, libc::IN_CLOSE_WRITE].map(count), [files; 2]);
}

fn a_stranger_takes_the_name_of_a_spare(m: &Mounted) {
    for round in 0..10 {
        let name = folder_with_permit(m, &format!("folder{round}"), LOOKING).join("both");
        let stranger = File::create_new(&name).expect("made");
        LOOKING(&m.path(&name)).expect("opened");
        m.arrive();
        let inode = stranger.metadata().expect("known").ino();
        assert_eq!([&name, &m.path(&name)].map(|path| stat(path).map(|it| it.st_ino)), [Ok(inode); 2]);
        assert_eq!(fs::read(&name).expect("read"), b"guest");
    }
}

fn a_folder_that_is_filled_shows_each_change(m: &Mounted) {
    let here = folder_with_permit(m, "folder", LOOKING);
    let (there, mut before) = (m.path(&here), (0, 0));
    for n in 0..400 {
        LOOKING(&there.join(format!("new{n}"))).expect("made");
        match n % 40 {
            10 => fs::create_dir(there.join(format!("sub{n}"))).expect("made"),
            20 => {
                fs::set_permissions(&here, Permissions::from_mode(0o755 + n % 80 / 40 * 0o20)).expect("set");
                m.arrive();
            }
            _ => {}
        }
        let (told, truly) = (stat(&there).expect("told"), stat(&here).expect("there"));
        assert_eq!(
            (told.st_ino, told.st_mode, told.st_nlink),
            (truly.st_ino, truly.st_mode, truly.st_nlink),
            "{n}"
        );
        // Home's own times stand still for a tick, unless the kernel has finer ones for files that are looked at.
        assert!(modified(&told) > before || linux::kernel::version() < (6, 13), "{n}");
        before = modified(&told);
    }
    m.arrive();
    assert_eq!(stat(&there).as_ref().map(modified), stat(&here).as_ref().map(modified));
}

/// A file for which its maker has waited is delegated, and so its reader does not wait.
fn the_input_of_the_next_program_is_not_made_ahead(m: &Mounted) {
    let is_read: Making = |path| {
        LOOKING(path)?;
        std::thread::scope(|scope| scope.spawn(|| fs::read(path)).join().expect("read")).map(drop)
    };
    assert!(!gets_ahead(m, &new_folder(m, "inputs"), is_read, 40));
}

fn real_programs_seldom_wait_and_make_the_same_files(m: &Mounted) {
    const FILES: u64 = 600;
    let tree = "mkdir -p tree/{a,b} && seq 30000 >all && for n in a b; do split -l 100 all tree/$n/; done && chmod 755 tree/a/a? \
        && python3 -m zipfile -c tree.zip tree && tar cf tree.tar tree";
    text(native(&m.scratch, tree));
    let list = "find . -type f -printf '%p %m %s\\n' | sort && find . -type f | sort | xargs cat | cksum";
    for (n, program) in [
        "cp -r ../tree .",
        "cp -a ../tree .",
        "python3 -m zipfile -e ../tree.zip .",
        "python3 -m tarfile -e ../tree.tar .",
        "python3 -c 'import shutil; shutil.copytree(\"../tree\", \"tree\")'",
        "split -l 50 ../all",
    ]
    .into_iter()
    .enumerate()
    {
        let [home, away] = ["home", "away"].map(|side| new_folder(m, &format!("{side}{n}")));
        text(native(&home, program));
        drop(sent());
        text(native(&m.path(&away), program));
        m.arrive();
        let waits = sent()(op::CREATE);
        // Before version 9, cp(1) reads and writes, like a program that takes locks.
        let may_wait = program.starts_with("cp -r") && text(native(&home, "cp --version")).contains(") 8.");
        assert!(waits < FILES / 2 || may_wait, "{program} has waited for {waits} files");
        assert_eq!(text(native(&away, list)), text(native(&home, list)), "{program}");
    }
}

#[test]
fn files_that_are_looked_at_are_made_ahead() {
    in_own_process!();
    for test in [
        watchers_hear_only_of_true_files_and_no_spare_stays,
        a_new_file_is_as_its_maker_is_told,
        a_new_file_inherits_what_it_would_at_home,
        each_new_file_has_its_own_rights,
        a_stranger_takes_the_name_of_a_spare,
        a_folder_that_is_filled_shows_each_change,
        the_input_of_the_next_program_is_not_made_ahead,
        real_programs_seldom_wait_and_make_the_same_files,
    ] {
        as_in_a_house(test);
    }
}
