//! Parsers of `/proc/PID/*`. They work with bytes, as a path may contain anything, and never panic.

pub mod bookmark;
pub mod elf;
pub mod fdinfo;
pub mod limits;
pub mod mapping;
pub mod maps;
pub mod mountinfo;
pub mod status;
pub mod timer_list;

use nix::fcntl::{OFlag, openat, readlinkat};
use nix::sys::stat::Mode;
use std::fs;
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

/// Reads the file `/proc/PID/NAME`.
pub fn read(pid: i32, name: &str) -> io::Result<Vec<u8>> {
    read_all(fs::File::open(format!("/proc/{pid}/{name}"))?)
}

/// Reads a file of a PID or of `self` as text. Names of processes, files and mounts may have bytes that are not UTF-8, which are replaced.
pub fn text(process: impl std::fmt::Display, name: &str) -> io::Result<String> {
    let bytes = read_all(fs::File::open(format!("/proc/{process}/{name}"))?)?;
    Ok(String::from_utf8(bytes).unwrap_or_else(|odd| String::from_utf8_lossy(odd.as_bytes()).into_owned()))
}

fn read_all(mut file: fs::File) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    // The kernel does not report the file's length, and returns one page at a time.
    let mut page = [0; 8 << 10];
    loop {
        match file.read(&mut page) {
            Ok(0) => return Ok(bytes),
            Ok(n) => bytes.extend_from_slice(&page[..n]),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}

/// The target of `/proc/PID/NAME`, as bytes.
pub fn link(pid: i32, name: &str) -> io::Result<Vec<u8>> {
    Ok(fs::read_link(format!("/proc/{pid}/{name}"))?.into_os_string().into_vec())
}

/// A directory of `/proc` that is opened once. In a process with a thousand threads, finding the path to each file of
/// each thread again takes as long as reading the files.
pub struct Dir(OwnedFd);

impl Dir {
    /// Opens the directory `/proc/PID/NAME`.
    pub fn open(pid: i32, name: &str) -> io::Result<Dir> {
        let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
        let path = format!("/proc/{pid}/{name}");
        Ok(Dir(nix::fcntl::open(path.as_str(), flags, Mode::empty())?))
    }

    /// Opens a directory in this one.
    pub fn dir(&self, name: &str) -> io::Result<Dir> {
        let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
        Ok(Dir(openat(&self.0, name, flags, Mode::empty())?))
    }

    /// Reads a file in the directory.
    pub fn read(&self, name: &str) -> io::Result<Vec<u8>> {
        read_all(openat(&self.0, name, OFlag::O_RDONLY | OFlag::O_CLOEXEC, Mode::empty())?.into())
    }

    /// The target of a link in the directory, as bytes.
    pub fn link(&self, name: &str) -> io::Result<Vec<u8>> {
        Ok(readlinkat(&self.0, name)?.into_vec())
    }
}

/// The number behind `key`, up to the first blank, in a text with lines `key: value` or `key value`.
pub fn number(text: &str, key: &str, radix: u32) -> Option<u64> {
    let line = lines_after(text, key).find(|rest| rest.starts_with([':', ' ', '\t']))?;
    let word = line.trim_start_matches(':').split_ascii_whitespace().next()?;
    u64::from_str_radix(word.trim_start_matches("0x"), radix).ok()
}

/// The rest of each line that begins with `key`. The text is searched for the key, and not split into lines: most lines
/// are far from the wanted one, and a process may have a thousand threads.
fn lines_after<'a, 'k>(text: &'a str, key: &'k str) -> impl Iterator<Item = &'a str> + use<'a, 'k> {
    let begins = move |at: &usize| *at == 0 || text.as_bytes()[at - 1] == b'\n';
    let places = memchr::memmem::find_iter(text.as_bytes(), key).filter(begins);
    places.filter_map(|at| text.get(at + key.len()..)?.split('\n').next())
}

/// TIDs of a process, with its PID first.
pub fn tids(pid: i32) -> io::Result<Vec<i32>> {
    let dir = fs::read_dir(format!("/proc/{pid}/task"))?;
    let mut tids: Vec<i32> = dir.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok()).collect();
    tids.sort_by_key(|&tid| (tid != pid, tid));
    Ok(tids)
}

/// Number of threads of a process, 0 if there is no such process. No entry of the directory is looked up, as the kernel
/// would keep each entry until its thread ends.
pub fn thread_count(pid: i32) -> usize {
    let directories = fs::metadata(format!("/proc/{pid}/task")).map_or(0, |meta| meta.nlink());
    // The links are those of the threads' directories, and two of the directory itself (`proc_task_getattr`,
    // fs/proc/base.c).
    directories.saturating_sub(2) as usize
}

/// The number under which `/proc` shows the resources of a process. This is its PID. If the leader has ended
/// (pthread_exit(3)), it has no resources any more, and the number is the TID of the first living thread.
pub fn live_tid(pid: i32) -> i32 {
    let has_ended = |tid: i32| {
        let stat = status::Stat::read(tid);
        stat.is_ok_and(|stat| matches!(stat.field(3), Some("Z" | "X")))
    };
    if !has_ended(pid) {
        return pid;
    }
    let mut others = tids(pid).unwrap_or_default().into_iter().filter(|&tid| tid != pid);
    others.find(|&tid| !has_ended(tid)).unwrap_or(pid)
}

