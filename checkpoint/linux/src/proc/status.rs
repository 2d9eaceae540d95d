//! `/proc/PID/status` and `/proc/PID/stat`.

use super::{lines_after, number, read};
use serde::{Deserialize, Serialize};
use std::io;

/// Credentials of a task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CredsImage {
    /// Real, effective, saved, file-system user id.
    pub uids: [u32; 4],
    /// Real, effective, saved, file-system group id.
    pub gids: [u32; 4],
    /// Supplementary groups.
    pub groups: Vec<u32>,
    /// Inheritable, permitted, effective, bounding, ambient capabilities.
    pub caps: [u64; 5],
    /// `PR_GET_SECUREBITS`.
    pub securebits: u32,
    /// `PR_GET_NO_NEW_PRIVS`.
    pub no_new_privs: bool,
}

/// The user and the group of a file.
pub type Owner = (u32, u32);

impl CredsImage {
    /// The owner of files that the task makes.
    pub fn owner(&self) -> Owner {
        (self.uids[3], self.gids[3])
    }
}

/// The text of a `status` file.
pub struct Status(String);

impl Status {
    /// Reads the file of a process or a thread.
    pub fn read(pid: i32) -> io::Result<Status> {
        Ok(Status::parse(&read(pid, "status")?))
    }

    /// Reads the file of a thread. With many threads, this takes less work than reading it by the TID alone, as the
    /// kernel knows the directory of the process already.
    pub fn of_thread(pid: i32, tid: i32) -> io::Result<Status> {
        Ok(Status::parse(&read(pid, &format!("task/{tid}/status"))?))
    }

    /// Takes the bytes of the file.
    pub fn parse(bytes: &[u8]) -> Status {
        Status(String::from_utf8_lossy(bytes).into_owned())
    }

    /// The rest of the line that begins with `key:`, trimmed.
    pub fn line(&self, key: &str) -> Option<&str> {
        lines_after(&self.0, key).find_map(|rest| Some(rest.strip_prefix(':')?.trim()))
    }

    /// The decimal number with this key.
    pub fn decimal(&self, key: &str) -> Option<u64> {
        number(&self.0, key, 10)
    }

    /// The hexadecimal mask with this key.
    pub fn mask(&self, key: &str) -> Option<u64> {
        number(&self.0, key, 16)
    }

    /// The mask of umask(2).
    pub fn umask(&self) -> Option<u32> {
        u32::from_str_radix(self.line("Umask")?, 8).ok()
    }

    /// All numbers in the line with this key.
    pub fn numbers(&self, key: &str) -> Vec<u32> {
        let line = self.line(key).unwrap_or_default();
        line.split_ascii_whitespace().filter_map(|word| word.parse().ok()).collect()
    }

    /// Letter of the task's state.
    pub fn state(&self) -> char {
        self.line("State").and_then(|line| line.chars().next()).unwrap_or('?')
    }

    /// Ids, groups and capabilities. The secure bits are in no file, and come from the caller. `None` if something is
    /// missing.
    pub fn credentials(&self, securebits: u32) -> Option<CredsImage> {
        let ids = |key| <[u32; 4]>::try_from(self.numbers(key)).ok();
        let mut caps = [0; 5];
        for (mask, key) in caps.iter_mut().zip(["CapInh", "CapPrm", "CapEff", "CapBnd", "CapAmb"]) {
            *mask = self.mask(key)?;
        }
        Some(CredsImage {
            uids: ids("Uid")?,
            gids: ids("Gid")?,
            groups: self.numbers("Groups"),
            caps,
            securebits,
            no_new_privs: self.decimal("NoNewPrivs")? == 1,
        })
    }

    /// PID or TID in the innermost namespace of the task.
    pub fn inner_id(&self) -> Option<i32> {
        self.numbers("NSpid").last().map(|&id| id as i32)
    }
}

/// Fields of `/proc/PID/stat` by their number in proc_pid_stat(5), from 3 on.
pub struct Stat(String);

impl Stat {
    /// Reads the file of a process or a thread.
    pub fn read(pid: i32) -> io::Result<Stat> {
        Ok(Stat::parse(&super::text(pid, "stat")?))
    }

    /// Takes the text of the file.
    pub fn parse(text: &str) -> Stat {
        // The name may contain anything, including `) `.
        let tail = text.rsplit_once(')').map_or("", |(_, tail)| tail);
        Stat(tail.into())
    }

    /// Field `n`.
    pub fn field(&self, n: usize) -> Option<&str> {
        self.0.split_ascii_whitespace().nth(n.checked_sub(3)?)
    }

    /// Field `n` as a number. Negative numbers wrap around, as in the kernel.
    pub fn number(&self, n: usize) -> Option<u64> {
        let text = self.field(n)?;
        text.parse::<u64>().ok().or_else(|| text.parse::<i64>().ok().map(|value| value as u64))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn never_panics(text in "[ -~\\n\\t]{0,200}") {
            let status = Status(text.clone());
            status.state();
            status.inner_id();
            status.mask("SigBlk");
            status.numbers("Uid");
            Stat::parse(&text).number(26);
        }
    }

    #[test]
    fn a_name_cannot_imitate_fields() {
        let stat = Stat::parse("12 (a) R 9 (x) S 7 8 9");
        assert_eq!((stat.field(3), stat.number(4), stat.number(5)), (Some("S"), Some(7), Some(8)));
        assert_eq!(stat.number(2), None);
        let status = Status("Name:\tx\nSeccomp:\t2\nSeccomp_filters:\t5\nNSpid:\t9\t3\n".into());
        assert_eq!((status.decimal("Seccomp"), status.inner_id()), (Some(2), Some(3)));
        assert_eq!(status.decimal("Sec"), None);
    }
}
