//! Checks the kernel, the host and the node's setup, and says what to do about what is missing. It needs no daemon,
//! and changes nothing.

use crate::config::{Config, DEFAULT_CONFIG, Settings, parse_address, with_port};
use api::DoctorCheck;
use cluster_key::ClusterKey;
use linux::file_handle::{self, FileHandle};
use linux::kernel::{self, version};
use linux::proc::status::Status;
use std::fs;
use std::io::ErrorKind;
use std::net::{SocketAddr, ToSocketAddrs};
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::Arc;

pub mod reach;

const CAPABILITIES: &str = "capabilities";
const FILE_HANDLES: &str = "file handles";
/// The names of the checks of the caller's own rights.
pub const OF_RIGHTS: [&str; 2] = [CAPABILITIES, FILE_HANDLES];
/// The most nodes that are dialled.
const MAX_DIALLED: usize = 16;

/// Checks the kernel and the host.
pub fn host() -> Vec<DoctorCheck> {
    vec![
        kernel(),
        namespaces(),
        userfaultfd(),
        fuse(),
        privilege(),
        file_handles(),
        setting(
            "pid_max",
            "/proc/sys/kernel/pid_max",
            |n| n >= 4_194_304,
            "`sysctl kernel.pid_max=4194304`: new threads of guests need numbers that are free at home",
        ),
        setting(
            "ptrace scope",
            "/proc/sys/kernel/yama/ptrace_scope",
            |n| n < 3,
            "`sysctl kernel.yama.ptrace_scope=1` and restart: with 3 nobody may trace, root neither",
        ),
        seccomp(),
        pressure(),
        clock(),
    ]
}

/// Checks how the node is set up, for when no daemon can be asked: its settings, its key, and whether the other known
/// members answer. `file` names the settings file, unless it is in the usual place.
pub fn installation(file: Option<&Path>) -> Vec<DoctorCheck> {
    let path = file.unwrap_or(Path::new(DEFAULT_CONFIG));
    let read = Settings::from_file(file).and_then(Settings::resolve);
    let config = match read {
        Ok(config) => config,
        Err(crate::config::ConfigError::Read { source, .. })
            if source.kind() == std::io::ErrorKind::PermissionDenied =>
        {
            let found = format!("only root may read {}", path.display());
            return vec![check(
                "settings",
                "degraded",
                found,
                "run this as root to check the settings and the key",
            )];
        }
        Err(error) => {
            let next = "correct that line: the daemon does not start with it";
            return vec![check("settings", "missing", error.to_string(), next)];
        }
    };
    let found = if path.exists() { path.display().to_string() } else { "none, the defaults hold".into() };
    let mut checks =
        vec![check("settings", "ok", format!("{found}; the node's name is {}", config.name), "")];
    let (key_check, key) = key(&config.key);
    checks.push(key_check);
    if let Some(key) = key {
        checks.extend(members(&config, &key));
    }
    checks
}

/// Dials the seeds, and all members seen before.
fn members(config: &Config, key: &ClusterKey) -> Vec<DoctorCheck> {
    let Ok(tls) = key.client_config() else { return Vec::new() };
    let mut addresses = crate::config::known_members(&config.state_dir);
    for seed in &config.seeds {
        match parse_address(seed) {
            Some(address) => addresses.push(address),
            None => addresses.extend(with_port(seed).to_socket_addrs().into_iter().flatten().take(1)),
        }
    }
    addresses.sort();
    addresses.dedup();
    addresses.truncate(MAX_DIALLED);
    let dial = |address: SocketAddr| {
        let tls = Arc::clone(&tls);
        (address, std::thread::spawn(move || reach::dial(address, tls)))
    };
    let dialled: Vec<_> = addresses.into_iter().map(dial).collect();
    let told = dialled.into_iter().map(|(address, dialled)| {
        let name = format!("node {address}");
        match dialled.join() {
            Ok(Ok(())) => check(&name, "ok", "it answers, and has our cluster key", ""),
            Ok(Err(why)) => check(&name, "degraded", why.to_string(), why.next()),
            Err(_) => check(&name, "degraded", "it could not be dialled", "try again"),
        }
    });
    told.collect()
}

/// Checks the cluster key, and returns it if it can be used.
pub fn key(path: &Path) -> (DoctorCheck, Option<ClusterKey>) {
    match ClusterKey::load(path) {
        Ok(key) => (check("cluster key", "ok", path.display().to_string(), ""), Some(key)),
        Err(error) => (check("cluster key", "missing", error.to_string(), error.next()), None),
    }
}

/// Checks whether a time server sets the clock. A process that moves takes its clocks along, except the wall clock.
fn clock() -> DoctorCheck {
    let (status, found) = match kernel::clock_is_synchronized() {
        Ok(true) => ("ok", "set by a time server".to_string()),
        Ok(false) => ("degraded", "no time server sets it".to_string()),
        Err(error) => ("ok", format!("not known: {error}")),
    };
    check("clock", status, found, "`timedatectl set-ntp true`: programs that move see where clocks differ")
}

/// The result of one check. The advice is dropped if all is well.
pub fn check(name: &str, status: &str, found: impl Into<String>, next: impl Into<String>) -> DoctorCheck {
    let next = if status == "ok" { String::new() } else { next.into() };
    DoctorCheck { name: name.into(), status: status.into(), found: found.into(), next }
}

fn either(good: bool) -> &'static str {
    if good { "ok" } else { "missing" }
}

