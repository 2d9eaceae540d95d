//! Judges the system-call filters of processes that move (seccomp(2)).
//!
//! A guest has its own filters beside its host's, and the kernel takes the strictest answer. So whatever they refuse stays refused.
//! A deputy keeps them, and its threads wait under them. Calls that a tracer injects pass.

use crate::image::{FilterImage, ProcessImage};
use crate::inspect::Blocker;

/// Codes of classic BPF (linux/bpf_common.h).
const LOAD: u16 = 0x20;
const AND: u16 = 0x54;
const JUMP: u16 = 0x05;
const IF_EQUAL: u16 = 0x15;
const IF_GREATER: u16 = 0x25;
const IF_AT_LEAST: u16 = 0x35;
const IF_ANY: u16 = 0x45;
const RETURN: u16 = 0x06;
const RETURN_COMPUTED: u16 = 0x16;
const ARCH_X86_64: u32 = 0xc000_003e;
/// The calls that a deputy makes while no tracer holds it.
const OF_DEPUTY: [(&str, i64); 3] = [
    ("rt_sigtimedwait", libc::SYS_rt_sigtimedwait),
    ("pause", libc::SYS_pause),
    ("exit_group", libc::SYS_exit_group),
];

/// `struct sock_filter`.
struct Step {
    code: u16,
    jumps: [u8; 2],
    value: u32,
}

fn steps(filter: &FilterImage) -> Vec<Step> {
    let step = |&[low, high, then, otherwise, ref value @ ..]: &[u8; 8]| Step {
        code: u16::from_le_bytes([low, high]),
        jumps: [then, otherwise],
        value: u32::from_le_bytes(*value),
    };
    filter.program.as_chunks().0.iter().map(step).collect()
}

fn may_answer(filter: &FilterImage, action: u32) -> bool {
    steps(filter)
        .iter()
        .any(|step| step.code == RETURN && step.value & libc::SECCOMP_RET_ACTION_FULL == action)
}

/// Whether a filter may hand a call to a supervisor.
pub fn asks_a_supervisor(filter: &FilterImage) -> bool {
    may_answer(filter, libc::SECCOMP_RET_USER_NOTIF)
}

/// Whether a filter allows a call, whatever its arguments are.
fn allows(filter: &FilterImage, nr: i64) -> bool {
    let (steps, mut at, mut held) = (steps(filter), 0, 0);
    while let Some(&Step { code, jumps: [then, otherwise], value }) = steps.get(at) {
        let jump = |holds| usize::from(if holds { then } else { otherwise });
        at += 1;
        match (code, value) {
            // `struct seccomp_data` begins with the number and the architecture.
            (LOAD, 0) => held = nr as u32,
            (LOAD, 4) => held = ARCH_X86_64,
            (AND, _) => held &= value,
            (JUMP, _) => at += value as usize,
            (IF_EQUAL, _) => at += jump(held == value),
            (IF_GREATER, _) => at += jump(held > value),
            (IF_AT_LEAST, _) => at += jump(held >= value),
            (IF_ANY, _) => at += jump(held & value != 0),
            _ => return code == RETURN && [libc::SECCOMP_RET_ALLOW, libc::SECCOMP_RET_LOG].contains(&value),
        }
    }
    false
}

fn why_not(filter: &FilterImage) -> Option<String> {
    // The host's answer would win over that of a tracer, and make the call.
    if may_answer(filter, libc::SECCOMP_RET_TRACE)
        || steps(filter).iter().any(|step| step.code == RETURN_COMPUTED)
    {
        return Some("its seccomp filter may ask a tracer (SECCOMP_RET_TRACE)".into());
    }
    let (name, _) = OF_DEPUTY.into_iter().find(|&(_, nr)| !allows(filter, nr))?;
    Some(format!("its seccomp filter forbids {name}, which its deputy would have to call"))
}

/// The reason why the filters of a process keep it from moving with `first`. Any deputy may have to make that of a new process, or
/// of a new thread, which gets its filters.
pub fn blocker(image: &ProcessImage, first: &ProcessImage) -> Option<Blocker> {
    let usual = &first.threads.first()?.seccomp_filters;
    let is_alike = image.seccomp.filters == first.seccomp.filters
        && image.threads.iter().all(|thread| thread.seccomp_filters == *usual);
    let what = match is_alike {
        true => image.seccomp.filters.iter().find_map(why_not).filter(|_| image.pid == first.pid)?,
        false => "it has a seccomp filter that not all threads and processes which move with it have".into(),
    };
    Some(Blocker { kind: "kernel", what })
}

/// Removes a host's filter from the image of a guest. No filter of the guest's own asks a supervisor.
pub fn forget_hosts(image: &mut ProcessImage) {
    let all = std::mem::take(&mut image.seccomp.filters);
    let own: Vec<u32> = (0..all.len() as u32).filter(|&at| !asks_a_supervisor(&all[at as usize])).collect();
    image.seccomp.filters = own.iter().map(|&at| all[at as usize].clone()).collect();
    for thread in &mut image.threads {
        let place = |at: &u32| own.iter().position(|own| own == at).map(|place| place as u32);
        thread.seccomp_filters = thread.seccomp_filters.iter().filter_map(place).collect();
        thread.seccomp_mode = if thread.seccomp_filters.is_empty() { 0 } else { 2 };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A filter that gives this answer to one call, and allows all others.
    fn filter(nr: i64, answer: u32) -> FilterImage {
        let steps = [
            (LOAD, 0, 0, 0),
            (IF_EQUAL, 0, 1, nr as u32),
            (RETURN, 0, 0, answer),
            (RETURN, 0, 0, libc::SECCOMP_RET_ALLOW),
        ];
        let bytes = |(code, then, otherwise, value): (u16, u8, u8, u32)| {
            [&code.to_le_bytes()[..], &[then, otherwise], &value.to_le_bytes()].concat()
        };
        FilterImage { program: steps.into_iter().flat_map(bytes).collect(), log: false }
    }

    #[test]
    fn a_filter_must_let_a_deputy_wait_and_ask_no_tracer() {
        assert_eq!(why_not(&filter(libc::SYS_mkdir, libc::SECCOMP_RET_KILL_PROCESS)), None);
        assert!(
            why_not(&filter(libc::SYS_pause, libc::SECCOMP_RET_ERRNO | 1)).unwrap().contains("forbids pause")
        );
        assert!(why_not(&filter(libc::SYS_mkdir, libc::SECCOMP_RET_TRACE)).unwrap().contains("a tracer"));
    }
}
