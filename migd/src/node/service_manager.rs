//! The daemon's notices to systemd (sd_notify(3)): that it is ready, that it stops, and that it still works.

use crate::Daemon;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::Arc;
use std::time::Duration;

/// Signs of life in each period of the watchdog. A busy machine may delay a few of them.
const SIGNS_PER_PERIOD: u32 = 4;

/// Tells the service manager how the daemon does. `systemctl start` waits for that.
pub fn tell(what: &str) {
    let Some(path) = std::env::var_os("NOTIFY_SOCKET") else { return };
    let bytes = path.as_encoded_bytes();
    let address = match bytes.strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name),
        None => SocketAddr::from_pathname(&path),
    };
    let told = address.and_then(|address| {
        let socket = UnixDatagram::unbound()?;
        // A service manager that does not read must not hold up one of the daemon's two threads.
        socket.set_write_timeout(Some(Duration::from_secs(1)))?;
        socket.send_to_addr(what.as_bytes(), &address)
    });
    if let Err(error) = told {
        tracing::warn!(%error, what, "the service manager could not be told");
    }
}

/// Feeds the watchdog, if the unit has one (`WatchdogSec`). A daemon that hangs is then killed and started again, which
/// costs no job.
pub async fn feed_watchdog(daemon: Arc<Daemon>) {
    let number = |name| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    let Some(period_us) = number("WATCHDOG_USEC").filter(|period_us| *period_us > 0) else { return };
    if number("WATCHDOG_PID").is_some_and(|pid| pid != u64::from(std::process::id())) {
        return;
    }
    loop {
        // Every task needs the runtime and this lock. If either is stuck, the signs of life end.
        drop(daemon.lock());
        tell("WATCHDOG=1");
        tokio::time::sleep(Duration::from_micros(period_us) / SIGNS_PER_PERIOD).await;
    }
}
