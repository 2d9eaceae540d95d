//! Settings that can change while the daemon runs: by `mosctl policy set`, and in the file below `[policy]`.
//!
//! A value that cannot be read is an error and changes nothing, wherever it comes from.

use setup::values::Values;
use std::collections::BTreeMap;
use std::ops::Deref;

/// The settings in force. They read as their [`Values`].
#[derive(Debug, Default)]
pub struct LiveSettings {
    values: Values,
    /// The settings in file and flags, as they were last read.
    loaded: BTreeMap<String, String>,
    error: Option<String>,
}

impl Deref for LiveSettings {
    type Target = Values;

    fn deref(&self) -> &Values {
        &self.values
    }
}

impl LiveSettings {
    /// The reason why file and flags could not be read again, if they could not.
    pub fn error(&self) -> Option<&str> {
        self.error.as_deref()
    }

    pub fn note_error(&mut self, error: Option<String>) {
        self.error = error;
    }

    pub fn replace(&mut self, values: Values) {
        self.values = values;
    }

    /// Takes over the settings that were read from file and flags, and returns what has changed. A setting that was there
    /// at the last reading and is gone has its default again. A setting that was only made by hand stays.
    pub fn load(&mut self, wanted: &BTreeMap<String, String>) -> Result<Vec<String>, String> {
        let before = self.values.show();
        let (mut values, defaults) = (self.values.clone(), Values::default().show());
        for gone in self.loaded.keys().filter(|key| !wanted.contains_key(*key)) {
            if let Some(default) = defaults.get(gone) {
                values.set(gone, default)?;
            }
        }
        for (key, value) in wanted {
            values.set(key, value)?;
        }
        let after = values.show();
        self.values = values;
        self.loaded.clone_from(wanted);
        let changed = after.iter().filter(|(key, value)| before.get(*key) != Some(value));
        Ok(changed.map(|(key, value)| format!("{key}={value}")).collect())
    }
}
