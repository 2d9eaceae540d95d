//! Gives a frozen process a stat cache ([`linux::stat_cache`]), and takes it away again.
//!
//! Where the stat cache was, the process has zeros, which lead each call straight to the kernel. So an image needs to know nothing of stat caches.

use super::sites::{self, REACH, ZEROS, map};
use crate::image::Vma;
use crate::tracee::{Tracee, TraceeError, fds};
use linux::mapping::PAGE;
use linux::proc::maps;
use linux::stat_cache::code::{self, MAGIC};
use linux::stat_cache::{self, StatCache};
use linux::stat_sites::{self, SITE_LEN, Site};
use std::os::fd::AsFd;

const CACHE_LEN: u64 = stat_cache::LEN as u64;
/// Length and rights of the memory behind the code.
const BEHIND: (u64, i32) = (CACHE_LEN, libc::PROT_READ);

/// Has the calls that the process makes just before the address `behind` ask the stat cache first. `false`: the code there is not
/// fit for that. The process needs a stub.
pub fn give(tracee: &mut Tracee, behind: u64, stat_cache: &StatCache) -> Result<bool, TraceeError> {
    let vmas = maps::parse(&tracee.maps_as_told()?);
    let site = behind.saturating_sub(SITE_LEN as u64);
    if !sites::is_fixed(&vmas, site.saturating_sub(1)..behind) {
        return Ok(false);
    }
    let mut bytes = [0; 1 + SITE_LEN];
    tracee.read_mem(site - 1, &mut bytes)?;
    let pages = pages(tracee, &vmas);
    let page = match Site::read(site, bytes) {
        Some(Site::Led(page)) => pages.contains(&page).then_some(page),
        Some(Site::Plain(mov)) => {
            let near = pages.into_iter().find(|page| page.abs_diff(site) < REACH);
            lead(tracee, (site, mov), near, &vmas)?
        }
        None => None,
    };
    let Some(page) = page else { return Ok(false) };
    let fd = fds::pass_one(tracee, stat_cache.as_fd())?;
    let mapped =
        map(tracee, (page + PAGE, CACHE_LEN), libc::PROT_READ, libc::MAP_SHARED | libc::MAP_FIXED, fd);
    tracee.syscall(0, libc::SYS_close, [fd as u64, 0, 0, 0, 0, 0])?;
    mapped.map(|_| true)
}

/// Whether a process has a stat cache.
pub fn has(pid: i32) -> bool {
    sites::has_mapped(pid, stat_cache::NAME)
}

/// Puts zeros in the place of the process' stat caches. The process needs a stub.
pub fn take(tracee: &mut Tracee) -> Result<(), TraceeError> {
    for page in pages(tracee, &maps::parse(&tracee.maps_as_told()?)) {
        map(tracee, (page + PAGE, CACHE_LEN), libc::PROT_READ, ZEROS | libc::MAP_FIXED, -1)?;
    }
    Ok(())
}

/// The addresses of the pages with the code.
pub(super) fn pages(tracee: &Tracee, vmas: &[Vma]) -> Vec<u64> {
    sites::pages(tracee, vmas, MAGIC, BEHIND)
}

/// The sites that are led to a stat cache, each with its `mov`.
pub(super) fn led(tracee: &Tracee, vmas: &[Vma]) -> Result<Vec<(u64, [u8; 5])>, TraceeError> {
    let (mut all, mut page) = (Vec::new(), code::new_page());
    for at in pages(tracee, vmas) {
        tracee.read_mem(at, &mut page)?;
        all.extend(stat_sites::led_into(&page, at));
    }
    Ok(all)
}

/// Leads a site into the page `near`, or into a new one. Returns the page.
fn lead(
    tracee: &mut Tracee,
    (site, mov): (u64, [u8; 5]),
    near: Option<u64>,
    vmas: &[Vma],
) -> Result<Option<u64>, TraceeError> {
    let mut page = code::new_page();
    let at = match near {
        Some(at) => tracee.read_mem(at, &mut page).map(|()| Some(at))?,
        None => sites::add_page(tracee, vmas, site, BEHIND)?,
    };
    let Some(at) = at else { return Ok(None) };
    let Some(jump) = stat_sites::add_entry(&mut page, at, site, mov) else { return Ok(None) };
    tracee.write_mem(at, &page)?;
    // One instruction replaces one, so no thread stands inside it.
    tracee.write_mem(site, &jump).map(|()| Some(at))
}
