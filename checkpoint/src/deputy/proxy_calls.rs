//! Calls that a deputy makes for its guest. Each returns the call's result, or `None` if the deputy is stopped: a stopped
//! process makes no calls.

use super::{Deputy, SigInfo};
use crate::patches::stub;
use crate::tracee::TraceeError;
use std::os::fd::OwnedFd;

impl Deputy {
    /// Makes a call whose arguments are plain numbers.
    pub fn call(&mut self, nr: libc::c_long, [a, b, c]: [u64; 3]) -> Result<Option<i64>, TraceeError> {
        self.unparked(&[], |deputy, _| deputy.inject(nr, [a, b, c, 0, 0, 0]))
    }

    /// Makes a call whose arguments `addresses` name one piece of memory, which holds `bytes` before and fills them afterwards.
    pub fn call_with(
        &mut self,
        nr: libc::c_long,
        mut args: [u64; 6],
        addresses: &[usize],
        bytes: &mut [u8],
    ) -> Result<Option<i64>, TraceeError> {
        self.unparked(&[], |deputy, at| {
            addresses.iter().for_each(|&address| args[address] = at);
            deputy.write(stub::SCRATCH, bytes)?;
            let result = deputy.inject(nr, args)?;
            deputy.read(stub::SCRATCH, bytes).map(|()| result)
        })
    }

    /// Sends a signal with a siginfo (rt_sigqueueinfo(2)).
    pub fn queue_signal(
        &mut self,
        pid: i32,
        signal: i32,
        info: &SigInfo,
    ) -> Result<Option<i64>, TraceeError> {
        self.unparked(info, |deputy, at| {
            deputy.inject(libc::SYS_rt_sigqueueinfo, [pid as u64, signal as u64, at, 0, 0, 0])
        })
    }

    /// Gives the deputy's controlling terminal to a group (tcsetpgrp(3)). The kernel allows that in the background too, as
    /// the deputy blocks SIGTTOU.
    pub fn set_foreground(&mut self, group: i32) -> Result<Option<i64>, TraceeError> {
        self.unparked(&[&group.to_le_bytes()[..], b"/dev/tty\0"].concat(), |deputy, at| {
            let flags = (libc::O_RDONLY | libc::O_NONBLOCK | libc::O_CLOEXEC) as u64;
            let terminal = deputy.inject(libc::SYS_open, [at + 4, flags, 0, 0, 0, 0])?;
            let Ok(fd) = u64::try_from(terminal) else { return Ok(terminal) };
            let result = deputy.inject(libc::SYS_ioctl, [fd, libc::TIOCSPGRP, at, 0, 0, 0])?;
            deputy.inject(libc::SYS_close, [fd, 0, 0, 0, 0, 0]).map(|_| result)
        })
    }

    /// Makes a socket that never waits, connects it unless `to` is empty, and moves it into `made`. The result is that of connect(2).
    /// Firewalls and servers judge the socket by the deputy's user, control group and security label.
    pub fn make_socket(
        &mut self,
        arguments: [i32; 2],
        to: &[u8],
        made: &mut Option<OwnedFd>,
    ) -> Result<Option<i64>, TraceeError> {
        self.unparked(to, |deputy, at| {
            let [family, kind] = arguments.map(|number| number as u64);
            let fd =
                deputy.inject(libc::SYS_socket, [family, kind | libc::SOCK_NONBLOCK as u64, 0, 0, 0, 0])?;
            let Ok(fd) = u64::try_from(fd) else { return Ok(0) };
            *made = linux::fd::copy_of(deputy.pid(), fd as i32).ok();
            let result = match made.is_some() && !to.is_empty() {
                true => deputy.inject(libc::SYS_connect, [fd, at, to.len() as u64, 0, 0, 0])?,
                false => 0,
            };
            deputy.inject(libc::SYS_close, [fd, 0, 0, 0, 0, 0]).map(|_| result)
        })
    }

    /// Like [`Deputy::outside_park_loop`], after all that the deputy has met so far was taken in.
    fn unparked(
        &mut self,
        bytes: &[u8],
        calls: impl FnOnce(&mut Deputy, u64) -> Result<i64, TraceeError>,
    ) -> Result<Option<i64>, TraceeError> {
        // The interruption would hide a stop that has not been reported yet.
        self.gather()?;
        self.outside_park_loop(bytes, calls)
    }
}
