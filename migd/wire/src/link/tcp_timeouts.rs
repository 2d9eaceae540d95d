//! Keeps a connection between shepherds alive through a cut.
//!
//! TCP repeats lost data after waits that double each time (RFC 6298, 5.5), up to two minutes. So the waits are bounded
//! where the kernel allows it (`TCP_RTO_MAX_MS`, since Linux 6.15). A link does not depend on that, as it gets a new
//! connection ([`super::reconnect`]). Page streams do.

use linux::socket::set_option;
use std::os::fd::BorrowedFd;
use std::time::Duration;

/// `TCP_RTO_MAX_MS` of linux/tcp.h, which libc does not have yet.
const TCP_RTO_MAX_MS: i32 = 44;

/// Longest wait before lost data is sent again. The kernel allows no less.
const REPEAT_WITHIN: Duration = Duration::from_secs(1);

/// How long sent data may go without an acknowledgement before the connection ends.
const UNACKNOWLEDGED_LIMIT: Duration = Duration::from_hours(1);

/// Sets a connection to outlast a cut. Settings that the daemon has made for its own connections are undone.
pub fn endure(connection: BorrowedFd<'_>) {
    let set = |name, limit: Duration| {
        set_option(connection, libc::IPPROTO_TCP, name, &(limit.as_millis() as i32).to_ne_bytes())
    };
    if let Err(error) = set(libc::TCP_USER_TIMEOUT, UNACKNOWLEDGED_LIMIT) {
        tracing::warn!(%error, "a connection may break in a short cut");
    }
    // Older kernels do not know the option.
    let _ = set(TCP_RTO_MAX_MS, REPEAT_WITHIN);
}
