//! Guests that walk through folders: home is asked seldom, and what has come unasked is never out of date, never more than
//! the user may see, and given back.

use std::fs::{self, File, Permissions};
use std::io::IsTerminal;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::support::{Join, Mounted, SENT, mounted, shows_changes, text};
use homefs::abi::op;
use linux::in_person::Person;
use nix::mount::{MsFlags, mount};

const FOLDERS: usize = 20;
const FILES: usize = 60;

/// Number of requests of these kinds that hosts have sent since the last call.
fn sent(opcodes: &[u32]) -> usize {
    let sent = std::mem::take(&mut *SENT.lock().expect("no panic holds it"));
    opcodes.iter().filter_map(|opcode| sent.get(opcode)).sum::<u64>() as usize
}

/// Makes a folder of files, and gives them in the order of its list.
fn fill(folder: &Path) -> Vec<PathBuf> {
    fs::create_dir(folder).expect("made");
    (0..FILES).for_each(|n| fs::write(folder.join(n.to_string()), format!("file {n}")).expect("written"));
    fs::read_dir(folder).expect("listed").map(|entry| entry.expect("an entry").path()).collect()
}

/// Looks at a file as a guest, and compares with home.
#[track_caller]
fn look(m: &Mounted, file: &Path) {
    let seen = |path: &Path| {
        let found = fs::metadata(path).map(|found| (found.len(), found.permissions(), found.modified().ok()));
        (found.map_err(|error| error.kind()), fs::read(path).map_err(|error| error.kind()))
    };
    assert_eq!(seen(&m.path(file)), seen(file), "{file:?}");
}

fn a_walk_asks_seldom(m: &Mounted) {
    let files: Vec<PathBuf> =
        (0..FOLDERS).flat_map(|n| fill(&m.scratch.join(format!("walked{n}")))).collect();
    sent(&[]);
    files.iter().for_each(|file| look(m, file));
    let of_names = [op::LOOKUP, op::STATX, op::FORESEE];
    let of_contents = if shows_changes(m) { &[op::OPEN, op::READ, op::RELEASE][..] } else { &[] };
    let asked = sent(&[&of_names, of_contents].concat());
    assert!(asked < files.len() / 2, "{asked} requests for {} files", files.len());
}

fn a_second_walk_asks_seldom_too(m: &Mounted) {
    let folders: Vec<PathBuf> = (0..FOLDERS).map(|n| m.scratch.join(format!("twice{n}"))).collect();
    folders.iter().for_each(|folder| drop(fill(folder)));
    let walk = || {
        let files = folders.iter().flat_map(|folder| fs::read_dir(m.path(folder)).expect("listed"));
        files.for_each(|file| drop(fs::read(file.expect("an entry").path()).expect("read")));
        sent(&[op::OPEN])
    };
    let (_, again) = (walk(), walk());
    assert!(!shows_changes(m) || again < FOLDERS * FILES / 2, "{again} files were opened one by one");
}

/// A compiler reads its headers again when it has worked for seconds. Nothing reports a write through memory meanwhile.
fn files_stay_open_at_home_until_they_change_through_memory(m: &Mounted) {
    const WRITE: &str = "import mmap, os, sys; mmap.mmap(os.open(sys.argv[1], os.O_RDWR), 0)[:4] = b'FILE'";
    if !shows_changes(m) {
        return;
    }
    let files = fill(&m.scratch.join("headers"));
    until("no file is opened at home after a pause", || {
        std::thread::sleep(Duration::from_millis(1200));
        sent(&[]);
        files.iter().for_each(|file| look(m, file));
        sent(&[op::OPEN, op::READ]) == 0
    });
    let written = std::process::Command::new("python3").args(["-c", WRITE]).arg(&files[0]).status();
    assert!(written.expect("python3").success());
    let changed = |file: &Path| fs::metadata(file).and_then(|found| found.modified()).expect("a time");
    until("the change is seen", || changed(&m.path(&files[0])) == changed(&files[0]));
    look(m, &files[0]);
}

/// Perl and Python ask that of every file.
fn a_file_stays_open_at_home_after_the_question_whether_it_is_a_terminal(m: &Mounted) {
    const TIMES: usize = 50;
    let file = m.scratch.join("no terminal");
    fs::write(&file, "text").expect("written");
    sent(&[]);
    (0..TIMES).for_each(|_| assert!(!File::open(m.path(&file)).expect("opened").is_terminal()));
    let opened = sent(&[op::OPEN]);
    assert!(!shows_changes(m) || opened < TIMES / 2, "home has opened it {opened} times");
}

