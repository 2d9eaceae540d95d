//! The version of the running kernel, its domain name, and the state of its clock.

use nix::errno::Errno;
use std::io;
use std::sync::OnceLock;

/// Major and minor version, by which features are decided: 6 and 18 for `6.18.4-amd64`.
pub fn version() -> (u32, u32) {
    static KNOWN: OnceLock<(u32, u32)> = OnceLock::new();
    *KNOWN.get_or_init(|| {
        let name = nix::sys::utsname::uname();
        name.map_or((0, 0), |name| version_of(&name.release().to_string_lossy()))
    })
}

/// setdomainname(2) in the caller's UTS namespace. nix does not have it.
pub fn set_domain_name(name: &[u8]) -> Result<(), Errno> {
    // SAFETY: the kernel reads as many bytes as the name has.
    Errno::result(unsafe { libc::setdomainname(name.as_ptr().cast(), name.len()) }).map(drop)
}

fn version_of(release: &str) -> (u32, u32) {
    let mut parts = release.split(|c: char| !c.is_ascii_digit()).map(|part| part.parse().unwrap_or(0));
    (parts.next().unwrap_or(0), parts.next().unwrap_or(0))
}

/// Whether the clock is synchronized (adjtimex(2)).
///
/// # Errors
/// The errors of adjtimex(2).
pub fn clock_is_synchronized() -> io::Result<bool> {
    // SAFETY: all zeros are a valid `timex`, which asks without changing anything.
    let mut clock: libc::timex = unsafe { std::mem::zeroed() };
    // SAFETY: the kernel fills in what the pointer leads to, and keeps no part of it.
    match unsafe { libc::adjtimex(&raw mut clock) } {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(clock.status & libc::STA_UNSYNC == 0),
    }
}

/// The random identifier of this run of the kernel; empty: there is none.
pub fn boot_id() -> Vec<u8> {
    std::fs::read("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim_ascii().to_vec()
}

#[cfg(test)]
mod tests {
    use super::version_of;

    #[test]
    fn versions_are_compared_as_numbers() {
        assert_eq!(version_of("6.18.2-cloud"), (6, 18));
        assert!(version_of("6.18") > version_of("6.7.1") && version_of("7.0-rc1") > version_of("6.18"));
        assert_eq!(version_of(""), (0, 0));
    }
}