/// Checks the kernel's version. `PAGEMAP_SCAN` and asynchronous write protection came with 6.7, `clone3
/// set_tid` with 5.5.
fn kernel() -> DoctorCheck {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let release = release.trim();
    let status = match version() {
        v if v >= (6, 7) => "ok",
        v if v >= (5, 14) => "degraded",
        _ => "missing",
    };
    check("kernel", status, release, "6.7 or newer is best: it scans page maps and tracks writes cheaply")
}

fn namespaces() -> DoctorCheck {
    let missing: Vec<&str> = ["pid", "mnt", "uts", "time", "net", "ipc"]
        .into_iter()
        .filter(|name| !Path::new(&format!("/proc/self/ns/{name}")).exists())
        .collect();
    let found = if missing.is_empty() { "pid, mnt, uts, time, net, ipc".into() } else { missing.join(", ") };
    let next = "a kernel with these namespaces: guests live in them, and clocks must not jump";
    check("namespaces", either(missing.is_empty()), found, next)
}

fn userfaultfd() -> DoctorCheck {
    let device = Path::new("/dev/userfaultfd").exists();
    let call = Path::new("/proc/sys/vm/unprivileged_userfaultfd").exists();
    let found = match (device, call) {
        (true, _) => "/dev/userfaultfd",
        (_, true) => "the system call",
        _ => "none",
    };
    check("userfaultfd", either(device || call), found, "a kernel with CONFIG_USERFAULTFD")
}

fn fuse() -> DoctorCheck {
    let device = Path::new("/dev/fuse").exists();
    let known = fs::read_to_string("/proc/filesystems").unwrap_or_default().contains("fuse");
    let found = match (device, known) {
        (true, true) => "/dev/fuse",
        (false, _) => "no /dev/fuse",
        (true, false) => "/dev/fuse, but the file system is not known to the kernel",
    };
    check("fuse", either(device && known), found, "`modprobe fuse`: guests see home's files through it")
}

/// Capabilities needed to build guests and park deputies (capabilities(7), by number).
const NEEDED: [(u32, &str); 5] =
    [(21, "SYS_ADMIN"), (19, "SYS_PTRACE"), (6, "SETGID"), (7, "SETUID"), (5, "KILL")];

fn privilege() -> DoctorCheck {
    let status = Status::parse(&fs::read("/proc/self/status").unwrap_or_default());
    let held = status.mask("CapEff").unwrap_or(0);
    let missing: Vec<&str> =
        NEEDED.iter().filter(|(bit, _)| held >> bit & 1 == 0).map(|(_, name)| *name).collect();
    let found = if missing.is_empty() {
        "all that are needed".to_string()
    } else {
        format!("not held: {}", missing.join(", "))
    };
    check(CAPABILITIES, either(missing.is_empty()), found, "run migd as root, with these capabilities")
}

/// Tries open_by_handle_at(2), which containers often forbid. The kernel refuses a caller before it looks at the handle.
fn file_handles() -> DoctorCheck {
    let nothing = FileHandle::of_parts(1, &[0; 8]).zip(fs::File::open("/").ok());
    let error = nothing.and_then(|(handle, root)| file_handle::open(root.as_fd(), &handle, 0).err());
    let refusal =
        error.filter(|error| matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::Unsupported));
    let next = "give migd CAP_DAC_READ_SEARCH and allow the call: without it, a guest may miss that a file has changed";
    match refusal {
        Some(error) => check(FILE_HANDLES, "degraded", format!("open_by_handle_at: {error}"), next),
        None => check(FILE_HANDLES, "ok", "open_by_handle_at", next),
    }
}

fn setting(name: &str, path: &str, good: impl Fn(u64) -> bool, next: &str) -> DoctorCheck {
    match fs::read_to_string(path).ok().and_then(|text| text.trim().parse::<u64>().ok()) {
        Some(value) => check(name, if good(value) { "ok" } else { "degraded" }, value.to_string(), next),
        None => check(name, "ok", "this kernel does not have it", ""),
    }
}

fn seccomp() -> DoctorCheck {
    let actions = fs::read_to_string("/proc/sys/kernel/seccomp/actions_avail").unwrap_or_default();
    let good = actions.split_ascii_whitespace().any(|action| action == "user_notif");
    let found = if good { "user_notif" } else { "no user_notif" };
    check("seccomp notification", either(good), found, "a kernel from 5.0 on with CONFIG_SECCOMP_FILTER")
}

fn pressure() -> DoctorCheck {
    let good = Path::new("/proc/pressure/memory").exists();
    let (status, found) = if good { ("ok", "/proc/pressure") } else { ("degraded", "none") };
    check("pressure", status, found, "boot with psi=1: memory pressure is seen before it hurts")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_missing_says_what_to_do() {
        for check in host() {
            assert!(["ok", "degraded", "missing"].contains(&check.status.as_str()));
            assert_eq!(check.status == "ok", check.next.is_empty(), "{check:?}");
        }
    }

    #[test]
    fn an_installation_is_examined_without_a_daemon() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = |name: &str| folder.path().join(name);
        let settings = |more: &str| {
            let text =
                format!("name = 'n'\nstate_dir = {:?}\nkey = {:?}\n{more}", path("state"), path("key"));
            fs::write(path("migd.toml"), text).expect("written");
            let found = installation(Some(&path("migd.toml")));
            found.into_iter().map(|check| (check.name, check.status)).collect::<Vec<_>>()
        };
        let line = |name: &str, status: &str| (name.to_string(), status.to_string());
        assert_eq!(settings("nmae = 'x'\n"), [line("settings", "missing")]);
        assert_eq!(settings(""), [line("settings", "ok"), line("cluster key", "missing")]);
        cluster_key::create(&path("key")).expect("created");
        assert_eq!(settings(""), [line("settings", "ok"), line("cluster key", "ok")]);
    }
}
