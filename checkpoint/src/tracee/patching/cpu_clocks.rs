//! Reads the CPU-time clocks of a frozen process, and lets them go on in another task ([`crate::patches::cpu_clocks`]).

use crate::bytes::auxiliary;
use crate::image::{CpuTimesImage, ProcessImage};
use crate::patches::cpu_clocks::{MOST_THREADS, TimeOffsets, VDSO_LEN};
use crate::tracee::Tracee;
use linux::namespaces::inner_id;
use linux::proc;
use nix::time::ClockId;
use nix::unistd::Pid;

/// CPU time that a frozen process has seen so far. `auxv` is its auxiliary vector, which tells where its vDSO is.
pub fn seen(tracee: &Tracee, auxv: &[u8]) -> CpuTimesImage {
    let Some(mut times) = used(tracee) else { return CpuTimesImage::default() };
    let elsewhere = vdso_of(tracee, auxv).and_then(|(_, vdso)| TimeOffsets::find(&vdso));
    if let Some(elsewhere) = elsewhere.filter(|elsewhere| Some(elsewhere.owner) == inner_id(tracee.process()))
    {
        times.process_ns = times.process_ns.saturating_add(elsewhere.process_ns);
        for (tid, ns) in &mut times.threads {
            let more = elsewhere.threads.iter().find(|(other, _)| other == tid);
            *ns = ns.saturating_add(more.map_or(0, |(_, ns)| *ns));
        }
    }
    times
}

/// Lets the CPU-time clocks of a task go on from what the process in the image has seen. If that is impossible, the
/// clocks show what the task has used. `order` has the index in the task of each thread of the image.
pub fn go_on(tracee: &Tracee, image: &ProcessImage, order: &[usize]) {
    let seen = &image.supplement.cpu_times;
    if seen.process_ns == 0 {
        return;
    }
    let Some(used) = used_by_process(tracee) else { return };
    let threads = seen.threads.iter().filter_map(|&(tid, ns)| {
        let found = image.threads.iter().zip(order).find(|(thread, _)| thread.tid == tid);
        let here = found.and_then(|(_, &index)| used_by_thread(tracee.tid(index)));
        Some((tid, ns.checked_sub(here.unwrap_or(0))?))
    });
    let elsewhere = TimeOffsets {
        owner: image.pid,
        process_ns: seen.process_ns.saturating_sub(used),
        threads: threads.collect(),
    };
    let Some((at, mut vdso)) = vdso_of(tracee, &image.mm.auxv) else { return };
    let led = elsewhere.lead(&mut vdso).and_then(|()| tracee.write_mem(at, &vdso).ok());
    if led.is_none() {
        tracing::debug!(pid = image.pid, "its clocks of CPU time begin anew");
    }
}

/// CPU time that the kernel has counted for a process and its first threads.
fn used(tracee: &Tracee) -> Option<CpuTimesImage> {
    let process_ns = used_by_process(tracee)?;
    let of_thread = |index: usize| {
        let tid = tracee.tid(index);
        Some((inner_id(tid)?, used_by_thread(tid)?))
    };
    let threads = (0..tracee.thread_count().min(MOST_THREADS)).filter_map(of_thread).collect();
    Some(CpuTimesImage { process_ns, threads })
}

fn used_by_process(tracee: &Tracee) -> Option<u64> {
    let clock = ClockId::pid_cpu_clock_id(Pid::from_raw(tracee.process())).ok()?;
    let now = clock.now().ok()?;
    Some(now.tv_sec() as u64 * 1_000_000_000 + now.tv_nsec() as u64)
}

fn used_by_thread(tid: i32) -> Option<u64> {
    // The first number is the time on a CPU (Documentation/scheduler/sched-stats.rst).
    let text = proc::read(tid, "schedstat").ok()?;
    String::from_utf8_lossy(&text).split_ascii_whitespace().next()?.parse().ok()
}

/// The address and the bytes of the vDSO that the program knows.
fn vdso_of(tracee: &Tracee, auxv: &[u8]) -> Option<(u64, Vec<u8>)> {
    let at = auxiliary(auxv, libc::AT_SYSINFO_EHDR).filter(|&at| at != 0)?;
    let mut vdso = vec![0; VDSO_LEN];
    if tracee.read_mem(at, &mut vdso).is_err() {
        vdso.truncate(VDSO_LEN / 2);
        tracee.read_mem(at, &mut vdso).ok()?;
    }
    Some((at, vdso))
}
