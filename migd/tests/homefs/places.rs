//! Directories that the deputy has open, as a guest finds them: each at its own place, with home's
//! directories around it.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};

use crate::support::{Join, Mounted, mounted, text};
use homefs::HandleKind;
use linux::dirents;
use nix::fcntl::{OFlag, openat};
use nix::sys::stat::Mode;
use nix::unistd::{Whence, lseek};
use patience::until;

/// A program that opens the directory named by its first argument, and tells what every kind of call says of it and of
/// what is around it.
const LOOK: &str = include_str!("../../../tests/programs/homefs/places/look.py");

fn look(root: Option<&Path>, directory: &Path, levels: usize) -> String {
    let mut command = match root {
        Some(root) => {
            let mut command = Command::new("chroot");
            command.arg(root).arg("python3");
            command
        }
        None => Command::new("python3"),
    };
    text(command.args(["-c", LOOK]).arg(directory).arg(levels.to_string()).output().expect("runs"))
}

/// Checks that a guest sees of an open directory what a process at home sees.
#[track_caller]
fn is_as_at_home(m: &Mounted, directory: &Path, levels: usize) {
    let handle = m.home.add_handle(m.directory(directory), HandleKind::Directory).expect("handed over");
    m.arrive();
    let away = look(Some(&m.at), &m.home.handle_path(handle), levels);
    assert_eq!(away, look(None, directory, levels), "{}", directory.display());
}

#[test]
fn a_directory_has_its_place() {
    in_own_process!();
    mounted(Join::Memory, |m| {
        use std::os::unix::ffi::OsStringExt;
        let strange = std::ffi::OsString::from_vec(b"\xff\nnew line\\".to_vec());
        let names = [PathBuf::from("a"), "with a space (deleted)".into(), "..x".into(), strange.into()];
        for name in names {
            let directory = m.scratch.join(&name).join("in it");
            fs::create_dir_all(&directory).expect("mkdir");
            fs::write(m.scratch.join(&name).join("beside"), "text").expect("write");
            is_as_at_home(m, &directory, 2);
            is_as_at_home(m, &m.scratch.join(&name), 1);
        }
    });
}

#[test]
fn a_way_longer_than_any_path_is_gone_in_parts() {
    in_own_process!();
    mounted(Join::Memory, |m| {
        // The directories are made step by step, as no call takes such a path.
        let make = "import os, sys
os.chdir(sys.argv[1])
for level in range(40):
    os.mkdir('%03d' % level + 'x' * 197); os.chdir('%03d' % level + 'x' * 197)
open('beside', 'w').write('deep'); os.mkdir('last')";
        text(Command::new("python3").args(["-c", make]).arg(&m.scratch).output().expect("runs"));
        let mut directory = m.directory(&m.scratch);
        for level in 0..41 {
            let name = if level < 40 { format!("{level:03}{}", "x".repeat(197)) } else { "last".into() };
            let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY;
            directory = openat(&directory, name.as_str(), flags, Mode::empty()).expect("one further down");
        }
        let handle = m.home.add_handle(directory, HandleKind::Directory).expect("handed over");
        let away = m.path(m.home.handle_path(handle));
        let look = "import os, sys
fd = os.open(sys.argv[1], os.O_RDONLY)
print(os.read(os.open('../beside', os.O_RDONLY, dir_fd=fd), 9), os.listdir(os.open('../' * 42, os.O_RDONLY, dir_fd=fd)) != [])";
        let ran = Command::new("python3").args(["-c", look]).arg(away).output().expect("runs");
        assert_eq!(text(ran), "b'deep' True\n");
    });
}

#[test]
fn a_thread_that_has_not_followed_a_link_gets_the_present_way_the_next_time() {
    in_own_process!();
    mounted(Join::Memory, |m| {
        let (old, new) = (m.scratch.join("old"), m.scratch.join("new"));
        fs::create_dir(&old).expect("made");
        let handle = m.home.add_handle(m.directory(&old), HandleKind::Directory).expect("handed over");
        let way = || fs::read_link(m.path(m.home.handle_path(handle))).expect("a link");
        assert!(way().ends_with("old"));
        fs::rename(old, new).expect("renamed");
        assert!(way().ends_with("new"));
    });
}

/// A guest's shell in one of its directories, which runs one line at a time.
struct Shell(Child, BufReader<ChildStdout>);

impl Shell {
    fn start(m: &Mounted, directory: &Path) -> Shell {
        let mut shell = Command::new("chroot");
        shell.arg(&m.at).args([
            "bash",
            "-c",
            "cd \"$1\" && while read -r line; do eval \"$line\"; echo; done",
            "bash",
        ]);
        shell.arg(directory).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut shell = shell.spawn().expect("runs");
        let output = BufReader::new(shell.stdout.take().expect("a pipe"));
        Shell(shell, output)
    }

    fn say(&mut self, line: &str) -> String {
        writeln!(self.0.stdin.as_mut().expect("a pipe"), "{line}").expect("it listens");
        let mut answer = String::new();
        self.1.read_line(&mut answer).expect("an answer");
        answer.trim_end().to_string()
    }

