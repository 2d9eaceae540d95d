//! File locks and leases: what `fdinfo` shows of a descriptor (`lock:` lines, proc(5)), and which of them cannot be
//! carried.
//!
//! The kernel shows a line for a lock that was taken through this open file description. Locks of flock(2), open file
//! description locks and leases belong to it; POSIX locks belong to the process whose `fdinfo` is read.

use crate::image::{FilesImage, LockImage, LockKind, OpenFile};
use crate::inspect::processes::family::Family;
use crate::inspect::{Blocker, Rules};
use linux::kcmp;

/// Reads the lock lines of an `fdinfo`. A line that cannot be parsed becomes a lock of an unknown kind.
pub fn parse_all<'a>(lines: impl Iterator<Item = &'a str>) -> Vec<LockImage> {
    lines.map(|line| parse(line).unwrap_or_else(|| LockImage::unknown(line))).collect()
}

/// Parses a line like `1: POSIX  ADVISORY  WRITE 1234 fe:01:56 0 EOF`, as in `/proc/locks`.
fn parse(line: &str) -> Option<LockImage> {
    let words: Vec<&str> = line.split_ascii_whitespace().collect();
    // A waiter has `->` as its second word.
    let [_, kind, how, mode, pid, _, start, end] = words.as_slice() else { return None };
    let kind = match (*kind, *how) {
        ("POSIX", "ADVISORY") => LockKind::Posix,
        ("OFDLCK", "ADVISORY") => LockKind::Description,
        ("FLOCK", "ADVISORY") => LockKind::Flock,
        ("LEASE", "ACTIVE") => LockKind::Lease,
        _ => return None,
    };
    let exclusive = match *mode {
        "WRITE" => true,
        "READ" => false,
        _ => return None,
    };
    let end = if *end == "EOF" { u64::MAX } else { end.parse().ok()? };
    Some(LockImage { kind, exclusive, start: start.parse().ok()?, end, pid: pid.parse().ok()? })
}

/// Names locks that cannot be carried, in an image or in what was read of a process.
pub fn blockers(files: &FilesImage, rules: Rules, blockers: &mut Vec<Blocker>) {
    for (fd, file) in files.numbered() {
        for lock in &file.locks {
            if let Some(why) = why_not(lock, rules) {
                let name = String::from_utf8_lossy(&file.link);
                let what = format!("fd {fd}: {} on {name}{why}", lock.name());
                blockers.push(Blocker { kind: "lock", what });
            }
        }
    }
}

fn why_not(lock: &LockImage, rules: Rules) -> Option<&'static str> {
    match (&lock.kind, rules) {
        (LockKind::Unknown { .. }, _) => Some(""),
        // A host answers some opens by itself, and home opens files that no guest has asked for.
        (LockKind::Lease, Rules::Homed) if lock.exclusive => Some(", which cannot be held for it at home"),
        // Other locks stay at home, with the open file description or the deputy.
        _ => None,
    }
}

/// Names locks of a live process that an image would lose: another process holds them as well, and would go on holding
/// them.
///
/// A POSIX lock always shows at a descriptor of its owner: a process loses the lock with any descriptor of the file,
/// and threads with a descriptor table of their own are refused by name.
///
/// `/proc/locks` is not read: the kernel waits for a grace period of RCU first (`locks_start`, fs/locks.c), some
/// milliseconds.
pub fn of_others(pid: i32, family: &Family, files: &FilesImage, blockers: &mut Vec<Blocker>) {
    let through_description = |file: &OpenFile| {
        file.locks.iter().any(|lock| matches!(lock.kind, LockKind::Flock | LockKind::Description))
    };
    for (fd, file) in files.numbered().filter(|(_, file)| through_description(file)) {
        let alike = family.open_outside().get(&(file.stat.0, file.stat.1)).into_iter().flatten();
        let mut same =
            alike.filter(|&&(other, number)| kcmp::same_file(pid, fd, other, number).unwrap_or(false));
        if let Some((other, _)) = same.next() {
            let name = String::from_utf8_lossy(&file.link);
            let what = format!("fd {fd}: it holds a lock on {name} together with process {other}");
            blockers.push(Blocker { kind: "lock", what });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn never_panics(line in "[0-9]{0,3}:? ?(POSIX|FLOCK|LEASE|->)? *[A-Z]{0,9} *[A-Z]{0,5} *[-0-9]{0,12} [^\n]{0,40}") {
            parse_all([line.as_str()].into_iter());
        }
    }

    #[test]
    fn reads_what_the_kernel_shows() {
        let lock = parse("1: POSIX  ADVISORY  WRITE 1234 fe:01:56 5 14").expect("a lock");
        assert_eq!((lock.kind, lock.exclusive, lock.start, lock.end), (LockKind::Posix, true, 5, 14));
        assert_eq!(lock.pid, 1234);
        let lock = parse("2: OFDLCK ADVISORY  READ -1 fe:01:56 0 EOF").expect("a lock");
        assert_eq!((lock.kind, lock.exclusive, lock.end), (LockKind::Description, false, u64::MAX));
        let lock = parse("1: LEASE  ACTIVE    READ 23323 fe:00:10027171 0 EOF").expect("a lease");
        assert_eq!(lock.kind, LockKind::Lease);
        assert_eq!(parse("1: LEASE  BREAKING  READ 23323 fe:00:10027171 0 EOF"), None);
        assert_eq!(parse("1: -> POSIX  ADVISORY  WRITE 12 fe:01:56 0 EOF"), None);
        let unknown = parse_all(["1: DELEG  ACTIVE    READ 1 a:b:c 0 EOF"].into_iter());
        assert!(unknown[0].name().contains("DELEG"));
    }
}