/// Whether a thread is one that the kernel has made for an io_uring. It never runs the program's code, stays when its work
/// is done, and is made again when it is needed.
pub fn is_io_worker(tid: i32) -> bool {
    /// `PF_IO_WORKER` (include/linux/sched.h).
    const IO_WORKER: u64 = 0x10;
    status::Stat::read(tid).is_ok_and(|stat| stat.number(9).is_some_and(|flags| flags & IO_WORKER != 0))
}

/// PIDs of all processes in this `/proc`.
pub fn pids() -> Vec<i32> {
    let Ok(dir) = fs::read_dir("/proc") else { return Vec::new() };
    dir.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok()).collect()
}

/// The descriptors of a process. A process that has ended has none.
pub fn fds(pid: i32) -> std::collections::BTreeSet<i32> {
    let entries = std::fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect()
}

/// The process of a thread; the thread itself if it is gone.
pub fn process_of(tid: i32) -> i32 {
    // Only the first thread of a process has a plain pidfd, which is ten times quicker to get than its status.
    if crate::fd::pidfd_open_with(tid, 0).is_ok() {
        return tid;
    }
    status::Status::read(tid).ok().and_then(|status| status.decimal("Tgid")).map_or(tid, |pid| pid as i32)
}

/// Whether a thread in an uninterruptible wait waits for a child that has borrowed its memory (vfork(2)).
pub fn is_in_vfork(tid: i32) -> bool {
    waits_in(tid, &[libc::SYS_vfork, libc::SYS_clone, libc::SYS_clone3])
}

/// Whether a thread waits in one of these system calls.
pub fn waits_in(tid: i32, calls: &[libc::c_long]) -> bool {
    call_of(tid).is_some_and(|(number, _)| calls.contains(&number))
}

/// The system call in which a thread waits: its number and arguments. A thread that is only about to wait is waited for,
/// but not for long; `None`: it runs, or is gone.
pub fn call_of(tid: i32) -> Option<(libc::c_long, [u64; 6])> {
    call_within(tid, Duration::from_millis(300))
}

/// The system call of a thread that cannot go on without the caller's answer. The thread may have lost its CPU before it came
/// to rest, and on a busy machine it waits seconds for the next turn.
pub fn call_of_asker(tid: i32) -> Option<(libc::c_long, [u64; 6])> {
    call_within(tid, Duration::from_mins(1))
}

/// The stack pointer of a thread that waits in a call. A thread that is only about to wait is waited for up to `limit`.
pub fn stack_of(tid: i32, limit: Duration) -> Option<u64> {
    let text = text_at_rest(tid, limit)?;
    u64::from_str_radix(text.split_ascii_whitespace().nth(7)?.strip_prefix("0x")?, 16).ok()
}

fn call_within(tid: i32, limit: Duration) -> Option<(libc::c_long, [u64; 6])> {
    let text = text_at_rest(tid, limit)?;
    let mut words = text.split_ascii_whitespace();
    let number = words.next()?.parse().ok()?;
    let mut arguments = [0; 6];
    for argument in &mut arguments {
        *argument = u64::from_str_radix(words.next()?.strip_prefix("0x")?, 16).ok()?;
    }
    Some((number, arguments))
}

fn text_at_rest(tid: i32, limit: Duration) -> Option<String> {
    /// Looks at a thread that runs: the first ones come at once. The pauses then grow, as the thread may need this very CPU.
    const AT_ONCE: usize = 50;
    const PAUSE: Duration = Duration::from_micros(100);
    let mut waited = Duration::ZERO;
    for look in 0.. {
        let text = call_text(tid)?;
        if !text.starts_with("running") {
            return Some(text);
        }
        match look < AT_ONCE && !limit.is_zero() {
            true => std::thread::yield_now(),
            false if waited >= limit => break,
            false => {
                let pause = PAUSE + waited / 8;
                std::thread::sleep(pause);
                waited += pause;
            }
        }
    }
    None
}

/// The text of `/proc/TID/syscall`. A file server asks about the same thread for each of its requests, so the last file
/// stays open. That file answers `ESRCH` once its thread has ended, whoever has the number by then.
fn call_text(tid: i32) -> Option<String> {
    use std::os::unix::fs::FileExt;
    thread_local! {
        static LAST: std::cell::Cell<Option<(i32, fs::File)>> = const { std::cell::Cell::new(None) };
    }
    let read = |file: fs::File| {
        let mut text = vec![0; 256];
        let length = file.read_at(&mut text, 0).ok()?;
        text.truncate(length);
        LAST.set(Some((tid, file)));
        String::from_utf8(text).ok()
    };
    let known = LAST.take().filter(|(last, _)| *last == tid).and_then(|(_, file)| read(file));
    known.or_else(|| read(fs::File::open(format!("/proc/{tid}/syscall")).ok()?))
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_further_thread_is_no_process() {
        let found = std::thread::spawn(|| super::process_of(nix::unistd::gettid().as_raw())).join();
        assert_eq!(found.expect("ends"), std::process::id() as i32);
    }

    #[test]
    fn a_name_that_is_not_utf8_hides_no_other_line() {
        let named = std::thread::spawn(|| {
            nix::sys::prctl::set_name(c"caf\xe9").expect("named");
            super::text("thread-self", "status")
        });
        let status = named.join().expect("ends").expect("text");
        assert!(status.starts_with("Name:\tcaf\u{fffd}\n") && status.contains("\nPPid:"), "{status}");
    }
}
