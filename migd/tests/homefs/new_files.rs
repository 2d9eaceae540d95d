//! Files that a guest makes one after the other: home is asked little, and whoever looks at home finds them as they have to
//! be.

use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, fchown, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use crate::support::{Join, Mounted, SENT, dice, mounted, native, remembers_names, shows_changes, text};
use homefs::abi::{self, op};
use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
use nix::sys::statfs::{EXT4_SUPER_MAGIC, statfs};

/// Number of requests that hosts have sent since the last call, by opcode.
pub fn sent() -> impl Fn(u32) -> u64 {
    let sent = std::mem::take(&mut *SENT.lock().expect("no panic holds it"));
    move |opcode| sent.get(&opcode).copied().unwrap_or(0)
}

/// Makes a file as tar(1) and cp(1) do it: its attributes are set while it is open.
fn unpack(path: &Path, contents: &[u8], time: SystemTime) {
    let mut file = File::create_new(path).expect("made");
    file.write_all(contents).expect("written");
    file.set_modified(time).expect("dated");
    fchown(&file, Some(0), Some(0)).expect("given");
    file.set_permissions(Permissions::from_mode(0o640)).expect("chmod");
}

fn files_are_unpacked_without_asking(m: &Mounted) {
    const FILES: u64 = 100;
    let (folder, time) =
        (m.scratch.join("unpacked"), SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000));
    let there = m.path(&folder);
    fs::create_dir(&there).expect("made");
    drop(sent());
    for n in 0..FILES {
        unpack(&there.join(format!("file{n}")), format!("number {n}").as_bytes(), time);
    }
    m.arrive();
    let asked = sent();
    assert!(asked(op::LOOKUP) < FILES / 2, "{} names were asked for", asked(op::LOOKUP));
    assert_eq!(
        (asked(op::CREATE) + asked(op::CREATE_AHEAD), asked(op::WRITE), asked(op::GETXATTR)),
        (FILES, 0, 0)
    );
    assert!(asked(op::SETATTR) <= 2, "{} changes were waited for", asked(op::SETATTR));
    for n in 0..FILES {
        for path in [folder.join(format!("file{n}")), there.join(format!("file{n}"))] {
            let found = fs::metadata(&path).expect("there");
            assert_eq!((found.mode() & 0o7777, found.modified().expect("known")), (0o640, time), "{path:?}");
            assert_eq!(fs::read(&path).expect("read"), format!("number {n}").as_bytes());
        }
    }
}

