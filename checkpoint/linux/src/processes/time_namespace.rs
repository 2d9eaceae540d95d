//! Time namespaces (time_namespaces(7)): the offsets of CLOCK_MONOTONIC and CLOCK_BOOTTIME from the machine's clocks.

use nix::errno::Errno;
use nix::sched::{CloneFlags, setns, unshare};
use nix::time::{ClockId, clock_gettime};
use std::fs::{self, File};
use std::io;

/// `CLONE_NEWTIME` (`<linux/sched.h>`), which nix does not name.
const NEWTIME: CloneFlags = CloneFlags::from_bits_retain(0x80);
const NS_PER_SEC: i64 = 1_000_000_000;

/// Offsets of the clocks from the machine's, ns.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Offsets {
    /// CLOCK_MONOTONIC, with its `_RAW` and `_COARSE`.
    pub monotonic_ns: i64,
    /// CLOCK_BOOTTIME, with its `_ALARM`.
    pub boottime_ns: i64,
}

impl Offsets {
    /// Offsets for the children of a process (`time_for_children`), which are mostly its own too. They are 0 if the
    /// kernel has no time namespaces.
    pub fn of(pid: i32) -> io::Result<Offsets> {
        match fs::read_to_string(format!("/proc/{pid}/timens_offsets")) {
            Ok(text) => Ok(Offsets::parse(&text)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Offsets::default()),
            Err(error) => Err(error),
        }
    }

    /// Parses the lines of `/proc/PID/timens_offsets`. A missing clock has the offset 0.
    pub fn parse(text: &str) -> Offsets {
        let of = |clock: &str| {
            let mut words = text.lines().find_map(|line| line.strip_prefix(clock))?.split_ascii_whitespace();
            let (seconds, nanos): (i64, i64) = (words.next()?.parse().ok()?, words.next()?.parse().ok()?);
            seconds.checked_mul(NS_PER_SEC)?.checked_add(nanos)
        };
        Offsets { monotonic_ns: of("monotonic").unwrap_or(0), boottime_ns: of("boottime").unwrap_or(0) }
    }

    /// Lines for `/proc/PID/timens_offsets`: clock, seconds, nanoseconds (0 to 10⁹ − 1).
    pub fn lines(self) -> String {
        let line = |clock: &str, ns: i64| {
            format!("{clock} {} {}\n", ns.div_euclid(NS_PER_SEC), ns.rem_euclid(NS_PER_SEC))
        };
        line("monotonic", self.monotonic_ns) + &line("boottime", self.boottime_ns)
    }
}

/// CLOCK_MONOTONIC and CLOCK_BOOTTIME in the time namespace of this process, ns.
pub fn clocks_ns() -> (u64, u64) {
    let read = |clock| {
        clock_gettime(clock).map_or(0, |time| time.tv_sec() as u64 * 1_000_000_000 + time.tv_nsec() as u64)
    };
    (read(ClockId::CLOCK_MONOTONIC), read(ClockId::CLOCK_BOOTTIME))
}

/// Moves this process, which must have one thread, into a new time namespace. The errors are those of [`ForChildren::make`].
pub fn enter(offsets: Offsets) -> io::Result<()> {
    unshare(NEWTIME)?;
    fs::write("/proc/self/timens_offsets", offsets.lines())?;
    Ok(setns(File::open("/proc/self/ns/time_for_children")?, NEWTIME)?)
}

/// A new time namespace for the children that this process makes. After a drop, children are born in the namespace of
/// this process again. Until then, Linux 6.1 lets it make no thread (`copy_process`, kernel/fork.c).
#[derive(Debug)]
pub struct ForChildren {
    own: File,
}

impl ForChildren {
    /// Makes a time namespace with these offsets from the machine's clocks. This process must have one thread.
    ///
    /// `EPERM`: this needs CAP_SYS_ADMIN. `EINVAL`: the kernel has no time namespaces. `ERANGE`: a clock would be
    /// negative, or beyond the kernel's range (146 years).
    pub fn make(offsets: Offsets) -> Result<ForChildren, Errno> {
        let errno = |error: io::Error| Errno::from_raw(error.raw_os_error().unwrap_or(libc::EIO));
        let own = File::open("/proc/self/ns/time").map_err(|error| match errno(error) {
            Errno::ENOENT => Errno::EINVAL,
            other => other,
        })?;
        unshare(NEWTIME)?;
        let made = ForChildren { own };
        fs::write("/proc/self/timens_offsets", offsets.lines()).map_err(errno)?;
        Ok(made)
    }
}

impl Drop for ForChildren {
    fn drop(&mut self) {
        let _ = setns(&self.own, NEWTIME);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_negative_offset_has_positive_nanoseconds() {
        let offsets = Offsets { monotonic_ns: -1, boottime_ns: 2_500_000_000 };
        assert_eq!(offsets.lines(), "monotonic -1 999999999\nboottime 2 500000000\n");
        let shown = "monotonic          -1 999999999\nboottime            2 500000000\n";
        assert_eq!(Offsets::parse(shown), offsets);
        assert_eq!(Offsets::parse("monotonic 99999999999999999999 0\n"), Offsets::default());
    }

    proptest! {
        #[test]
        fn never_panics(text in "((monotonic|boottime) *[-0-9]{0,22} *[-0-9]{0,22}\n){0,3}") {
            Offsets::parse(&text);
        }

        #[test]
        fn what_is_written_is_read(monotonic_ns in any::<i64>(), boottime_ns in any::<i64>()) {
            let offsets = Offsets { monotonic_ns, boottime_ns };
            // The whole seconds of the most negative offsets, in nanoseconds, do not fit into an i64.
            prop_assume!(monotonic_ns > i64::MIN + NS_PER_SEC && boottime_ns > i64::MIN + NS_PER_SEC);
            prop_assert_eq!(Offsets::parse(&offsets.lines()), offsets);
        }
    }
}
