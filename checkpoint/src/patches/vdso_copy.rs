//! A copy of another kernel's vDSO, in which each function jumps to that of this kernel's vDSO, or makes a system call.

use linux::proc::elf::functions;
use std::collections::BTreeMap;

/// `jmp [rip]`, with the address behind it.
const JUMP: [u8; 6] = [0xff, 0x25, 0, 0, 0, 0];
/// Length of a jump and its address.
const JUMP_LEN: usize = JUMP.len() + 8;
/// System calls that can replace a function, as they have the same arguments.
const CALLS: [(&[u8], libc::c_long); 6] = [
    (b"clock_gettime", libc::SYS_clock_gettime),
    (b"clock_getres", libc::SYS_clock_getres),
    (b"gettimeofday", libc::SYS_gettimeofday),
    (b"time", libc::SYS_time),
    (b"getcpu", libc::SYS_getcpu),
    (b"getrandom", libc::SYS_getrandom),
];

/// Mark of a vDSO that is the copy of another kernel's. The copy leads to this kernel's own vDSO ([`crate::restore`]).
/// Behind the magic number of an ELF file, where other files have zeros, it has the page of the own vDSO and this
/// mark.
const MARK: [u8; 2] = *b"mv";
const PAGE_AT: std::ops::Range<usize> = 9..14;
const MARK_AT: std::ops::Range<usize> = 14..16;

/// Writes into a copy where the kernel's own vDSO is.
pub fn mark_copy(code: &mut [u8], own: u64) {
    if code.len() >= MARK_AT.end {
        code[PAGE_AT].copy_from_slice(&(own >> 12).to_le_bytes()[..PAGE_AT.len()]);
        code[MARK_AT].copy_from_slice(&MARK);
    }
}

/// Address of the vDSO to which a copy leads; `None` if it is no copy.
pub fn own_of(head: &[u8; 16]) -> Option<u64> {
    let mut page = [0; 8];
    page[..PAGE_AT.len()].copy_from_slice(&head[PAGE_AT]);
    (head[MARK_AT] == MARK).then(|| u64::from_le_bytes(page) << 12)
}

/// The old vDSO, with each function leading to that of the new one at `base`. `None`: that is not possible.
pub fn patched(old: &[u8], new: &BTreeMap<Vec<u8>, u64>, base: u64) -> Option<Vec<u8>> {
    let functions = functions(old);
    // Two names of one function have one place.
    let mut places: BTreeMap<u64, &[u8]> = BTreeMap::new();
    for (name, &at) in &functions {
        let known = places.entry(at).or_insert(name);
        if !new.contains_key(*known) {
            *known = name;
        }
    }
    if places.is_empty() {
        return None;
    }
    let mut out = old.to_vec();
    let mut end = 0;
    for (at, name) in places {
        let at = usize::try_from(at).ok()?;
        if at < end {
            return None;
        }
        let code = match (new.get(name), CALLS.iter().find(|(call, _)| *call == name)) {
            (Some(offset), _) => [&JUMP[..], &base.checked_add(*offset)?.to_le_bytes()].concat(),
            // mov eax, NUMBER; syscall; ret
            (None, Some((_, number))) => {
                [&[0xb8][..], &u32::try_from(*number).ok()?.to_le_bytes(), &[0x0f, 0x05, 0xc3]].concat()
            }
            // The function is of no use without its kernel. Its caller gets what a missing system call gives.
            // mov rax, -ENOSYS; ret
            (None, None) => {
                let error = -libc::ENOSYS;
                [&[0x48, 0xc7, 0xc0][..], &error.to_le_bytes(), &[0xc3]].concat()
            }
        };
        out.get_mut(at..at + code.len())?.copy_from_slice(&code);
        end = at + JUMP_LEN;
    }
    Some(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn functions_lead_to_others() {
        assert_eq!(patched(&[0; 4096], &BTreeMap::new(), 0x1000), None);
        assert_eq!(patched(b"\x7fELF\x02\x01", &BTreeMap::new(), 0x1000), None);
    }

    #[test]
    fn a_copy_tells_where_the_kernels_own_is() {
        let mut code = vec![0; 4096];
        code[..5].copy_from_slice(b"\x7fELF\x02");
        let leads = |code: &[u8]| own_of(code[..16].try_into().expect("sixteen bytes"));
        assert_eq!(leads(&code), None);
        mark_copy(&mut code, 0x7fff_f7fc_5000);
        assert_eq!(leads(&code), Some(0x7fff_f7fc_5000));
        assert_eq!(&code[..9], b"\x7fELF\x02\0\0\0\0");
    }
}
