//! Contents that a host keeps or reads ahead: each change is seen, also one that makes no event.

use crate::support::{Join, Mounted, asked_by, in_public_folder, mounted, shows_changes, text};
use linux::as_user::UserIds;
use nix::mount::{MsFlags, mount};
use patience::until;
use std::fs::{self, File, Permissions};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

const FILES: usize = 100;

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
        UserIds { uid: 65534, gid: 65534 }.act(|| there.iter().filter(|file| fs::read(file).is_ok()).count());
    assert_eq!(read.expect("a thread"), FILES - (FILES - 1) / 3);
}

fn removed_files_that_nobody_asked_for_are_given_back(m: &Mounted) {
    let files = fill(&m.scratch.join("unwanted"));
    m.arrive();
    files[..FILES / 2].iter().for_each(|file| look(m, file));
    let held = || {
        let links =
            fs::read_dir("/proc/self/fd").expect("listed").flatten().flat_map(|fd| fs::read_link(fd.path()));
        links.filter(|link| link.to_string_lossy().contains("/unwanted/")).count()
    };
    assert!(held() >= FILES, "the neighbours have come");
    files.iter().for_each(|file| fs::remove_file(file).expect("removed"));
    until("the closes of files that the kernel never had", || held() <= FILES / 2);
}

/// The host reads its own copy without asking, until either file changes.
fn copies_with_one_hash_are_read_without_home(m: &Mounted) {
    const LENGTH: u64 = 4 << 20;
    if !shows_changes(m) {
        return skips::skip(
            "contents",
            "the times of new files may miss a change here, so nothing is hashed",
        );
    }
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
            // The hashes are made in the background, and come with a later open.
            m.host.give_up_closed();
            opened.insert(0, File::open(m.path(&file)).expect("opened"));
            std::thread::sleep(Duration::from_millis(100));
            asked_by(|| assert_eq!(first_byte(&opened[0]), 7)) == 0
        });
        let changed = File::options().write(true).open(if changes_at_home { &link } else { &own });
        changed.and_then(|changed| changed.write_all_at(&[8], 0)).expect("changed");
        m.arrive();
        assert_eq!(first_byte(&opened[0]), if changes_at_home { 8 } else { 7 });
    }
}

#[test]
fn what_is_kept_or_read_ahead_is_right() {
    in_own_process!();
    for test in [
        changes_ahead_of_a_walk_are_seen,
        a_user_gets_only_what_he_may_read,
        removed_files_that_nobody_asked_for_are_given_back,
        copies_with_one_hash_are_read_without_home,
    ] {
        in_public_folder(test);
    }
}

/// The first access is a read, after which no write through that mapping changes the file's times.
const WRITES_UNSEEN: &str = include_str!("../../../tests/programs/homefs/contents/writes_unseen.py");

#[test]
fn stores_into_files_of_a_tmpfs_are_seen() {
    in_own_process!();
    mounted(Join::Memory, |m| {
        text(m.with_mounts_of_home(&m.scratch, "mkdir memory && mount -t tmpfs none memory"));
        let folder = m.scratch.join("memory/files");
        let at_home = format!("/proc/{}/fd/{}{}", std::process::id(), m.tree.as_raw_fd(), folder.display());
        for large in fill(at_home.as_ref()).iter().step_by(5) {
            fs::write(large, [1; 100_000]).expect("written");
        }
        let mut writer = std::process::Command::new("python3");
        text(writer.args(["-c", WRITES_UNSEEN, &at_home]).arg(m.path(&folder)).output().expect("it runs"));
    });
}

#[test]
fn a_change_of_a_program_on_an_overlay_is_seen() {
    in_own_process!();
    mounted(Join::Memory, |m| {
        let mounts =
            "mkdir up work bin && mount -t overlay none -o lowerdir=/usr/bin,upperdir=up,workdir=work bin";
        if !m.with_mounts_of_home(&m.scratch, mounts).status.success() {
            return skips::skip("a_program_on_an_overlay", "no overlay can be mounted here");
        }
        let read = || fs::read(m.path(m.scratch.join("bin/bash"))).expect("read");
        let mut wanted = read();
        for letter in ['a', 'b'] {
            let change = format!(
                "printf {letter} | dd of=bin/bash bs=1 seek=9 conv=notrunc && touch -r /usr/bin/bash bin/bash"
            );
            text(m.with_mounts_of_home(&m.scratch, &change));
            m.arrive();
            wanted[9] = letter as u8;
            assert!(read() == wanted, "{letter}");
        }
    });
}
