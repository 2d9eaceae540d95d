//! Gives a frozen process descriptors that are open in this program.
//!
//! pidfd_getfd(2) takes descriptors from a process, but only a Unix socket gives some to it. So the process makes a
//! pair of sockets, of which this program takes one. That works in any network namespace, and in a sandbox that forbids
//! connections. The process then receives descriptors by `SCM_RIGHTS`, as many at a time as the kernel allows. The very
//! open file descriptions arrive, with their positions and flags.

use crate::tracee::{Call, Tracee, TraceeError};
use linux::fd::copy_of;
use linux::rlimit::Lifted;
use nix::sys::socket::{ControlMessage, MsgFlags, UnixAddr, sendmsg};
use std::collections::BTreeSet;
use std::io::IoSlice;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};

/// Bound on descriptor numbers.
const MAX_FD: i32 = 1 << 20;
/// Most descriptors in one message (`SCM_MAX_FD`, include/net/scm.h).
const MOST_AT_ONCE: usize = 253;
/// Length of a `struct cmsghdr`.
const CMSGHDR: usize = 16;

/// Sets the descriptor table of `tracee`: `keep` stays as it is, `table` (number, file, close-on-exec) is installed,
/// and everything else is closed.
pub fn install_fds(
    tracee: &mut Tracee,
    keep: &BTreeSet<i32>,
    table: &[(i32, BorrowedFd<'_>, bool)],
) -> Result<(), TraceeError> {
    close_others(tracee, keep)?;
    pass_fds(tracee, keep, table)
}

/// Installs descriptors beside those that the process has, under numbers that are free. None of the numbers `taken` is
/// used on the way.
pub fn pass_fds(
    tracee: &mut Tracee,
    taken: &BTreeSet<i32>,
    table: &[(i32, BorrowedFd<'_>, bool)],
) -> Result<(), TraceeError> {
    if table.is_empty() {
        return Ok(());
    }
    // The files were open before, whatever the process' limit is at present.
    let _lifted = Lifted::of(tracee.pid(), &[libc::RLIMIT_NOFILE]);
    let mut taken: BTreeSet<i32> = taken.clone();
    taken.extend(table.iter().map(|(fd, _, _)| *fd));
    let mut table = table.to_vec();
    table.sort_unstable_by_key(|(fd, _, _)| *fd);
    let door = Channel::open(tracee, &taken)?;
    let result = table.chunks(MOST_AT_ONCE).try_for_each(|part| door.pass(tracee, part));
    tracee.syscall(0, libc::SYS_close, [door.inside as u64, 0, 0, 0, 0, 0])?;
    result
}

/// Installs one descriptor without closing a copy of it, which would end the process' POSIX locks on the file. All lower
/// numbers are occupied meanwhile, so that it arrives in its place.
pub fn pass_directly(
    tracee: &mut Tracee,
    entry @ (fd, ..): (i32, BorrowedFd<'_>, bool),
) -> Result<(), TraceeError> {
    let _lifted = Lifted::of(tracee.pid(), &[libc::RLIMIT_NOFILE]);
    let door = Channel::open(tracee, &BTreeSet::from([fd]))?;
    let open = linux::proc::fds(tracee.pid());
    let gaps = (0..fd).filter(|number| !open.contains(number));
    let fill = |gap: i32| {
        Call::must("placing a descriptor", libc::SYS_dup3, [door.inside as u64, gap as u64, 0, 0, 0, 0])
    };
    let before: Vec<Call> = gaps.clone().map(fill).chain([close(fd)]).collect();
    let result = tracee.must_all(0, &before).and_then(|_| door.pass(tracee, &[entry]));
    tracee.must_all(0, &gaps.chain([door.inside]).map(close).collect::<Vec<Call>>())?;
    result
}

/// Gives the process one descriptor, close-on-exec, under a free number. Returns the number.
pub fn pass_one(tracee: &mut Tracee, file: BorrowedFd<'_>) -> Result<i32, TraceeError> {
    let _lifted = Lifted::of(tracee.pid(), &[libc::RLIMIT_NOFILE]);
    let (door, other) = Channel::with_both_ends(tracee)?;
    let closes = [door.inside, other].map(close);
    if let Err(error) = door.send(tracee.pid(), &[file]) {
        return tracee.must_all(0, &closes).and(Err(error));
    }
    door.receive_inside(tracee, 1, &closes).map(|numbers| numbers[0])
}

fn close(fd: i32) -> Call {
    Call::may("closing a descriptor", libc::SYS_close, [fd as u64, 0, 0, 0, 0, 0])
}

/// Sets or clears close-on-exec of descriptors in the process.
pub fn set_cloexec(tracee: &mut Tracee, fds: &[(i32, bool)]) -> Result<(), TraceeError> {
    let calls: Vec<Call> = fds.iter().map(|&(fd, cloexec)| cloexec_of(fd, cloexec)).collect();
    tracee.must_all(0, &calls).map(drop)
}

fn cloexec_of(fd: i32, cloexec: bool) -> Call {
    let flag = if cloexec { libc::FD_CLOEXEC as u64 } else { 0 };
    Call::must("setting close-on-exec", libc::SYS_fcntl, [fd as u64, libc::F_SETFD as u64, flag, 0, 0, 0])
}

/// The calls that move descriptors, which were received under the numbers `got`, to their wanted numbers.
///
/// Both are in rising order. A descriptor that stands under a wanted number is closed. Descriptors that go up begin
/// with the highest, those that go down with the lowest, so none replaces another one that has yet to move.
fn placing(
    got: &[i32],
    wanted: impl DoubleEndedIterator<Item = (i32, bool)> + ExactSizeIterator,
) -> Vec<Call> {
    let place = |(&got, (fd, cloexec)): (&i32, (i32, bool))| {
        if got == fd {
            // The descriptor was received with close-on-exec set.
            return if cloexec { Vec::new() } else { vec![cloexec_of(fd, false)] };
        }
        let flags = if cloexec { libc::O_CLOEXEC as u64 } else { 0 };
        let place = [got as u64, fd as u64, flags, 0, 0, 0];
        vec![
            Call::must("placing a descriptor", libc::SYS_dup3, place),
            Call::must("closing a descriptor", libc::SYS_close, [got as u64, 0, 0, 0, 0, 0]),
        ]
    };
    let (up, down): (Vec<_>, Vec<_>) = got.iter().zip(wanted).partition(|&(&got, (fd, _))| got <= fd);
    up.into_iter().rev().chain(down).flat_map(place).collect()
}

fn close_others(tracee: &mut Tracee, keep: &BTreeSet<i32>) -> Result<(), TraceeError> {
    let (mut from, mut calls) = (0, Vec::new());
    for &fd in keep.iter().chain(std::iter::once(&MAX_FD)) {
        if fd > from {
            let last = if fd == MAX_FD { u64::from(u32::MAX) } else { fd as u64 - 1 };
            calls.push(Call::must("closing files", libc::SYS_close_range, [from as u64, last, 0, 0, 0, 0]));
        }
        from = fd + 1;
    }
    tracee.must_all(0, &calls).map(drop)
}

/// A socket that leads into the process.
struct Channel {
    ours: OwnedFd,
    /// Number of the socket inside the process.
    inside: i32,
}

impl Channel {
    fn open(tracee: &mut Tracee, taken: &BTreeSet<i32>) -> Result<Channel, TraceeError> {
        let (door, other) = Channel::with_both_ends(tracee)?;
        tracee.must_all(0, &[close(other)])?;
        Ok(Channel { inside: Channel::move_aside(tracee, door.inside, taken)?, ..door })
    }

    /// Returns too the number under which the process still has this program's end.
    fn with_both_ends(tracee: &mut Tracee) -> Result<(Channel, i32), TraceeError> {
        let pid = tracee.pid();
        let arguments =
            [libc::AF_UNIX as u64, (libc::SOCK_SEQPACKET | libc::SOCK_CLOEXEC) as u64, 0, 0, 0, 0];
        let made = tracee
            .must_all(0, &[Call::must("making sockets", libc::SYS_socketpair, arguments).output(3, 8)])?;
        let (ends, _) = made[0].answer(0).as_chunks::<4>();
        let [inside, other] = [ends[0], ends[1]].map(i32::from_le_bytes);
        match copy_of(pid, other) {
            Ok(ours) => Ok((Channel { ours, inside }, other)),
            Err(errno) => {
                tracee.must_all(0, &[inside, other].map(close))?;
                Err(TraceeError::Kernel { operation: "taking a socket", tid: pid, errno })
            }
        }
    }

    fn move_aside(tracee: &mut Tracee, mut fd: i32, taken: &BTreeSet<i32>) -> Result<i32, TraceeError> {
        let mut seen = vec![fd];
        // The socket must not stand where another descriptor is to go.
        while taken.contains(&fd) && seen.len() < 64 {
            let next = (fd + 1..MAX_FD).find(|n| !taken.contains(n)).unwrap_or(MAX_FD) as u64;
            let args = [fd as u64, libc::F_DUPFD_CLOEXEC as u64, next, 0, 0, 0];
            fd = tracee.must(0, "moving a socket", libc::SYS_fcntl, args)? as i32;
            seen.push(fd);
        }
        for &old in seen.iter().filter(|&&old| old != fd) {
            tracee.syscall(0, libc::SYS_close, [old as u64, 0, 0, 0, 0, 0])?;
        }
        Ok(fd)
    }

    fn send(&self, pid: i32, files: &[BorrowedFd<'_>]) -> Result<(), TraceeError> {
        let numbers: Vec<i32> = files.iter().map(AsRawFd::as_raw_fd).collect();
        let rights = [ControlMessage::ScmRights(&numbers)];
        let flags = MsgFlags::empty();
        let failed = |errno| TraceeError::Kernel { operation: "passing descriptors", tid: pid, errno };
        sendmsg::<UnixAddr>(self.ours.as_raw_fd(), &[IoSlice::new(b"f")], &rights, flags, None)
            .map(drop)
            .map_err(failed)
    }

    /// Passes a part of a table, in rising order. All wanted numbers below this part are in use already.
    fn pass(&self, tracee: &mut Tracee, part: &[(i32, BorrowedFd<'_>, bool)]) -> Result<(), TraceeError> {
        self.send(tracee.pid(), &part.iter().map(|(_, file, _)| *file).collect::<Vec<_>>())?;
        let got = self.receive_inside(tracee, part.len(), &[])?;
        let calls = placing(&got, part.iter().map(|&(fd, _, cloexec)| (fd, cloexec)));
        tracee.must_all(0, &calls).map(drop)
    }

    /// Runs recvmsg(2) in the process, and `then` further calls. Returns the numbers of the received descriptors, all of them close-on-exec.
    fn receive_inside(
        &self,
        tracee: &mut Tracee,
        count: usize,
        then: &[Call],
    ) -> Result<Vec<i32>, TraceeError> {
        let pid = tracee.pid();
        let base = tracee.scratch();
        let (byte, iov, msghdr, control) = (base, base + 16, base + 64, base + 256);
        let words = |values: &[u64]| values.iter().flat_map(|v| v.to_le_bytes()).collect::<Vec<u8>>();
        tracee.write_mem(iov, &words(&[byte, 1]))?;
        let length = (CMSGHDR + 4 * count).next_multiple_of(8);
        // struct msghdr: name, namelen, iov, iovlen, control, controllen, flags.
        tracee.write_mem(msghdr, &words(&[0, 0, iov, 1, control, length as u64, 0]))?;
        let flags = libc::MSG_CMSG_CLOEXEC as u64;
        let args = [self.inside as u64, msghdr, flags, 0, 0, 0];
        let operation = "receiving descriptors";
        let calls = [&[Call::may(operation, libc::SYS_recvmsg, args)], then].concat();
        if let Some(errno) = tracee.must_all(0, &calls)?[0].errno() {
            return Err(TraceeError::Inside { operation, tid: pid, errno });
        }
        // struct cmsghdr: len, level, type, then the descriptors.
        let mut cmsg = vec![0; length];
        tracee.read_mem(control, &mut cmsg)?;
        let words: Vec<i32> = cmsg.as_chunks().0.iter().copied().map(i32::from_le_bytes).collect();
        if words[0] as usize != CMSGHDR + 4 * count || words[2..4] != [libc::SOL_SOCKET, libc::SCM_RIGHTS] {
            let what = "it did not receive its descriptors (too many open files?)";
            return Err(TraceeError::Unfit { pid, what });
        }
        Ok(words[4..4 + count].to_vec())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        /// The test gives out numbers as the kernel would, whatever is open already.
        #[test]
        fn descriptors_come_to_their_places(
            kept in proptest::collection::btree_set(0..60i32, 0..20),
            wanted in proptest::collection::btree_set(0..60i32, 1..30),
            replaced in proptest::collection::btree_set(0..60i32, 0..20),
            at_once in 1..9usize,
        ) {
            let wanted: Vec<i32> = wanted.difference(&kept).copied().collect();
            // The file under each number: -1 for those that stay and for the door, -2 for those that make way.
            let mut table: std::collections::BTreeMap<i32, i32> = kept.iter().map(|&fd| (fd, -1)).collect();
            table.extend(wanted.iter().filter(|fd| replaced.contains(fd)).map(|&fd| (fd, -2)));
            table.insert(60, -1);
            for part in wanted.chunks(at_once) {
                let mut got = Vec::new();
                for &file in part {
                    let free = (0..).find(|fd| !table.contains_key(fd)).expect("a number");
                    table.insert(free, file);
                    got.push(free);
                }
                for call in placing(&got, part.iter().map(|&fd| (fd, true))) {
                    let [from, to, ..] = call.arguments().map(|arg| arg as i32);
                    match call.operation() {
                        "placing a descriptor" => {
                            prop_assert!(matches!(table.get(&to), None | Some(-2)));
                            table.insert(to, table[&from]);
                        }
                        _ => drop(table.remove(&from)),
                    }
                }
            }
            prop_assert!(wanted.iter().all(|fd| table[fd] == *fd));
            prop_assert_eq!(table.len(), kept.len() + wanted.len() + 1);
        }
    }
}
