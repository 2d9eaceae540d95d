//! Pipes, FIFOs and terminals of home, used from a host.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt};
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use crate::support::{Join, Mounted, mounted};
use homefs::{HandleKind, handle_of};
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};
use nix::sys::stat::Mode;
use nix::unistd::pipe2;
use patience::until;

const SOON: Duration = Duration::from_millis(150);
/// Limit of the wait for an event that has to come, ms.
const PATIENCE: u16 = 60_000;

fn pipe() -> (File, File) {
    pipe2(OFlag::O_CLOEXEC).map(|(r, w)| (r.into(), w.into())).expect("pipe")
}

/// Hands `fd` over and opens it through the mount.
fn away(m: &Mounted, fd: OwnedFd, options: &mut OpenOptions) -> File {
    let handle = m.home.add_handle(fd, HandleKind::Stream).expect("handed over");
    let file = options.open(m.path(m.home.handle_path(handle))).expect("opens on the host");
    assert_eq!(handle_of(file.as_fd()).expect("its handle"), handle);
    file
}

fn reader(m: &Mounted, end: File) -> File {
    away(m, end.into(), OpenOptions::new().read(true))
}

fn writer(m: &Mounted, end: File) -> File {
    away(m, end.into(), OpenOptions::new().write(true))
}

fn set_nonblock(file: &File, on: bool) {
    let mut flags = OFlag::from_bits_retain(fcntl(file, FcntlArg::F_GETFL).expect("F_GETFL"));
    flags.set(OFlag::O_NONBLOCK, on);
    fcntl(file, FcntlArg::F_SETFL(flags)).expect("F_SETFL");
}

fn both(test: fn(&Mounted)) {
    mounted(Join::Memory, test);
    mounted(Join::Tcp, test);
}

#[test]
fn a_pipe_is_read_as_asked_and_ends() {
    in_own_process!();
    both(|m| {
        let (r, mut w) = pipe();
        let mut keep = r.try_clone().expect("dup");
        let mut file = reader(m, r);
        w.write_all(b"hello world").expect("room");
        let mut buffer = [0; 64];
        assert_eq!(file.read(&mut buffer[..5]).expect("read"), 5);
        // Bytes that were not asked for are still at home, for other processes that share the pipe.
        assert_eq!(keep.read(&mut buffer).expect("read at home"), 6);
        let started = Instant::now();
        let later = thread::spawn(move || {
            thread::sleep(SOON);
            w.write_all(b"late").expect("room");
            thread::sleep(SOON);
        });
        assert_eq!(file.read(&mut buffer).expect("waits"), 4);
        assert!(started.elapsed() >= SOON);
        assert_eq!(file.read(&mut buffer).expect("end"), 0);
        assert!(started.elapsed() >= 2 * SOON);
        later.join().expect("writer");
    });
}

#[test]
fn the_last_close_away_is_the_end_at_home() {
    in_own_process!();
    both(|m| {
        let (r, w) = pipe();
        let file = writer(m, w);
        let second = file.try_clone().expect("dup");
        drop(file);
        (&second).write_all(b"x").expect("room");
        drop(second);
        assert_eq!(io::read_to_string(r).expect("ends"), "x");
    });
}

#[test]
fn a_full_pipe_blocks_or_says_so() {
    in_own_process!();
    both(|m| {
        let (mut r, w) = pipe();
        let mut file = writer(m, w);
        set_nonblock(&file, true);
        let big = vec![7u8; 300_000];
        let first = file.write(&big).expect("takes what fits");
        assert_eq!(first, 65536);
        assert_eq!(file.write(&big).expect_err("full").kind(), ErrorKind::WouldBlock);
        set_nonblock(&file, false);
        let drain = thread::spawn(move || {
            thread::sleep(SOON);
            io::copy(&mut r, &mut io::sink()).expect("read") as usize
        });
        assert_eq!(file.write(&big).expect("waits until all is written"), big.len());
        drop(file);
        assert_eq!(drain.join().expect("reader"), first + big.len());
    });
}

#[test]
fn small_writes_fill_a_pipe_as_at_home() {
    in_own_process!();
    both(|m| {
        for size in [1, 100, 2049, 4096] {
            let fill = |mut file: File| {
                set_nonblock(&file, true);
                std::iter::from_fn(|| file.write(&vec![7; size]).ok()).sum::<usize>()
            };
            let ((_here, at_home), (_there, on_host)) = (pipe(), pipe());
            assert_eq!(fill(writer(m, on_host)), fill(at_home), "writes of {size}");
        }
    });
}

