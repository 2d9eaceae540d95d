//! The descriptors of a guest whose task is stopped in the stub since its memory began to come. PID 1 opens the files, and
//! the task takes them from there.
//!
//! Most files of a process that comes alone are opened while the process still runs at its source ([`FilesAhead`]), as each one is opened
//! at home. Changes follow when the process is frozen. Until then the task keeps the socket by which PID 1
//! could give it orders: if the process has got children meanwhile, the task has to make them itself.
//!
//! The target also opens the program ahead, and the files of a process that comes alone, several at the same time. The
//! process may still close such a file, so home keeps only an `O_PATH` descriptor of it until the freeze. Otherwise a lock
//! would stay, and a program that was just written could not be run. Pipes and files that are locked already wait for the
//! freeze.

use crate::sandbox::{Sandbox, SandboxError, files_to_open, most_descriptors, orders_at};
use crate::syscalls::paths;
use anyhow::{Context, bail};
use checkpoint::image::{FdImage, FilesImage, OpenFile, ProcessImage, Vma};
use checkpoint::restore::{open_program, set_program};
use checkpoint::tracee::{Call, Tracee, TraceeError};
use linux::proc::link;
use linux::proc::status::Owner;
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::ffi::OsStringExt;
use wire::rounds::FilesAhead;

/// The descriptor at which a task has its program open until the process comes.
fn program_at() -> i32 {
    orders_at() + 1
}

/// Has PID 1 open files, and gives its numbers of them.
pub type Open<'a> = dyn FnMut(&FilesImage) -> Result<Vec<i32>, SandboxError> + 'a;

/// How far a task has the program that it is to run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Program {
    /// The task has nothing of the program.
    Unknown,
    /// The task has the program open, at this descriptor.
    Open(i32),
    /// The program is the task's own already.
    IsSet,
}

/// The open files of a task that is to become a process.
#[derive(Debug, Default)]
pub struct Opened {
    /// Files that the source has told, and that are not opened yet.
    told: Option<FilesAhead>,
    /// Files that the task has open.
    files: FilesImage,
    /// The name of the program that the task has open.
    program: Option<Vec<u8>>,
    /// The program that is open is also the one that the task runs.
    is_set: bool,
}

impl Opened {
    /// Notes what the process has open at its source.
    pub fn expect(&mut self, ahead: FilesAhead) {
        self.told = Some(ahead);
    }

    /// Forgets the program: the process runs another one.
    pub fn forget_program(&mut self) {
        (self.program, self.is_set) = (None, false);
    }

    /// Has the task keep a copy of the descriptor at which it has its program open.
    pub fn keep_program(&mut self, tracee: &mut Tracee, fd: i32, name: Vec<u8>) -> Result<(), TraceeError> {
        tracee.must_all(0, &[place_program(fd)])?;
        self.program = Some(name);
        Ok(())
    }

    /// Makes the open program the task's own. This takes a while, as home is asked whether the program may be
    /// executed. Where the kernel refuses (the task's previous program is still mapped), it is done later.
    pub fn set_program(&mut self, tracee: &mut Tracee) -> anyhow::Result<()> {
        if self.program.is_some() {
            self.is_set = set_program(tracee, program_at()).context("setting its program")?;
        }
        Ok(())
    }

