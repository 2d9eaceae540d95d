//! Signals, as users name them.

use nix::sys::signal::Signal;

/// Reads a signal such as `TERM`, `sigterm` or `15`.
pub fn number(text: &str) -> Result<i32, String> {
    let name = text.trim().to_ascii_uppercase();
    let named = format!("SIG{}", name.strip_prefix("SIG").unwrap_or(&name)).parse::<Signal>();
    let number = named.ok().map(|signal| signal as i32).or_else(|| name.parse().ok());
    number
        .filter(|number| (1..=64).contains(number))
        .ok_or_else(|| format!("`{text}` is no signal (see `kill -l`)"))
}

/// The name of a signal without `SIG`, or its number.
pub fn name(number: i32) -> String {
    Signal::try_from(number)
        .map_or_else(|_| number.to_string(), |signal| signal.as_str()["SIG".len()..].into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_numbers() {
        assert_eq!(["TERM", "sigkill", "1", "40"].map(number), [Ok(15), Ok(9), Ok(1), Ok(40)]);
        assert!(["", "0", "-9", "65", "SIG", "é"].map(number).iter().all(Result::is_err));
        assert_eq!([9, 40].map(name), ["KILL", "40"]);
    }
}
