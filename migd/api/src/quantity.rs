//! Sizes and times, as users write and read them.

use crate::shortened;
use std::time::Duration;

/// Reads a time as systemd or Slurm write it: `500ms`, `1h30m`, `2 hours`, `1:30:00` or `2-12:00`. A bare number is seconds.
pub fn duration(text: &str) -> Result<Duration, String> {
    let text = text.trim();
    let read = match text.parse::<f64>() {
        Ok(seconds) => Duration::try_from_secs_f64(seconds).ok(),
        Err(_) if text.contains([':', '-']) => of_slurm(text),
        Err(_) => {
            humantime::parse_duration(&format!("{}{text}", if text.starts_with('.') { "0" } else { "" })).ok()
        }
    };
    match read {
        // The limit of ten years keeps sums of times in range.
        Some(time) if time.as_secs() > 315_360_000 => {
            Err(format!("`{}` is too long a time", shortened(text)))
        }
        Some(time) => Ok(time),
        None => Err(format!("`{}` is not a time (like 500ms, 10s, 1h30m, 1:30:00)", shortened(text))),
    }
}

/// Reads the forms of sbatch(1). Behind days, the first field is hours. Otherwise the last one is seconds.
fn of_slurm(text: &str) -> Option<Duration> {
    let (days, clock) = text.split_once('-').map_or((None, text), |(days, clock)| (Some(days), clock));
    let fields: Vec<&str> = days.into_iter().chain(clock.split(':')).collect();
    let units = [86_400, 3600, 60, 1]
        .get(if days.is_some() { 0 } else { 4_usize.checked_sub(fields.len())?.max(1) }..)?;
    (fields.len() <= units.len()).then_some(())?;
    let seconds =
        fields.iter().zip(units).map(|(field, unit)| Some(u64::from(field.parse::<u32>().ok()?) * unit));
    seconds.sum::<Option<u64>>().map(Duration::from_secs)
}

/// Reads how long a job waits for a link that is cut.
pub fn patience(text: &str) -> Result<Duration, String> {
    const ALLOWED: std::ops::RangeInclusive<Duration> = Duration::from_secs(3)..=Duration::from_hours(24);
    let time = duration(text)?;
    if ALLOWED.contains(&time) { Ok(time) } else { Err(format!("`{text}` is not between 3s and 1d")) }
}

/// Reads a size such as `512M` or `2GiB`, in powers of 1024. A bare number is bytes, but a small one is refused: Slurm reads it as MiB.
pub fn size(text: &str) -> Result<u64, String> {
    let (number, unit) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    let (unit, text) = (shortened(unit.trim()).to_ascii_lowercase(), shortened(text));
    let number = number.trim().parse::<f64>().ok().filter(|number| *number >= 0.0);
    let number = number.ok_or_else(|| format!("`{text}` is not a size (like 512M, 2G)"))?;
    if unit.is_empty() && number > 0.0 && number < f64::from(1 << 20) {
        return Err(format!("`{text}` needs a unit: {number}M, or {number}B if bytes are meant"));
    }
    let shift = match unit.strip_suffix("ib").or(unit.strip_suffix(['b', 'i'])).unwrap_or(&unit) {
        "" => 0,
        "k" => 10,
        "m" => 20,
        "g" => 30,
        "t" => 40,
        _ => return Err(format!("`{unit}` is not a unit of size (K, M, G, T)")),
    };
    let bytes = number * (1u64 << shift) as f64;
    if bytes > 1e18 {
        return Err(format!("`{text}` is out of range"));
    }
    Ok(bytes as u64)
}

/// Bytes in words: `1.5 GiB`.
pub fn bytes(n: u64) -> String {
    let units = [("TiB", 40), ("GiB", 30), ("MiB", 20), ("KiB", 10)];
    match units.iter().find(|(_, shift)| n >> shift > 0) {
        Some((unit, shift)) => format!("{:.1} {unit}", n as f64 / (1u64 << shift) as f64),
        None => format!("{n} B"),
    }
}

/// Bytes in at most six columns: `1.5G`.
pub fn bytes_short(n: u64) -> String {
    let units = [("T", 40), ("G", 30), ("M", 20), ("K", 10)];
    match units.iter().find(|(_, shift)| n >> shift > 0) {
        Some((unit, shift)) => {
            let value = n as f64 / (1u64 << shift) as f64;
            if value < 9.95 { format!("{value:.1}{unit}") } else { format!("{value:.0}{unit}") }
        }
        None => format!("{n}B"),
    }
}

/// Milliseconds in words: `3.2 ms`, `1.25 s`, `2 m 05 s`.
pub fn millis(ms: f64) -> String {
    match ms {
        _ if !ms.is_finite() => "?".into(),
        _ if ms < 100.0 => format!("{ms:.1} ms"),
        _ if ms < 1000.0 => format!("{ms:.0} ms"),
        _ if ms < 60_000.0 => format!("{:.2} s", ms / 1000.0),
        _ if ms >= 3_600_000.0 => {
            let minutes = (ms / 60_000.0) as u64;
            format!("{} h {:02} m", minutes / 60, minutes % 60)
        }
        _ => {
            let seconds = (ms / 1000.0) as u64;
            format!("{} m {:02} s", seconds / 60, seconds % 60)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times() {
        assert_eq!(duration("500ms"), Ok(Duration::from_millis(500)));
        assert_eq!(duration("2m"), Ok(Duration::from_mins(2)));
        for text in ["1h30m", "1.5h", "01:30:00", "90:00", "0-1:30", "1 h 30 m", "1hour 30min", "5400"] {
            assert_eq!(duration(text), Ok(Duration::from_mins(90)), "{text}");
        }
        assert_eq!(
            ["1w", "7-0", "6-23:59:60"].map(duration),
            [(); 3].map(|()| Ok(Duration::from_hours(168)))
        );
        assert_eq!(duration("0.2ms"), Ok(Duration::from_micros(200)));
        assert_eq!(duration("1.5"), Ok(Duration::from_millis(1500)));
        for wrong in
            ["", "x", "-1s", "11y", "1:2:3:4", "1-", "1-2:3:4:5", "nan", "inf", "1e99s", "9999999d", "é"]
        {
            assert!(duration(wrong).is_err(), "{wrong}");
        }
        assert_eq!(
            [0.25, 250.0, 1250.0, 125_000.0, 7_500_000.0].map(millis),
            ["0.2 ms", "250 ms", "1.25 s", "2 m 05 s", "2 h 05 m"].map(String::from)
        );
    }

    #[test]
    fn sizes() {
        assert_eq!(size("2G"), Ok(2 << 30));
        assert_eq!(size("1.5KiB"), Ok(1536));
        assert_eq!(["0", "17B", "16Gi", "1048576"].map(size), [0, 17, 16 << 30, 1 << 20].map(Ok));
        assert_eq!(size("100 MB"), Ok(100 << 20));
        for wrong in ["", "8000", "1Q", "-5", "nan", "G", "99999999T"] {
            assert!(size(wrong).is_err(), "{wrong}");
        }
        assert_eq!(bytes(1536), "1.5 KiB");
        assert_eq!([512, 1536, 40 << 20, 3 << 40].map(bytes_short), ["512B", "1.5K", "40M", "3.0T"]);
    }
}
