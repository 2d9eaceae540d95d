//! Gives a frozen process a [renumbering](linux::renumbering), or the next table for the one that it has.

use super::sites::{self, ZEROS};
use super::stat_cache;
use crate::bytes::u64_at;
use crate::image::{Backing, ProcessImage, Vma};
use crate::tracee::{Tracee, TraceeError, restart};
use linux::mapping::PAGE;
use linux::proc::maps;
use linux::ptrace::Regs;
use linux::renumbering::code::{self, HEADER, MAGIC};
use linux::renumbering::{ROW, Renumbered, Table};
use linux::stat_sites::{self, JUMP_LEN, SITE_LEN, Site};
use memchr::memmem;
use std::collections::hash_map::{Entry, HashMap};

/// Length and rights of the memory behind the code, which holds a small table.
const BEHIND: (u64, i32) = (PAGE, libc::PROT_READ);
/// The head of the ELF note that the start-up code of glibc has (elf(5), `NT_GNU_ABI_TAG`).
const GLIBC_NOTE: &[u8] = b"\x04\0\0\0\x10\0\0\0\x01\0\0\0GNU\0";
/// The end of the head of the ELF note that the linker of Go writes. That language makes its calls without a C library.
const GO_NOTE: &[u8] = b"\x04\0\0\0Go\0\0";

/// The place of a site, and its `mov`.
type Found = (u64, [u8; 5]);

/// The calls that were led to the code just now, and that a frozen thread may have begun already.
#[derive(Debug, Default)]
pub struct Led {
    sites: Vec<u64>,
    /// The pages of stat caches, from which a thread would go straight to the `syscall` of its site.
    stat_caches: Vec<u64>,
}

impl Led {
    /// Has a thread that is about to make such a call begin it again. `false`: the thread would get the kernel's numbers.
    pub fn catch(&self, regs: &mut Regs) -> bool {
        let mut next = *regs;
        if restart::is_interrupted(regs) && restart::STATS.contains(&(regs.orig_rax() as i64)) {
            restart::repeat_by_hand(&mut next);
        }
        if let Some(&site) = self.sites.iter().find(|&site| site + JUMP_LEN == next.rip()) {
            next.set_rip(site);
            *regs = next;
        }
        !self.stat_caches.contains(&(regs.rip() & !(PAGE - 1)))
    }
}

/// The sites that have been found in other processes, as offsets with their `mov`s: by device, inode number, offset and length of
/// the code.
#[derive(Default)]
pub struct KnownSites(HashMap<(u64, u64, u64, u64), Vec<Found>>);

/// Has a process see these files as it has seen them before. It needs a stub. `None`: it makes its calls in forms that cannot be led elsewhere.
pub fn give(
    tracee: &mut Tracee,
    image: &ProcessImage,
    files: &[Renumbered],
    known: &mut KnownSites,
) -> Result<Option<Led>, TraceeError> {
    let (vmas, mut page) = (&image.mm.vmas, code::new_page());
    if let Some(&at) = sites::pages(tracee, vmas, MAGIC, BEHIND).first() {
        tracee.read_mem(at, &mut page)?;
        let table = read_table(tracee, &page, vmas)?.after(files);
        return write(tracee, (at, &mut page), &table).map(|()| Some(Led::default()));
    }
    let table = Table::default().after(files);
    if table.is_empty() {
        return Ok(Some(Led::default()));
    }
    let found = find_sites(tracee, image, known)?;
    let Some(lowest) = found.iter().map(|(site, _)| *site).min() else { return Ok(None) };
    let present = maps::parse(&tracee.maps_as_told()?);
    let Some(at) = sites::add_page(tracee, &present, lowest, BEHIND)? else { return Ok(None) };
    let entry = |&(site, mov): &Found| Some((site, stat_sites::add_entry(&mut page, at, site, mov)?));
    let Some(jumps) = found.iter().map(entry).collect::<Option<Vec<_>>>() else { return Ok(None) };
    page[HEADER + 8..][..16].copy_from_slice(&[at + PAGE, PAGE].map(u64::to_le_bytes).concat());
    write(tracee, (at, &mut page), &table)?;
    jumps.iter().try_for_each(|(site, jump)| tracee.write_mem(*site, jump))?;
    Ok(Some(Led {
        sites: jumps.into_iter().map(|(site, _)| site).collect(),
        stat_caches: stat_cache::pages(tracee, vmas),
    }))
}