#[test]
fn writes_keep_their_order_in_a_pipe_that_others_fill() {
    in_own_process!();
    both(|m| {
        let (mut r, mut w) = pipe();
        let mut file = writer(m, w.try_clone().expect("dup"));
        let usual = fcntl(&r, FcntlArg::F_GETPIPE_SZ).expect("its size");
        for round in 0..200u8 {
            file.write_all(&[round]).expect("room");
            r.read_exact(&mut [0]).expect("it has come");
            w.write_all(&vec![0; usual as usize]).expect("room");
            let reader = thread::spawn(move || {
                thread::sleep(Duration::from_millis(1));
                let mut all = vec![0; usual as usize + 3];
                r.read_exact(&mut all).map(|()| (r, all)).expect("all comes")
            });
            [1, 2, 3].iter().for_each(|byte| file.write_all(&[*byte]).expect("written"));
            let all;
            (r, all) = reader.join().expect("read");
            assert_eq!(all[usual as usize..], [1, 2, 3]);
        }
        file.write_all(b"x").expect("room");
        r.read_exact(&mut [0]).expect("it has come");
        file.sync_all().expect_err("a pipe");
        assert_eq!(fcntl(&r, FcntlArg::F_GETPIPE_SZ), Ok(usual));
    });
}

#[test]
fn who_has_heard_of_the_readers_end_cannot_write() {
    in_own_process!();
    both(|m| {
        for _ in 0..100 {
            let ((r, w), (news, mut tell)) = (pipe(), pipe());
            let (mut file, mut news) = (writer(m, w), reader(m, news));
            file.write_all(b"x").expect("room");
            let probe = m.home.handle_file(handle_of(file.as_fd()).expect("its handle")).expect("open");
            drop(r);
            // A program that another test starts has a copy of the descriptor until its exec.
            poll(&mut [PollFd::new(probe.as_fd(), PollFlags::empty())], PollTimeout::NONE)
                .expect("no reader");
            tell.write_all(b"!").expect("room");
            news.read_exact(&mut [0]).expect("told");
            assert_eq!(file.write(b"x").expect_err("no reader").kind(), ErrorKind::BrokenPipe);
        }
    });
}

#[test]
fn nonblocking_reads_do_not_wait() {
    in_own_process!();
    both(|m| {
        let (r, w) = pipe();
        let mut file = reader(m, r.try_clone().expect("dup"));
        set_nonblock(&file, true);
        let mut buffer = [0; 8];
        assert_eq!(file.read(&mut buffer).expect_err("empty").kind(), ErrorKind::WouldBlock);
        let shared = OFlag::from_bits_retain(fcntl(&r, FcntlArg::F_GETFL).expect("F_GETFL"));
        assert!(!shared.contains(OFlag::O_NONBLOCK), "others share that flag");
        drop(w);
        // A program that another test starts has a copy of the descriptor until its exec.
        let mut end = Err(ErrorKind::WouldBlock);
        until("the end of the pipe", || {
            end = file.read(&mut buffer).map_err(|error| error.kind());
            end != Err(ErrorKind::WouldBlock)
        });
        assert_eq!(end, Ok(0));
    });
}

#[test]
fn writing_to_nobody_kills_as_at_home() {
    in_own_process!();
    both(|m| {
        let (mut r, w) = pipe();
        let file = writer(m, w);
        let mut child = Command::new("yes").stdout(Stdio::from(file)).spawn().expect("yes");
        r.read_exact(&mut [0; 4096]).expect("output");
        drop(r);
        let status = child.wait().expect("wait");
        assert_eq!(status.signal(), Some(libc::SIGPIPE));
    });
}

#[test]
fn signals_end_a_wait() {
    in_own_process!();
    both(|m| {
        for signal in ["TERM", "KILL"] {
            let (r, _w) = pipe();
            let file = reader(m, r);
            let status = Command::new("timeout")
                .args(["-s", signal, "0.2", "cat"])
                .stdin(Stdio::from(file))
                .status()
                .expect("timeout");
            // Without the signal, `cat` would wait for ever.
            assert!(!status.success(), "{signal}: {status:?}");
        }
    });
}

/// The kernel says once that a signal is pending, perhaps to another reader than the one that has the request.
#[test]
fn a_signal_is_heard_before_the_request_is_on_its_way() {
    in_own_process!();
    mounted(Join::LateReads, |m| {
        // A process that has not heard the signal ends when the pipe does.
        let (r, _w) = pipe();
        let file = reader(m, r);
        let script = "import os,signal\n\
            signal.signal(signal.SIGALRM,lambda *a:os._exit(7))\n\
            signal.setitimer(signal.ITIMER_REAL,.03)\n\
            os.read(0,7)\n";
        let mut command = Command::new("python3");
        let mut child = command.args(["-c", script]).stdin(Stdio::from(file)).spawn().expect("python3");
        until("the reader to end", || child.try_wait().expect("waits").is_some());
        assert_eq!(child.wait().expect("has ended").code(), Some(7));
    });
}

