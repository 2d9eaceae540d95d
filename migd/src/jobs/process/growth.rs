//! Follows the growth of a process' memory, at home and away.

use loadsched::Average;

/// A slower growth has ended, bytes a second.
const LEAST: f64 = 262_144.0;

/// See the module.
#[derive(Debug, Clone, Copy, Default)]
pub struct Growth {
    bytes: u64,
    rate: Average,
    /// The time in which the process has grown since it last rested, ms.
    pub lasts_ms: u64,
}

impl Growth {
    /// Takes in the resident memory. `elapsed_ms` is absent for the first look on a node, where other pages are resident.
    pub fn see(&mut self, bytes: u64, elapsed_ms: Option<f64>) {
        let more = bytes as f64 - std::mem::replace(&mut self.bytes, bytes) as f64;
        let Some(ms) = elapsed_ms else { return };
        self.rate.see(more * 1000.0 / ms, ms / 1000.0);
        if self.rate.value() < LEAST {
            self.lasts_ms = 0;
        } else if more * 1000.0 / ms > self.rate.value() / 4.0 {
            self.lasts_ms += ms as u64;
        }
    }

    /// Takes in the memory that a process has taken between its start and the first look, bytes.
    pub fn begin(&mut self, bytes: u64) {
        self.rate.see(bytes as f64, 1.0);
    }

    /// The present rate; 0 if the process shrinks.
    pub fn bytes_per_sec(&self) -> u64 {
        self.rate.value() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// MiB a second and their duration, after these sizes at intervals of a second.
    fn after(mib: &[u64]) -> (u64, u64) {
        let mut growth = Growth::default();
        for (look, mib) in mib.iter().enumerate() {
            growth.see(mib << 20, (look > 0).then_some(1000.0));
        }
        ((growth.bytes_per_sec() + (1 << 19)) >> 20, growth.lasts_ms)
    }

    #[test]
    fn only_steady_growth_lasts() {
        assert_eq!(after(&[500, 510, 520, 530]), (10, 3000));
        assert_eq!(after(&[0, 900, 901, 902]).1, 1000);
        assert_eq!(after(&[0, 50, 100, 0]), (0, 0));
    }
}
