//! The time of day in the user's time zone (localtime_r(3)).

/// A Unix time as `2026-01-31 23:59:59`; `None`: it is out of range.
pub fn text(unix_secs: i64) -> Option<String> {
    let mut time = std::mem::MaybeUninit::<libc::tm>::uninit();
    // SAFETY: both pointers are valid for the call, which has filled `time` if it returns a pointer.
    let time = unsafe { libc::localtime_r(&unix_secs, time.as_mut_ptr()).as_ref()? };
    let (year, month, day) = (i64::from(time.tm_year) + 1900, time.tm_mon + 1, time.tm_mday);
    Some(format!("{year}-{month:02}-{day:02} {:02}:{:02}:{:02}", time.tm_hour, time.tm_min, time.tm_sec))
}

#[cfg(test)]
mod tests {
    #[test]
    fn it_agrees_with_date() {
        let date = std::process::Command::new("date").args(["-d@1800000000", "+%F %T"]).output();
        let date = String::from_utf8(date.expect("date runs").stdout).expect("text");
        assert_eq!(super::text(1_800_000_000).as_deref(), Some(date.trim()));
        assert_eq!(super::text(i64::MAX), None);
    }
}