#[test]
fn nothing_is_lost_by_an_interruption() {
    in_own_process!();
    both(|m| {
        let (r, mut w) = pipe();
        let file = reader(m, r);
        // An alarm every 2 ms, handled and with SA_RESTART off, while data trickles in.
        let script = include_str!("../../../tests/programs/homefs/streams/interrupted.py");
        let child = Command::new("python3")
            .args(["-c", script])
            .stdin(Stdio::from(file))
            .stdout(Stdio::piped())
            .spawn()
            .expect("python3");
        let mut sent = Vec::new();
        for n in 0..300u32 {
            let piece = n.to_string().repeat(1 + (n % 5) as usize);
            w.write_all(piece.as_bytes()).expect("room");
            sent.extend_from_slice(piece.as_bytes());
            thread::sleep(Duration::from_micros(u64::from(n % 7) * 900));
        }
        drop(w);
        let output = child.wait_with_output().expect("python3");
        assert!(output.status.success());
        assert_eq!(output.stdout, sent);
    });
}

#[test]
fn poll_and_epoll_wake() {
    in_own_process!();
    both(|m| {
        let (r, mut w) = pipe();
        let mut file = reader(m, r);
        let mut set = [PollFd::new(file.as_fd(), PollFlags::POLLIN)];
        assert_eq!(poll(&mut set, PollTimeout::ZERO).expect("poll"), 0);
        let mut again = w.try_clone().expect("dup");
        let started = Instant::now();
        let later = thread::spawn(move || {
            thread::sleep(SOON);
            again.write_all(b"ab").expect("room");
        });
        assert_eq!(poll(&mut set, PollTimeout::from(PATIENCE)).expect("poll"), 1);
        assert!(started.elapsed() >= SOON);
        later.join().expect("writer");

        let mut events = [EpollEvent::empty(); 4];
        let (soon, ever) = (EpollTimeout::from(200u16), EpollTimeout::from(PATIENCE));
        let level = Epoll::new(EpollCreateFlags::empty()).expect("epoll");
        level.add(&file, EpollEvent::new(EpollFlags::EPOLLIN, 1)).expect("add");
        assert_eq!(level.wait(&mut events, ever).expect("wait"), 1);
        assert_eq!(level.wait(&mut events, ever).expect("wait"), 1, "level stays");
        let edge = Epoll::new(EpollCreateFlags::empty()).expect("epoll");
        edge.add(&file, EpollEvent::new(EpollFlags::EPOLLIN | EpollFlags::EPOLLET, 1)).expect("add");
        assert_eq!(edge.wait(&mut events, ever).expect("wait"), 1);
        while edge.wait(&mut events, soon).expect("wait") == 1 {}
        w.write_all(b"c").expect("room");
        assert_eq!(edge.wait(&mut events, ever).expect("wait"), 1, "a new edge");
        assert_eq!(edge.wait(&mut events, soon).expect("wait"), 0, "only one");
        let mut buffer = [0; 8];
        assert_eq!(file.read(&mut buffer).expect("read"), 3);
        assert_eq!(level.wait(&mut events, soon).expect("wait"), 0);
        drop(w);
        assert_eq!(edge.wait(&mut events, ever).expect("wait"), 1, "hang-up");
        assert!(events[0].events().contains(EpollFlags::EPOLLHUP));
    });
}

#[test]
fn select_finds_room_to_write() {
    in_own_process!();
    both(|m| {
        let (mut r, w) = pipe();
        let mut file = writer(m, w);
        set_nonblock(&file, true);
        let mut set = [PollFd::new(file.as_fd(), PollFlags::POLLOUT)];
        assert_eq!(poll(&mut set, PollTimeout::ZERO).expect("poll"), 1);
        while file.write(&[0; 4096]).is_ok() {}
        let mut set = [PollFd::new(file.as_fd(), PollFlags::POLLOUT)];
        assert_eq!(poll(&mut set, PollTimeout::ZERO).expect("poll"), 0);
        let later = thread::spawn(move || {
            thread::sleep(SOON);
            r.read_exact(&mut [0; 65536]).expect("read");
            r
        });
        assert_eq!(poll(&mut set, PollTimeout::from(PATIENCE)).expect("poll"), 1);
        drop(later.join().expect("reader"));
    });
}

