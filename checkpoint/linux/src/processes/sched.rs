//! Scheduling attributes, affinity, I/O priority, robust lists and limits of another task.

use crate::proc;
use crate::proc::status::Stat;
use nix::errno::Errno;

/// Reads the first 56 bytes of the `struct sched_attr` of a task.
pub fn attributes(tid: i32) -> Result<Vec<u8>, Errno> {
    let mut attr = vec![0u8; 56];
    // SAFETY: the buffer has the length given.
    let got = unsafe { libc::syscall(libc::SYS_sched_getattr, tid, attr.as_mut_ptr(), attr.len(), 0) };
    Errno::result(got).map(|_| attr)
}

/// Sets scheduling attributes in the form in which [`attributes`] returns them.
pub fn set_attributes(tid: i32, attr: &[u8]) -> Result<(), Errno> {
    if attr.len() < 48 || attr.len() > 4096 {
        return Err(Errno::EINVAL);
    }
    let mut copy = attr.to_vec();
    let length = copy.len() as u32;
    copy[..4].copy_from_slice(&length.to_le_bytes());
    // SAFETY: the structure begins with its own length, and is that long.
    let got = unsafe { libc::syscall(libc::SYS_sched_setattr, tid, copy.as_ptr(), 0) };
    Errno::result(got).map(drop)
}

/// Whether attributes are those of SCHED_DEADLINE. The field `sched_policy` follows the length (sched_setattr(2)).
pub fn is_deadline(attributes: &[u8]) -> bool {
    attributes.get(4..8) == Some(&(libc::SCHED_DEADLINE as u32).to_ne_bytes()[..])
}

/// Whether attributes are those of SCHED_IDLE.
pub fn is_idle(attributes: &[u8]) -> bool {
    attributes.get(4..8) == Some(&libc::SCHED_IDLE.to_ne_bytes()[..])
}

/// Sets the nice value of a task. [`set_attributes`] does so only for the policies that heed it.
pub fn set_nice(tid: i32, nice: i32) -> Result<(), Errno> {
    // SAFETY: no pointers.
    Errno::result(unsafe { libc::setpriority(libc::PRIO_PROCESS, tid as libc::id_t, nice) }).map(drop)
}

/// The nice value in attributes: the field `sched_nice`.
pub fn nice_of(attributes: &[u8]) -> i32 {
    attributes.get(16..).and_then(<[u8]>::first_chunk).map_or(0, |bytes| i32::from_ne_bytes(*bytes))
}

/// Scheduling attributes with the policy SCHED_FIFO, and with `SCHED_FLAG_*` flags.
pub fn first_in_first_out(priority: u32, flags: u64) -> [u8; 48] {
    let mut attributes = [0; 48];
    attributes[4..8].copy_from_slice(&libc::SCHED_FIFO.to_ne_bytes());
    attributes[8..16].copy_from_slice(&flags.to_ne_bytes());
    attributes[20..24].copy_from_slice(&priority.to_ne_bytes());
    attributes
}

/// CPU affinity of a task, one bit for each CPU.
pub fn affinity(tid: i32) -> Result<Vec<u8>, Errno> {
    let mut mask = [0u8; 1024];
    // SAFETY: the buffer has the length given.
    let got = unsafe { libc::syscall(libc::SYS_sched_getaffinity, tid, mask.len(), mask.as_mut_ptr()) };
    let used = Errno::result(got)? as usize;
    Ok(mask.get(..used).unwrap_or_default().to_vec())
}

/// Sets the CPU affinity of a task.
pub fn set_affinity(tid: i32, mask: &[u8]) -> Result<(), Errno> {
    // SAFETY: the buffer has the length given.
    let got = unsafe { libc::syscall(libc::SYS_sched_setaffinity, tid, mask.len(), mask.as_ptr()) };
    Errno::result(got).map(drop)
}

/// The CPU on which this thread runs at the moment.
pub fn current_cpu() -> usize {
    // SAFETY: takes nothing.
    usize::try_from(unsafe { libc::sched_getcpu() }).unwrap_or(0)
}

/// Number of CPUs that this thread may use.
pub fn cpus() -> usize {
    let ones = |mask: Vec<u8>| mask.iter().map(|byte| byte.count_ones() as usize).sum();
    affinity(0).map_or(1, ones).max(1)
}