fn read_table(tracee: &Tracee, page: &[u8], vmas: &[Vma]) -> Result<Table, TraceeError> {
    let (at, mut count) = (u64_at(page, HEADER + 8), [0; ROW]);
    tracee.read_mem(at, &mut count)?;
    // The process may have written anything there.
    let room = vmas.iter().find(|vma| (vma.start..vma.end).contains(&at)).map_or(0, |vma| vma.end - at);
    let mut rows = vec![0; u64_at(&count, 0).saturating_mul(ROW as u64).min(room) as usize];
    tracee.read_mem(at + ROW as u64, &mut rows).map(|()| Table::decode(&rows))
}

/// Writes a table, and the page of code that names it.
fn write(tracee: &mut Tracee, (at, page): (u64, &mut [u8]), table: &Table) -> Result<(), TraceeError> {
    let memory = code::memory_of(table);
    let [generation, mut place, mut room] = [0, 8, 16].map(|offset| u64_at(page, HEADER + offset));
    if room < memory.len() as u64 {
        room = (memory.len() as u64).next_power_of_two();
        place = sites::map(tracee, (0, room), libc::PROT_READ, ZEROS, -1)?;
    }
    tracee.write_mem(place, &memory)?;
    page[HEADER..][..24]
        .copy_from_slice(&[generation.wrapping_add(1), place, room].map(u64::to_le_bytes).concat());
    tracee.write_mem(at, page)
}

/// All places at which a process calls stat(2), each with its `mov`: those of glibc and its loader, or of a program that has glibc
/// linked in. A process that has other ones too gets none.
fn find_sites(
    tracee: &Tracee,
    image: &ProcessImage,
    known: &mut KnownSites,
) -> Result<Vec<Found>, TraceeError> {
    let of_files = || {
        image.mm.vmas.iter().filter_map(|vma| match &vma.backing {
            Backing::File(file) if !vma.shared => Some((vma, file)),
            _ => None,
        })
    };
    let mut head = [0; PAGE as usize];
    if let Some((vma, _)) = of_files().find(|(_, file)| file.path == image.mm.program() && file.offset == 0) {
        tracee.read_mem(vma.start, &mut head)?;
    }
    let is_named = |path: &[u8], names: &[&str]| {
        let name = path.rsplit(|&byte| byte == b'/').next().unwrap_or_default();
        names.iter().any(|start| name.starts_with(start.as_bytes()))
    };
    let has_library = of_files().any(|(_, file)| is_named(&file.path, &["libc.so.6", "libc-2."]));
    let has = |note| memmem::find(&head, note).is_some();
    if has(GO_NOTE) || !has_library && !has(GLIBC_NOTE) {
        return Ok(Vec::new());
    }
    let has_sites = |path: &[u8]| {
        is_named(path, &["libc.so.6", "libc-2.", "ld-linux", "ld-2."])
            || !has_library && path == image.mm.program()
    };
    let (mut found, led) = (Vec::new(), stat_cache::led(tracee, &image.mm.vmas)?);
    for (vma, file) in of_files().filter(|(vma, file)| sites::is_code(vma) && has_sites(&file.path)) {
        let offsets = match known.0.entry((file.dev, file.ino, file.offset, vma.end - vma.start)) {
            Entry::Occupied(offsets) => offsets.into_mut(),
            Entry::Vacant(place) => {
                let led = led.iter().filter(|(site, _)| (vma.start..vma.end).contains(site));
                let all = plain_sites(tracee, vma)?.into_iter().chain(led.copied());
                place.insert(all.map(|(site, mov)| (site - vma.start, mov)).collect())
            }
        };
        found.extend(offsets.iter().map(|&(offset, mov)| (vma.start + offset, mov)));
    }
    Ok(found)
}

/// The sites in a mapping that are as their program has them.
fn plain_sites(tracee: &Tracee, vma: &Vma) -> Result<Vec<Found>, TraceeError> {
    /// The process stands still meanwhile, and new memory for a whole library would take longer than the search.
    const PART: usize = 32 << 10;
    let (mut found, mut buffer, calls) = (Vec::new(), [0; PART + SITE_LEN], memmem::Finder::new(b"\x0f\x05"));
    for at in (vma.start..vma.end).step_by(PART) {
        let text = &mut buffer[..((vma.end - at) as usize).min(PART + SITE_LEN)];
        tracee.read_mem(at, text)?;
        found.extend(calls.find_iter(text).filter_map(|call| {
            let before = call.checked_sub(1 + JUMP_LEN as usize)?;
            let site = at + before as u64 + 1;
            match Site::read(site, *text[before..].first_chunk()?)? {
                Site::Plain(mov) => Some((site, mov)),
                Site::Led(_) => None,
            }
        }));
    }
    Ok(found)
}
