//! Runs the code in this process. A folder of this machine stands for the mount, and its files are said to lie elsewhere.

use super::*;
use crate::stat_sites::testing::Calls;
use crate::stat_sites::{self, PAGE, Site};
use std::ffi::CString;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;

const ELSEWHERE: (u32, u32) = (259, 70_000);
const CWD: u64 = libc::AT_FDCWD as u64;

/// Three files in a folder, and functions that ask a stat cache about them.
struct Fixture {
    folder: tempfile::TempDir,
    stat_cache: StatCache,
    calls: Calls,
}

impl Fixture {
    fn new() -> Fixture {
        let folder = tempfile::tempdir().expect("a folder");
        std::fs::write(folder.path().join("file"), b"contents").expect("written");
        std::os::unix::fs::symlink("file", folder.path().join("link")).expect("linked");
        let stat_cache = StatCache::new(folder.path().join("file").metadata().expect("there").dev())
            .expect("a stat cache");
        let calls = Calls::new(code::new_page(), LEN);
        let (at, fd) = (calls.page as usize + PAGE, stat_cache.as_fd().as_raw_fd());
        // SAFETY: the stat cache takes the place of zeros that only the code reads.
        let mapped =
            unsafe { libc::mmap(at as _, LEN, libc::PROT_READ, libc::MAP_SHARED | libc::MAP_FIXED, fd, 0) };
        assert_ne!(mapped, libc::MAP_FAILED);
        Fixture { folder, stat_cache, calls }
    }

    fn path(&self, name: &str) -> CString {
        CString::new(self.folder.path().join(name).into_os_string().into_encoded_bytes()).expect("a name")
    }

    fn stat_entry(&self, name: &str) -> StatEntry {
        let (flags, mask) = (libc::AT_SYMLINK_NOFOLLOW, libc::STATX_BASIC_STATS);
        let found = crate::statx::statx(nix::fcntl::AT_FDCWD, &self.path(name), flags, mask).expect("there");
        StatEntry::new(&Attributes::from(&found), ELSEWHERE, found.stx_ino).expect("an ordinary number")
    }

    /// Whether the stat cache has answered a call whose buffer is this argument. The answer must be the kernel's otherwise.
    fn answers(&self, number: i64, mut arguments: [u64; 5], buffer: usize) -> bool {
        let (mut ours, mut kernels) = ([0xaa_u8; 264], [0xaa_u8; 264]);
        arguments[buffer] = ours.as_mut_ptr() as u64;
        assert_eq!(self.calls.call(number, arguments), 0);
        arguments[buffer] = kernels.as_mut_ptr() as u64;
        let [a, b, c, d, e] = arguments;
        // SAFETY: the paths are those of the caller, and the buffer is long enough for each of the calls.
        assert_eq!(unsafe { libc::syscall(number, a, b, c, d, e) }, 0);
        if ours == kernels {
            return false;
        }
        let (at, device) = match number {
            libc::SYS_statx => (136, pair(ELSEWHERE.0, ELSEWHERE.1)),
            _ => (0, libc::makedev(ELSEWHERE.0, ELSEWHERE.1)),
        };
        kernels[at..at + 8].copy_from_slice(&device.to_le_bytes());
        assert_eq!(ours, kernels, "call {number}");
        true
    }

    fn answers_lstat(&self, name: &str) -> bool {
        self.answers(libc::SYS_lstat, [self.path(name).as_ptr() as u64, 0, 0, 0, 0], 1)
    }
}

#[test]
fn each_call_gets_the_kernels_answer_with_the_true_device() {
    let bench = Fixture::new();
    let (file, link) = (File::open(bench.folder.path().join("file")).expect("open"), bench.path("link"));
    let (fd, link, nothing) = (file.as_raw_fd() as u64, link.as_ptr() as u64, c"".as_ptr() as u64);
    let (empty, no_follow) = (libc::AT_EMPTY_PATH as u64, libc::AT_SYMLINK_NOFOLLOW as u64);
    let basic = u64::from(libc::STATX_BASIC_STATS);
    bench.stat_cache.show(&bench.stat_entry("file"));
    bench.stat_cache.set_open(true);
    for (number, arguments, buffer, is_of_file) in [
        (libc::SYS_stat, [link, 0, 0, 0, 0], 1, true),
        (libc::SYS_lstat, [link, 0, 0, 0, 0], 1, false),
        (libc::SYS_fstat, [fd, 0, 0, 0, 0], 1, true),
        (libc::SYS_newfstatat, [CWD, link, 0, 0, 0], 2, true),
        (libc::SYS_newfstatat, [CWD, link, 0, no_follow, 0], 2, false),
        (libc::SYS_newfstatat, [fd, nothing, 0, empty, 0], 2, true),
        (libc::SYS_statx, [CWD, link, 0, basic, 0], 4, true),
        (libc::SYS_statx, [CWD, link, no_follow, basic, 0], 4, false),
        (libc::SYS_statx, [CWD, link, libc::AT_STATX_FORCE_SYNC as u64, basic, 0], 4, false),
    ] {
        assert_eq!(bench.answers(number, arguments, buffer), is_of_file, "{number} {arguments:?}");
    }
}