fn changes_ahead_of_a_walk_are_seen(m: &Mounted) {
    type Change<'a> = &'a dyn Fn(&Path) -> std::io::Result<()>;
    let changes: [Change<'_>; 6] = [
        &|file| File::options().write(true).open(file)?.write_all_at(b"FILE", 0),
        &|file| fs::write(m.path(file), "by the guest"),
        &|file| fs::remove_file(file),
        &|file| fs::set_permissions(file, Permissions::from_mode(0o600)),
        &|file| {
            fs::write(m.scratch.join("new"), "new").and_then(|()| fs::rename(m.scratch.join("new"), file))
        },
        &|file| {
            fs::hard_link(file, m.scratch.join("link"))
                .and_then(|()| fs::write(m.scratch.join("link"), "linked"))
        },
    ];
    for (n, change) in changes.into_iter().enumerate() {
        let files = fill(&m.scratch.join(format!("changed{n}")));
        m.arrive();
        files[..FILES - 10].iter().for_each(|file| look(m, file));
        change(&files[FILES - 10]).expect("changed");
        m.arrive();
        files[FILES - 10..].iter().for_each(|file| look(m, file));
    }
}

fn a_user_gets_only_what_he_may_read(m: &Mounted) {
    let files = fill(&m.scratch.join("secrets"));
    files
        .iter()
        .skip(3)
        .step_by(3)
        .for_each(|file| fs::set_permissions(file, Permissions::from_mode(0o600)).expect("set"));
    m.arrive();
    let there: Vec<PathBuf> = files.iter().map(|file| m.path(file)).collect();
    let read =
        Person { uid: 65534, gid: 65534 }.act(|| there.iter().filter(|file| fs::read(file).is_ok()).count());
    assert_eq!(read.expect("a thread"), FILES - (FILES - 1) / 3);
}

fn removed_files_that_nobody_asked_for_are_given_back(m: &Mounted) {
    let files = fill(&m.scratch.join("unwanted"));
    m.arrive();
    look(m, &files[0]);
    let held = || {
        let links =
            fs::read_dir("/proc/self/fd").expect("listed").flatten().flat_map(|fd| fs::read_link(fd.path()));
        links.filter(|link| link.to_string_lossy().contains("/unwanted/")).count()
    };
    assert!(held() >= FILES, "the neighbours have come");
    files.iter().for_each(|file| fs::remove_file(file).expect("removed"));
    until("all but the first are closed", || held() <= 1);
}

