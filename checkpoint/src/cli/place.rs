//! The place where an image is written and read: a directory with one file in it, or the standard streams.
//!
//! The file gets its name only when it is complete and on the disk, so that a directory never shows half an image.

use super::interrupt::Interrupt;
use super::{FAILED, Failure, Location, REFUSED, USAGE};
use crate::image::stream::{Item, StreamReader};
use crate::series::store::{self, Checkpoint};
use linux::proc;
use linux::proc::status::Status;
use linux::rw_flags;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, BufReader, IsTerminal, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::rc::Rc;

/// The image's file in its directory.
pub const FILE: &str = "process.img";

/// Marks an image as restored: a file beside it.
const RESTORED: &str = "restored";

/// The copy of the processes' scratch, if they have one: a file beside the image.
pub const SCRATCH: &str = "process.scratch";

/// Whether an image has been restored before.
pub fn was_restored(location: &Location) -> bool {
    matches!(location, Location::Directory(path) if path.join(RESTORED).exists())
}

/// Marks the image as restored. If the directory cannot be written, there is no mark.
pub fn mark_restored(location: &Location) {
    if let Location::Directory(path) = location
        && path.join(FILE).exists()
    {
        let _ =
            OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path.join(RESTORED));
    }
}

/// Removes the mark, because the restore has failed at its last step.
pub fn unmark_restored(location: &Location) {
    if let Location::Directory(path) = location {
        let _ = std::fs::remove_file(path.join(RESTORED));
    }
}

/// Removes an image with the programs that were kept for it, and its directory if nothing else is there.
pub fn remove(directory: &Path) {
    for name in [FILE, RESTORED, SCRATCH] {
        let _ = fs::remove_file(directory.join(name));
    }
    super::programs::forget(directory);
    let _ = fs::remove_dir(directory);
}

/// An image being written.
pub enum Sink {
    Stream { out: io::Stdout, interrupt: Rc<Interrupt> },
    File { file: File, temporary: Temporary, directory: PathBuf, other: Option<OtherImage> },
}

/// The image of another process in the directory for a new image. It gets a name of its own.
#[derive(Debug, Clone)]
pub struct OtherImage {
    /// The new path.
    pub kept: PathBuf,
    /// Description of the process in the image.
    pub of: String,
}

/// A temporary file. It is removed on drop, unless it has got its final name.
pub struct Temporary {
    path: PathBuf,
    kept: bool,
}

impl Drop for Temporary {
    fn drop(&mut self) {
        if !self.kept {
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// The exit code for an error of the file system.
pub fn exit_of(error: &io::Error) -> u8 {
    match error.kind() {
        io::ErrorKind::PermissionDenied => REFUSED,
        _ => FAILED,
    }
}

impl Sink {
    /// Opens the place for writing, and creates the directory if necessary. If nobody reads the stream, a write ends
    /// when `interrupt` comes. The image of another process ([`other_image`]) is kept.
    pub fn create(
        location: &Location,
        interrupt: &Rc<Interrupt>,
        other: Option<OtherImage>,
    ) -> Result<Sink, Failure> {
        let Location::Directory(directory) = location else {
            let out = io::stdout();
            if out.is_terminal() {
                let why = "an image is binary data and the standard output is a terminal";
                let next = "redirect it (migckpt dump PID --to - > FILE), or name a directory";
                return Err(Failure::new(USAGE, "cannot write the image", why, next));
            }
            return Ok(Sink::Stream { out, interrupt: interrupt.clone() });
        };
        let failed = |error: io::Error| {
            let what = format!("cannot write an image into {}", directory.display());
            Failure::new(exit_of(&error), what, error, "name a directory that can be written with --to")
        };
        // An image holds everything that the process knows, passwords too.
        DirBuilder::new().recursive(true).mode(0o700).create(directory).map_err(failed)?;
        let path = directory.join(format!(".{FILE}.{}", std::process::id()));
        let open = || OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path);
        let file = match open() {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                // Another program with the same PID left this file.
                fs::remove_file(&path).map_err(failed)?;
                open()
            }
            other => other,
        };
        let file = file.map_err(failed)?;
        let temporary = Temporary { path, kept: false };
        Ok(Sink::File { file, temporary, directory: directory.clone(), other })
    }

    /// Waits until all of the image is on the disk.
    pub fn settle(&self) -> io::Result<()> {
        match self {
            Sink::Stream { .. } => Ok(()),
            Sink::File { file, .. } => file.sync_all(),
        }
    }

    /// Waits until the image is on the disk, and gives it its name.
    pub fn commit(self) -> io::Result<()> {
        match self {
            Sink::Stream { mut out, .. } => out.flush(),
            Sink::File { file, mut temporary, directory, other } => {
                file.sync_all()?;
                if let Some(other) = other {
                    keep(&directory.join(FILE), &other.kept)?;
                }
                let _ = fs::remove_file(directory.join(SCRATCH));
                fs::rename(&temporary.path, directory.join(FILE))?;
                temporary.kept = true;
                let _ = fs::remove_file(directory.join(RESTORED));
                File::open(&directory)?.sync_all()
            }
        }
    }
}

impl Write for Sink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Sink::Stream { out, interrupt } => write_stream(out.as_fd(), bytes, interrupt),
            Sink::File { file, .. } => file.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            Sink::Stream { out, .. } => out.flush(),
            Sink::File { file, .. } => file.flush(),
        }
    }
}

