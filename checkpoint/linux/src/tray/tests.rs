//! Runs the code in this process. A file in `/dev/shm` stands for one of the mount, and has other contents than the tray.

use super::code::{self, PAGE, SITE_LEN, Site};
use super::*;
use std::fs::File;
use std::io::{Seek, SeekFrom};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::sync::atomic::AtomicBool;

/// A function that makes a call with these arguments.
type Call = extern "C" fn(i64, usize, usize) -> i64;
/// The sites of glibc 2.36, each with a `ret`. The read tests the last byte of its page, and gives 77 if that is set.
const READ: &[u8] =
    &[0x80, 0x3d, 0xf8, 0x0f, 0, 0, 0, 0x74, 5, 0x31, 0xc0, 0x0f, 0x05, 0xc3, 0xb8, 77, 0, 0, 0, 0xc3];
const WRITE: &[u8] = &[0xb8, 1, 0, 0, 0, 0x0f, 0x05, 0xc3];
const IOCTL: &[u8] = &[0xb8, 16, 0, 0, 0, 0x0f, 0x05, 0xc3];
/// A read as from glibc 2.41 on, with its number on the stack: `push 0`, the site, `pop rcx` and `ret`.
const LATER_READ: &[u8] = &[0x6a, 0, 0x48, 0x8b, 0x44, 0x24, 0, 0x0f, 0x05, 0x59, 0xc3];

struct Bench {
    file: tempfile::NamedTempFile,
    node: u64,
    tray: Tray,
    calls: [Call; 4],
    is_single: &'static AtomicBool,
}

impl Bench {
    fn new() -> Bench {
        let file = tempfile::NamedTempFile::new_in("/dev/shm").expect("a file");
        std::fs::write(&file, b"the kernel's").expect("written");
        let handle = crate::file_handle::of(file.as_fd()).expect("a handle");
        let node = u64::from_le_bytes(*handle.bytes().first_chunk().expect("long enough")).rotate_left(32);
        let found =
            crate::statx::statx(file.as_fd(), c"", libc::AT_EMPTY_PATH, libc::STATX_MNT_ID).expect("there");
        let tray = Tray::new(found.stx_mnt_id as u32).expect("a tray");
        let (rights, flags) =
            (libc::PROT_READ | libc::PROT_WRITE | libc::PROT_EXEC, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS);
        // SAFETY: new memory, which is never unmapped: a page of sites, the code's page, and the data's.
        let ([sites, page, data], at) = unsafe {
            let at = libc::mmap(std::ptr::null_mut(), 3 * PAGE, rights, flags, -1, 0);
            assert_ne!(at, libc::MAP_FAILED);
            (&mut *at.cast::<[[u8; PAGE]; 3]>(), at as u64)
        };
        *page = code::new_page();
        data[..8].copy_from_slice(&(tray.memory.words().as_ptr() as usize).to_le_bytes());
        let calls = [(0, READ, 13), (32, WRITE, 7), (64, IOCTL, 7), (96, LATER_READ, 9)].map(
            |(start, function, end)| {
                sites[start..][..function.len()].copy_from_slice(function);
                let (end, behind) = (start + end, at + (start + end) as u64);
                let read = |sites: &[u8]| {
                    Site::read(behind, sites[end - SITE_LEN..end].try_into().expect("as many"))
                };
                let (first, jump) =
                    read(sites).expect("a site").add_entry(page, at + PAGE as u64, behind).expect("room");
                sites[(first - at) as usize..][..jump.len()].copy_from_slice(&jump);
                assert_eq!(read(sites), Some(Site::Led(at + PAGE as u64)));
                // SAFETY: the bytes are a function of this type.
                unsafe { std::mem::transmute::<usize, Call>(at as usize + start) }
            },
        );
        // SAFETY: the byte lies in that memory, and only the code reads it.
        let is_single = unsafe { AtomicBool::from_ptr((at as usize + PAGE - 1) as *mut bool) };
        is_single.store(true, SeqCst);
        Bench { file, node, tray, calls, is_single }
    }

    fn open(&self, flags: i32) -> File {
        let writes = flags & libc::O_ACCMODE == libc::O_WRONLY;
        File::options().read(!writes).write(writes).custom_flags(flags).open(&self.file).expect("opened")
    }

