//! The values of all settings that can change while the daemon runs, by name and as text.

use super::limits::{Limits, switch};
use api::{quantity, shortened, spelling};
use loadsched::SettingsError;
use std::collections::BTreeMap;
use std::time::Duration;

/// The values of all settings that can change while the daemon runs.
#[derive(Debug, Clone)]
pub struct Values {
    /// Whether the balancer moves processes.
    pub balance: bool,
    /// How long this node's jobs wait for a link that is cut.
    pub patience: Duration,
    /// How long this node may lack a change of a file that one of its jobs takes for made.
    pub write_lag: Duration,
    /// The owner's limits on guests.
    pub limits: Limits,
    /// The policy's own settings.
    pub balancer: loadsched::Settings,
}

impl Default for Values {
    fn default() -> Values {
        Values {
            balance: true,
            patience: Duration::from_mins(5),
            write_lag: Duration::from_secs(1),
            limits: Limits::default(),
            balancer: loadsched::Settings::default(),
        }
    }
}

impl Values {
    /// All values as text, by name.
    pub fn show(&self) -> BTreeMap<String, String> {
        let mut all = self.balancer.show();
        all.insert("balance".into(), self.balance.to_string());
        all.insert("patience".into(), format!("{}s", self.patience.as_secs_f64()));
        all.insert("write_lag".into(), format!("{}s", self.write_lag.as_secs_f64()));
        all.extend(self.limits.show());
        all
    }

    /// Whether there is a setting of that name.
    pub fn has(&self, key: &str) -> bool {
        self.show().contains_key(key)
    }

    /// Changes a setting. An error changes nothing, and says what value is wanted.
    pub fn set(&mut self, key: &str, value: &str) -> Result<(), String> {
        let set = match key {
            "patience" => quantity::patience(value)
                .map(|patience| self.patience = patience)
                .or(Err("a time between 3s and 1d, such as 5m")),
            "write_lag" => quantity::duration(value)
                .map(|lag| self.write_lag = lag)
                .or(Err("a time, such as 200ms or 0")),
            "balance" => switch(value).map(|on| self.balance = on).ok_or("`on` or `off`"),
            _ => match self.limits.set(key, value) {
                Some(set) => set,
                None => match self.balancer.set(key, value) {
                    Ok(()) => Ok(()),
                    Err(SettingsError::Value { wanted, .. }) => Err(wanted),
                    Err(SettingsError::Unknown(_)) => {
                        let hint = spelling::hint(key, self.show().keys().map(String::as_str));
                        return Err(format!("there is no setting `{}`{hint}", shortened(key)));
                    }
                },
            },
        };
        set.map_err(|wanted| format!("`{key}`: `{}` is not {wanted}", shortened(value)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_that_is_shown_can_be_set_and_what_is_wrong_changes_nothing() {
        let mut values = Values::default();
        for (key, value) in values.show() {
            assert_eq!(values.set(&key, &value), Ok(()), "{key}");
            assert!(values.set(&key, "no, such; value").is_err(), "{key}");
        }
        assert_eq!(values.show(), Values::default().show());
        let error = values.set("max-guests", "4").expect_err("misspelt");
        assert!(error.contains("did you mean `max_guests`"), "{error}");
        assert!(values.set(&"x".repeat(1 << 20), "1").expect_err("unknown").len() < 300);
        assert!(values.set("guest_mem", &"x".repeat(1 << 20)).expect_err("no size").len() < 600);
    }
}
