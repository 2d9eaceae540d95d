//! All machine code that is put into a user's process, with the layout of its data. Nothing here traces a process:
//! [`crate::tracee`] and [`crate::restore`] install the code.
//!
//! | patch | purpose | place | stays |
//! |---|---|---|---|
//! | [`stub`] | runs injected calls, and parks a deputy | pages of its own | while the process is frozen or parked |
//! | [`trampoline`] | undoes a call without a stub if the tracer dies | near the end of the vDSO | for good; images leave it out |
//! | [`transfers`] | finishes a read or write that a stop has cut short | a page of its own | for good |
//! | [`cpu_clocks`] | adds CPU time used elsewhere to clock_gettime(2) | the end of the vDSO | for good; each restore writes it anew |
//! | [`cpu_usage`] | adds it to getrusage(3) and times(3) | behind the code of the C library | for good |
//! | [`vdso_copy`] | leads the vDSO of another kernel to that of this one | where the old vDSO was | until the process is on its first kernel again |
//! | [`exec_again`] | repeats the execve(2) of a child of vfork(2) | the entry of the new program | until that call |
//! | [`linux::stat_cache::code`] | answers stat(2) of a guest from shared memory | a page near each call | for good |
//! | [`linux::renumbering::code`] | shows files with the numbers that they had at an earlier home | a page near the C library | for good |
//!
//! The last two lie in `linux`, because their tests run them, which takes `unsafe` code.

pub mod cpu_clocks;
pub mod cpu_usage;
pub mod exec_again;
pub mod stub;
pub mod trampoline;
pub mod transfers;
pub mod vdso_copy;

/// Removes all patches from the bytes of a vDSO.
pub fn forget_additions(vdso: &mut [u8]) {
    cpu_clocks::forget(vdso);
    trampoline::room_in(vdso).into_iter().for_each(|room| vdso[room].fill(0));
}
