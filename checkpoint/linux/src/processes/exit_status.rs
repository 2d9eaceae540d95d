//! The exit status of a process that is not the caller's child.
//!
//! Since Linux 6.15 a pidfd keeps the status after the parent has waited for it ([`of_pidfd`]). Older kernels only tell
//! it at the moment of the exit, through the process events connector ([`Exits`]).

use nix::errno::Errno;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

/// `struct pidfd_info` in its first size (include/uapi/linux/pidfd.h).
#[repr(C)]
#[derive(Default)]
struct PidfdInfo {
    mask: u64,
    cgroup: u64,
    ids: [u32; 11],
    exit_code: i32,
}

const _: () = assert!(size_of::<PidfdInfo>() == 64);
/// `_IOWR(0xFF, 11, struct pidfd_info)`.
const PIDFD_GET_INFO: libc::c_ulong = 0xC040_FF0B;
const PIDFD_INFO_EXIT: u64 = 1 << 3;

/// The wait status of a process whose parent has waited for it. `None`: that has not happened yet, or the kernel is
/// older than 6.15.
pub fn of_pidfd(pidfd: BorrowedFd<'_>) -> Option<i32> {
    let mut info = PidfdInfo { mask: PIDFD_INFO_EXIT, ..PidfdInfo::default() };
    // SAFETY: the request names the size of `info`, which outlives the call.
    let result = unsafe { libc::ioctl(pidfd.as_raw_fd(), PIDFD_GET_INFO, &mut info) };
    (result == 0 && info.mask & PIDFD_INFO_EXIT != 0).then_some(info.exit_code)
}

/// `CN_IDX_PROC` and `CN_VAL_PROC` (include/uapi/linux/connector.h).
const CONNECTOR: u32 = 1;
const PROC_CN_MCAST_LISTEN: u32 = 1;
const PROC_CN_MCAST_IGNORE: u32 = 2;
const PROC_EVENT_EXIT: u32 = 0x8000_0000;
/// Offsets in a message: `struct nlmsghdr`, `struct cn_msg`, then `struct proc_event` (cn_proc.h).
const WHAT_AT: usize = 36;
const TGID_AT: usize = 56;
const EXIT_CODE_AT: usize = 60;

/// The exits of all threads of the machine. The kernel serves only its first PID, user and network namespaces.
#[derive(Debug)]
pub struct Exits(OwnedFd);

impl Exits {
    /// Subscribes. The socket does not block.
    ///
    /// # Errors
    /// The caller lacks `CAP_NET_ADMIN`, is in another network namespace, or the kernel has no connector.
    pub fn listen() -> Result<Exits, Errno> {
        let kind = libc::SOCK_DGRAM | libc::SOCK_NONBLOCK;
        let socket = crate::socket::make(libc::AF_NETLINK, kind, libc::NETLINK_CONNECTOR)?;
        nix::sys::socket::bind(socket.as_raw_fd(), &nix::sys::socket::NetlinkAddr::new(0, CONNECTOR))?;
        // Forks and execs come as well. This is room for some 10,000 events.
        nix::sys::socket::setsockopt(&socket, nix::sys::socket::sockopt::RcvBufForce, &(4 << 20))?;
        order(socket.as_fd(), PROC_CN_MCAST_LISTEN)?;
        Ok(Exits(socket))
    }

    /// The next exit: the PID of the thread's process, and the wait status. A process' last thread has its status.
    ///
    /// # Errors
    /// `EAGAIN`: there is none yet. `ENOBUFS`: some were lost, and the next call goes on.
    pub fn next(&self) -> Result<(i32, i32), Errno> {
        let mut message = [0; 128];
        loop {
            let length = nix::unistd::read(&self.0, &mut message)?;
            let word = |at: usize| u32::from_ne_bytes([0, 1, 2, 3].map(|byte| message[at + byte]));
            if length >= EXIT_CODE_AT + 4 && word(WHAT_AT) == PROC_EVENT_EXIT {
                return Ok((word(TGID_AT) as i32, word(EXIT_CODE_AT) as i32));
            }
        }
    }
}

fn order(socket: BorrowedFd<'_>, order: u32) -> Result<(), Errno> {
    // The header has length, type with flags, sequence and port; the connector's has id, sequence, ack and length.
    let words = [40, libc::NLMSG_DONE as u32, 0, 0, CONNECTOR, CONNECTOR, 0, 0, 4, order];
    nix::unistd::write(socket, &words.map(u32::to_ne_bytes).concat()).map(drop)
}

impl Drop for Exits {
    fn drop(&mut self) {
        // Before Linux 6.6, the kernel goes on making events for a listener that has only closed its socket.
        let _ = order(self.0.as_fd(), PROC_CN_MCAST_IGNORE);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;
    use std::time::{Duration, Instant};

    #[test]
    fn a_pidfd_keeps_the_status() {
        let mut child = Command::new("sh").args(["-c", "exit 7"]).spawn().expect("sh runs");
        let pidfd = crate::fd::pidfd_open(child.id() as i32).expect("a pidfd");
        child.wait().expect("ends");
        match of_pidfd(pidfd.as_fd()) {
            Some(status) => assert_eq!(status, 7 << 8),
            None => skips::skip_this("needs Linux 6.15"),
        }
    }

    #[test]
    fn the_connector_tells_the_status() {
        /// `PROC_PID_INIT_INO` (include/linux/proc_ns.h).
        const FIRST: &str = "pid:[4026531836]";
        let is_first = std::fs::read_link("/proc/self/ns/pid").is_ok_and(|link| link.as_os_str() == FIRST);
        let Some(exits) = Exits::listen().ok().filter(|_| is_first) else {
            return skips::skip_this("needs root outside of containers, and the process events connector");
        };
        let mut child = Command::new("sh").args(["-c", "exit 7"]).spawn().expect("sh runs");
        let until = Instant::now() + Duration::from_mins(1);
        while exits.next() != Ok((child.id() as i32, 7 << 8)) {
            assert!(Instant::now() < until, "the exit was not told");
            std::thread::yield_now();
        }
        child.wait().expect("ends");
    }
}