/// Gives the image at `from` a second name. If the file system has no hard links, the image is renamed.
fn keep(from: &Path, to: &Path) -> io::Result<()> {
    match fs::remove_file(to) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    fs::hard_link(from, to).or_else(|_| fs::rename(from, to))
}

/// Writes as much as fits. While nothing fits, waits for room or for a signal.
fn write_stream(out: BorrowedFd<'_>, bytes: &[u8], interrupt: &Interrupt) -> io::Result<usize> {
    for _ in 0..2 {
        match rw_flags::write(out, bytes, -1, rw_flags::NOWAIT) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            // This kind of file has no non-blocking write, and does not block for long.
            Err(error) if matches!(error.raw_os_error(), Some(libc::EOPNOTSUPP | libc::EINVAL)) => break,
            other => return other,
        }
        if interrupt.wait(out)? {
            return Err(io::Error::other("a signal asked this program to end"));
        }
    }
    // The file is ready but refuses a non-blocking write. A regular file does that, and must be waited for.
    rw_flags::write(out, bytes, -1, 0)
}

/// The image in the directory, if it is of another process than `pid`. The same process may be saved again and again.
pub fn other_image(location: &Location, pid: i32) -> Option<OtherImage> {
    let Location::Directory(path) = location else { return None };
    let file = File::open(path.join(FILE)).ok()?;
    // A damaged image may be replaced.
    let mut stream = StreamReader::new(BufReader::new(file)).ok()?;
    let Ok(Item::State(image)) = stream.next() else { return None };
    let now = Status::read(pid).ok()?.inner_id().unwrap_or(pid);
    if fs::read_link(format!("/proc/{pid}/exe"))
        .is_ok_and(|exe| std::env::current_exe().is_ok_and(|ours| exe == ours))
    {
        // The process is being restored at this moment, and has no program of its own yet.
        return None;
    }
    // The program's file may have been replaced since, and the process may have changed its name.
    let program = proc::link(pid, "exe").unwrap_or_default();
    let called = proc::read(pid, "comm").unwrap_or_default();
    let is_called_so = image.threads.first().is_some_and(|first| first.comm == called.trim_ascii_end());
    let is_same = image.pid == now && (is_called_so || program.starts_with(&image.mm.exe));
    let of = format!("process {}, {}", image.pid, String::from_utf8_lossy(&image.mm.exe));
    (!is_same).then(|| OtherImage { kept: path.join(format!("process-{}.img", image.pid)), of })
}

/// An image that is being read, and its size if it is on a disk.
type Opened = (Box<dyn Read>, Option<u64>);

