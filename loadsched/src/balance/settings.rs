//! The policy's settings, by name and as text.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The policy's settings.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Settings {
    /// A process stays on its node for at least so long after a move, ms.
    pub min_residency_ms: u64,
    /// A process also stays for at least so many times what the move cost, so that moves never take more than this part
    /// of its time, however the load sways.
    pub residency_factor: u64,
    /// Processes younger than this are left alone, ms: most end at once.
    pub min_age_ms: u64,
    /// A move must reduce the cost to this part of what it is.
    pub hysteresis: f64,
    /// The gain must be at least so many times the cost of the move.
    pub gain_factor: f64,
    /// Weight of a delay of the common end, beside a delay that only one process notices.
    pub haste: f64,
    /// Processes take turns if that lets the later one end sooner by this part of its time; 1: never.
    pub turn_gain: f64,
    /// Loads fluctuate by this part. A smaller difference has to last for some 15 s before a process moves.
    pub load_sways: f64,
    /// Price of the last of a node's memory: the cost grows with base^(used ÷ total).
    pub cost_base: f64,
    /// Limit of guests on their way to one node at a time.
    pub max_arrivals: u64,
    /// Limit of processes leaving one node at a time.
    pub max_departures: u64,
    /// A node whose figures are older than this is no target, ms.
    pub max_load_age_ms: u64,
    /// Processes that want less of a CPU than this stay on their nodes.
    pub min_demand: f64,
    /// Bytes that a move carries in a second, for the prediction of its cost.
    pub bytes_per_sec: u64,
    /// Cost of a move of any size, ms: the process stands still.
    pub move_fixed_ms: u64,
    /// CPU time that a move takes for each GiB, on both sides together, ms.
    pub move_cpu_ms_per_gib: u64,
    /// Limit of bytes a second that a move sends while its process runs; 0: as many as the link takes.
    pub migration_bandwidth: u64,
    /// How long a node keeps the memory of a process that has left, ms. If the process comes back meanwhile, only
    /// changed pages are sent. A node short of memory frees it earlier; 0: at once.
    pub keep_memory_ms: u64,
    /// A node is short of memory if less than this part is free, per cent.
    pub reserve_pct: f64,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            min_residency_ms: 3000,
            residency_factor: 10,
            min_age_ms: 1000,
            hysteresis: 0.75,
            gain_factor: 5.0,
            haste: 10.0,
            turn_gain: 0.05,
            load_sways: 0.2,
            cost_base: 300.0,
            max_arrivals: 2,
            max_departures: 2,
            max_load_age_ms: 5000,
            min_demand: 0.3,
            bytes_per_sec: 200 << 20,
            move_fixed_ms: 30,
            move_cpu_ms_per_gib: 2600,
            migration_bandwidth: 0,
            keep_memory_ms: 60_000,
            reserve_pct: 5.0,
        }
    }
}

/// The reason why a setting was not changed.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum SettingsError {
    /// There is no setting of that name.
    #[error("there is no setting `{0}`")]
    Unknown(String),
    /// The value is not a number, or out of range.
    #[error("`{value}` is not {wanted}")]
    Value {
        /// The value that was given.
        value: String,
        /// The kind of value that is allowed.
        wanted: &'static str,
    },
}

