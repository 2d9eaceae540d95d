//! Answers that a host uses again. Whatever changes at home must be seen behind the next word of home's.

use std::fs::{self, File};

use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use crate::support::{Join, Mounted, mounted, mounted_with, native, text};
use nix::unistd::{AccessFlags, access};

/// A change at home, in a folder of its own.
type Change = fn(&Path);

const CHANGES: [(&str, Change); 13] = [
    ("a new file", |folder| fs::write(folder.join("missing"), b"new").expect("written")),
    ("a removed file", |folder| fs::remove_file(folder.join("file")).expect("removed")),
    ("a file with another name", |folder| {
        fs::rename(folder.join("file"), folder.join("missing")).expect("renamed")
    }),
    ("a file in the place of another", |folder| {
        fs::write(folder.join("other"), b"another one").expect("written");
        fs::rename(folder.join("other"), folder.join("file")).expect("renamed");
    }),
    ("more in a file", |folder| fs::write(folder.join("file"), b"more than before").expect("written")),
    ("other rights", |folder| {
        fs::set_permissions(folder.join("file"), PermissionsExt::from_mode(0o500)).expect("chmod");
    }),
    ("another link", |folder| {
        fs::remove_file(folder.join("link")).expect("removed");
        symlink("sub", folder.join("link")).expect("made");
    }),
    ("another time of a link", |folder| _ = text(native(folder, "touch -h -m -d @1.5 link"))),
    ("a second name elsewhere", |folder| {
        fs::hard_link(folder.join("file"), folder.with_extension("second")).expect("linked");
    }),
    ("a file below", |folder| fs::write(folder.join("sub/file"), b"below").expect("written")),
    ("other rights of a folder", |folder| _ = text(native(folder, "chmod 710 sub && touch -d @1.5 sub"))),
    ("another time of a folder", |folder| _ = text(native(folder, "touch -m -d @1.5 sub ."))),
    ("a removed folder", |folder| fs::remove_dir(folder.join("sub")).expect("removed")),
];

/// Everything that stat(2), readlink(2) and access(2) say of what may be in the folder.
fn seen(folder: &Path) -> Vec<String> {
    let one = |name: &str| {
        let path = folder.join(name);
        let of = |found: std::io::Result<fs::Metadata>| {
            let found = found.map_err(|error| error.kind());
            found.map(|it| (it.mode(), it.nlink(), it.len(), it.mtime_nsec(), it.ino() & 0xffff_ffff))
        };
        // Shells ask whether they may run a file.
        let runs = (name == "file").then(|| access(&path, AccessFlags::X_OK));
        let link = (fs::read_link(&path).ok(), runs);
        format!("{name}: {:?} / {:?} / {link:?}", of(fs::metadata(&path)), of(fs::symlink_metadata(&path)))
    };
    ["", "file", "missing", "link", "sub", "sub/file", "other"].map(one).into()
}

fn test(m: &Mounted) {
    for (n, (what, change)) in CHANGES.iter().enumerate() {
        let folder = m.scratch.join(format!("folder{n}"));
        fs::create_dir_all(folder.join("sub")).expect("made");
        fs::write(folder.join("file"), b"text").expect("written");
        symlink("file", folder.join("link")).expect("made");

        m.arrive();
        // The folders above have just changed, and would be asked for.
        let opened = File::open(m.path(&folder)).expect("opened");
        let there = PathBuf::from(format!("/proc/self/fd/{}", opened.as_raw_fd()));
        (0..3).for_each(|_| assert_eq!(seen(&there), seen(&folder), "before {what}"));
        change(&folder);
        // The answer to any request that goes home comes behind the change.
        m.arrive();
        assert_eq!(seen(&there), seen(&folder), "after {what}");
    }
}

/// The length and the rights that the kernel takes from a look-up alone, as it does for mmap(2) and execve(2).
fn looked_up(path: &Path) -> Option<(u64, u16)> {
    let file = nix::fcntl::open(path, nix::fcntl::OFlag::O_PATH, nix::sys::stat::Mode::empty()).ok()?;
    let found = linux::statx::statx_fd(file.as_fd(), libc::AT_STATX_DONT_SYNC).expect("known");
    Some((found.stx_size, found.stx_mode))
}

/// A script reads its inputs in the folder in which it makes its outputs.
fn inputs_beside_outputs(m: &Mounted) {
    for (n, ((what, change), is_guests)) in
        CHANGES.iter().flat_map(|it| [(it, false), (it, true)]).enumerate()
    {
        let here = m.scratch.join(format!("work{n}"));
        text(native(
            &m.scratch,
            &format!("mkdir -p work{n}/sub && cd work{n} && echo text >file && ln -s file link"),
        ));
        m.arrive();
        let opened = File::open(m.path(&here)).expect("opened");
        let there = PathBuf::from(format!("/proc/self/fd/{}", opened.as_raw_fd()));
        for output in 0..3 {
            fs::write(there.join(format!("output{output}")), "").expect("written");
            assert_eq!(looked_up(&there.join("file")), looked_up(&here.join("file")));
        }
        match is_guests {
            true => change(&m.path(&here)),
            false => {
                change(&here);
                m.arrive();
            }
        }
        let away = (looked_up(&there.join("file")), seen(&there));
        m.arrive();
        assert_eq!(
            away,
            (looked_up(&here.join("file")), seen(&here)),
            "after {what}; the guest's: {is_guests}"
        );
    }
}

fn a_file_with_three_names(m: &Mounted) {
    text(native(&m.scratch, "mkdir a b c && echo text >a/file && ln a/file b && ln a/file c"));
    let all = |folder: &Path| ["a/file", "b/file"].map(|name| looked_up(&folder.join(name)));
    (0..3).for_each(|_| assert_eq!(all(&m.path(&m.scratch)), all(&m.scratch)));
    text(native(&m.scratch, "echo more >>c/file && chmod 4755 c/file"));
    m.arrive();
    assert_eq!(all(&m.path(&m.scratch)), all(&m.scratch));
}