    /// Repeats a line until its output is as wanted: a change at home takes a moment to arrive.
    #[track_caller]
    fn comes_to_say(&mut self, line: &str, wanted: &str) {
        until(wanted, || self.say(line) == wanted);
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        drop(self.0.stdin.take());
        let _ = self.0.wait();
    }
}

#[test]
fn what_is_renamed_or_removed_at_home_is_so_for_the_guest() {
    in_own_process!();
    mounted(Join::Tcp, |m| {
        let here = |name: &str| m.scratch.join(name);
        for name in ["a/b/c", "other", "gone"] {
            fs::create_dir_all(here(name)).expect("mkdir");
        }
        fs::write(here("other/beside"), "").expect("written");
        let mut shell = Shell::start(m, &here("a/b/c"));
        let cwd = "printf %s \"$(/bin/pwd -P 2>/dev/null || echo none)\"";
        assert_eq!(shell.say(cwd), here("a/b/c").display().to_string());
        fs::rename(here("a/b/c"), here("other/new")).expect("renamed");
        shell.comes_to_say("printf %s \"$(cd -P .. && echo *)\"", "beside new");
        shell.comes_to_say(cwd, &here("other/new").display().to_string());
        // A directory above it is renamed.
        fs::rename(here("other"), here("a/another")).expect("renamed");
        shell.comes_to_say(cwd, &here("a/another/new").display().to_string());
        fs::remove_dir(here("a/another/new")).expect("removed");
        shell.comes_to_say(cwd, "none");
        assert_eq!(shell.say("printf %s \"$(cat ../beside && echo still there)\""), "still there");
    });
}

/// The names that so many reads of an open directory give. FUSE asks for a page at least, whatever the reader
/// has room for.
fn read(directory: impl AsFd, reads: usize) -> Vec<String> {
    let (mut names, mut buffer) = (Vec::new(), [0; 4096]);
    for _ in 0..reads {
        let got = dirents::read(directory.as_fd(), &mut buffer).expect("entries");
        let mut rest = &buffer[..got];
        while !rest.is_empty() {
            // `struct linux_dirent64` (getdents(2)).
            let (entry, next) = rest.split_at(usize::from(rest[16]) | usize::from(rest[17]) << 8);
            let name = entry[19..].split(|byte| *byte == 0).next().expect("a name");
            names.push(String::from_utf8_lossy(name).into_owned());
            rest = next;
        }
    }
    names
}

#[test]
fn a_directory_is_read_from_where_it_was() {
    in_own_process!();
    mounted(Join::Memory, |m| {
        for number in 0..1500 {
            fs::write(m.scratch.join(format!("stays{number}")), "").expect("written");
        }
        let directory = m.directory(&m.scratch);
        let others = directory.try_clone().expect("dup");
        let mut names = read(&directory, 2);
        let position = lseek(&directory, 0, Whence::SeekCur).expect("a position");
        // A new file appears at home meanwhile.
        fs::write(m.scratch.join("comes"), "").expect("written");
        let handle = m.home.add_handle(directory, HandleKind::Directory).expect("handed over");
        let away = fs::File::open(m.path(m.home.handle_path(handle))).expect("opens");
        lseek(&away, position, Whence::SeekSet).expect("seeks");
        names.extend(read(&away, 2));
        // A process that shares the open directory at home reads on where the guest has stopped, and the guest reads on
        // where that process has.
        names.extend(read(&others, 2));
        names.extend(read(&away, 9999));
        names.retain(|name| name.starts_with("stays"));
        assert_eq!(names.len(), 1500);
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), 1500, "some came twice");
    });
}

/// A freeze seizes all threads before it interrupts the first. A stat(2) in between must not get away with the mount's number.
#[test]
fn a_stat_at_the_beginning_of_a_freeze_tells_the_device_of_home() {
    in_own_process!();
    use linux::ptrace;
    struct Holds;
    impl homefs::HostHooks for Holds {
        fn may_hold(&self, _tid: i32) -> homefs::Hold {
            homefs::Hold::Yes
        }
    }
    crate::support::mounted_with(Join::Memory, std::sync::Arc::new(Holds), |m| {
        let mut perl = Command::new("perl");
        perl.args(["-le", "$| = 1; print +(stat $ARGV[0])[0] while <STDIN>"]).arg(m.path(&m.scratch));
        let mut perl = perl.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("perl");
        let mut said = BufReader::new(perl.stdout.take().expect("piped")).lines();
        let (tid, device) = (perl.id() as i32, nix::sys::stat::stat(&m.scratch).expect("there").st_dev);
        ptrace::seize(tid, 0).expect("seized");
        writeln!(perl.stdin.as_ref().expect("piped")).expect("asked");
        std::thread::sleep(std::time::Duration::from_millis(300));
        let mut regs = ptrace::interrupt(tid)
            .and_then(|()| ptrace::wait(tid, true))
            .and_then(|_| ptrace::regs(tid))
            .expect("stands");
        checkpoint::tracee::restart::repeat_stat(&mut regs);
        ptrace::set_regs(tid, &regs).and_then(|()| ptrace::detach(tid, 0)).expect("let go");
        let told = said.next().expect("a line").expect("read");
        perl.wait().expect("ended");
        assert_eq!(told, device.to_string());
    });
}