impl Settings {
    /// All settings, as text.
    pub fn show(&self) -> BTreeMap<String, String> {
        let pairs = [
            ("min_residency_ms", self.min_residency_ms.to_string()),
            ("residency_factor", self.residency_factor.to_string()),
            ("min_age_ms", self.min_age_ms.to_string()),
            ("hysteresis", self.hysteresis.to_string()),
            ("gain_factor", self.gain_factor.to_string()),
            ("haste", self.haste.to_string()),
            ("turn_gain", self.turn_gain.to_string()),
            ("load_sways", self.load_sways.to_string()),
            ("cost_base", self.cost_base.to_string()),
            ("max_arrivals", self.max_arrivals.to_string()),
            ("max_departures", self.max_departures.to_string()),
            ("max_load_age_ms", self.max_load_age_ms.to_string()),
            ("min_demand", self.min_demand.to_string()),
            ("bytes_per_sec", self.bytes_per_sec.to_string()),
            ("move_fixed_ms", self.move_fixed_ms.to_string()),
            ("move_cpu_ms_per_gib", self.move_cpu_ms_per_gib.to_string()),
            ("migration_bandwidth", self.migration_bandwidth.to_string()),
            ("keep_memory_ms", self.keep_memory_ms.to_string()),
            ("reserve_pct", self.reserve_pct.to_string()),
        ];
        pairs.into_iter().map(|(key, value)| (key.to_string(), value)).collect()
    }

    /// Changes one setting. An error changes nothing.
    pub fn set(&mut self, key: &str, value: &str) -> Result<(), SettingsError> {
        match key {
            "min_residency_ms" => self.min_residency_ms = whole(value)?,
            "residency_factor" => self.residency_factor = whole(value)?,
            "min_age_ms" => self.min_age_ms = whole(value)?,
            "hysteresis" => self.hysteresis = between(value, 0.01, 1.0, "between 0.01 and 1")?,
            "gain_factor" => self.gain_factor = between(value, 0.0, 1e6, "0 or more")?,
            "haste" => self.haste = between(value, 0.0, 1e3, "between 0 and 1000")?,
            "turn_gain" => self.turn_gain = between(value, 0.01, 1.0, "between 0.01 and 1")?,
            "load_sways" => self.load_sways = between(value, 0.0, 0.9, "between 0 and 0.9")?,
            "cost_base" => self.cost_base = between(value, 1.1, 1e6, "between 1.1 and 1000000")?,
            "max_arrivals" => self.max_arrivals = whole(value)?,
            "max_departures" => self.max_departures = whole(value)?,
            "max_load_age_ms" => self.max_load_age_ms = whole(value)?,
            "min_demand" => self.min_demand = between(value, 0.0, 1e6, "0 or more")?,
            "bytes_per_sec" => self.bytes_per_sec = whole(value)?.max(1),
            "move_fixed_ms" => self.move_fixed_ms = whole(value)?,
            "move_cpu_ms_per_gib" => self.move_cpu_ms_per_gib = whole(value)?,
            "migration_bandwidth" => self.migration_bandwidth = whole(value)?,
            "keep_memory_ms" => self.keep_memory_ms = whole(value)?,
            "reserve_pct" => self.reserve_pct = between(value, 0.0, 90.0, "between 0 and 90")?,
            _ => return Err(SettingsError::Unknown(key.to_string())),
        }
        Ok(())
    }
}

fn whole(value: &str) -> Result<u64, SettingsError> {
    let error = || SettingsError::Value { value: value.to_string(), wanted: "a whole number" };
    value.trim().parse().map_err(|_| error())
}

fn between(value: &str, least: f64, most: f64, wanted: &'static str) -> Result<f64, SettingsError> {
    let number = value.trim().parse().ok().filter(|number| (least..=most).contains(number));
    number.ok_or_else(|| SettingsError::Value { value: value.to_string(), wanted })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_setting_that_is_shown_can_be_set() {
        let (mut settings, mut other) = (Settings::default(), Settings::default());
        for (key, value) in settings.clone().show() {
            settings.set(&key, &value).expect("its own value");
            assert!(other.set(&key, "nonsense").is_err());
            assert!(other.set(&key, "-1").is_err());
            assert!(other.set(&key, "NaN").is_err());
        }
        assert_eq!((&settings, &other), (&Settings::default(), &Settings::default()));
        std::assert_matches!(settings.set("x", "1"), Err(SettingsError::Unknown(_)));
        settings.set("hysteresis", "0.8").expect("in range");
        assert_eq!(settings.show()["hysteresis"], "0.8");
    }
}