/// Opens an image, or the newest checkpoint at its place.
pub fn open(location: &Location) -> Result<Opened, Failure> {
    let Location::Directory(path) = location else {
        return Ok((Box::new(io::stdin().lock()), None));
    };
    if !path.join(FILE).exists()
        && let Some(found) = open_checkpoint(path)
    {
        return found;
    }
    let file = image_file(path);
    let opened = File::open(&file).and_then(|opened| Ok((opened.metadata()?.len(), opened)));
    let (length, opened) = opened.map_err(|error| {
        let what = format!("cannot open the image {}", file.display());
        Failure::new(exit_of(&error), what, error, "name a directory made by migckpt dump --to DIR")
    })?;
    Ok((Box::new(BufReader::with_capacity(1 << 18, opened)), Some(length)))
}

/// The place of the newest checkpoint in a job's folder, or else the place itself. A job that runs adds checkpoints meanwhile.
pub fn newest(location: Location) -> Location {
    let Location::Directory(path) = &location else { return location };
    match store::manifests(path).as_deref() {
        Ok([series]) if !image_file(path).is_file() => {
            series.last().cloned().map_or(location, Location::Directory)
        }
        _ => location,
    }
}

/// `None`: there is no checkpoint at the path.
fn open_checkpoint(path: &Path) -> Option<Result<Opened, Failure>> {
    let found = store::manifests(path).ok()?;
    let next = "name another one; `mosctl checkpoints list DIR` shows them";
    if found.len() > 1 {
        let what = format!("cannot tell which checkpoint in {} is meant", path.display());
        let next = "name one; `mosctl checkpoints list DIR` shows them";
        return Some(Err(Failure::new(USAGE, what, format!("it has those of {} jobs", found.len()), next)));
    }
    let manifest = found.first()?.last()?;
    let open = || -> io::Result<Opened> {
        let chain = Checkpoint::at(manifest)?.open()?;
        let image = chain.standing_alone()?;
        Ok((Box::new(image), Some(chain.0.iter().map(|(entry, _)| entry.bytes).fold(0, u64::saturating_add))))
    };
    let what = format!("cannot open the checkpoint {}", manifest.display());
    Some(open().map_err(|error| Failure::new(exit_of(&error), what, error, next)))
}

/// Reads the rest of an image into a temporary file. That is needed if the image comes through a pipe from `migckpt
/// dump` while its process still lives: the dump ends the process, and so frees its PID, only after it has written
/// everything.
pub fn take_in(input: &mut Box<dyn Read>) -> io::Result<()> {
    use std::io::Seek;
    // The file has no name, so that nothing is left of it, whatever happens.
    let flags = nix::fcntl::OFlag::O_TMPFILE | nix::fcntl::OFlag::O_RDWR | nix::fcntl::OFlag::O_CLOEXEC;
    let mode = nix::sys::stat::Mode::S_IRUSR | nix::sys::stat::Mode::S_IWUSR;
    let mut rest = File::from(nix::fcntl::open(&std::env::temp_dir(), flags, mode)?);
    io::copy(input, &mut rest)?;
    rest.rewind()?;
    *input = Box::new(BufReader::with_capacity(1 << 18, rest));
    Ok(())
}

/// The image's file: in the directory `path`, or `path` itself.
fn image_file(path: &Path) -> PathBuf {
    if path.is_file() { path.to_path_buf() } else { path.join(FILE) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_left_of_what_is_not_committed() {
        let place = tempfile::tempdir().expect("a directory");
        let location = Location::Directory(place.path().join("new"));
        let interrupt = Rc::new(Interrupt::hold().expect("holds"));
        let mut sink = Sink::create(&location, &interrupt, None).expect("creates");
        sink.write_all(b"half").expect("writes");
        drop(sink);
        assert_eq!(fs::read_dir(place.path().join("new")).expect("lists").count(), 0);
        let mut sink = Sink::create(&location, &interrupt, None).expect("creates");
        sink.write_all(b"whole").expect("writes");
        sink.commit().expect("commits");
        assert_eq!(fs::read(place.path().join("new").join(FILE)).expect("reads"), b"whole");
    }
}