/// Moves this thread to another CPU, and keeps it away from `cpu`. If the thread may use no other CPU, it stays.
pub fn leave(cpu: usize) {
    let Ok(mut mask) = affinity(0) else { return };
    if let Some(byte) = mask.get_mut(cpu / 8) {
        *byte &= !(1 << (cpu % 8));
    }
    // This fails if the thread may use no other CPU.
    let _ = set_affinity(0, &mask);
}

/// The numbers of the CPUs that this thread may use.
pub fn allowed() -> Vec<usize> {
    let mask = affinity(0).unwrap_or_default();
    (0..8 * mask.len()).filter(|cpu| mask[cpu / 8] & 1 << (cpu % 8) != 0).collect()
}

/// Keeps this thread on these CPUs.
pub fn keep_to(cpus: &[usize]) -> Result<(), Errno> {
    let mut mask = vec![0; (cpus.iter().max().unwrap_or(&0) / 64 + 1) * 8];
    cpus.iter().for_each(|cpu| mask[cpu / 8] |= 1 << (cpu % 8));
    set_affinity(0, &mask)
}

/// Keeps this thread on `cpu`. If the thread may not use it, nothing changes.
pub fn stay(cpu: usize) {
    let _ = keep_to(&[cpu]);
}

/// The CPUs on which threads of these processes run or wait to run.
pub fn cpus_in_use(pids: &[i32]) -> Vec<usize> {
    // Fields of proc_pid_stat(5).
    let (state, processor) = (3, 39);
    let of_thread = |pid: i32, tid: i32| {
        let stat = Stat::parse(&proc::text(pid, &format!("task/{tid}/stat")).ok()?);
        stat.number(processor).filter(|_| stat.field(state) == Some("R")).map(|cpu| cpu as usize)
    };
    let threads =
        |&pid: &i32| proc::tids(pid).into_iter().flatten().filter_map(move |tid| of_thread(pid, tid));
    pids.iter().flat_map(threads).collect()
}

/// Does `work` on other CPUs than these, if this thread may use any. Threads that it starts keep away from them for good.
pub fn beside<T>(cpus: &[usize], work: impl FnOnce() -> T) -> T {
    let Some(usual) = affinity(0).ok().filter(|_| !cpus.is_empty()) else { return work() };
    let mut others = usual.clone();
    for cpu in cpus {
        others.get_mut(cpu / 8).into_iter().for_each(|byte| *byte &= !(1 << (cpu % 8)));
    }
    // This fails if no CPU is left.
    let _ = set_affinity(0, &others);
    let done = work();
    let _ = set_affinity(0, &usual);
    done
}

/// I/O priority of a task (`ioprio_get`).
pub fn io_priority(tid: i32) -> Result<u32, Errno> {
    // SAFETY: no pointers. 1 is IOPRIO_WHO_PROCESS.
    let got = unsafe { libc::syscall(libc::SYS_ioprio_get, 1, tid) };
    Errno::result(got).map(|value| value as u32)
}

/// Sets the I/O priority of a task (`ioprio_set`).
pub fn set_io_priority(tid: i32, value: u32) -> Result<(), Errno> {
    // SAFETY: no pointers.
    let got = unsafe { libc::syscall(libc::SYS_ioprio_set, 1, tid, value) };
    Errno::result(got).map(drop)
}

/// Address of a task's list of robust futexes, and the length of the list's head.
pub fn robust_list(tid: i32) -> Result<(u64, u64), Errno> {
    let (mut head, mut length) = (0u64, 0u64);
    // SAFETY: both outlive the call.
    let got = unsafe { libc::syscall(libc::SYS_get_robust_list, tid, &raw mut head, &raw mut length) };
    Errno::result(got).map(|_| (head, length))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_keeps_away_from_cpus_unless_none_is_left() {
        let all = cpus();
        assert!(!cpus_in_use(&[std::process::id() as i32]).is_empty());
        assert_eq!(beside(&[current_cpu()], cpus), (all - 1).max(1));
        assert_eq!(beside(&Vec::from_iter(0..8192), cpus), all);
        assert_eq!(cpus(), all);
    }
}