fn an_open_gives_the_kernel_the_present_length(m: &Mounted) {
    text(native(&m.scratch, "mkdir all && cd all && mkdir sub && touch $(seq 0 9)"));
    let (folder, here) = (File::open(m.path(m.scratch.join("all"))).expect("opened"), m.scratch.join("all"));
    let there = PathBuf::from(format!("/proc/self/fd/{}", folder.as_raw_fd()));
    (0..10).for_each(|n| assert!(there.join(n.to_string()).exists()));
    for (n, change) in
        ["chmod 4711 0", "echo more >>1", "touch sub/new 2", "chmod 700 sub 3", "touch -m sub 4"]
            .iter()
            .enumerate()
    {
        text(native(&here, change));
        m.arrive();

        // mmap(2) takes the length from the look-up of an open.
        let opened = File::open(there.join(n.to_string())).expect("opened");
        let known = PathBuf::from(format!("/proc/self/fd/{}", opened.as_raw_fd()));
        assert_eq!(looked_up(&known), looked_up(&here.join(n.to_string())), "{change}");
    }
}

/// Ends the threads that look names up, also when the test fails.
struct Ends<'a>(&'a AtomicBool);

impl Drop for Ends<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

/// Changes of a folder in which others look names up all the time: their answers are under way when home tells of the
/// change.
fn hammer(m: &Mounted) {
    const FOLDERS: usize = 150;
    const NAMES: [&str; 4] = ["file", "missing", "other", "sub"];
    fs::write(m.scratch.join("elsewhere"), b"").expect("written");
    let folder = |n: usize| m.scratch.join(format!("busy{n}"));
    for n in 0..FOLDERS {
        fs::create_dir_all(folder(n).join("sub")).expect("made");
        fs::write(folder(n).join("file"), b"old").expect("written");
    }
    let (now, ended) = (AtomicUsize::new(0), AtomicBool::new(false));
    std::thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| {
                while !ended.load(Ordering::SeqCst) {
                    let there = m.path(folder(now.load(Ordering::SeqCst)));
                    NAMES.iter().for_each(|name| drop(fs::read(there.join(name))));
                }
            });
        }
        let _ends = Ends(&ended);
        for n in 0..FOLDERS {
            now.store(n, Ordering::SeqCst);
            let (here, there) = (folder(n), m.path(folder(n)));
            (0..3).for_each(|_| NAMES.iter().for_each(|name| drop(fs::metadata(there.join(name)))));
            match n % 5 {
                0 => fs::write(here.join("missing"), b"new").expect("written"),
                1 => fs::remove_file(here.join("file")).expect("removed"),
                2 => {
                    fs::write(here.join("other"), b"newer").expect("written");
                    fs::rename(here.join("other"), here.join("file")).expect("renamed");
                }
                3 => fs::rename(here.join("sub"), here.join("other")).expect("renamed"),
                _ => fs::write(here.join("file"), b"longer than before").expect("written"),
            }
            m.arrive();
            for name in NAMES {
                let seen = |folder: &Path| {
                    let path = folder.join(name);
                    (fs::metadata(&path).map(|m| (m.is_dir(), m.len())).ok(), fs::read(&path).ok())
                };
                assert_eq!(seen(&there), seen(&here), "{name} after change {n}");
            }
        }
    });
}

/// Hooks that let a thread be held, unless the test waits for its process.
struct Grandchildren;

impl homefs::HostHooks for Grandchildren {
    fn may_hold(&self, tid: i32) -> homefs::Hold {
        let parent = linux::proc::status::Status::read(tid).ok().and_then(|status| status.decimal("PPid"));
        if parent == Some(std::process::id().into()) { homefs::Hold::No } else { homefs::Hold::Yes }
    }
}

/// A script waits for the last of some files, each of which it has missed before. It holds their folder when it hears of them.
fn results(m: &Mounted) {
    const WAITS: &str = include_str!("../../../tests/programs/homefs/leases/waits.py");
    text(native(&m.scratch, &format!("python3 -c '{WAITS}' . {} || false", m.path(&m.scratch).display())));
}

/// A compiler looks for each header in folder after folder. Then home makes one of these.
fn searches(m: &Mounted) {
    const HEADERS: u64 = 40;
    let folders: Vec<PathBuf> = (0..5).map(|n| m.scratch.join(format!("include{n}"))).collect();
    folders.iter().for_each(|folder| fs::create_dir(folder).expect("made"));
    let find = |n: u64| folders.iter().position(|folder| m.path(folder.join(format!("{n}.h"))).exists());
    (0..3).for_each(|_| assert_eq!((0..HEADERS).find_map(find), None));
    for (n, folder) in folders.iter().enumerate().rev() {
        fs::write(folder.join("7.h"), b"").expect("written");
        m.arrive();
        assert_eq!(find(7), Some(n));
    }
    fs::write(m.path(folders[0].join("8.h")), b"").expect("written");
    assert_eq!(find(8), Some(0));
}

#[test]
fn changes_at_home_are_seen_behind_its_next_word() {
    in_own_process!();
    mounted(Join::Tcp, test);
    mounted(Join::Tcp, inputs_beside_outputs);
    mounted(Join::Tcp, a_file_with_three_names);
    mounted(Join::Tcp, an_open_gives_the_kernel_the_present_length);

    mounted_with(Join::Tcp, std::sync::Arc::new(Grandchildren), results);
    mounted(Join::Tcp, searches);
    mounted(Join::Tcp, hammer);
}