/// tar(1) removes each file that is in its way.
fn an_archive_is_unpacked_over_its_files(m: &Mounted) {
    let script =
        "for n in $(seq 8); do mkdir -p tree/$n; seq 50 | split -l 1 - tree/$n/; done; tar cf all.tar tree
        for file in tree/*/*; do echo old >$file; done; sleep 0.2";
    text(native(&m.scratch, script));
    drop(sent());
    text(native(&m.path(&m.scratch), "tar xf all.tar"));
    m.arrive();
    let asked = sent()(op::LOOKUP);
    assert!(asked < 2 * 400 || !remembers_names(), "{asked} names were asked for");
    assert_eq!(text(native(&m.scratch, "tar df all.tar")), "");
}

/// A way to make a file, and to write "guest" into it.
pub type Making = fn(&Path) -> io::Result<()>;

const PLAIN: Making = |path| fs::write(path, "guest");
const EXCLUSIVE: Making = |path| exclusive(path).map(drop);
const DATED: Making = |path| exclusive(path)?.set_modified(SystemTime::UNIX_EPOCH);

fn exclusive(path: &Path) -> io::Result<File> {
    let mut file = File::options().write(true).create_new(true).open(path)?;
    file.write_all(b"guest").map(|()| file)
}

/// Makes files until one is made ahead. `false`: none of so many is.
pub fn gets_ahead(m: &Mounted, folder: &Path, making: Making, most: usize) -> bool {
    m.arrive();
    drop(sent());
    (0..most).any(|n| {
        making(&m.path(folder.join(format!("file{n}")))).expect("made");
        sent()(op::CREATE_AHEAD) > 0
    })
}

pub fn new_folder(m: &Mounted, name: &str) -> PathBuf {
    fs::create_dir(m.path(m.scratch.join(name))).expect("made");
    m.scratch.join(name)
}

/// A new folder in which this thread's next file is made ahead.
pub fn folder_with_permit(m: &Mounted, name: &str, making: Making) -> PathBuf {
    let folder = new_folder(m, name);
    assert!(gets_ahead(m, &folder, making, 5000), "{name}");
    folder
}

fn whoever_may_be_taking_a_lock_waits_for_home(m: &Mounted) {
    assert!(!gets_ahead(m, &new_folder(m, "locks"), EXCLUSIVE, 40));
    let (given, open) = (m.scratch.join("given"), new_folder(m, "open"));
    fs::create_dir(&given)
        .and_then(|()| fs::set_permissions(&open, Permissions::from_mode(0o1777)))
        .expect("done");
    assert!(!gets_ahead(m, &given, DATED, 40) && !gets_ahead(m, &open, PLAIN, 40));
    let lock = folder_with_permit(m, "outputs", PLAIN).join("lock");
    fs::write(&lock, "").expect("taken");
    assert_eq!(EXCLUSIVE(&m.path(lock)).map_err(|error| error.kind()), Err(io::ErrorKind::AlreadyExists));
}

fn a_file_that_is_made_ahead_is_there_at_once(m: &Mounted) {
    let here = folder_with_permit(m, "folder", PLAIN);
    let (there, count) = (m.path(&here), |folder: &Path| fs::read_dir(folder).expect("listed").count());
    let before = count(&there);
    for n in 1..=300 {
        let name = format!("new{n}");
        assert!(!there.join(&name).exists());
        PLAIN(&there.join(&name)).expect("made");
        let look = |folder: &Path| {
            fs::metadata(folder.join(&name)).map(|it| (it.ino(), it.mode(), it.ctime_nsec())).ok()
        };
        match n % 60 {
            0 => assert_eq!(count(&there), before + n),
            15 => assert_eq!(look(&there), look(&here)),
            30 => assert_eq!(fs::read(there.join(&name)).expect("read"), b"guest"),
            45 => assert!(EXCLUSIVE(&there.join(&name)).is_err()),
            _ => {}
        }
    }
}

fn a_file_that_is_renamed_ahead_has_only_its_new_name(m: &Mounted) {
    let here = new_folder(m, "folder");
    let (there, mut ahead) = (m.path(&here), 0);
    for n in 0..5000 {
        let (old, new) =
            (if n % 7 == 0 { "part".into() } else { format!("part{n}") }, format!("whole{}", n - n / 10));
        fs::write(there.join(&old), n.to_string())
            .and_then(|()| fs::rename(there.join(&old), there.join(&new)))
            .expect("done");
        match n % 4 {
            0 => assert!(!there.join(&old).exists()),
            1 => assert_eq!(fs::read_to_string(there.join(&new)).expect("read"), n.to_string()),
            2 => assert!(
                fs::read_dir(&there).expect("listed").flatten().all(|entry| entry.file_name() != *old)
            ),
            _ => assert_eq!(kind(&there.join(&new)), kind(&here.join(&new))),
        }
        ahead += sent()(op::RENAME_AHEAD);
        if ahead > 100 {
            return;
        }
    }
    panic!("only {ahead} files were renamed ahead");
}

/// The host has mostly not heard of the stranger's file when the guest makes its own.
fn a_stranger_takes_the_name_first(m: &Mounted) {
    for round in 0..10 {
        let name = folder_with_permit(m, &format!("plain{round}"), PLAIN).join("both");
        let stranger = open_or_make(&name);
        PLAIN(&m.path(&name)).expect("opened");
        m.arrive();
        assert_eq!(state(&stranger).0, b"guest");

        let name = folder_with_permit(m, &format!("dated{round}"), DATED).join("both");
        fs::write(&name, "stranger").expect("written");
        let (first, (), next) =
            (DATED(&m.path(&name)), m.arrive(), DATED(&m.path(name.with_file_name("next"))));
        assert!(first.is_err() || next.is_err(), "the guest was not told");
        assert_eq!([&name, &m.path(&name)].map(|path| fs::read(path).expect("read")), [b"stranger"; 2]);
    }
}

fn a_permit_ends_with_the_right_to_write(m: &Mounted) {
    fs::set_permissions(&m.scratch, Permissions::from_mode(0o777)).expect("opened");
    nix::unistd::setfsuid(1234.into());
    let folder = folder_with_permit(m, "folder", PLAIN);
    m.arrive();
    fs::set_permissions(&folder, Permissions::from_mode(0o555)).expect("shut");
    m.arrive();
    let made = File::create(m.path(folder.join("late")));
    nix::unistd::setfsuid(0.into());
    assert_eq!(made.err().map(|error| error.kind()), Some(io::ErrorKind::PermissionDenied));
}

fn an_input_comes_with_its_open_and_holds_until_it_changes(m: &Mounted) {
    let folder = new_folder(m, "outputs");
    for (name, is_changed) in [("same", false), ("changed", true)] {
        fs::write(m.scratch.join(name), "old").expect("written");
        m.arrive();
        let input = File::open(m.path(m.scratch.join(name))).expect("opened");
        if is_changed {
            fs::write(m.scratch.join(name), "new").expect("written");
        }
        PLAIN(&m.path(folder.join(name))).expect("made");
        drop(sent());
        assert_eq!(io::read_to_string(input).expect("read"), if is_changed { "new" } else { "old" });
        assert!(is_changed || !shows_changes(m) || sent()(op::READ) == 0);
    }
}

fn numbers_are_names_like_others(m: &Mounted) {
    if statfs(&m.scratch).is_ok_and(|found| found.filesystem_type() == EXT4_SUPER_MAGIC) {
        let folder = m.path(new_folder(m, "2026"));
        drop(sent());
        (0..100).for_each(|n| EXCLUSIVE(&folder.join(n.to_string())).expect("made"));
        assert!(sent()(op::LOOKUP) < 50);
    }
}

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

/// A linker reads what it has written, a script appends to its log, and both look for files that they have removed.
fn own_files_are_known_without_asking(m: &Mounted) {
    let folder = m.path(m.scratch.join("build"));
    fs::create_dir(&folder).expect("made");
    let (output, log, gone) = (open_or_make(&folder.join("output")), folder.join("log"), folder.join("gone"));
    fs::write(&log, "first\n").and_then(|()| fs::write(&gone, "")).expect("written");
    fs::remove_file(&gone).expect("removed");
    drop(sent());
    for n in 0..100u8 {
        let mut back = [9; 2];
        output.write_all_at(&[n], u64::from(n) * 1000 + 1).expect("written");
        output.read_exact_at(&mut back, u64::from(n) * 1000).expect("read");
        assert_eq!(back, [0, n]);
        File::options()
            .append(true)
            .open(&log)
            .and_then(|mut log| log.write_all(b"line\n"))
            .expect("appended");
        assert!(!gone.exists());
    }
    // Once a second, home has open files that have changed read again.
    let asked = [op::READ, op::GETATTR, op::WRITE, op::RELEASE].map(sent());
    assert!(asked.iter().all(|&count| count < 50), "home was asked {asked:?} times");
    m.arrive();
    assert_eq!(fs::read_to_string(m.scratch.join("build/log")).expect("read").lines().count(), 101);
}

/// Home awaits an event of a name that a guest could not make. A stranger's file must not pass for that.
fn a_removed_name_comes_back(m: &Mounted) {
    let removals: [Making; 2] =
        [|path| fs::remove_file(path), |path| fs::rename(path, path.with_extension("old"))];
    for (n, remove) in removals.into_iter().enumerate() {
        let here = new_folder(m, &format!("again{n}")).join("name");
        let there = m.path(&here);
        let elsewhere = tempfile::NamedTempFile::new_in("/dev/shm").expect("a file");
        fs::hard_link(m.path(&elsewhere), &there).expect_err("it lies on another file system");
        fs::write(&there, "").expect("made");
        remove(&there).expect("removed");
        fs::write(&here, "a stranger's").expect("written");
        m.arrive();
        assert_eq!(kind(&there), kind(&here));
    }
}

/// Git, editors and package managers replace a file by a new one.
fn a_replaced_file_is_known_by_its_new_name(m: &Mounted) {
    const TIMES: u64 = 50;
    let here = new_folder(m, "replaced").join("index");
    let (there, lock) = (m.path(&here), m.path(here.with_extension("lock")));
    drop(sent());
    for _ in 0..TIMES {
        EXCLUSIVE(&lock).and_then(|()| fs::rename(&lock, &there)).expect("replaced");
        assert!(!lock.exists());
        assert_eq!(fs::read(&there).expect("read"), b"guest");
    }
    let asked = sent()(op::LOOKUP);
    assert!(asked < TIMES / 2, "{asked} names were asked for");
    fs::create_dir(there.with_extension("folder")).expect("made");
    fs::write(there.with_extension("folder").join("file"), "").expect("made");
    fs::rename(&there, there.with_extension("folder")).expect_err("a folder has that name");
    fs::rename(&here, here.with_extension("lock")).expect("renamed");
    m.arrive();
    assert_eq!((kind(&there), kind(&lock)), (None, Some((false, 5, b"guest".into()))));
}

/// SQLite looks at its database at the start of each transaction.
fn an_fsync_brings_the_times(m: &Mounted) {
    let here = new_folder(m, "synced").join("database");
    let file = open_or_make(&m.path(&here));
    drop(sent());
    for n in 0..20 {
        file.write_all_at(b"page", n).and_then(|()| file.sync_data()).expect("written");
        EXCLUSIVE(&m.path(here.with_extension(n.to_string()))).expect("made");
        let times = |it: fs::Metadata| (it.len(), it.mtime_nsec(), it.ctime_nsec());
        let away = nix::sys::stat::fstat(&file).expect("known");
        let away = (away.st_size as u64, away.st_mtime_nsec, away.st_ctime_nsec);
        assert_eq!(fs::metadata(&here).map(times).ok(), Some(away));
    }
    let asked = sent()(op::GETATTR);
    assert!(asked < 10, "attributes were asked for {asked} times");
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

/// The guest and others change files that both keep open. Looks at these are no events, so delegations last.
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

/// Home has the host drop its pages of files that change. A read at that moment must not end at the old length.
fn a_growing_file_is_read_to_its_end(m: &Mounted) {
    let mut at_home = open_or_make(&m.scratch.join("growing"));
    let away = File::open(m.path(m.scratch.join("growing"))).expect("opened");
    let node = homefs::host::place_of_file(away.as_fd()).expect("home's") & !homefs::OF_NODE;
    let mut notice = [0, 0, node, 0, 0].map(u64::to_le_bytes).concat();
    abi::put_header(&mut notice, 0, abi::NOTIFY_INVAL_INODE);
    for length in 1..=300 {
        at_home.write_all(b"x").expect("written");
        m.arrive();
        m.host.deliver(&notice).expect("taken");
        assert_eq!(away.read_at(&mut [0; 1000], 0).expect("read"), length);
    }
}

/// Calls `work` while another thread of the guest does something again and again.
fn beside(other: impl Fn() + Sync, work: impl FnOnce() + Send) {
    std::thread::scope(|scope| {
        let work = scope.spawn(work);
        while !work.is_finished() {
            other();
        }
    });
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
    let away = open_or_make(&m.path(m.scratch.join("file")));
    reads_each_change(m, &away, &at_home);
    let write = || {
        away.write_all_at(b"x", 0).expect("written");
        std::thread::sleep(Duration::from_micros(200));
    };
    beside(write, || reads_each_change(m, &away, &at_home));
    beside(|| drop(away.read_at(&mut [0], 0)), || reads_each_change(m, &away, &at_home));
}

/// A look at the attributes has the kernel drop its pages. It may read one again that a write has changed and not yet sent.
fn a_thread_reads_its_own_write_beside_a_reader(m: &Mounted) {
    let file = open_or_make(&m.path(m.scratch.join("file")));
    let count = || {
        for turn in 0..3000u64 {
            let mut found = [0; 8];
            file.write_all_at(&turn.to_le_bytes(), 8)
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

/// Runs a test with a host that can open files by itself, and a home that knows the job's rights.
pub fn as_in_a_house(test: fn(&Mounted)) {
    mounted(Join::Tcp, move |m| {
        m.home.set_deputy(std::process::id() as i32).expect("this process");
        m.host.follow_names(m.at.clone(), crate::support::TOKEN);
        test(m);
    });
}

#[test]
fn new_files_are_right_here_and_at_home() {
    in_own_process!();
    for test in [
        files_are_unpacked_without_asking,
        an_archive_is_unpacked_over_its_files,
        whoever_may_be_taking_a_lock_waits_for_home,
        a_file_that_is_made_ahead_is_there_at_once,
        a_file_that_is_renamed_ahead_has_only_its_new_name,
        a_stranger_takes_the_name_first,
        a_permit_ends_with_the_right_to_write,
        an_input_comes_with_its_open_and_holds_until_it_changes,
        numbers_are_names_like_others,
        own_files_are_known_without_asking,
        a_removed_name_comes_back,
        a_replaced_file_is_known_by_its_new_name,
        an_fsync_brings_the_times,
        changes_of_others_are_seen,
        everybody_writes_open_files,
        a_growing_file_is_read_to_its_end,
        everybody_works_in_a_folder,
        no_change_of_an_open_file_escapes_the_kernel,
        a_thread_reads_its_own_write_beside_a_reader,
    ] {
        as_in_a_house(test);
    }
}
