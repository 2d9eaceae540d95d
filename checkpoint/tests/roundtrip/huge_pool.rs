//! Huge pages for a test, of which the machine has none by itself. They are reserved for the test, and given back even
//! if it is killed.

use super::harness::skip_this;
use crate::common::wait::comes_true;
use nix::fcntl::{FcntlArg, fcntl};
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

/// Huge pages that nobody else uses until this is dropped.
///
/// Another program gives the pages back, in case this one is killed: it ends with its standard input. It has the lock
/// too, so that the next test counts when the pages are back.
pub struct Pool {
    directory: String,
    keeper: Child,
}

impl Pool {
    /// Reserves `pages` free pages, and no more. `None`: the machine does not have them, which is recorded.
    pub fn reserve(kilobytes: u64, pages: u64) -> Option<Pool> {
        let directory = format!("/sys/kernel/mm/hugepages/hugepages-{kilobytes}kB");
        let Ok(file) = File::options().read(true).write(true).open(format!("{directory}/nr_hugepages"))
        else {
            skip_this(&format!("this kernel has no huge pages of {kilobytes} kB"));
            return None;
        };
        // The lock belongs to the open file description. The other program shares this, so the lock is free when both
        // have closed it.
        let (l_type, l_whence) = (libc::F_WRLCK as i16, libc::SEEK_SET as i16);
        let whole = libc::flock { l_type, l_whence, l_start: 0, l_len: 0, l_pid: 0 };
        fcntl(&file, FcntlArg::F_OFD_SETLKW(&whole)).expect("nobody else's");
        let before = fs::read_to_string(format!("{directory}/nr_hugepages")).expect("read");
        let mut keeper = Command::new("sh");
        // A process group of its own protects the program from the keys of a terminal.
        keeper.process_group(0).args(["-c", r#"cat >/dev/null; echo "$1""#, "sh", before.trim()]);
        let keeper = keeper.stdin(Stdio::piped()).stdout(file).spawn().expect("runs");
        let pool = Pool { directory, keeper };
        pool.set_free(pages);
        if pool.free() != pages {
            skip_this(&format!("{pages} huge pages of {kilobytes} kB cannot be had"));
            return None;
        }
        Some(pool)
    }

    fn count(&self, name: &str) -> u64 {
        let text = fs::read_to_string(format!("{}/{name}_hugepages", self.directory)).expect("read");
        text.trim().parse().expect("a number")
    }

    pub fn free(&self) -> u64 {
        self.count("free")
    }

    /// Sets the number of free pages. Pages in use are not taken away.
    pub fn set_free(&self, pages: u64) {
        let in_use = self.count("nr") - self.free();
        let mut file =
            File::options().write(true).open(format!("{}/nr_hugepages", self.directory)).expect("there");
        let _ = write!(file, "{}", in_use + pages);
    }

    /// Waits until `pages` pages are free: the pages of a process come back when it is gone.
    pub fn await_free(&self, pages: u64) {
        assert!(comes_true(|| self.free() == pages), "{} huge pages are free, not {pages}", self.free());
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        drop(self.keeper.stdin.take());
        let _ = self.keeper.wait();
    }
}
