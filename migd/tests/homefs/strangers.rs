//! Guests and processes at home that change the same files and folders, in turns and at once.

use crate::support::{Mounted, beside, dice, in_public_folder, native, text};
use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
use std::fs::{self, File, Permissions};
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// Changes that others make at home in a folder in which a guest makes files.
type Change = fn(&Path);

const CHANGES: [(&str, Change); 7] = [
    ("a new file", |folder| fs::write(folder.join("missing"), b"new").expect("written")),
    ("a file from elsewhere", |folder| {
        fs::write(folder.with_extension("other"), b"new").expect("written");
        fs::rename(folder.with_extension("other"), folder.join("missing")).expect("renamed");
    }),
    ("a new link", |folder| symlink("sub", folder.join("missing")).expect("made")),
    ("a removed folder", |folder| fs::remove_dir_all(folder.join("sub")).expect("removed")),
    ("a folder with another name", |folder| {
        fs::rename(folder.join("sub"), folder.join("missing")).expect("renamed");
    }),
    ("another folder in its place", |folder| {
        fs::rename(folder.join("sub"), folder.join("old")).expect("renamed");
        fs::create_dir(folder.join("sub")).expect("made");
        fs::write(folder.join("sub/other"), b"other").expect("written");
    }),
    ("a removed file of the guest's", |folder| fs::remove_file(folder.join("a0")).expect("removed")),
];

/// Everything that the names in a folder lead to.
fn seen(folder: &Path) -> Vec<String> {
    let one = |name: &str| {
        let path = folder.join(name);
        let found = fs::symlink_metadata(&path).map(|found| (found.file_type(), found.mode(), found.nlink()));
        format!("{name}: {:?} {:?}", found.map_err(|error| error.kind()), fs::read(&path).ok())
    };
    ["a0", "b0", "missing", "old", "sub", "sub/file", "sub/other", "sub/new"].map(one).into()
}

fn changes_of_others_are_seen(m: &Mounted) {
    for (n, (what, change)) in CHANGES.iter().enumerate() {
        let here = m.scratch.join(format!("shared{n}"));
        let there = m.path(&here);
        fs::create_dir(&there).expect("made");
        fs::create_dir(there.join("sub")).expect("made");
        for part in ["a", "b"] {
            for file in 0..3 {
                fs::write(there.join(format!("{part}{file}")), part).expect("written");
            }
            fs::write(there.join("sub/file"), part).expect("written");
            assert_eq!(seen(&there), seen(&here), "{part}, before {what}");
        }
        change(&here);
        // The answer to any request that goes home comes behind the change.
        m.arrive();
        assert_eq!(seen(&there), seen(&here), "after {what}");
        let made = there.join("sub").is_dir().then(|| fs::write(there.join("sub/new"), b"new"));
        assert!(made.is_none_or(|made| made.is_ok()), "after {what}");
        m.arrive();
        assert_eq!(seen(&there), seen(&here), "after more in the folder, after {what}");
    }
}

fn open_or_make(path: &Path) -> File {
    File::options().read(true).write(true).create(true).truncate(false).open(path).expect("opened")
}

/// The contents of an open file, and all attributes that a change shows in.
fn state(file: &File) -> (Vec<u8>, [i64; 6]) {
    let mut bytes = vec![0; 1 << 17];
    let length = file.read_at(&mut bytes, 0).expect("read");
    bytes.truncate(length);
    let it = file.metadata().expect("known");
    (
        bytes,
        [
            it.len() as i64,
            it.nlink() as i64,
            it.mode().into(),
            it.blocks() as i64,
            it.mtime_nsec(),
            it.ctime_nsec(),
        ],
    )
}

/// The guest and others change files that both keep open.
fn everybody_writes_open_files(m: &Mounted) {
    let mut dice = dice(11);
    for round in 0..60 {
        let here = m.scratch.join(format!("open{round}"));
        let folders = [m.path(&here), here];
        fs::create_dir(&folders[0]).expect("made");
        let at_home = open_or_make(&folders[1].join("file"));
        m.arrive();
        let files = [open_or_make(&folders[0].join("file")), at_home];
        for step in 0..40 {
            let (who, what) = (usize::from(dice(8) == 0), dice(20));
            let (file, path, other) = (&files[who], folders[who].join("file"), folders[who].join("other"));
            let (bytes, at) = (vec![step + 1; 1 + dice(3000)], dice(9000) as u64);
            // The file may have lost its name.
            let _ = match what {
                0 => file.set_len(at),
                1 => file.set_permissions(Permissions::from_mode(0o600 | at as u32 & 0o177)),
                2 => fs::rename(&path, &other),
                3 => fs::hard_link(&other, &path),
                4 => fs::remove_file(&other),
                5 => fs::write(&path, bytes),
                6 => fs::copy("/etc/passwd", &path).map(drop),
                12 | 13 => file.sync_data(),
                14 => fs::rename(&other, &path),
                15 => renameat2(AT_FDCWD, &path, AT_FDCWD, &other, RenameFlags::RENAME_EXCHANGE)
                    .map_err(Into::into),
                7..12 => File::options().append(true).open(&path).and_then(|mut file| file.write_all(&bytes)),
                _ => file.write_all_at(&bytes, at),
            };
            if who == 1 {
                m.arrive();
            }
            let look = |side: usize| {
                let named = ["file", "other"].map(|name| fs::metadata(folders[side].join(name)));
                (
                    state(&files[side]),
                    named.map(|it| it.ok().map(|it| (it.len(), it.mode(), it.ctime_nsec()))),
                )
            };
            let contents = state(&files[0]).0;
            let (away, (), home) = (look(0), m.arrive(), look(1));
            assert!(away == home && contents == home.0.0, "round {round}, step {step}, {what} by {who}");
        }
    }
}

