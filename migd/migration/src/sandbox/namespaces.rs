//! The namespaces of a sandbox: names, clocks, an empty network.

use anyhow::{Context, Result};
use linux::time_namespace::{self, Offsets};
use nix::sched::{CloneFlags, unshare};
use std::os::unix::ffi::OsStrExt;
use wire::sandbox::Setup;

/// Moves this process (with one thread) into namespaces of its own.
pub fn enter() -> Result<()> {
    let flags = CloneFlags::CLONE_NEWNS
        | CloneFlags::CLONE_NEWUTS
        | CloneFlags::CLONE_NEWIPC
        | CloneFlags::CLONE_NEWNET;
    unshare(flags).context("cannot make namespaces (needs CAP_SYS_ADMIN and a kernel with all of them)")?;
    linux::loopback::up().context("cannot bring up the loopback device")
}

/// Gives the namespaces home's names, and enters one with home's clocks.
pub fn settle(setup: &Setup) -> Result<()> {
    let offsets = Offsets { monotonic_ns: setup.monotonic_offset_ns, boottime_ns: setup.boottime_offset_ns };
    time_namespace::enter(offsets)
        .with_context(|| format!("cannot make a time namespace with {offsets:?}"))?;
    name(&setup.hostname, &setup.domainname)
}

/// Gives this process' UTS namespace home's names.
pub fn name(host: &[u8], domain: &[u8]) -> Result<()> {
    nix::unistd::sethostname(std::ffi::OsStr::from_bytes(host)).context("cannot set the host name")?;
    if !domain.is_empty() && domain != b"(none)" {
        linux::kernel::set_domain_name(domain).context("cannot set the domain name")?;
    }
    Ok(())
}
