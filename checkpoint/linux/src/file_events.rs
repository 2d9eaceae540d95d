//! Events of single files, each with the thread that has caused it: fanotify(7). inotify(7) does not tell that.

use crate::file_handle::FileHandle;
use nix::errno::Errno;
use nix::fcntl::AT_FDCWD;
use nix::sys::fanotify::{EventFFlags, Fanotify, InitFlags, MarkFlags, MaskFlags};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};

/// Places in an event: `struct fanotify_event_metadata`, then `struct fanotify_event_info_fid` with a `struct file_handle`.
const MASK_AT: usize = 8;
const THREAD_AT: usize = 20;
const HANDLE_AT: usize = 36;

/// Something that has happened to a file.
#[derive(Debug, PartialEq, Eq)]
pub struct FileEvent {
    /// The kinds of event. The kernel joins those of one thread and one file.
    pub mask: MaskFlags,
    /// The thread that has caused them; 0: one outside of this PID namespace.
    pub thread: i32,
    /// The file. `None`: events were lost.
    pub file: Option<FileHandle>,
}

/// A set of watched files.
pub struct FileEvents(Fanotify);

impl FileEvents {
    /// Makes an empty set. Needs `CAP_SYS_ADMIN`.
    pub fn new() -> Result<FileEvents, Errno> {
        let reports = InitFlags::from_bits_retain(libc::FAN_REPORT_FID) | InitFlags::FAN_REPORT_TID;
        let flags = reports | InitFlags::FAN_CLOEXEC | InitFlags::FAN_NONBLOCK;
        Fanotify::init(flags, EventFFlags::O_RDONLY).map(FileEvents)
    }

    /// Watches a file that the caller may read (`O_PATH` will do).
    pub fn add(&self, file: BorrowedFd<'_>, mask: MaskFlags) -> Result<(), Errno> {
        self.mark(MarkFlags::FAN_MARK_ADD, file, mask)
    }

    /// Ends the watch of a file.
    pub fn remove(&self, file: BorrowedFd<'_>, mask: MaskFlags) -> Result<(), Errno> {
        self.mark(MarkFlags::FAN_MARK_REMOVE, file, mask)
    }

    /// Ends all watches.
    pub fn clear(&self) -> Result<(), Errno> {
        self.0.mark::<_, str>(MarkFlags::FAN_MARK_FLUSH, MaskFlags::empty(), AT_FDCWD, None)
    }

    fn mark(&self, how: MarkFlags, file: BorrowedFd<'_>, mask: MaskFlags) -> Result<(), Errno> {
        match self.0.mark::<_, str>(how, mask, file, None) {
            // A descriptor of `O_PATH` is taken only by its name.
            Err(Errno::EBADF) => {
                self.0.mark(how, mask, AT_FDCWD, Some(format!("/proc/self/fd/{}", file.as_raw_fd()).as_str()))
            }
            marked => marked,
        }
    }

    /// Takes the events that have come, without waiting.
    pub fn take(&self) -> Vec<FileEvent> {
        let (mut buffer, mut events) = ([0; 2048], Vec::new());
        while let Ok(got @ 1..) = nix::unistd::read(self, &mut buffer) {
            let mut rest = &buffer[..got];
            while let Some((event, others)) =
                word(rest, 0).and_then(|len| rest.split_at_checked(len as usize))
            {
                let mask = MaskFlags::from_bits_retain(word(event, MASK_AT).unwrap_or(0).into());
                let thread = word(event, THREAD_AT).unwrap_or(0) as i32;
                events.push(FileEvent { mask, thread, file: handle_in(event) });
                rest = others;
            }
            // The kernel fills the buffer as long as it has events.
            if got < buffer.len() / 2 {
                break;
            }
        }
        events
    }
}

impl AsFd for FileEvents {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

fn word(bytes: &[u8], at: usize) -> Option<u32> {
    bytes.get(at..)?.first_chunk().copied().map(u32::from_ne_bytes)
}

fn handle_in(event: &[u8]) -> Option<FileHandle> {
    let (length, kind) = (word(event, HANDLE_AT)?, word(event, HANDLE_AT + 4)?);
    FileHandle::of_parts(kind as i32, event[HANDLE_AT + 8..].get(..length as usize)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn an_event_names_its_file_and_its_thread() {
        let file = tempfile::NamedTempFile::new_in("/dev/shm").expect("a file");
        let Ok(events) = FileEvents::new() else { return skips::skip_this("fanotify is not to be had") };
        events.add(file.as_fd(), MaskFlags::FAN_MODIFY | MaskFlags::FAN_ATTRIB).expect("watched");
        let ours = |mask| {
            let thread = nix::unistd::gettid().as_raw();
            FileEvent { mask, thread, file: crate::file_handle::of(file.as_fd()).ok() }
        };
        let write = || fs::write(&file, "x").map(|()| ours(MaskFlags::FAN_MODIFY)).expect("written");
        let both = [write(), std::thread::scope(|scope| scope.spawn(write).join().expect("ends"))];
        assert_eq!(events.take(), both);
        fs::remove_file(&file).expect("removed");
        assert_eq!(events.take(), [ours(MaskFlags::FAN_ATTRIB)], "the loss of a name shows at the file");
    }
}