    fn read_by(&self, site: usize, file: &File, count: usize) -> String {
        let mut buffer = vec![0; count];
        let got = self.calls[site](file.as_raw_fd().into(), buffer.as_mut_ptr() as usize, count);
        String::from_utf8_lossy(&buffer[..usize::try_from(got).expect("no error")]).into()
    }

    fn read(&self, file: &File, count: usize) -> String {
        self.read_by(0, file, count)
    }

    fn write(&self, file: &File, bytes: &[u8]) -> i64 {
        self.calls[1](file.as_raw_fd().into(), bytes.as_ptr() as usize, bytes.len())
    }

    /// Opens the file to append, and a log for it.
    fn open_log(&self) -> File {
        let file = self.open(libc::O_WRONLY | libc::O_APPEND);
        self.open_log_of(&file);
        file
    }

    fn open_log_of(&self, mut file: &File) {
        let length = file.seek(SeekFrom::End(0)).expect("moved");
        self.tray.open_log(&crate::statx::statx_fd(file.as_fd(), 0).expect("there"), length);
    }

    fn kernels(&self) -> String {
        std::fs::read_to_string(&self.file).expect("read")
    }
}

#[test]
fn reads_follow_the_position_and_end_with_the_file() {
    let bench = Bench::new();
    bench.tray.show(bench.node, b"on the tray");
    for site in [0, 3] {
        let mut file = bench.open(libc::O_RDONLY);
        assert_eq!(
            [3, 0, 4, 99, 99].map(|count| bench.read_by(site, &file, count)),
            ["on ", "", "the ", "tray", ""]
        );
        assert_eq!(file.stream_position().ok(), Some(11));
        for (from, rest, end) in [(7, "tray", 11), (500, "", 500), (0, "on the tray", 11)] {
            file.seek(SeekFrom::Start(from)).expect("moved");
            assert_eq!(
                (bench.read_by(site, &file, 4096), file.stream_position().ok()),
                (rest.into(), Some(end))
            );
        }
    }
}

#[test]
fn only_the_file_that_is_shown_is_read_there() {
    let (bench, other) = (Bench::new(), Bench::new());
    let first = |file: &File| bench.read(file, 3);
    assert_eq!(first(&bench.open(0)), "the", "the tray is empty");
    bench.tray.show(bench.node, b"on the tray");
    assert_eq!([first(&bench.open(0)), first(&other.open(0))], ["on ", "the"]);
    let (reader, mut writer) = io::pipe().expect("a pipe");
    io::Write::write_all(&mut writer, b"pipe").expect("written");
    assert_eq!(first(&File::from(std::os::fd::OwnedFd::from(reader))), "pip");
    bench.is_single.store(false, SeqCst);
    assert_eq!(bench.calls[0](-1, 0, 0), 77, "a process with threads takes its own way");
    bench.is_single.store(true, SeqCst);
    bench.tray.word(MOUNT).fetch_add(1, SeqCst);
    assert_eq!(first(&bench.open(0)), "the", "the node is one of another mount");
    bench.tray.word(MOUNT).fetch_sub(1, SeqCst);
    bench.tray.hide();
    assert_eq!(first(&bench.open(0)), "the");
}

#[test]
fn errors_are_the_kernels() {
    let bench = Bench::new();
    bench.tray.show(bench.node, b"on the tray");
    let (mut file, place, log) = (bench.open(0), bench.open(libc::O_PATH), bench.open_log());
    let mut buffer = [0_u8; 64];
    let (good, read_only, is_terminal) =
        (buffer.as_mut_ptr() as usize, code::MAGIC.as_ptr() as usize, libc::TCGETS as usize);
    for (site, fd, arguments, error) in [
        (0, file.as_raw_fd(), (read_only, 4), libc::EFAULT),
        (0, file.as_raw_fd(), (0, 4), libc::EFAULT),
        (0, place.as_raw_fd(), (good, 4), libc::EBADF),
        (0, libc::AT_FDCWD, (good, 4), libc::EBADF),
        (1, log.as_raw_fd(), (0, 4), libc::EFAULT),
        (1, log.as_raw_fd(), (usize::MAX - 1, 4), libc::EFAULT),
        (1, file.as_raw_fd(), (good, 4), libc::EBADF),
        (2, file.as_raw_fd(), (is_terminal, good), libc::ENOTTY),
        (2, place.as_raw_fd(), (is_terminal, good), libc::EBADF),
    ] {
        assert_eq!(
            bench.calls[site](fd.into(), arguments.0, arguments.1),
            -i64::from(error),
            "{site} {arguments:?}"
        );
    }
    assert_eq!((file.stream_position().ok(), bench.tray.close_log()), (Some(0), Vec::new()));
}

