//! Why a restore fails.

use crate::tracee::TraceeError;

/// Why a process could not be rebuilt. The task is half-built: it must be thrown away or emptied.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// A traced process could not be handled.
    #[error(transparent)]
    Tracee(#[from] TraceeError),
    /// A file could not be opened or made.
    #[error("{what}: {source}")]
    File {
        /// The file, and what was tried.
        what: String,
        /// The cause.
        source: std::io::Error,
    },
    /// The image does not fit this machine, or contradicts itself.
    #[error("{0}")]
    Unfit(String),
    /// A file is not as it was when the process was saved.
    #[error("{why}")]
    Changed {
        /// The file, and how it differs.
        why: String,
        /// The option that accepts the file as it is.
        option: &'static str,
    },
    /// The processes cannot get their GPUs.
    #[error(transparent)]
    Gpu(#[from] crate::gpu::GpuError),
    /// The pages' stream failed.
    #[error(transparent)]
    Stream(#[from] crate::image::stream::StreamError),
    /// A PID or TID is not free.
    #[error("{id} is in use by {holder}")]
    Taken {
        /// The PID or TID.
        id: i32,
        /// The process or group that has the number.
        holder: String,
    },
    /// The process could not be made.
    #[error("making a process with PID {pid}: {errno}")]
    Fork {
        /// The PID that it was to have.
        pid: i32,
        /// The kernel's error.
        errno: nix::errno::Errno,
    },
    /// The process' clocks would go back, as no time namespace can be made.
    #[error(
        "its clocks CLOCK_MONOTONIC and CLOCK_BOOTTIME would go back by {} s, and no time namespace can be \
         made for it: {errno}",
        back_ns.div_ceil(1_000_000_000)
    )]
    Clocks {
        /// How far the clocks would go back, ns.
        back_ns: u64,
        /// Why no time namespace can be made.
        errno: nix::errno::Errno,
    },
    /// There are too few free huge pages (hugetlb).
    #[error("{}", lack_of_huge_pages(*page_shift, *wanted, *free))]
    HugePages {
        /// The pages have 2 to the power of this many bytes.
        page_shift: u8,
        /// How many pages were asked for. 0: one more than there was.
        wanted: u64,
        /// How many pages can be had. `None`: the kernel has none of this size.
        free: Option<u64>,
    },
    /// The new process failed before it could be filled. The message is its own.
    #[error("{0}")]
    Child(String),
}

impl RestoreError {
    pub(crate) fn file(what: impl Into<String>, source: impl Into<std::io::Error>) -> RestoreError {
        RestoreError::File { what: what.into(), source: source.into() }
    }

    pub(super) fn pagemap(source: impl Into<std::io::Error>) -> RestoreError {
        RestoreError::file("reading pagemap", source)
    }

    /// The error for an image that contradicts itself.
    pub(super) fn inconsistent(what: &str) -> RestoreError {
        RestoreError::Unfit(format!("the image is not consistent: {what}"))
    }
}

/// Describes a lack of huge pages in words.
fn lack_of_huge_pages(page_shift: u8, wanted: u64, free: Option<u64>) -> String {
    let size = match page_shift {
        30.. => format!("{} GiB", 1u64 << (page_shift - 30).min(33)),
        20..30 => format!("{} MiB", 1u64 << (page_shift - 20)),
        _ => format!("{} KiB", 1u64 << page_shift.saturating_sub(10)),
    };
    match free {
        None => format!("it has huge pages of {size}, and this kernel has none of that size"),
        Some(free) if free < wanted => {
            format!("it needs {wanted} huge pages of {size}, and {free} are free and not reserved")
        }
        // Other processes have taken the pages since, or this control group may not have them.
        Some(free) => {
            format!("it needs more huge pages of {size} than it gets; {free} are free and not reserved")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_for_any_number() {
        for page_shift in 0..=255 {
            lack_of_huge_pages(page_shift, 1, Some(0));
        }
        let words = lack_of_huge_pages(21, 7, Some(2));
        assert_eq!(words, "it needs 7 huge pages of 2 MiB, and 2 are free and not reserved");
        assert!(lack_of_huge_pages(30, 1, None).contains("1 GiB, and this kernel has none"));
    }
}
