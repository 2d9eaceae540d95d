//! Reads the settings file. Anything in it that cannot be used is an error with its line, because a misspelt limit
//! would be no limit.

use super::{ConfigError, Settings, plain};
use crate::values::Values;
use api::spelling;
use std::ops::Range;
use std::path::Path;
use toml::de::DeTable;

/// The settings at the top of the file.
const KEYS: [&str; 26] = [
    "name",
    "listen",
    "advertise",
    "join",
    "socket",
    "state_dir",
    "run_dir",
    "key",
    "cpus",
    "mem",
    "speed",
    "guest_group",
    "balance",
    "trusted_network",
    "stop_deadline_secs",
    "file_cache",
    "web",
    "web_cert",
    "web_key",
    "metrics_token",
    "event_hook",
    "shared",
    "job_addresses",
    "job_group",
    "queue",
    "policy",
];

/// The most characters of an error, which may repeat a value.
const MOST_TOLD: usize = 400;

/// Reads `text`, the contents of `path`.
pub(super) fn read(path: &Path, text: &str) -> Result<Settings, ConfigError> {
    let wrong = |at: Option<Range<usize>>, what: String| ConfigError::Line {
        path: path.to_path_buf(),
        line: 1 + text[..at.map_or(0, |at| at.start).min(text.len())].matches('\n').count(),
        what: what.chars().take(MOST_TOLD).collect(),
    };
    let table = DeTable::parse(text).map_err(|error| wrong(error.span(), error.message().to_string()))?;
    let table = table.get_ref();
    if let Some(key) = table.keys().find(|key| !KEYS.contains(&key.get_ref().as_ref())) {
        return Err(wrong(Some(key.span()), unknown(key.get_ref())));
    }
    // The position of a setting, for errors that know only its name.
    let line_of = |name: &str| table.iter().find(|(key, _)| key.get_ref() == name).map(|(key, _)| key.span());
    let settings: Settings = toml::from_str(text).map_err(|error| {
        let inside = |value: &Range<usize>| error.span().is_some_and(|at| value.contains(&at.start));
        let key = table.iter().find(|(_, value)| inside(&value.span())).map(|(key, _)| key.get_ref());
        let what = key.map_or_else(String::new, |key| format!("`{key}`: "));
        wrong(error.span(), format!("{what}{}", error.message()))
    })?;
    settings.check().map_err(|error| match &error {
        ConfigError::Value { key, .. } => wrong(line_of(key), error.to_string()),
        _ => error,
    })?;
    let policy = table.iter().find(|(key, _)| key.get_ref() == "policy");
    let policy = policy.and_then(|(_, value)| value.get_ref().as_table());
    let mut values = Values::default();
    for (key, _) in policy.into_iter().flat_map(|table| table.iter()) {
        let name = key.get_ref().as_ref();
        let value = settings.policy.get(name).map_or_else(String::new, plain);
        if KEYS.contains(&name) && !values.has(name) {
            let what = format!("`{name}` belongs above the line [policy], not below it");
            return Err(wrong(Some(key.span()), what));
        }
        values.set(name, &value).map_err(|why| wrong(Some(key.span()), why))?;
    }
    Ok(settings)
}

fn unknown(key: &str) -> String {
    if Values::default().has(key) {
        return format!("`{key}` belongs below a line [policy]");
    }
    let hint = spelling::hint(key, KEYS);
    match hint.as_str() {
        "" => format!("there is no setting `{key}`; there are {}", KEYS.join(", ")),
        hint => format!("there is no setting `{key}`{hint}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(text: &str) -> String {
        read(Path::new("/x/migd.toml"), text).expect_err("refused").to_string()
    }

    #[test]
    fn every_mistake_is_told_with_its_line() {
        for (text, wanted) in [
            ("nmae = 'x'\n", "line 1: there is no setting `nmae`; did you mean `name`?"),
            ("\nmax_guests = 4\n", "line 2: `max_guests` belongs below a line [policy]"),
            (
                "[policy]\nmax-guests = 4\n",
                "line 2: there is no setting `max-guests`; did you mean `max_guests`?",
            ),
            ("[policy]\n\nguest_mem = '8,5G'\n", "line 3: `guest_mem`: `8,5G` is not a size"),
            ("[policy]\nreserved = 2\n", "line 2: `reserved`: `2` is not `on` or `off`"),
            ("[policy]\nhysteresis = 7\n", "line 2: `hysteresis`: `7` is not between"),
            ("[policy]\ncpus = 2\n", "line 2: `cpus` belongs above the line [policy]"),
            ("name = 'x'\ncpus = 'two'\n", "line 2: `cpus`: invalid type"),
            ("name = 'x'\nmem = '2 sacks'\n", "line 2: setting `mem`: `2 sacks` is not a size"),
            ("speed = 0\n", "line 1: setting `speed`: `0` is not"),
            ("join = ['10.0.0.1:x']\n", "line 1: setting `join`: `10.0.0.1:x` is not"),
            ("name = 'x'\n\ncpus = = 2\n", "line 3: "),
            ("name = 'x'\nname = 'y'\n", "line 2: "),
        ] {
            let said = refused(text);
            assert!(said.starts_with("/x/migd.toml, line") && said.contains(wanted), "{text:?}: {said}");
        }
    }

    #[test]
    fn each_key_is_a_setting_and_each_setting_has_its_key() {
        // serde names the fields of the struct in this error.
        let error = toml::from_str::<Settings>("zzz = 1").expect_err("unknown").message().to_string();
        let known = error.split_once("expected one of").expect("a list").1;
        let known: Vec<&str> = known.split('`').skip(1).step_by(2).collect();
        assert_eq!(known, KEYS);
    }
}