#[test]
fn fifos_of_the_tree_meet_programs_at_home() {
    in_own_process!();
    both(|m| {
        let fifo = m.scratch.join("fifo");
        nix::unistd::mkfifo(&fifo, Mode::from_bits_truncate(0o600)).expect("mkfifo");
        let (at_home, started) = (fifo.clone(), Instant::now());
        let other = thread::spawn(move || {
            thread::sleep(SOON);
            let mut w = File::create(at_home).expect("open at home");
            w.write_all(b"from home").expect("room");
        });
        let file = File::open(m.path(&fifo)).expect("opens");
        assert!(started.elapsed() >= SOON, "waits for the other end");
        assert_eq!(io::read_to_string(file).expect("read"), "from home");
        other.join().expect("writer");
        let none = OpenOptions::new().write(true).custom_flags(libc::O_NONBLOCK).open(m.path(&fifo));
        assert_eq!(none.expect_err("nobody reads").raw_os_error(), Some(libc::ENXIO));
        // An open that waits can be interrupted.
        let script = format!("timeout 0.2 cat {}", m.path(&fifo).display());
        let status = Command::new("sh").args(["-c", &script]).status().expect("sh");
        assert_eq!(status.code(), Some(124), "the status of a command that timeout(1) has ended");
        assert!(std::fs::metadata(&fifo).expect("stat").file_type().is_fifo());
    });
}

#[test]
fn many_threads_wait_at_once() {
    in_own_process!();
    both(|m| {
        let pipes: Vec<_> = (0..64).map(|_| pipe()).collect();
        let mut ends = Vec::new();
        let mut threads = Vec::new();
        for (r, w) in pipes {
            let mut file = reader(m, r);
            ends.push(w);
            threads.push(thread::spawn(move || {
                let mut byte = [0];
                file.read_exact(&mut byte).expect("read");
                byte[0]
            }));
        }
        // Ordinary requests are not held up by these threads.
        assert!(std::fs::read_dir(m.path("/usr/bin")).expect("readdir").count() > 10);
        for (n, end) in ends.iter_mut().enumerate().rev() {
            end.write_all(&[n as u8]).expect("room");
        }
        for (n, thread) in threads.into_iter().enumerate() {
            assert_eq!(thread.join().expect("thread"), n as u8);
        }
    });
}

#[test]
fn terminals() {
    in_own_process!();
    both(|m| {
        let pty = nix::pty::openpty(None, None).expect("pty");
        let mut master = File::from(pty.master);
        let mut file = away(m, pty.slave, OpenOptions::new().read(true).write(true));
        file.write_all(b"prompt> ").expect("write");
        let mut buffer = [0; 64];
        assert_eq!(master.read(&mut buffer).expect("read"), 8);
        let mut typist = master.try_clone().expect("dup");
        let later = thread::spawn(move || {
            typist.write_all(b"li").expect("type");
            thread::sleep(SOON);
            typist.write_all(b"ne\nmore\n").expect("type");
        });
        assert_eq!(file.read(&mut buffer).expect("a whole line"), 5);
        assert_eq!(&buffer[..5], b"line\n");
        assert_eq!(file.read(&mut buffer).expect("the next line"), 5);
        later.join().expect("typist");
        master.write_all(&[4]).expect("Ctrl-D");
        assert_eq!(file.read(&mut buffer).expect("end of file"), 0);
        set_nonblock(&file, true);
        assert_eq!(file.read(&mut buffer).expect_err("nothing").kind(), ErrorKind::WouldBlock);
        set_nonblock(&file, false);
        master.write_all(b"go on\n").expect("type");
        assert_eq!(file.read(&mut buffer).expect("after the end"), 6);
    });
}

#[test]
fn devices_of_the_tree() {
    in_own_process!();
    both(|m| {
        let mut zero = File::open(m.path("/dev/zero")).expect("/dev/zero");
        let mut buffer = [1; 100];
        zero.read_exact(&mut buffer).expect("zeros");
        assert_eq!(buffer, [0; 100]);
        let mut null = OpenOptions::new().read(true).write(true).open(m.path("/dev/null")).expect("null");
        null.write_all(&[3; 5000]).expect("swallows");
        assert_eq!(null.read(&mut buffer).expect("end"), 0);
    });
}

#[test]
fn a_host_that_is_gone_leaves_the_data() {
    in_own_process!();
    both(|m| {
        let (r, mut w) = pipe();
        let handle = m.home.add_handle(r.into(), HandleKind::Stream).expect("handed over");
        let mut on_a = File::open(m.path(m.home.handle_path(handle))).expect("open");
        let waiting = thread::spawn(move || on_a.read(&mut [0; 64]).expect_err("cut off").raw_os_error());
        thread::sleep(SOON);
        let hold = m.home.hold();
        m.home.disconnect(m.connection);
        thread::sleep(SOON);
        w.write_all(b"for the next host").expect("room");
        crate::support::second(m, |b| {
            let on_b = File::open(b.path(m.home.handle_path(handle))).expect("open");
            drop(hold);
            drop(w);
            assert_eq!(io::read_to_string(on_b).expect("read"), "for the next host");
        });
        m.host.stop();
        assert_eq!(waiting.join().expect("reader"), Some(libc::ENOTCONN));
    });
}
