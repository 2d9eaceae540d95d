//! Points in time, as users write and read them in their time zone.

use api::quantity;
use chrono::{DateTime, Datelike, Days, Local, NaiveDate, NaiveDateTime, NaiveTime};

/// The Unix time in ms.
pub fn now_ms() -> u64 {
    chrono::Utc::now().timestamp_millis().unsigned_abs()
}

fn local(ms: u64) -> DateTime<Local> {
    i64::try_from(ms).ok().and_then(DateTime::from_timestamp_millis).unwrap_or_default().into()
}

/// A time in a format of strftime(3).
pub fn written(ms: u64, format: &str) -> String {
    local(ms).format(format).to_string()
}

/// The Unix time in ms of a local time. One that the change to summer time skips has none.
pub fn unix_ms(time: NaiveDateTime) -> Option<u64> {
    time.and_local_timezone(Local).earliest().map(|time| time.timestamp_millis().max(0).unsigned_abs())
}

/// Reads a time such as `2027-01-31T18:00`, `18:00`, `tomorrow` or `now-2days`. A time of day is today's.
pub fn moment(text: &str) -> Result<u64, String> {
    read(text, now_ms(), false)
}

/// The same, but a time of day is the next such one.
pub fn coming(text: &str) -> Result<u64, String> {
    read(text, now_ms(), true)
}

fn read(text: &str, now_ms: u64, is_coming: bool) -> Result<u64, String> {
    let word = text.trim().to_ascii_lowercase();
    let span = |text| quantity::duration(text).map(|span| span.as_millis() as u64);
    match word.strip_prefix("now").map(|rest| rest.split_at_checked(1)) {
        Some(None) if word == "now" => return Ok(now_ms),
        Some(Some(("+", rest))) => return Ok(now_ms + span(rest)?),
        Some(Some(("-", rest))) => return Ok(now_ms.saturating_sub(span(rest)?)),
        _ => {}
    }
    let now = local(now_ms).naive_local();
    let day = |text: &str| match text {
        "today" => Some(now.date()),
        "tomorrow" => now.date().succ_opt(),
        "yesterday" => now.date().pred_opt(),
        _ => (["%Y-%m-%d", "%m/%d/%y", "%m%d%y"].iter())
            .find_map(|format| NaiveDate::parse_from_str(text, format).ok())
            .or_else(|| NaiveDate::parse_from_str(&format!("{text}/{}", now.year()), "%m/%d/%Y").ok())
            .filter(|day| day.year() >= 1970),
    };
    let time = |text: &str| match text {
        "midnight" => Some(NaiveTime::MIN),
        "noon" => NaiveTime::from_hms_opt(12, 0, 0),
        _ => (["%H:%M:%S", "%H:%M", "%I:%M%p", "%I:%M %p"].iter())
            .find_map(|format| NaiveTime::parse_from_str(text, format).ok()),
    };
    let of_day = time(&word).map(|time| now.date().and_time(time));
    let found = of_day.map(|time| time + Days::new((is_coming && time < now).into()));
    let found = found.or_else(|| Some(day(&word)?.into())).or_else(|| {
        let (date, clock) = word.rsplit_once(['t', ' ', '-'])?;
        Some(day(date)?.and_time(time(clock)?))
    });
    let wrong =
        || format!("`{}` is no time (like 18:00, 2027-01-31T18:00, now+2hours)", api::shortened(text));
    found.and_then(unix_ms).ok_or_else(wrong)
}

/// A time span as `1:05`, `2:01:05` or `3-02:01:05`.
pub fn span(secs: u64) -> String {
    match secs {
        ..3600 => format!("{}:{:02}", secs / 60, secs % 60),
        3600..86_400 => format!("{}:{:02}:{:02}", secs / 3600, secs / 60 % 60, secs % 60),
        _ => full_span(secs),
    }
}

/// A time span as `00:01:05` or `3-02:01:05`.
pub fn full_span(secs: u64) -> String {
    let days = if secs < 86_400 { String::new() } else { format!("{}-", secs / 86_400) };
    format!("{days}{:02}:{:02}:{:02}", secs / 3600 % 24, secs / 60 % 60, secs % 60)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn times_are_read_in_the_users_zone() {
        let now = moment("2027-01-05T15:00").expect("read");
        for (text, is_coming, wanted) in [
            ("now", false, "01-05 15:00"),
            ("now-2days", false, "01-03 15:00"),
            ("NOW+90", true, "01-05 15:01"),
            ("9:30", false, "01-05 09:30"),
            ("9:30", true, "01-06 09:30"),
            ("4:00pm", true, "01-05 16:00"),
            ("tomorrow", true, "01-06 00:00"),
            ("2027-02-01", true, "02-01 00:00"),
            ("02/01/27-08:15", false, "02-01 08:15"),
            ("2027-02-01 08:15:00", false, "02-01 08:15"),
        ] {
            assert_eq!(written(read(text, now, is_coming).expect(text), "%m-%d %H:%M"), wanted, "{text}");
        }
        for text in ["", "nowé", "now+", "25:00", "2027-02-30", "soon"] {
            assert!(moment(text).is_err(), "{text}");
        }
    }

    proptest! {
        #![proptest_config(crate::seeded())]
        #[test]
        fn a_span_is_read_as_it_was_written(secs in 0..40_000_000u64, text in "\\PC{0,12}") {
            for written in [span(secs), full_span(secs)] {
                prop_assert_eq!(quantity::duration(&written).map(|span| span.as_secs()), Ok(secs));
            }
            let _ = coming(&text);
        }
    }
}
