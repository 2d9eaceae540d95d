//! The limits of a process (proc_pid_limits(5)). Everybody may read these, whereas prlimit(2) of another user's process needs
//! `CAP_SYS_RESOURCE`, which containers lack.

/// Soft and hard limit of `pid` for a resource. "Unlimited" is `RLIM_INFINITY`. `None`: the process has ended.
pub fn of(pid: i32, resource: u32) -> Option<(u64, u64)> {
    // After the headings, each resource has a line, whose first 26 columns name it.
    let text = super::text(pid, "limits").ok()?;
    let words = text.lines().nth(resource as usize + 1)?.get(26..)?.split_ascii_whitespace();
    let mut limits = words.map(|word| word.parse().unwrap_or(libc::RLIM_INFINITY));
    limits.next().zip(limits.next())
}

/// The soft limit, if there is one.
pub fn soft(pid: i32, resource: u32) -> Option<u64> {
    of(pid, resource).map(|(soft, _)| soft).filter(|soft| *soft != libc::RLIM_INFINITY)
}

#[cfg(test)]
mod tests {
    use crate::rlimit;

    #[test]
    fn all_limits_are_those_of_prlimit() {
        let mut sleeper = std::process::Command::new("sleep").arg("600").spawn().expect("sleep runs");
        let pid = sleeper.id() as i32;
        rlimit::set(pid, libc::RLIMIT_CPU, 70, 80).expect("set");
        let both = |resource| (super::of(pid, resource), rlimit::get(pid, resource).ok());
        let (told, right): (Vec<_>, Vec<_>) = (0..rlimit::LIMITS).map(both).unzip();
        let _ = sleeper.kill().and_then(|()| sleeper.wait());
        assert_eq!((told[libc::RLIMIT_CPU as usize], &told), (Some((70, 80)), &right));
    }
}