    /// Opens the files that the source has told, while the process still runs there.
    pub fn open(
        &mut self,
        sandbox: &mut Sandbox,
        tracee: &mut Tracee,
        vmas: &[Vma],
        is_back: bool,
    ) -> anyhow::Result<()> {
        let Some(FilesAhead { mut files, program, .. }) = self.told.take() else { return Ok(()) };
        // Descriptors at which the task has something of its own are placed when the process is frozen.
        let own = [orders_at(), program_at()];
        let is_taken = |fd: &FdImage| own.contains(&fd.fd);
        let late: BTreeSet<u32> = files.fds.iter().filter(|fd| is_taken(fd)).map(|fd| fd.file).collect();
        files.fds.retain(|fd| !late.contains(&fd.file));
        // Pipes are not among the files that go ahead, so none needs an owner.
        take(tracee, &files, &BTreeSet::from([orders_at()]), sandbox.helper(), &mut |files| {
            sandbox.open(files, Owner::default())
        })?;
        // Closing a file that is written asks home each time, which must not happen in the freeze.
        sandbox.let_go().context("letting go of its files")?;
        self.files = files;
        if is_back {
            // A returning guest has the memory of its program already.
            return Ok(());
        }
        let opened = open_program(tracee, &program, vmas).context("opening its program")?;
        tracee.must_all(0, &[place_program(opened), close(opened)]).context("placing its program")?;
        self.program = Some(program);
        Ok(())
    }

    /// Gives the task the rest of its open files, after the process was frozen.
    pub fn complete(
        self,
        tracee: &mut Tracee,
        files: &FilesImage,
        program: &[u8],
        helper: i32,
        open: &mut Open<'_>,
    ) -> anyhow::Result<Program> {
        let at = program_at();
        let is_free = files.fds.iter().all(|fd| fd.fd != at);
        let program = match self.program.filter(|name| name == program) {
            Some(_) if self.is_set => Program::IsSet,
            Some(_) if is_free => Program::Open(at),
            _ => Program::Unknown,
        };
        let there = alike(&self.files, files);
        let mut is_file_there = vec![false; files.files.len()];
        there.iter().for_each(|&(_, index)| is_file_there[index] = true);
        let is_there = |fd: &FdImage| is_file_there.get(fd.file as usize) == Some(&true);
        let mut keep: BTreeSet<i32> = files.fds.iter().filter(|fd| is_there(fd)).map(|fd| fd.fd).collect();
        keep.extend(matches!(program, Program::Open(_)).then_some(at));
        let mut rest = files.clone();
        rest.fds.retain(|fd| !is_there(fd));
        take(tracee, &rest, &keep, helper, open)?;
        let moved = there.iter().filter(|(pos, index)| *pos != files.files[*index].pos);
        let first = files.first_fds();
        let seek = |&(_, index): &(u64, usize)| {
            let args =
                [first[index].unwrap_or(-1) as u64, files.files[index].pos, libc::SEEK_SET as u64, 0, 0, 0];
            Call::must("setting a file's position", libc::SYS_lseek, args)
        };
        tracee.must_all(0, &moved.map(seek).collect::<Vec<Call>>()).context("completing its files")?;
        Ok(program)
    }
}

/// Files that have only changed their position, and have the same descriptors as before. Each is given by its
/// previous position and its index in `files`.
fn alike(before: &FilesImage, files: &FilesImage) -> Vec<(u64, usize)> {
    let descriptors =
        |fds: &[FdImage]| fds.iter().map(|fd| (fd.fd, fd.cloexec)).collect::<Vec<(i32, bool)>>();
    let (had, has) = (before.by_file(), files.by_file());
    let known: BTreeMap<i32, usize> = before.fds.iter().map(|fd| (fd.fd, fd.file as usize)).collect();
    let was = |(index, (file, now)): (usize, (&OpenFile, &Vec<FdImage>))| {
        let old = *known.get(&now.first()?.fd)?;
        let mut old_file = before.files.get(old)?.clone();
        let pos = std::mem::replace(&mut old_file.pos, file.pos);
        (old_file == *file && descriptors(&had[old]) == descriptors(now)).then_some((pos, index))
    };
    files.files.iter().zip(&has).enumerate().filter_map(was).collect()
}

/// Puts a task into the working directory of the process that it becomes, given by its PID at home. `false`: the
/// directory is not home's, so it is found by its name, and entered with the rest of the state.
pub fn enter_directory(tracee: &mut Tracee, at_home: i32, token: &[u8; 16]) -> anyhow::Result<bool> {
    let pid = tracee.pid();
    // Most tasks are there since they were made.
    match homefs::client::works_in(pid, token, at_home) {
        Some(true) => {}
        Some(false) => walk_to_directory(tracee, at_home, token)?,
        None => return Ok(false),
    }
    Ok(true)
}

