//! Gives a frozen process a stat cache ([`linux::stat_cache`]), and takes it away again.
//!
//! Where the stat cache was, the process has zeros, which lead each call straight to the kernel. So an image needs to know nothing of stat caches.

mod sites;

use self::sites::{REACH, ZEROS, map};
use crate::image::Vma;
use crate::tracee::{Tracee, TraceeError, fds};
use linux::mapping::PAGE;
use linux::proc::maps;
use linux::stat_cache::code::{self, MAGIC, SITE_LEN, Site};
use linux::stat_cache::{self, StatCache};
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
    let pages = sites::pages(tracee, &vmas, MAGIC, BEHIND);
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
    for page in sites::pages(tracee, &maps::parse(&tracee.maps_as_told()?), MAGIC, BEHIND) {
        map(tracee, (page + PAGE, CACHE_LEN), libc::PROT_READ, ZEROS | libc::MAP_FIXED, -1)?;
    }
    Ok(())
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
    let Some(jump) = code::add_entry(&mut page, at, site, mov) else { return Ok(None) };
    tracee.write_mem(at, &page)?;
    // One instruction replaces one, so no thread stands inside it.
    tracee.write_mem(site, &jump).map(|()| Some(at))
}