fn a_growing_file_is_read_to_its_end(m: &Mounted) {
    let mut at_home = open_or_make(&m.scratch.join("growing"));
    let away = File::open(m.path(m.scratch.join("growing"))).expect("opened");
    for length in 1..=300 {
        at_home.write_all(b"x").expect("written");
        m.arrive();

        assert_eq!(away.read_at(&mut [0; 1000], 0).expect("read"), length);
    }
}

/// The guest reads each number that home has written, in its place or at the end.
fn reads_each_change(m: &Mounted, away: &File, at_home: &File) {
    for turn in 1..=200u64 {
        let (at, mut found) = (if turn % 4 == 0 { 8 * turn } else { 8 }, [0; 8]);
        at_home.write_all_at(&turn.to_le_bytes(), at).expect("written");
        // A clock that ticks slowly gives several writes one time.
        at_home.set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(turn / 4)).expect("dated");
        m.arrive();
        away.read_at(&mut found, at).expect("read");
        assert_eq!(u64::from_le_bytes(found), turn);
    }
}

fn no_change_of_an_open_file_escapes_the_kernel(m: &Mounted) {
    let at_home = open_or_make(&m.scratch.join("file"));
    let writer = open_or_make(&m.path(m.scratch.join("file")));
    reads_each_change(m, &writer, &at_home);
    drop((writer, at_home));
    // Only a file that has no writer when it is opened is read through the kernel's pages.
    let away = File::open(m.path(m.scratch.join("file"))).expect("opened");
    let [at_home, writer] =
        [m.scratch.join("file"), m.path(m.scratch.join("file"))].map(|path| open_or_make(&path));
    reads_each_change(m, &away, &at_home);
    let write = || {
        writer.write_all_at(b"x", 0).expect("written");
        std::thread::sleep(Duration::from_micros(200));
    };
    beside(write, || reads_each_change(m, &away, &at_home));
    beside(|| drop(away.read_at(&mut [0], 0)), || reads_each_change(m, &away, &at_home));
}

/// The kernel may read a page again while a write that bypasses it is on its way.
fn a_thread_reads_its_own_write_beside_a_reader(m: &Mounted) {
    fs::write(m.scratch.join("file"), [0; 16]).expect("written");
    let file = File::open(m.path(m.scratch.join("file"))).expect("opened");
    let writer = open_or_make(&m.path(m.scratch.join("file")));
    let count = || {
        for turn in 0..500u64 {
            let mut found = [0; 8];
            writer
                .write_all_at(&turn.to_le_bytes(), 8)
                .and_then(|()| file.read_at(&mut found, 8))
                .expect("done");
            assert_eq!(u64::from_le_bytes(found), turn);
        }
    };
    beside(|| drop((file.metadata(), file.read_at(&mut [0], 0))), count);
}

/// Both the guest and others make, rename and remove whatever they find, in turns.
fn everybody_works_in_a_folder(m: &Mounted) {
    let here = m.scratch.join("common");
    fs::create_dir(m.path(&here)).expect("made");
    let (mut dice, names) = (dice(7), ["a", "B", "cc", "d1", "e-e"]);
    for step in 0..1000 {
        // Others come seldom, so that the guest's host learns what is in the folders.
        let is_guests = dice(20) > 0;
        let root = if is_guests { m.path(&here) } else { here.clone() };
        let path = |dice: &mut dyn FnMut(usize) -> usize| match dice(3) {
            0 => root.join(names[dice(5)]),
            _ => root.join(names[dice(5)]).join(names[dice(5)]),
        };
        let (one, other, what) = (path(&mut dice), path(&mut dice), dice(8));
        let twin = |path: &PathBuf| match is_guests {
            true => here.join(path.strip_prefix(&root).expect("below")),
            false => m.path(&here).join(path.strip_prefix(&root).expect("below")),
        };
        let before = (kind(&one), kind(&twin(&one)));
        assert_eq!(before.0, before.1, "step {step}: {one:?}");
        // An error is one that home gives too: what is there afterwards shows it.
        let _ = match what {
            0 | 1 => fs::create_dir(&one),
            2 | 3 => File::create_new(&one).and_then(|mut file| file.write_all(b"x")),
            4 => fs::write(&one, format!("{step}")),
            5 => fs::rename(&one, &other),
            6 => fs::remove_file(&one),
            _ => fs::remove_dir(&one),
        };
        m.arrive();
        for path in [&one, &other] {
            assert_eq!(
                kind(path),
                kind(&twin(path)),
                "step {step}, {what}, by the guest: {is_guests}: {path:?}"
            );
        }
    }
    let listed = |folder: &Path| text(native(folder, "find . -printf '%P %y %s %m\\n' | sort"));
    assert_eq!(listed(&m.path(&here)), listed(&here));
}

/// Kind, size and contents of whatever has this name.
fn kind(path: &Path) -> Option<(bool, u64, Vec<u8>)> {
    let found = fs::symlink_metadata(path).ok()?;
    let size = if found.is_dir() { 0 } else { found.len() };
    Some((found.is_dir(), size, fs::read(path).unwrap_or_default()))
}

#[test]
fn each_side_sees_what_the_other_has_changed() {
    in_own_process!();
    for test in [
        changes_of_others_are_seen,
        everybody_writes_open_files,
        a_growing_file_is_read_to_its_end,
        everybody_works_in_a_folder,
        no_change_of_an_open_file_escapes_the_kernel,
        a_thread_reads_its_own_write_beside_a_reader,
    ] {
        in_public_folder(test);
    }
}
