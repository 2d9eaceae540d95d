//! Shared memory of a family at the target. It is made and filled while the processes run at their source, and takes
//! the place of an object of the image.

use super::Tasks;
use super::arrivals::Told;
use crate::move_error::MoveError;
use crate::sandbox::send_files;
use crate::transport::shared_memory::{Memory, SharedAhead};
use checkpoint::image::objects::ObjectKey;
use checkpoint::image::{Backing, MappedFile, Vma};
use checkpoint::restore::objects::{Source, memfd};
use checkpoint::restore::{FileSource, RestoreError};
use checkpoint::tracee::{Call, Tracee, TraceeError};
use linux::fd::{pidfd_getfd, pidfd_open};
use linux::rlimit::Lifted;
use nix::errno::Errno;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;

/// Applies a change of shared memory. Returns the memory if its pages may come from here on.
pub fn place(
    ahead: &SharedAhead,
    tasks: &dyn Tasks,
    number: i32,
    told: Told,
) -> Result<Option<Arc<Memory>>, MoveError> {
    if let Told::Mappings(vmas) = told {
        let memory = match (&vmas[..], ahead.get(number)) {
            ([Vma { start: 0, end, backing: Backing::Object { key, .. }, .. }], _) => {
                ahead.make(number, *end, *key)
            }
            ([Vma { backing: Backing::File(_), .. }], Some(memory)) => Ok(memory),
            ([Vma { start: 0, end, backing: Backing::File(file), .. }], None) => {
                let new = || memfd(file.path.strip_prefix(b"/memfd:").unwrap_or(&file.path));
                let kept = tasks.kept_file((file.dev, file.ino));
                kept.and_then(|kept| ahead.add_file(number, *end, kept.map_or_else(new, Ok)?))
            }
            _ => return Err(MoveError::Failed("shared memory of unknown length".into())),
        };
        return memory.map(Some).map_err(MoveError::failed);
    }
    let memory = ahead.get(number);
    let memory = memory.ok_or(MoveError::Failed("pages of shared memory that was not announced".into()))?;
    let placed = match told {
        Told::Data(offset, bytes) => memory.write(offset, &bytes),
        Told::Zero(offset, length) => memory.zero(offset, length),
        Told::Gone(ranges) => ranges.into_iter().try_for_each(|(offset, length)| memory.zero(offset, length)),
        Told::End(head) => {
            ahead.end_of_round(number, head.last);
            Ok(())
        }
        Told::Anew | Told::Mappings(_) | Told::Shared(_) => Ok(()),
    };
    placed.map(|()| None).map_err(MoveError::failed)
}

/// Files for the mappings of a process, with shared memory that has come ahead in place of objects of the image.
pub struct WithShared<'a> {
    pub files: &'a mut dyn FileSource,
    pub ahead: &'a SharedAhead,
}

impl FileSource for WithShared<'_> {
    fn open_all_mapped(
        &mut self,
        tracee: &mut Tracee,
        files: &[(&MappedFile, bool)],
    ) -> Result<Vec<i32>, RestoreError> {
        self.files.open_all_mapped(tracee, files)
    }

    fn is_lent(&self, fd: i32) -> bool {
        self.files.is_lent(fd)
    }

    fn object(&mut self, key: ObjectKey) -> Result<Source, RestoreError> {
        match self.ahead.object(key) {
            Some(memory) => Ok(Source::File(memory.descriptor())),
            None => self.files.object(key),
        }
    }

    fn take_in(&mut self, tracee: &mut Tracee, ours: i32) -> Result<i32, RestoreError> {
        match self.ahead.of_descriptor(ours) {
            Some(memory) => Ok(pass(tracee, memory.as_fd())?),
            None => self.files.take_in(tracee, ours),
        }
    }

    fn take_in_to_read(&mut self, tracee: &mut Tracee, ours: i32) -> Result<i32, RestoreError> {
        match self.ahead.of_descriptor(ours) {
            Some(memory) => Ok(pass(tracee, memory.as_fd())?),
            None => self.files.take_in_to_read(tracee, ours),
        }
    }
}

/// Gives a task a descriptor, close-on-exec, and returns its number there. The task makes a pair of sockets, of which
/// this program takes one: a task in another network namespace could not connect to a socket of this program.
fn pass(tracee: &mut Tracee, file: BorrowedFd<'_>) -> Result<i32, TraceeError> {
    let pid = tracee.pid();
    let failed = |errno| TraceeError::Kernel { operation: "passing a descriptor", tid: pid, errno };
    let _lifted = Lifted::of(pid, &[libc::RLIMIT_NOFILE]);
    let (scratch, kind) = (tracee.scratch(), libc::SOCK_STREAM | libc::SOCK_CLOEXEC);
    let args = [libc::AF_UNIX as u64, kind as u64, 0, scratch, 0, 0];
    tracee.must(0, "making a pair of sockets", libc::SYS_socketpair, args)?;
    let pair: [i32; 2] = words(tracee, scratch)?;
    let ours = pidfd_open(pid).and_then(|pidfd| pidfd_getfd(pidfd.as_fd(), pair[0])).map_err(failed)?;
    let sent = send_files(&UnixStream::from(ours), &[file]);
    match sent {
        Ok(()) => receive(tracee, pair),
        Err(error) => {
            tracee.batch(0, &pair.map(close))?;
            Err(failed(error.raw_os_error().map_or(Errno::EIO, Errno::from_raw)))
        }
    }
}

fn close(fd: i32) -> Call {
    Call::may("closing a socket", libc::SYS_close, [fd as u64, 0, 0, 0, 0, 0])
}

/// Runs recvmsg(2) in a task for a message with one descriptor, and closes the sockets. Returns the number of the descriptor.
fn receive(tracee: &mut Tracee, pair: [i32; 2]) -> Result<i32, TraceeError> {
    /// Length of a `struct cmsghdr` with one descriptor, and with the padding behind it.
    const LENGTHS: [u64; 2] = [20, 24];
    let base = tracee.scratch();
    let (byte, vector, header, control) = (base, base + 16, base + 64, base + 128);
    // struct iovec; struct msghdr: name, namelen, iov, iovlen, control, controllen, flags.
    for (at, values) in [(vector, &[byte, 1][..]), (header, &[0, 0, vector, 1, control, LENGTHS[1], 0])] {
        let bytes: Vec<u8> = values.iter().flat_map(|value| value.to_le_bytes()).collect();
        tracee.write_mem(at, &bytes)?;
    }
    let args = [pair[1] as u64, header, libc::MSG_CMSG_CLOEXEC as u64, 0, 0, 0];
    let receive = Call::may("receiving a descriptor", libc::SYS_recvmsg, args);
    let has_come = tracee.batch(0, &[receive, close(pair[0]), close(pair[1])])?[0].errno().is_none();
    // struct cmsghdr: len (two words), level, type, then the descriptor.
    let came: [i32; 5] = words(tracee, control)?;
    match has_come && came[0] as u64 == LENGTHS[0] && came[2..4] == [libc::SOL_SOCKET, libc::SCM_RIGHTS] {
        true => Ok(came[4]),
        false => Err(TraceeError::Unfit { pid: tracee.pid(), what: "it did not receive its shared memory" }),
    }
}

fn words<const N: usize>(tracee: &Tracee, at: u64) -> Result<[i32; N], TraceeError> {
    let mut bytes = vec![0; N * 4];
    tracee.read_mem(at, &mut bytes)?;
    let word = |n: usize| i32::from_le_bytes(bytes[n * 4..n * 4 + 4].try_into().expect("four bytes"));
    Ok(std::array::from_fn(word))
}
