//! The owner's limits on guests: how many, how much memory, and which jobs. They hold for moves by hand too.
//!
//! They are set like the policy's settings: `mosctl policy set max_guests=2`, or in the file under `[policy]`.

use std::collections::BTreeMap;

/// The most classes of a node.
const MAX_CLASSES: usize = 16;
const MAX_CLASS: usize = 32;

/// The owner's limits on guests, as the module describes them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Limits {
    /// The most guests; absent: no limit.
    pub max_guests: Option<u32>,
    /// The most memory of all guests together, bytes; absent: no limit.
    pub guest_mem_bytes: Option<u64>,
    /// Only guests of jobs that name this node are taken.
    pub is_reserved: bool,
    /// Words that describe the node. Jobs may name them instead of nodes.
    pub classes: Vec<String>,
    /// Guests run only when no other process wants to.
    pub guests_yield: bool,
}

/// The guests that a node has already, including those on their way.
#[derive(Debug, Clone, Copy, Default)]
pub struct Present {
    /// Number of guests.
    pub guests: u32,
    /// Their memory, bytes.
    pub bytes: u64,
}

impl Limits {
    /// The limits as text, by name, like the policy's settings.
    pub fn show(&self) -> BTreeMap<String, String> {
        let number = |value: Option<u64>| value.map_or("none".to_string(), |value| value.to_string());
        let pairs = [
            ("max_guests", number(self.max_guests.map(u64::from))),
            (
                "guest_mem",
                number(self.guest_mem_bytes)
                    + if matches!(self.guest_mem_bytes, Some(1..0x10_0000)) { "B" } else { "" },
            ),
            ("reserved", self.is_reserved.to_string()),
            ("classes", self.classes.join(",")),
            ("guests_yield", self.guests_yield.to_string()),
        ];
        pairs.into_iter().map(|(key, value)| (key.to_string(), value)).collect()
    }

    /// Whether guests are limited in any way.
    pub fn has_any(&self) -> bool {
        Limits { classes: Vec::new(), ..self.clone() } != Limits::default()
    }

    /// Changes a limit. `None`: there is no limit of that name. An error says what value is wanted.
    pub fn set(&mut self, key: &str, value: &str) -> Option<Result<(), &'static str>> {
        let result = match key {
            "max_guests" => limit(value, |text| text.parse().ok())
                .map(|limit| self.max_guests = limit)
                .ok_or("a number of guests, or `none`"),
            "guest_mem" => limit(value, |text| api::quantity::size(text).ok())
                .map(|limit| self.guest_mem_bytes = limit)
                .ok_or("a size with a unit, such as 512M or 4G, or `none`"),
            "reserved" => switch(value).map(|on| self.is_reserved = on).ok_or("`on` or `off`"),
            "guests_yield" => switch(value).map(|on| self.guests_yield = on).ok_or("`on` or `off`"),
            "classes" => classes(value)
                .map(|classes| self.classes = classes)
                .ok_or("a list of words with commas, such as gpu,big; letters, digits, `-` and `_`"),
            _ => return None,
        };
        Some(result)
    }

    /// The reason why a guest of `bytes` may not come, if there is one. `is_named`: its job or its user has asked for
    /// this very node.
    pub fn refuse(&self, present: Present, bytes: u64, is_named: bool) -> Option<String> {
        if self.is_reserved && !is_named {
            return Some("it is reserved for jobs that name it (`mosrun -j`)".into());
        }
        if let Some(most) = self.max_guests.filter(|most| present.guests >= *most) {
            return Some(format!("it takes {most} guests at most, and has {}", present.guests));
        }
        let most = self.guest_mem_bytes.filter(|most| present.bytes.saturating_add(bytes) > *most)?;
        let mib = |bytes: u64| bytes.div_ceil(1 << 20);
        Some(format!(
            "guests there may have {} MiB together; they have {}, and it needs {}",
            mib(most),
            mib(present.bytes),
            mib(bytes)
        ))
    }
}

/// Parses a limit. `None`: the value cannot be read. `Some(None)`: no limit.
#[allow(clippy::option_option)]
fn limit<T>(value: &str, parse: impl Fn(&str) -> Option<T>) -> Option<Option<T>> {
    if value == "none" { Some(None) } else { parse(value).map(Some) }
}

/// Parses `on` or `off`, and the other usual words for them.
pub fn switch(value: &str) -> Option<bool> {
    match value {
        "true" | "on" | "yes" | "1" => Some(true),
        "false" | "off" | "no" | "0" => Some(false),
        _ => None,
    }
}

fn classes(value: &str) -> Option<Vec<String>> {
    let words: Vec<&str> = value.split(',').map(str::trim).filter(|word| !word.is_empty()).collect();
    let fits = |word: &&str| {
        let known = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
        // A class that is a number would be taken for a node's number.
        word.len() <= MAX_CLASS && word.bytes().all(known) && !word.bytes().all(|byte| byte.is_ascii_digit())
    };
    (words.len() <= MAX_CLASSES && words.iter().all(fits))
        .then(|| words.into_iter().map(String::from).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_shown_can_be_set() {
        let mut limits = Limits::default();
        let wanted = [
            ("max_guests", "3"),
            ("guest_mem", "1073741824"),
            ("reserved", "true"),
            ("classes", "gpu,big"),
            ("guests_yield", "true"),
        ];
        for (key, value) in wanted {
            assert_eq!(limits.set(key, value), Some(Ok(())), "{key}");
            assert_eq!(limits.show()[key], value);
        }
        let mut other = Limits::default();
        for (key, value) in limits.show() {
            assert_eq!(other.set(&key, &value), Some(Ok(())));
        }
        assert_eq!(other, limits);
        for (key, value) in Limits::default().show() {
            assert_eq!(other.set(&key, &value), Some(Ok(())), "{key}");
        }
        assert_eq!(other, Limits::default());
        for (key, value) in
            [("max_guests", "-1"), ("guest_mem", "much"), ("reserved", "2"), ("classes", "a b,12")]
        {
            assert!(matches!(other.set(key, value), Some(Err(_))), "{key}");
        }
        assert_eq!(other.set("balance", "on"), None);
    }

    #[test]
    fn who_is_refused() {
        let mut limits = Limits { max_guests: Some(2), guest_mem_bytes: Some(100), ..Limits::default() };
        let present = Present { guests: 1, bytes: 60 };
        assert_eq!(limits.refuse(present, 40, false), None);
        assert!(limits.refuse(present, 41, true).is_some_and(|why| why.contains("MiB")));
        assert!(
            limits
                .refuse(Present { guests: 2, ..present }, 1, true)
                .is_some_and(|why| why.contains("at most"))
        );
        limits.is_reserved = true;
        assert!(limits.refuse(present, 1, false).is_some_and(|why| why.contains("reserved")));
        assert_eq!(limits.refuse(present, 1, true), None);
    }
}
