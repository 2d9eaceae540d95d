//! Judges which figures of a node are credible.
//!
//! A node with impossible figures is neither a good place nor a bad one: no process is sent there, and none flees
//! from it. A node that has reported nothing yet looks the same.

use crate::Node;

/// Greatest credible number of CPUs.
const MAX_CPUS: f64 = 8192.0;
/// A node may be so many times faster, or slower, than the standard.
const MAX_SPEED: f64 = 64.0;
/// Greatest credible number of runnable threads: more are a fault of the counter.
const MAX_RUNNABLE: f64 = 1e6;
/// Greatest credible memory, bytes.
const MAX_MEM: u64 = 1 << 50;

/// Names the figure of a node that cannot be true, if there is one.
pub fn implausible(node: &Node) -> Option<&'static str> {
    if !(node.cpus > 0.0 && node.cpus <= MAX_CPUS) {
        return Some("its number of CPUs");
    }
    if !(1.0 / MAX_SPEED..=MAX_SPEED).contains(&node.speed) {
        return Some("its speed");
    }
    if !(0.0..=MAX_RUNNABLE).contains(&node.runnable) {
        return Some("its load");
    }
    if node.mem_total_bytes == 0
        || node.mem_total_bytes > MAX_MEM
        || node.mem_available_bytes > node.mem_total_bytes
    {
        return Some("its memory");
    }
    None
}

/// A number of threads, calls or bytes, neither negative nor infinite.
pub(crate) fn amount(value: f64) -> f64 {
    if value.is_finite() { value.clamp(0.0, 1e18) } else { 0.0 }
}

/// A part of something, 0 to 1; `otherwise` if the value is absent, or no number.
pub(crate) fn part(value: Option<f64>, otherwise: f64) -> f64 {
    value.filter(|value| value.is_finite()).map_or(otherwise, |value| value.clamp(0.0, 1.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_cannot_be_is_seen() {
        let good = Node { mem_total_bytes: 1 << 30, mem_available_bytes: 1 << 29, ..Node::default() };
        assert_eq!(implausible(&good), None);
        for cpus in [f64::NAN, f64::INFINITY, -1.0, 0.0, 1e9] {
            assert!(implausible(&Node { cpus, ..good.clone() }).is_some(), "{cpus}");
        }
        for speed in [f64::NAN, f64::INFINITY, -1.0, 0.0, 1e9] {
            assert!(implausible(&Node { speed, ..good.clone() }).is_some(), "{speed}");
        }
        for runnable in [f64::NAN, f64::INFINITY, -1.0, 1e9] {
            assert!(implausible(&Node { runnable, ..good.clone() }).is_some(), "{runnable}");
        }
        assert!(implausible(&Node { mem_available_bytes: 2 << 30, ..good }).is_some());
    }
}
