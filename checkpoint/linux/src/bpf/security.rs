//! Reads the data that security modules keep with the credentials of threads (`struct cred`, `security`).

use super::btf::Btf;
use super::program::{self, WORDS_OF_SECURITY};
use super::{MAY, Target, load_iterator};
use std::os::fd::OwnedFd;
use std::sync::atomic::Ordering;

/// The first words of a thread's data. The modules divide them among themselves at boot.
pub type Words = [u64; WORDS_OF_SECURITY];

/// The loaded program.
pub struct Reader(OwnedFd);

impl Reader {
    /// `None` if the kernel's structures cannot be looked at.
    pub fn load() -> Option<Reader> {
        let btf = MAY.load(Ordering::Relaxed).then(Btf::of_kernel)?.ok()?;
        load_iterator(&program::assemble_security(&btf)?, btf.function("bpf_iter_task")?).ok().map(Reader)
    }

    /// The data of each thread of a process.
    pub fn of_process(&self, pid: i32) -> Option<Vec<Words>> {
        super::rows(&self.0, Target::Threads(pid), |_, _| true).ok().filter(|rows| !rows.is_empty())
    }

    /// The data of one thread. Before Linux 6.1 the kernel lists all tasks instead, and the result is `None`.
    pub fn of_thread(&self, tid: i32) -> Option<Words> {
        let [words] = super::rows(&self.0, Target::Task(tid), |_, _| true).ok()?.try_into().ok()?;
        Some(words)
    }
}
