//! The test bed: two stock Debian machines with systemd, logind and ssh, which have the real package and form a cluster.
//!
//! They are `node1` and `node2`, have the users `alice` and `bob`, and share the folder `/data`. They are containers, unless
//! `SYSTEST_BED` is `emulated`. The script of that name in `tests/bed` runs them.

use crate::build::{binaries, package, source};
use crate::lab::{Ran, unique_name, wait_for};
use std::fs;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// The names of the machines.
pub const NODES: [&str; 2] = ["node1", "node2"];

/// A running bed, which is gone when the test is over, however the test ends.
#[derive(Debug)]
pub struct Bed {
    folder: PathBuf,
    /// It ends the machines when its standard input ends.
    machines: Child,
}

fn kind() -> String {
    crate::setting("SYSTEST_BED", "containers".into())
}

fn disk() -> PathBuf {
    binaries().join(format!("../programs/{}.disk", kind()))
}

fn machines(verb: &str, folder: &Path) -> Command {
    let mut command = Command::new(source().join("tests/bed").join(kind()));
    command.arg(verb).arg(folder);
    command
}

impl Bed {
    /// Why root can have no bed on this machine, if that is so.
    pub fn obstacle() -> Option<&'static str> {
        let has = |path: &str| Path::new(path).exists();
        let mounts = fs::read_to_string("/proc/self/mounts").expect("/proc is mounted");
        let needs = [
            (has("/usr/bin/systemd-nspawn") && disk().exists(), "needs the test bed; tests/setup makes it"),
            (has("/dev/loop-control"), "needs loop devices"),
            (mounts.contains(" cgroup2 "), "needs control groups of version 2"),
        ];
        needs.into_iter().find_map(|(is_met, why)| (!is_met).then_some(why))
    }

    /// Boots the machines, and installs the package.
    #[track_caller]
    fn boot(data: Option<&Path>) -> Bed {
        let (package, folder) = (package(), binaries().join(format!("bed-{}", unique_name())));
        // The keys of a terminal must not reach the script.
        let running =
            machines("run", &folder).arg(disk()).args(data).process_group(0).stdin(Stdio::piped()).spawn();
        let bed = Bed { folder, machines: running.expect("the script can be run") };
        for node in NODES {
            bed.until(node, "systemctl is-active multi-user.target");
        }
        bed.put("migd.deb", &package);
        for node in NODES {
            bed.sh(node, "dpkg -i /mnt/migd.deb").ok();
        }
        bed
    }

    /// Containers that have the package and no cluster yet. Their `/data` is a copy of a disk that zstd has compressed.
    #[track_caller]
    pub fn with_data(disk: &Path) -> Bed {
        Bed::boot(Some(disk))
    }

    /// Machines that are joined as the README says.
    #[track_caller]
    pub fn up() -> Bed {
        let bed = Bed::boot(None);
        for node in NODES {
            bed.sh(node, "sed -i 's/^#shared = /shared = /' /etc/migd/migd.toml").ok();
        }
        let join = bed.sh("node1", "mosctl cluster init | grep -o 'mosctl cluster join .*'").ok();
        bed.sh("node2", &join).ok();
        bed.until("node2", "[ $(mosq nodes | grep -c '^node[12] ') = 2 ]");
        bed
    }

    /// Gives both machines a copy of a file, in `/mnt`.
    #[track_caller]
    pub fn put(&self, name: &str, file: &Path) {
        fs::copy(file, self.folder.join("mnt").join(name)).expect("the file can be copied");
    }

    /// Runs a script as root.
    #[track_caller]
    pub fn sh(&self, node: &str, script: &str) -> Ran {
        Ran::of(machines("on", &self.folder).args([node, script]))
    }

    /// Logs in by ssh, runs a script in `/data`, and logs out.
    #[track_caller]
    pub fn sh_as(&self, user: &str, node: &str, script: &str) -> Ran {
        self.sh(node, &format!("ssh {user}@{node} bash <<'END_OF_SCRIPT'\ncd /data\n{script}\nEND_OF_SCRIPT"))
    }

    /// Runs a script as root until it succeeds, and returns its output.
    #[track_caller]
    pub fn until(&self, node: &str, script: &str) -> String {
        wait_for(script, || Some(self.sh(node, script)).filter(|ran| ran.status == 0)).stdout
    }

    /// Reboots a machine, and waits until its daemon runs again.
    #[track_caller]
    pub fn reboot(&self, node: &str) {
        let boot = self.sh(node, "cat /proc/sys/kernel/random/boot_id").ok();
        // The shutdown may cut off the answer.
        self.sh(node, "systemctl reboot");
        self.until(
            node,
            &format!("! grep -q {} /proc/sys/kernel/random/boot_id && systemctl is-active migd", boot.trim()),
        );
    }
}

impl Drop for Bed {
    fn drop(&mut self) {
        for node in NODES.into_iter().filter(|_| std::thread::panicking()) {
            let console = fs::read(self.folder.join(format!("{node}.console"))).unwrap_or_default();
            let end = String::from_utf8_lossy(&console[console.len().saturating_sub(1000)..]);
            let journal = self.sh(node, "journalctl --no-pager -n 60 -u migd; mosq list --all").stdout;
            eprintln!("--- the console of {node}:\n{end}\n--- its journal and the queue:\n{journal}");
        }
        // This closes its standard input.
        let _ = self.machines.wait();
    }
}
