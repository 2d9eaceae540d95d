//! The cost of a move to its process, and how long the process stays for it.

use crate::balance::cost::Places;
use crate::{Process, Settings};

/// Cost of a move, ms: the process stands still for a while, and copying takes CPU time.
pub fn move_ms(settings: &Settings, places: &mut Places, process: &Process, to: usize) -> f64 {
    let link = places.get(to).link.min(places.get(process.node).link);
    // Pages that are written while the rest is on its way are sent again.
    let again = (process.dirty_bytes_per_sec as f64 / link).min(0.75);
    let bytes = process.mem_bytes as f64 / (1.0 - again);
    settings.move_fixed_ms as f64 + bytes * settings.move_cpu_ms_per_gib as f64 / (1u64 << 30) as f64
}

/// Whether a process is expected to end before its memory has crossed the link. `rate`: its part of a standard CPU meanwhile.
pub fn ends_on_the_way(places: &mut Places, process: &Process, rate: f64, to: usize) -> bool {
    let link = places.get(to).link.min(places.get(process.node).link);
    process.mem_bytes as f64 / link * 1000.0 > process.left_ms() / process.demand.max(1.0) / rate
}

/// How long the process has to stay after its last move, ms, if that time is not over.
pub fn residency_left(settings: &Settings, process: &Process) -> Option<u64> {
    let earned = process.last_move_ms.saturating_mul(settings.residency_factor);
    let wanted = settings.min_residency_ms.max(earned);
    process.resident_ms.filter(|&ms| ms < wanted).map(|_| wanted)
}
