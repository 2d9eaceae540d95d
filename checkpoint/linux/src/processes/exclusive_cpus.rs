//! Keeps ordinary tasks off all CPUs for a moment. A thread with the lowest real-time priority occupies each CPU
//! (`SCHED_FIFO`, sched(7)), and the tasks that are to go on have the next priority.

use crate::sched;
use nix::sched::{CpuSet, sched_setaffinity};
use nix::unistd::{Pid, SysconfVar, sysconf};
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// Longest time for which the CPUs are held. A task that goes on may need a lock of the kernel that an ordinary task holds.
const LIMIT: Duration = Duration::from_millis(25);
const OCCUPYING: u32 = 1;
const GOING_ON: u32 = 2;

/// The threads that occupy the CPUs. They start when they are first needed, and end with this value.
#[derive(Debug, Default)]
pub struct Spinners(Vec<Sender<Order>>);

struct Order {
    /// Dropped when the CPU is occupied.
    on_the_way: Sender<()>,
    held: Weak<()>,
}

/// Ordinary tasks run again when this is dropped.
pub struct ExclusiveCpus {
    // This thread could not free the CPUs any more once it has its ordinary priority.
    _lasting: Arc<()>,
    _going_on: [Raised; 2],
}

impl Spinners {
    /// Lets only this thread and the task `other` go on. Returns `None` where real-time priorities are forbidden. A task
    /// that `other` makes meanwhile has the default policy and nice value.
    pub fn stop_all_but(&mut self, other: i32) -> Option<ExclusiveCpus> {
        let this = Raised::new(0, 0)?;
        let going_on = [Raised::new(other, libc::SCHED_FLAG_RESET_ON_FORK as u64)?, this];
        if self.0.is_empty() {
            let cpus = sysconf(SysconfVar::_NPROCESSORS_CONF).ok()?? as usize;
            self.0 = (0..cpus).filter_map(start).collect();
        }
        let (lasting, (on_the_way, arrived)) = (Arc::new(()), mpsc::channel());
        let order = || Order { on_the_way: on_the_way.clone(), held: Arc::downgrade(&lasting) };
        self.0.retain(|spinner| spinner.send(order()).is_ok());
        drop(on_the_way);
        // A CPU that is not occupied in time runs a real-time task, or nothing.
        let _ = arrived.recv_timeout(LIMIT / 2);
        Some(ExclusiveCpus { _lasting: lasting, _going_on: going_on })
    }
}

fn start(cpu: usize) -> Option<Sender<Order>> {
    let (sender, orders) = mpsc::channel();
    crate::threads::spawn("spinner", move || occupy(cpu, orders)).ok()?;
    Some(sender)
}

/// Fails for a CPU that is offline or outside of this process' cpuset.
fn occupy(cpu: usize, orders: Receiver<Order>) -> nix::Result<()> {
    let mut only = CpuSet::new();
    only.set(cpu)?;
    sched_setaffinity(Pid::from_raw(0), &only)?;
    sched::set_attributes(0, &sched::first_in_first_out(OCCUPYING, 0))?;
    for order in orders {
        drop(order.on_the_way);
        let began = Instant::now();
        while order.held.strong_count() > 0 && began.elapsed() < LIMIT {
            std::hint::spin_loop();
        }
    }
    Ok(())
}

/// A task that goes on, and the attributes that it gets back.
struct Raised {
    tid: i32,
    before: Vec<u8>,
}

impl Raised {
    fn new(tid: i32, flags: u64) -> Option<Raised> {
        let before = sched::attributes(tid).ok()?;
        sched::set_attributes(tid, &sched::first_in_first_out(GOING_ON, flags)).ok()?;
        Some(Raised { tid, before })
    }
}

impl Drop for Raised {
    fn drop(&mut self) {
        // This fails only if the task has ended.
        let _ = sched::set_attributes(self.tid, &self.before);
    }
}