#[test]
fn a_read_has_one_state_of_a_file_that_comes_and_goes() {
    let (bench, is_over) = (Bench::new(), AtomicBool::new(false));
    let shown = "t".repeat(LARGEST_FILE);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_over.load(SeqCst) {
                bench.tray.show(bench.node, shown.as_bytes());
                bench.tray.show(bench.node + 1, &[b'x'; LARGEST_FILE - 9]);
            }
        });
        let is_right = |_| {
            let mut file = bench.open(0);
            let got = bench.read(&file, LARGEST_FILE);
            (got == shown || got == "the kernel's") && file.stream_position().ok() == Some(got.len() as u64)
        };
        let are_right = (0..5000).all(is_right);
        is_over.store(true, SeqCst);
        assert!(are_right);
    });
}

#[test]
fn a_log_takes_short_appends_to_its_file_while_it_has_room() {
    let (bench, other) = (Bench::new(), Bench::new());
    let mut log = bench.open_log();
    assert_eq!([&b"one "[..], b"", b"two"].map(|line| bench.write(&log, line)), [4, 0, 3]);
    assert_eq!((bench.tray.take_appends(), log.stream_position().ok()), (b"one two".into(), Some(19)));
    bench.write(&bench.open(libc::O_WRONLY), b"THE");
    bench.write(&other.open_log(), b"!");
    assert_eq!([bench.kernels(), other.kernels()], ["THE kernel's", "the kernel's!"]);
    bench.write(&log, &[b'l'; LONGEST_APPEND + 1]);
    assert_eq!((bench.kernels().len(), bench.tray.take_appends().len()), (12 + LONGEST_APPEND + 1, 0));
    bench.write(&log, b"longer");
    assert!(bench.kernels().ends_with("longer"), "the kernel has another length");
    bench.open_log_of(&log);
    // The last of these does not fit.
    let lines: Vec<Vec<u8>> = (0..=RING_LEN / 1000).map(|number| format!("{number:01000}").into()).collect();
    lines.iter().for_each(|line| assert_eq!(bench.write(&log, line), 1000));
    assert!(bench.tray.take_appends() == lines[..lines.len() - 1].concat());
    assert!(bench.kernels().as_bytes().ends_with(&lines[lines.len() - 1]));
    bench.file.as_file().set_len(bench.kernels().len() as u64 - 1000).expect("cut");
    log.seek(SeekFrom::Current((lines.len() as i64 - 2) * 1000)).expect("behind the last append on the tray");
    // This one runs over the ring's end.
    bench.write(&log, &lines[7]);
    assert!(bench.tray.close_log() == lines[7]);
    bench.write(&log, b"closed");
    assert!(bench.kernels().ends_with("closed") && bench.tray.take_appends().is_empty());
}

#[test]
fn each_append_arrives_once_while_the_log_opens_and_closes() {
    const LINES: usize = 20_000;
    let bench = Bench::new();
    let (log, mut taken) = (bench.open_log(), Vec::new());
    std::thread::scope(|scope| {
        let write = |name: char| {
            (0..LINES).for_each(|number| _ = bench.write(&log, format!("\n{name}{number}").as_bytes()))
        };
        let writers = ['a', 'b'].map(|name| scope.spawn(move || write(name)));
        while !writers.iter().all(|writer| writer.is_finished()) {
            taken.extend([bench.tray.take_appends(), bench.tray.close_log()].concat());
            bench.open_log_of(&log);
        }
    });
    taken.extend(bench.tray.close_log());
    let all = bench.kernels() + str::from_utf8(&taken).expect("text");
    let lines: std::collections::BTreeSet<&str> = all.lines().collect();
    assert_eq!((lines.len(), all.lines().count()), (2 * LINES + 1, 2 * LINES + 1));
}

#[test]
fn a_process_that_scribbles_gets_no_other_bytes_sent() {
    let tray = Tray::new(0).expect("a tray");
    tray.open_log(&crate::statx::statx_fd(tray.as_fd(), 0).expect("there"), 0);
    for count in [RING_LEN as u64 + 1, u64::MAX] {
        tray.word(LOG).store(count, SeqCst);
        assert!(tray.take_appends().is_empty());
    }
    assert!(nix::unistd::ftruncate(&tray, 0).is_err());
}
