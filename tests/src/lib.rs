//! The harness of the whole-system tests: labs and machines with systemd that clean up after themselves, terminals, and jobs that check
//! themselves.
//!
//! A test that cannot run here (no root, no namespaces) reports that through [`skip`]. It never passes silently.

#![forbid(unsafe_code)]

pub mod bed;
pub mod build;
pub mod lab;
pub mod memory;
pub mod pty;
pub mod worker;

pub use skips::skip_this as skip;

/// A setting of a test's long form from the environment (`docs/testing.md`), or that of its short form.
#[track_caller]
pub fn setting<T: std::str::FromStr>(name: &str, short: T) -> T {
    let Ok(text) = std::env::var(name) else { return short };
    text.parse().unwrap_or_else(|_| panic!("{name} cannot be {text}"))
}

/// Whether this machine can run labs. If not, the test is recorded as skipped.
pub fn can_run_labs() -> bool {
    if !nix::unistd::geteuid().is_root() {
        skip("needs root (namespaces, links, control groups)");
        return false;
    }
    let mut ip = std::process::Command::new("ip");
    ip.arg("-V").env("PATH", "/usr/sbin:/sbin:/usr/bin:/bin");
    if !ip.output().is_ok_and(|output| output.status.success()) {
        skip("needs the package iproute2");
        return false;
    }
    true
}

/// Returns from the test if labs cannot run, and records it as skipped under the calling test's name.
#[macro_export]
macro_rules! require_labs {
    () => {{
        if !$crate::can_run_labs() {
            return;
        }
    }};
}

/// [`require_labs`], and then a lab with so many nodes and these options of `moslab up`.
#[macro_export]
macro_rules! lab {
    ($nodes:expr $(, $option:expr)* $(,)?) => {{
        $crate::require_labs!();
        $crate::lab::Lab::up_with($nodes, &[$($option),*])
    }};
}

/// [`lab!`] for [`Lab::still`](lab::Lab::still).
#[macro_export]
macro_rules! still_lab {
    ($nodes:expr $(, $option:expr)* $(,)?) => {{
        $crate::require_labs!();
        $crate::lab::Lab::still($nodes, &[$($option),*])
    }};
}

/// A [`Bed`](bed::Bed), or the end of the test as skipped where there can be none. An argument is for [`Bed::with_data`](bed::Bed::with_data).
#[macro_export]
macro_rules! bed {
    (@ $make:expr) => {{
        $crate::require_labs!();
        match $crate::bed::Bed::obstacle() {
            Some(why) => return $crate::skip(why),
            None => $make,
        }
    }};
    () => { $crate::bed!(@ $crate::bed::Bed::up()) };
    ($disk:expr) => { $crate::bed!(@ $crate::bed::Bed::with_data($disk)) };
}

/// Ends the test as skipped on a kernel before Linux 6.`minor`. `needed` names what the test needs of it.
#[macro_export]
macro_rules! require_linux {
    (6, $minor:literal, $needed:expr) => {
        if linux::kernel::version() < (6, $minor) {
            return skips::skip_this(&format!("needs Linux 6.{} for {}", $minor, $needed));
        }
    };
}