pub fn until(what: &str, mut is_so: impl FnMut() -> bool) {
    let begun = Instant::now();
    while !is_so() {
        assert!(begun.elapsed() < Duration::from_secs(60), "{what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// The host reads its own copy without asking, until either file changes.
fn copies_with_one_hash_are_read_without_home(m: &Mounted) {
    const LENGTH: u64 = 4 << 20;
    homefs::keep_digests_in(m.scratch.join("digests"));
    for changes_at_home in [false, true] {
        let [file, own, link] =
            ["program", "own", "link"].map(|name| m.scratch.join(format!("{name}-{changes_at_home}")));
        [&file, &own].iter().for_each(|path| fs::write(path, vec![7; LENGTH as usize]).expect("written"));
        fs::hard_link(&file, &link).expect("linked");
        mount(Some(&own), &file, None::<&str>, MsFlags::MS_BIND, None::<&str>).expect("mounted");
        m.arrive();
        let first_byte = |opened: &File| {
            nix::fcntl::posix_fadvise(opened, 0, 0, nix::fcntl::PosixFadviseAdvice::POSIX_FADV_DONTNEED)
                .expect("dropped");
            let mut byte = [0];
            opened.read_exact_at(&mut byte, 0).map(|()| byte[0]).expect("read")
        };
        let mut opened = Vec::new();
        until("a read without home", || {
            opened.insert(0, File::open(m.path(&file)).expect("opened"));
            std::thread::sleep(Duration::from_millis(100));
            sent(&[]);
            first_byte(&opened[0]) == 7 && sent(&[op::READ, op::READ_UNLESS]) == 0
        });
        fs::write(m.scratch.join(format!("beside-{changes_at_home}")), "").expect("written");
        m.arrive();
        fs::metadata(m.path(&file)).expect("looked up at home");
        assert_eq!(
            (first_byte(&opened[0]), sent(&[op::READ, op::READ_UNLESS])),
            (7, 0),
            "a look-up is no change"
        );
        let changed = File::options().write(true).open(if changes_at_home { &link } else { &own });
        changed.and_then(|changed| changed.write_all_at(&[8], 0)).expect("changed");
        m.arrive();
        assert_eq!(first_byte(&opened[0]), if changes_at_home { 8 } else { 7 });
    }
}

#[test]
fn walks() {
    in_own_process!();
    mounted(Join::Memory, |m| {
        a_walk_asks_seldom(m);
        a_second_walk_asks_seldom_too(m);
        files_stay_open_at_home_until_they_change_through_memory(m);
        a_file_stays_open_at_home_after_the_question_whether_it_is_a_terminal(m);
        changes_ahead_of_a_walk_are_seen(m);
        a_user_gets_only_what_he_may_read(m);
        removed_files_that_nobody_asked_for_are_given_back(m);
        match shows_changes(m) {
            true => copies_with_one_hash_are_read_without_home(m),
            false => {
                skips::skip("walks", "the times of new files may miss a change here, so nothing is hashed")
            }
        }
    });
}

/// The first access is a read, after which no write through that mapping changes the file's times.
const WRITES_UNSEEN: &str = r#"
import mmap, os, sys, time
home, guest = sys.argv[1:]
def read(root, name):
    os.statvfs(guest)
    with open(f"{root}/{name}", "rb") as file: return file.read()
for number, name in enumerate(os.listdir(home)):
    if number == 30: time.sleep(2)
    for turn in range(3):
        for _ in range(number % 3): assert read(guest, name) == read(home, name)
        with open(f"{home}/{name}", "r+b") as file: memory = mmap.mmap(file.fileno(), 0)
        for _ in range(number % 2 * 2): memory[0] += 1; assert read(guest, name) == memory[:], (name, "mapped")
        memory[0] += 1; memory.close(); assert read(guest, name) == read(home, name), (name, "closed")
"#;

#[test]
fn files_of_a_tmpfs_are_remembered_until_a_writer_comes() {
    in_own_process!();
    mounted(Join::Memory, |m| {
        text(m.with_mounts_of_home(&m.scratch, "mkdir memory && mount -t tmpfs none memory"));
        let folder = m.scratch.join("memory/files");
        let at_home = format!("/proc/{}/fd/{}{}", std::process::id(), m.tree.as_raw_fd(), folder.display());
        for large in fill(at_home.as_ref()).iter().step_by(5) {
            fs::write(large, [1; 100_000]).expect("written");
        }
        let walk = || {
            let files = fs::read_dir(m.path(&folder)).expect("listed");
            files.for_each(|file| drop(fs::read(file.expect("an entry").path()).expect("read")));
            sent(&[op::OPEN, op::READ])
        };
        let asked = [walk(), walk(), walk()];
        assert!(asked[2] < FILES / 10, "{asked:?} requests");
        let mut writer = std::process::Command::new("python3");
        text(writer.args(["-c", WRITES_UNSEEN, &at_home]).arg(m.path(&folder)).output().expect("it runs"));
    });
}

#[test]
fn a_program_on_an_overlay_is_read_again_only_after_a_change() {
    in_own_process!();
    mounted(Join::Memory, |m| {
        let mounts =
            "mkdir up work bin && mount -t overlay none -o lowerdir=/usr/bin,upperdir=up,workdir=work bin";
        if !m.with_mounts_of_home(&m.scratch, mounts).status.success() {
            return skips::skip("a_program_on_an_overlay", "no overlay can be mounted here");
        }
        let read = || {
            (fs::read(m.path(m.scratch.join("bin/bash"))).expect("read"), sent(&[op::READ, op::READ_UNLESS]))
        };
        let (mut wanted, asked) = read();
        assert!(asked > 0);
        // The kernel may drop pages at any time.
        until("a read without home", || read().1 == 0);
        for letter in ['a', 'b'] {
            let change = format!(
                "printf {letter} | dd of=bin/bash bs=1 seek=9 conv=notrunc && touch -r /usr/bin/bash bin/bash"
            );
            text(m.with_mounts_of_home(&m.scratch, &change));
            m.arrive();
            wanted[9] = letter as u8;
            assert!(read().0 == wanted, "{letter}");
        }
    });
}
