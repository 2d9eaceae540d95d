//! Sets the capabilities and supplementary groups of the calling thread alone.

use rustix::thread::{self, CapabilitySet, CapabilitySets, Gid};
use std::io;

/// Sets the effective capabilities, as far as they are permitted. Returns the old ones.
pub(crate) fn set_effective_capabilities(wanted: u64) -> io::Result<u64> {
    let now = thread::capabilities(None)?;
    let effective = now.permitted & CapabilitySet::from_bits_retain(wanted);
    if effective != now.effective {
        thread::set_capabilities(None, CapabilitySets { effective, ..now })?;
    }
    Ok(now.effective.bits())
}

/// Sets the supplementary groups of the calling thread, and of no other.
pub(crate) fn set_thread_groups(groups: &[u32]) -> io::Result<()> {
    let groups: Vec<Gid> = groups.iter().map(|&group| Gid::from_raw_unchecked(group)).collect();
    match thread::set_thread_groups(&groups) {
        // Some user namespaces forbid the call.
        Err(_)
            if nix::unistd::getgroups()?
                .iter()
                .map(|own| own.as_raw())
                .eq(groups.iter().map(|it| it.as_raw())) =>
        {
            Ok(())
        }
        done => Ok(done?),
    }
}
