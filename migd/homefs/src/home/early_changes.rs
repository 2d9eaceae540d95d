//! Decides whether a host may answer changes of a file before home has made them (`host/ahead.rs`).

use nix::fcntl::OFlag;
use nix::sys::statvfs::{Statvfs, fstatvfs};

use super::Call;
use super::devices::Device;
use super::handles::Handle;

fn may_be_early(call: &Call<'_>, flags: OFlag) -> bool {
    !flags.intersects(OFlag::O_DSYNC | OFlag::O_SYNC | OFlag::O_DIRECT)
        && !call.shared.late_failures.has_lost_bytes()
}

/// Whether the host may answer the next changes of a file before they are made.
pub(super) fn may_change_ahead(
    call: &Call<'_>,
    device: Option<Device>,
    handle: &Handle,
    flags: OFlag,
) -> bool {
    may_be_early(call, flags)
        && device.is_some_and(|device| device.takes_writes())
        && fstatvfs(&handle.file).is_ok_and(|disk| has_room(&disk))
}

/// [`may_change_ahead`] for the writes that follow one that has succeeded.
pub(super) fn may_write_ahead(
    call: &Call<'_>,
    device: Option<Device>,
    handle: &Handle,
    flags: OFlag,
) -> bool {
    match device.filter(Device::reports_at_close) {
        // At home too, a full disk of an NFS server shows only in a later call. statvfs(3) would ask the server.
        Some(device) => {
            may_be_early(call, flags)
                && (device.is_nfs || fstatvfs(&handle.file).is_ok_and(|disk| has_room(&disk)))
        }
        None => may_change_ahead(call, device, handle, flags),
    }
}

/// Whether a disk is far from full.
pub(super) fn has_room(disk: &Statvfs) -> bool {
    const ROOM: u64 = 1 << 30;
    disk.blocks_available().saturating_mul(disk.fragment_size()) >= ROOM
}
