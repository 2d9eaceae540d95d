//! Finds functions and spare room in the GNU C library of a frozen process, by its ELF headers in memory (elf(5)).
//!
//! The process may have written anything there, so every walk has a limit, and a failure only means "not found".

use crate::bytes::{u32_at, u64_at};
use crate::image::{Backing, Vma};
use crate::tracee::Tracee;
use linux::mapping::PAGE;
use std::ops::Range;

/// Most program headers, dynamic entries, and symbols of one hash chain that are read.
const MOST: usize = 64;
const PT_LOAD: u32 = 1;
const PT_DYNAMIC: u32 = 2;
const PF_X: u32 = 1;
const DT_STRTAB: u64 = 5;
const DT_SYMTAB: u64 = 6;
const DT_GNU_HASH: u64 = 0x6fff_fef5;

/// The C library of a process.
pub struct Library<'a> {
    tracee: &'a Tracee,
    base: u64,
    dynamic: u64,
    /// The library's code.
    pub code: Range<u64>,
    /// The rest of the code's last page, which the library does not use.
    pub room: Range<u64>,
}

impl<'a> Library<'a> {
    /// The library among these mappings, if its code is a private mapping of its file.
    pub fn find(tracee: &'a Tracee, vmas: &[Vma]) -> Option<Library<'a>> {
        let offset_of = |vma: &Vma| {
            let Backing::File(file) = &vma.backing else { return None };
            let name = file.path.rsplit(|&byte| byte == b'/').next()?;
            (name == b"libc.so.6" || name.starts_with(b"libc-2.")).then_some(file.offset)
        };
        let is_code = |vma: &&Vma| vma.prot & libc::PROT_EXEC as u32 != 0 && !vma.shared;
        let mapped = vmas.iter().filter(is_code).find(|vma| offset_of(vma).is_some())?;
        let base = mapped.start.checked_sub(offset_of(mapped)?)?;
        let mut library = Library { tracee, base, dynamic: 0, code: 0..0, room: 0..0 };
        let header: [u8; 64] = library.read(base)?;
        if !header.starts_with(b"\x7fELF\x02\x01") {
            return None;
        }
        let count = usize::from(u16::from_le_bytes([header[56], header[57]])).min(MOST);
        let mut headers = vec![0; count * 56];
        tracee.read_mem(base.checked_add(u64_at(&header, 32))?, &mut headers).ok()?;
        for header in headers.as_chunks::<56>().0 {
            // Elf64_Phdr: type, flags, offset, address, physical address, size in the file, size in memory.
            let start = base.checked_add(u64_at(header, 16))?;
            match u32_at(header, 0) {
                PT_LOAD if u32_at(header, 4) & PF_X != 0 => {
                    library.code = start..start.checked_add(u64_at(header, 40))?
                }
                PT_DYNAMIC => library.dynamic = start,
                _ => {}
            }
        }
        let end = library.code.end;
        library.room = end.checked_next_multiple_of(16)?..end.checked_next_multiple_of(PAGE)?;
        let has_end = |vma: &Vma| (vma.start..vma.end).contains(&end) && offset_of(vma).is_some();
        vmas.iter().filter(is_code).any(has_end).then_some(library)
    }

    /// Reads memory of the process.
    pub fn read<const N: usize>(&self, at: u64) -> Option<[u8; N]> {
        let mut bytes = [0; N];
        self.tracee.read_mem(at, &mut bytes).ok().map(|()| bytes)
    }

    /// The address of a table that the dynamic section names. The loader may not have relocated it yet.
    fn table(&self, tag: u64) -> Option<u64> {
        let entries: [u8; 16 * MOST / 2] = self.read(self.dynamic)?;
        let entry = entries
            .as_chunks::<16>()
            .0
            .iter()
            .take_while(|&entry| u64_at(entry, 0) != 0)
            .find(|&entry| u64_at(entry, 0) == tag)?;
        let address = u64_at(entry, 8);
        if address < self.base { self.base.checked_add(address) } else { Some(address) }
    }

    /// The address of a function that the library exports.
    pub fn function(&self, name: &str) -> Option<u64> {
        let (hashes, symbols, names) =
            (self.table(DT_GNU_HASH)?, self.table(DT_SYMTAB)?, self.table(DT_STRTAB)?);
        let hash = name.bytes().fold(5381u32, |hash, byte| hash.wrapping_mul(33).wrapping_add(byte.into()));
        // The table: number of buckets, first symbol, words of the Bloom filter, its shift; filter, buckets, chains.
        let head: [u8; 16] = self.read(hashes)?;
        let (count, first) = (u32_at(&head, 0), u64::from(u32_at(&head, 4)));
        let buckets = hashes.checked_add(16 + 8 * u64::from(u32_at(&head, 8)))?;
        let number = |index: u64| self.read(buckets.checked_add(4 * index)?).map(u32::from_le_bytes);
        let begin = u64::from(number(hash.checked_rem(count)?.into())?);
        for index in (begin..).take(MOST) {
            let link = number(u64::from(count) + index.checked_sub(first)?)?;
            if link | 1 == hash | 1 {
                // Elf64_Sym: name, kind, section, value.
                let symbol: [u8; 16] = self.read(symbols.checked_add(24 * index)?)?;
                let found: [u8; 32] = self.read(names.checked_add(u32_at(&symbol, 0).into())?)?;
                if found.split(|&byte| byte == 0).next() == Some(name.as_bytes()) {
                    return self.base.checked_add(u64_at(&symbol, 8)).filter(|at| self.code.contains(at));
                }
            }
            if link & 1 == 1 {
                break;
            }
        }
        None
    }
}
