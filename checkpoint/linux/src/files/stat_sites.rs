//! Leads a process' calls of the stat(2) family into a page of code: that of a [stat cache](crate::stat_cache), or of a
//! [renumbering](crate::renumbering).
//!
//! A *site* is a place where the process says `mov eax, NUMBER; syscall` for such a call. The `mov` is replaced by a jump to an
//! entry in the page. The entry jumps to the shared code, with the call's number in `eax` and the address of the site's `syscall`
//! in `rcx`. Like that instruction, the code changes only `rax`, `rcx`, `r11`, and the flags.
//!
//! glibc's syscall(3) has a site too, whose `mov` loads the last argument. libuv, and so Node.js, calls statx(2) by it.
//!
//! ```text
//! +0     a text that names the code
//! +16    the code that all sites share
//! +1024  one entry for each site
//! ```

/// Length of the page.
pub const PAGE: usize = 4096;
/// Length of `mov eax, NUMBER; syscall`.
pub const SITE_LEN: usize = 7;
/// Length of the `mov`, and of the jump that replaces it.
pub const JUMP_LEN: u64 = 5;
const SHARED_CODE: usize = 16;
pub(crate) const ENTRIES: usize = 1024;
const ENTRY_LEN: usize = 32;
const JUMP: u8 = 0xe9;
/// `mov r9, [rsp + 8]`.
const LAST_ARGUMENT: [u8; 5] = [0x4c, 0x8b, 0x4c, 0x24, 0x08];
const CALLS: [i64; 5] =
    [libc::SYS_stat, libc::SYS_fstat, libc::SYS_lstat, libc::SYS_newfstatat, libc::SYS_statx];

/// A page without entries.
pub(crate) fn new_page(magic: &[u8; SHARED_CODE], shared: &[u8; ENTRIES]) -> [u8; PAGE] {
    let mut page = [0; PAGE];
    page[..ENTRIES].copy_from_slice(shared);
    page[..SHARED_CODE].copy_from_slice(magic);
    page
}

/// The bytes around a `syscall` instruction of a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Site {
    /// The site is as its program has it, and has this `mov`.
    Plain([u8; 5]),
    /// The site jumps into the page at this address.
    Led(u64),
}

impl Site {
    /// Reads the site at the address `at`, from the byte before it on. `None`: it is no site.
    pub fn read(at: u64, bytes: [u8; 1 + SITE_LEN]) -> Option<Site> {
        let [before, operation, a, b, c, d, 0x0f, 0x05] = bytes else { return None };
        let value = i32::from_le_bytes([a, b, c, d]);
        let mov = [operation, a, b, c, d];
        match operation {
            JUMP => Some(Site::Led((at + JUMP_LEN).wrapping_add_signed(value.into()) & !(PAGE as u64 - 1))),
            // With the prefix REX.B, the `mov` is to another register.
            0xb8 if before & 0xf1 != 0x41 && CALLS.contains(&value.into()) => Some(Site::Plain(mov)),
            _ => (mov == LAST_ARGUMENT).then_some(Site::Plain(mov)),
        }
    }
}

/// Adds an entry for a plain site to a page that lies at `at`. Returns the bytes with which the site is to begin. `None`: the
/// page is full, or too far away.
pub fn add_entry(page: &mut [u8; PAGE], at: u64, site: u64, mov: [u8; 5]) -> Option<[u8; JUMP_LEN as usize]> {
    let offset = (ENTRIES..PAGE).step_by(ENTRY_LEN).find(|&offset| page[offset] == 0)?;
    let entry = at + offset as u64;
    let distance =
        |from: u64, to: u64| i32::try_from(to.wrapping_sub(from) as i64).ok().map(i32::to_le_bytes);
    let [a, b, c, d] = distance(site + JUMP_LEN, entry)?;
    // lea rcx, [the site's syscall]
    let mut code = [&mov[..], &[0x48, 0x8d, 0x0d], &distance(entry + 12, site + JUMP_LEN)?].concat();
    if mov == LAST_ARGUMENT {
        // cmp eax, statx; je +2; jmp rcx
        code.extend([&[0x3d][..], &(libc::SYS_statx as u32).to_le_bytes(), &[0x74, 2, 0xff, 0xe1]].concat());
    }
    code.push(JUMP);
    code.extend(distance(entry + code.len() as u64 + 4, at + SHARED_CODE as u64)?);
    page[offset..][..code.len()].copy_from_slice(&code);
    Some([JUMP, a, b, c, d])
}