fn walk_to_directory(tracee: &mut Tracee, at_home: i32, token: &[u8; 16]) -> anyhow::Result<()> {
    let path = homefs::directory_path(token, at_home).into_os_string().into_vec();
    let enter = Call::must("entering its working directory", libc::SYS_chdir, [0; 6]);
    tracee.must_all(0, &[enter.string(0, &path)]).context("readying a guest")?;
    // Home does not lead the task past names that this kernel remembers.
    let pid = tracee.pid();
    let is_hosts =
        || link(pid, "cwd").is_ok_and(|here| paths::is_of_host(std::ffi::OsString::from_vec(here).as_ref()));
    let has_arrived = homefs::client::works_in(pid, token, at_home) != Some(false) || is_hosts();
    anyhow::ensure!(has_arrived, "another directory has the name of its working directory");
    Ok(())
}

/// Notes in an image that its task has entered its directory. The path may lead to another one by the time of the rebuild.
pub fn note_directory(image: &mut ProcessImage, tracee: &mut Tracee, token: &[u8; 16]) -> anyhow::Result<()> {
    let pid = tracee.pid();
    if image.fs.cwd_deleted {
        enter_directory(tracee, image.pid, token)?;
        homefs::client::forget_directory(pid, token);
    } else if link(pid, "cwd").is_ok_and(|here| here != image.fs.cwd) {
        // Home does not tell of a guest's own renames, which it may have made on another host. This kernel learns of them on the way.
        walk_to_directory(tracee, image.pid, token)?;
    }
    (image.fs.cwd, image.fs.cwd_deleted) = (Vec::new(), false);
    Ok(())
}

fn place_program(fd: i32) -> Call {
    let place = [fd as u64, program_at() as u64, libc::O_CLOEXEC as u64, 0, 0, 0];
    Call::must("placing its program", libc::SYS_dup3, place)
}

fn close(fd: i32) -> Call {
    close_range(fd, fd)
}

fn close_range(first: i32, last: i32) -> Call {
    Call::must("closing files", libc::SYS_close_range, [first as u64, last as u64, 0, 0, 0, 0])
}

/// A descriptor number that is free when all of these are used: above them, if possible.
fn free_number(used: &BTreeSet<i32>, most: i32) -> Option<i32> {
    let above = used.last().map_or(1, |last| last + 1).min(most - 1);
    (0..=above).rev().find(|number| !used.contains(number))
}