#[test]
fn only_an_open_stat_cache_answers_and_only_what_it_shows() {
    let bench = Fixture::new();
    let stat_entry = bench.stat_entry("file");
    bench.stat_cache.show(&stat_entry);
    assert!(!bench.answers_lstat("file"), "the stat cache is closed");
    bench.stat_cache.set_open(true);
    assert!(bench.answers_lstat("file") && !bench.answers_lstat("link"));
    bench.stat_cache.hide(&stat_entry);
    assert!(!bench.answers_lstat("file"));
    bench.stat_cache.show(&stat_entry);
    std::fs::write(bench.folder.path().join("file"), b"other contents").expect("written");
    assert!(!bench.answers_lstat("file"), "the kernel has other attributes");
    bench.stat_cache.show(&bench.stat_entry("file"));
    assert!(bench.answers_lstat("file"));
    bench.stat_cache.set_open(false);
    assert!(!bench.answers_lstat("file"));
}

#[test]
fn errors_are_the_kernels() {
    let bench = Fixture::new();
    let paths = ["file", "missing", "file/below"].map(|name| bench.path(name));
    let [file, missing, below] = [0, 1, 2].map(|index| paths[index].as_ptr() as u64);
    ["file", ""].into_iter().for_each(|name| bench.stat_cache.show(&bench.stat_entry(name)));
    bench.stat_cache.set_open(true);
    let mut buffer = [0_u8; 256];
    let (good, read_only) = (buffer.as_mut_ptr() as u64, code::MAGIC.as_ptr() as u64);
    for (number, arguments, error) in [
        (libc::SYS_stat, [missing, good, 0, 0, 0], libc::ENOENT),
        (libc::SYS_stat, [below, good, 0, 0, 0], libc::ENOTDIR),
        (libc::SYS_stat, [0, good, 0, 0, 0], libc::EFAULT),
        (libc::SYS_stat, [file, 0, 0, 0, 0], libc::EFAULT),
        (libc::SYS_statx, [CWD, file, 0, 0x7ff, read_only], libc::EFAULT),
        (libc::SYS_fstat, [CWD, good, 0, 0, 0], libc::EBADF),
        (libc::SYS_newfstatat, [CWD, file, good, 1, 0], libc::EINVAL),
    ] {
        assert_eq!(bench.calls.call(number, arguments), -i64::from(error), "{number} {arguments:?}");
    }
}

#[test]
fn others_cannot_write_to_a_stat_cache() {
    let stat_cache = StatCache::new(0).expect("a stat cache");
    let again = File::options()
        .read(true)
        .write(true)
        .open(format!("/proc/self/fd/{}", stat_cache.as_fd().as_raw_fd()));
    let mut again = again.expect("opened");
    assert!(io::Write::write(&mut again, b"x").is_err() && again.set_len(0).is_err());
}

#[test]
fn numbers_that_the_stat_cache_cannot_tell_have_no_stat_entry() {
    let stat_entry =
        |shown, inode| StatEntry::new(&Attributes { inode: shown, ..Attributes::default() }, (8, 1), inode);
    assert!(stat_entry(3 << 48 | 5, 5).is_some());
    assert!(stat_entry(3 << 48 | 5, 1 << 48 | 5).is_none() && stat_entry(200 << 48 | 5, 5).is_none());
}

#[test]
fn a_site_is_a_mov_to_eax_before_a_call_of_the_family() {
    let site = |before, number| Site::read(0x1000, [before, 0xb8, number, 0, 0, 0, 0x0f, 0x05]);
    assert_eq!(
        [site(0xca, 4), site(0x41, 4), site(0xca, 3)],
        [Some(Site::Plain([0xb8, 4, 0, 0, 0])), None, None]
    );
    assert_eq!(
        stat_sites::add_entry(&mut code::new_page(), 0x7f00_0000_0000, 0x40_0000, [0xb8, 4, 0, 0, 0]),
        None
    );
}