/// The sites that have entries in a page that lies at `at`, each with its `mov`.
pub fn led_into(page: &[u8; PAGE], at: u64) -> impl Iterator<Item = (u64, [u8; 5])> {
    let entries = page[ENTRIES..].as_chunks::<ENTRY_LEN>().0.iter().take_while(|entry| entry[0] != 0);
    entries.zip((at + ENTRIES as u64..).step_by(ENTRY_LEN)).map(|(entry, address)| {
        let distance = i32::from_le_bytes(std::array::from_fn(|n| entry[8 + n]));
        ((address + 12 - JUMP_LEN).wrapping_add_signed(distance.into()), std::array::from_fn(|n| entry[n]))
    })
}

/// Makes functions with sites in this process, for the tests of the code.
#[cfg(test)]
pub(crate) mod testing {
    use super::*;

    /// A function that makes a call with the five arguments that it gets: `mov r10, rcx`, a site, and `ret`.
    type Call = extern "C" fn(u64, u64, u64, u64, u64) -> i64;

    /// A function for each call of the family.
    pub struct Calls {
        functions: Vec<(i64, Call)>,
        /// The address of the code's page.
        pub page: u64,
    }

    impl Calls {
        /// Leads the functions into a copy of this page, which has so many zeros behind it.
        pub fn new(code: [u8; PAGE], behind: usize) -> Calls {
            let rights = libc::PROT_READ | libc::PROT_WRITE | libc::PROT_EXEC;
            // SAFETY: new memory, which is never unmapped: a page of sites, the code's page, and the zeros.
            let ([sites, page], at) = unsafe {
                let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
                let at = libc::mmap(std::ptr::null_mut(), 2 * PAGE + behind, rights, flags, -1, 0);
                assert_ne!(at, libc::MAP_FAILED);
                (&mut *at.cast::<[[u8; PAGE]; 2]>(), at as u64)
            };
            *page = code;
            let make = |(index, number): (usize, i64)| {
                let (function, site) = (&mut sites[16 * index..][..11], at + 16 * index as u64 + 3);
                let [a, b, ..] = number.to_le_bytes();
                function.copy_from_slice(&[0x49, 0x89, 0xca, 0xb8, a, b, 0, 0, 0x0f, 0x05, 0xc3]);
                let read =
                    |function: &[u8]| Site::read(site, function[2..10].try_into().expect("eight bytes"));
                let mov = [0xb8, a, b, 0, 0];
                assert_eq!(read(function), Some(Site::Plain(mov)));
                function[3..8].copy_from_slice(&add_entry(page, at + PAGE as u64, site, mov).expect("room"));
                assert_eq!(read(function), Some(Site::Led(at + PAGE as u64)));
                assert_eq!(led_into(page, at + PAGE as u64).last(), Some((site, mov)));
                // SAFETY: the bytes are a function of this type.
                (number, unsafe { std::mem::transmute::<*const u8, Call>(function.as_ptr()) })
            };
            Calls { functions: CALLS.into_iter().enumerate().map(make).collect(), page: at + PAGE as u64 }
        }

        pub fn call(&self, number: i64, [a, b, c, d, e]: [u64; 5]) -> i64 {
            self.functions.iter().find(|(of, _)| *of == number).expect("made").1(a, b, c, d, e)
        }
    }
}