/// Has PID 1 open files, which the task takes from there. Of all other open files of the task, only `keep` stays.
fn take(
    tracee: &mut Tracee,
    files: &FilesImage,
    keep: &BTreeSet<i32>,
    helper: i32,
    open: &mut Open<'_>,
) -> anyhow::Result<()> {
    let made: Vec<usize> = files_to_open(files).collect();
    let numbers = if made.is_empty() { Vec::new() } else { open(files).context("opening its files")? };
    if numbers.len() != made.len() || files.fds.iter().any(|fd| fd.fd < 0) {
        bail!("the image is not consistent: its files");
    }
    let mut calls = Vec::new();
    let mut from = 0;
    for &fd in keep {
        calls.extend((fd > from).then(|| close_range(from, fd - 1)));
        from = fd + 1;
    }
    calls.push(close_range(from, i32::MAX));
    // Each file first gets the lowest free descriptor, and is moved from there to where it belongs.
    let mut taken = keep.clone();
    let mut free = 0;
    // The search goes on from the last result, as numbers are only ever taken.
    let mut lowest = |taken: &BTreeSet<i32>| {
        while taken.contains(&free) {
            free += 1;
        }
        free
    };
    let by_file = files.by_file();
    let mut expected = vec![None; calls.len()];
    if !numbers.is_empty() {
        let used: BTreeSet<i32> = files.fds.iter().map(|fd| fd.fd).chain(keep.iter().copied()).collect();
        let door =
            free_number(&used, most_descriptors()).context("it uses all descriptors that there may be")?;
        let first = lowest(&taken);
        taken.insert(door);
        calls.push(Call::must("finding PID 1", libc::SYS_pidfd_open, [helper as u64, 0, 0, 0, 0, 0]));
        expected.push(Some(first));
        if first != door {
            let place = [first as u64, door as u64, libc::O_CLOEXEC as u64, 0, 0, 0];
            calls.push(Call::must("placing a descriptor", libc::SYS_dup3, place));
            calls.push(close(first));
        }
        expected.resize(calls.len(), None);
        for (&index, number) in made.iter().zip(numbers) {
            let at = lowest(&taken);
            let args = [door as u64, number as u64, 0, 0, 0, 0];
            calls.push(Call::must("taking a file", libc::SYS_pidfd_getfd, args));
            expected.push(Some(at));
            let fds = &by_file[index];
            for fd in fds.iter().filter(|fd| fd.fd != at) {
                let flags = if fd.cloexec { libc::O_CLOEXEC as u64 } else { 0 };
                let args = [at as u64, fd.fd as u64, flags, 0, 0, 0];
                calls.push(Call::must("placing a descriptor", libc::SYS_dup3, args));
            }
            match fds.iter().find(|fd| fd.fd == at) {
                // pidfd_getfd(2) has set the flag already.
                Some(fd) if fd.cloexec => {}
                Some(_) => {
                    let args = [at as u64, libc::F_SETFD as u64, 0, 0, 0, 0];
                    calls.push(Call::must("setting close-on-exec", libc::SYS_fcntl, args));
                }
                None => calls.push(close(at)),
            }
            taken.extend(fds.iter().map(|fd| fd.fd));
            expected.resize(calls.len(), None);
        }
        calls.push(close(door));
        expected.push(None);
    }
    let replies = tracee.must_all(0, &calls).context("taking its files")?;
    let is_right = |(reply, number): (&checkpoint::tracee::Reply, &Option<i32>)| {
        number.is_none_or(|number| i64::from(number) == reply.value)
    };
    let right = replies.iter().zip(&expected).all(is_right);
    if right { Ok(()) } else { bail!("it has files of its own") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use checkpoint::image::FileKind;

    #[test]
    fn a_number_stays_free() {
        let used = |numbers: &[i32]| numbers.iter().copied().collect::<BTreeSet<i32>>();
        assert_eq!(free_number(&used(&[0, 1, 7]), 10), Some(8));
        assert_eq!(free_number(&used(&[0, 1, 8, 9]), 10), Some(7));
        assert_eq!(free_number(&used(&[0, 1, 2]), 3), None);
    }

    #[test]
    fn only_positions_may_differ() {
        let file = |handle, pos| OpenFile {
            flags: 0,
            pos,
            link: b"/x".to_vec(),
            stat: (1, 2, libc::S_IFREG, 0),
            owner: (0, 0, 0),
            write_hint: 0,
            locks: Vec::new(),
            kind: FileKind::Foreign { handle },
            shared: 0,
        };
        let table = |files: Vec<OpenFile>| {
            let fds =
                (0..files.len() as u32).map(|file| FdImage { fd: 3 + file as i32, cloexec: false, file });
            FilesImage { fds: fds.collect(), files, ..FilesImage::default() }
        };
        let ahead = table(vec![file(1, 0), file(2, 5)]);
        assert_eq!(alike(&ahead, &ahead), [(0, 0), (5, 1)]);
        assert_eq!(alike(&ahead, &table(vec![file(1, 7), file(3, 5), file(4, 0)])), [(0, 0)]);
        let mut copied = ahead.clone();
        copied.fds.push(FdImage { fd: 9, cloexec: false, file: 0 });
        assert_eq!(alike(&ahead, &copied), [(5, 1)]);
        assert_eq!(alike(&FilesImage::default(), &ahead), []);
    }
}
