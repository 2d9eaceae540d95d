//! Control groups that systemd makes for this node's jobs (systemd.scope(5)).
//!
//! systemd owns the hierarchy of version 2, and takes back what others write there. The inside of a delegated scope is left to us.

use linux::control_groups::group_root;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// The folder that exists where systemd runs the machine (sd_booted(3)).
const SYSTEMD: &str = "/run/systemd/system";
/// How long systemd may take to make a scope.
const START_LIMIT: Duration = Duration::from_secs(3);

/// A scope. It ends with its last process, and is made anew for the next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Scope {
    slice: &'static str,
    name: &'static str,
    /// Further properties, as busctl(1) takes them.
    properties: &'static [&'static [&'static str]],
}

impl Scope {
    /// The launcher, the queue's jobs, and the guests that are such jobs. An administrator's limits belong on its slice, which lasts.
    pub const JOBS: Scope = Scope { slice: "migd.slice", name: "migd-jobs.scope", properties: &[] };
    /// The guests that yield. Weight 0 is `idle` (systemd.resource-control(5)).
    pub const YIELDING: Scope =
        Scope { slice: "system.slice", name: "migd-guests.scope", properties: &[&["CPUWeight", "t", "0"]] };

    /// The scope's control group, which need not exist. `None`: systemd does not run this machine with a hierarchy of version 2.
    pub fn folder(self) -> Option<PathBuf> {
        let root = Path::new(SYSTEMD).is_dir().then(|| group_root(""))??;
        Some(root.join(self.slice).join(self.name))
    }

    /// Starts the scope with these processes, unless it exists. Returns its control group.
    pub fn start(self, pids: &[i32]) -> io::Result<PathBuf> {
        let failed = |why: &str| io::Error::other(format!("systemd has not started {}: {why}", self.name));
        let folder = self.folder().ok_or_else(|| failed("it does not run this machine"))?;
        if folder.is_dir() {
            return Ok(folder);
        }
        let mut call = Command::new("busctl");
        let made = call.args(self.call(pids)).env_remove("NOTIFY_SOCKET").stdin(Stdio::null()).output()?;
        if !made.status.success() {
            return Err(failed(String::from_utf8_lossy(&made.stderr).trim()));
        }
        // The call only queues the start. A process that left the group before its end would be put back.
        let is_inside = |pid: &i32| {
            linux::proc::text(*pid, "cgroup").ok().is_none_or(|groups| groups.contains(self.name))
        };
        let deadline = Instant::now() + START_LIMIT;
        while !(folder.is_dir() && pids.iter().all(is_inside)) {
            if Instant::now() > deadline {
                return Err(failed("see `systemctl list-jobs`"));
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        Ok(folder)
    }

    /// The arguments of busctl(1) that ask for the scope.
    fn call(self, pids: &[i32]) -> Vec<String> {
        let (count, no_limit) = (pids.len().to_string(), u64::MAX.to_string());
        let pids = Vec::from_iter(pids.iter().map(i32::to_string));
        let members =
            Vec::from_iter(["PIDs", "au", &count].into_iter().chain(pids.iter().map(String::as_str)));
        let common: [&[&str]; 7] = [
            &["Slice", "s", self.slice],
            &["Delegate", "b", "true"],
            &["TasksMax", "t", &no_limit],
            &["CollectMode", "s", "inactive-or-failed"],
            // A shutdown goes in the opposite order: the daemon evacuates, what is left is ended, and the shared folders are unmounted.
            &["Before", "as", "1", "migd.service"],
            &["After", "as", "2", "remote-fs.target", "local-fs.target"],
            &members,
        ];
        let method = "--timeout=2 call org.freedesktop.systemd1 /org/freedesktop/systemd1 org.freedesktop.systemd1.Manager \
                      StartTransientUnit ssa(sv)a(sa(sv))";
        let properties = [&common, self.properties].concat();
        let unit = [self.name, "fail", &properties.len().to_string()].map(String::from);
        let words = method.split(' ').chain(unit.iter().map(String::as_str)).chain(properties.concat());
        words.chain(["0"]).map(String::from).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_call_counts_its_properties_and_processes() {
        let call = Scope::YIELDING.call(&[17, 18]).join(" ");
        assert!(
            call.contains(
                "StartTransientUnit ssa(sv)a(sa(sv)) migd-guests.scope fail 8 Slice s system.slice "
            ),
            "{call}"
        );
        assert!(call.ends_with(" PIDs au 2 17 18 CPUWeight t 0 0"), "{call}");
    }
}
