//! Gives a frozen process a tray ([`linux::tray`]), and takes it away again.
//!
//! A child must not see the files that its parent opens later. So it inherits neither the tray nor its address. Where a tray was,
//! the process has zeros, which lead each call straight to the kernel. So an image needs to know nothing of trays.

use super::sites::{self, PAGE, ZEROS, map};
use super::{Call, Tracee, TraceeError, fds};
use linux::proc::maps;
use linux::tray::code::{self, MAGIC, SITE_LEN, Site};
use linux::tray::{self, Tray};
use std::os::fd::AsFd;

const TRAY_LEN: u64 = tray::LEN as u64;
const WRITABLE: i32 = libc::PROT_READ | libc::PROT_WRITE;
/// Length and rights of the memory behind the code.
const BEHIND: (u64, i32) = (PAGE, WRITABLE);

/// The site that ends at the address `behind` in a process, which may be running.
pub fn site_of(pid: i32, behind: u64) -> Option<Site> {
    let mut bytes = [0; SITE_LEN];
    linux::process_vm::read(pid, behind.checked_sub(SITE_LEN as u64)?, &mut bytes).ok()?;
    Site::read(behind, bytes)
}

/// Has the calls that the process makes just before the address `behind` try the tray first. `false`: the code there is not fit for
/// that. The process needs a stub.
pub fn give(tracee: &mut Tracee, behind: u64, tray: &Tray) -> Result<bool, TraceeError> {
    let vmas = maps::parse(&tracee.maps_as_told()?);
    let is_fixed = sites::is_fixed(&vmas, behind.saturating_sub(SITE_LEN as u64)..behind);
    let Some(site) = site_of(tracee.pid(), behind).filter(|_| is_fixed) else { return Ok(false) };
    // With a second page, two threads could be in the code at once.
    let mut page = code::new_page();
    let at = match sites::pages(tracee, &vmas, MAGIC, BEHIND).first() {
        Some(&at) => tracee.read_mem(at, &mut page).map(|()| Some(at))?,
        None if matches!(site, Site::Led(_)) => None,
        None => sites::add_page(tracee, &vmas, behind, BEHIND)?,
    };
    let Some(at) = at else { return Ok(false) };
    if site != Site::Led(at) {
        let Some((first, jump)) = site.add_entry(&mut page, at, behind) else { return Ok(false) };
        tracee.write_mem(at, &page)?;
        // The jump replaces the beginning of one instruction, so no thread stands inside it.
        tracee.write_mem(first, &jump)?;
    }
    put(tracee, at + PAGE, tray).map(|()| true)
}

/// Maps the tray, and notes its address in the page `data`. A thread may be in the middle of the code, so a tray that was taken
/// keeps its place.
fn put(tracee: &mut Tracee, data: u64, tray: &Tray) -> Result<(), TraceeError> {
    let (old, fd) = (address_in(tracee, data)?, fds::pass_one(tracee, tray.as_fd())?);
    let fixed = if old == 0 { 0 } else { libc::MAP_FIXED };
    let mapped = map(tracee, (old, TRAY_LEN), WRITABLE, libc::MAP_SHARED | fixed, fd);
    let advise = |at, len, advice: i32| {
        Call::must("keeping a tray from children", libc::SYS_madvise, [at, len, advice as u64, 0, 0, 0])
    };
    let mut calls = vec![Call::may("closing a tray", libc::SYS_close, [fd as u64, 0, 0, 0, 0, 0])];
    if let Ok(&at) = mapped.as_ref() {
        calls.extend([advise(data, PAGE, libc::MADV_WIPEONFORK), advise(at, TRAY_LEN, libc::MADV_DONTFORK)]);
    }
    tracee.must_all(0, &calls)?;
    tracee.write_mem(data, &mapped?.to_le_bytes())
}

fn address_in(tracee: &Tracee, data: u64) -> Result<u64, TraceeError> {
    let mut address = [0; 8];
    tracee.read_mem(data, &mut address).map(|()| u64::from_le_bytes(address))
}

/// Whether a process has a tray.
pub fn has(pid: i32) -> bool {
    sites::has_mapped(pid, tray::NAME)
}

/// Puts zeros in the place of the process' tray. The process needs a stub.
pub fn take(tracee: &mut Tracee) -> Result<(), TraceeError> {
    for page in sites::pages(tracee, &maps::parse(&tracee.maps_as_told()?), MAGIC, BEHIND) {
        if let at @ 1.. = address_in(tracee, page + PAGE)? {
            map(tracee, (at, TRAY_LEN), WRITABLE, ZEROS | libc::MAP_FIXED, -1)?;
        }
    }
    Ok(())
}
