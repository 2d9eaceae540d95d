//! Keeps the processes of a control group from opening some devices: by the `devices` controller in version 1, and by a BPF program
//! in version 2. The kernel checks when a file is opened, so a descriptor that is open already stays usable.

use crate::bpf::devices::DenyProgram;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

/// A character device, whatever the paths of its files are.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CharDevice {
    pub major: u32,
    pub minor: u32,
}

/// Why devices cannot be denied.
#[derive(Debug, thiserror::Error)]
pub enum FilterError {
    #[error("neither the `devices` controller nor control groups of version 2 are in use")]
    Unsupported,
    #[error(
        "a group above allows all devices of the major number {0} by one rule, from which none can be taken out"
    )]
    Wildcard(u32),
    #[error("the rules for devices cannot be written: {0}")]
    Rules(#[from] io::Error),
    #[error("the kernel refuses a BPF program for devices: {0}")]
    Program(#[from] nix::errno::Errno),
}

#[derive(Debug)]
enum Mechanism {
    Absent,
    Controller(PathBuf),
    /// The group's folder, and the program that is attached to it.
    Program(PathBuf, Option<DenyProgram>),
}

/// The devices that are denied to one control group.
#[derive(Debug)]
pub struct DeviceFilter {
    mechanism: Mechanism,
    denied: BTreeSet<CharDevice>,
}

impl DeviceFilter {
    /// The filter of a new group, which has one of these folders in each hierarchy. It denies nothing yet.
    pub fn of(folders: &[PathBuf]) -> DeviceFilter {
        let having = |name: &str| folders.iter().find(|folder| folder.join(name).exists()).cloned();
        let mechanism = having("devices.deny")
            .map(Mechanism::Controller)
            .or_else(|| having("cgroup.controllers").map(|folder| Mechanism::Program(folder, None)));
        DeviceFilter { mechanism: mechanism.unwrap_or(Mechanism::Absent), denied: BTreeSet::new() }
    }

    /// Denies exactly these devices, also to processes that are in the group already. A device that is denied before and after the
    /// call is denied throughout.
    pub fn deny(&mut self, wanted: &BTreeSet<CharDevice>) -> Result<(), FilterError> {
        if *wanted == self.denied {
            return Ok(());
        }
        match &mut self.mechanism {
            Mechanism::Absent => Err(FilterError::Unsupported),
            Mechanism::Controller(folder) => change_rules(folder, &mut self.denied, wanted),
            Mechanism::Program(folder, attached) => {
                let (group, program) = (File::open(folder)?, DenyProgram::load(wanted.iter().copied())?);
                program.attach(group.as_fd())?;
                self.denied.clone_from(wanted);
                if let Some(old) = attached.replace(program) {
                    old.detach(group.as_fd())?;
                }
                Ok(())
            }
        }
    }
}

/// Writes the rules of version 1 that lead from `denied` to `wanted`, and keeps `denied` true after each.
fn change_rules(
    folder: &Path,
    denied: &mut BTreeSet<CharDevice>,
    wanted: &BTreeSet<CharDevice>,
) -> Result<(), FilterError> {
    let write =
        |name, it: CharDevice| fs::write(folder.join(name), format!("c {}:{} rw", it.major, it.minor));
    let rules = fs::read_to_string(folder.join("devices.list"))?;
    if let Some(device) = wanted.iter().find(|device| is_allowed_by_wildcard(&rules, **device)) {
        return Err(FilterError::Wildcard(device.major));
    }
    for device in wanted - denied {
        write("devices.deny", device)?;
        denied.insert(device);
    }
    for device in &*denied - wanted {
        match write("devices.allow", device) {
            // A group above denies it, as it did before this group had any rule.
            Err(error) if error.raw_os_error() == Some(libc::EPERM) => {}
            written => written?,
        }
        denied.remove(&device);
    }
    Ok(())
}

/// Whether `devices.list` has a rule such as `c 195:* rwm`. A group that lists what it allows can only lose whole rules, and the kernel
/// silently ignores an attempt to deny a part of one (`dev_exception_rm`, security/device_cgroup.c).
fn is_allowed_by_wildcard(rules: &str, device: CharDevice) -> bool {
    let CharDevice { major, minor } = device;
    let patterns = ["c *:* ".to_string(), format!("c {major}:* "), format!("c *:{minor} ")];
    let mut accesses = rules.lines().flat_map(|rule| patterns.iter().filter_map(|it| rule.strip_prefix(it)));
    accesses.any(|access| access.contains(['r', 'w']))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bpf::devices::foreign_programs;
    use crate::control_groups::own_group;
    use std::process::Command;

    const ZERO: CharDevice = CharDevice { major: 1, minor: 5 };
    const FULL: CharDevice = CharDevice { major: 1, minor: 7 };

    struct TestGroup(PathBuf);

    impl TestGroup {
        fn make(controller: &str) -> Option<TestGroup> {
            let folder = own_group(controller)?.join(format!("device-filter-{}", std::process::id()));
            fs::create_dir(&folder).ok().map(|()| TestGroup(folder))
        }

        /// Which of `/dev/zero` and `/dev/full` a process of the group can open.
        fn openable(&self) -> String {
            let script =
                "echo $$ >$0/cgroup.procs; for name in zero full; do true </dev/$name && echo $name; done";
            let output = Command::new("sh").args(["-c", script]).arg(&self.0).output().expect("sh runs");
            String::from_utf8_lossy(&output.stdout).trim().replace('\n', " ")
        }

        fn check_changes(&self) {
            let mut filter = DeviceFilter::of(std::slice::from_ref(&self.0));
            let steps: [(&[CharDevice], &str); 5] = [
                (&[ZERO], "full"),
                (&[FULL], "zero"),
                (&[ZERO, FULL], ""),
                (&[], "zero full"),
                (&[ZERO], "full"),
            ];
            for (denied, openable) in steps {
                filter.deny(&denied.iter().copied().collect()).expect("denied");
                assert_eq!(self.openable(), openable, "{denied:?} are denied");
            }
        }
    }

    impl Drop for TestGroup {
        fn drop(&mut self) {
            let _ = fs::remove_dir(&self.0);
        }
    }

    #[test]
    fn the_controller_of_version_1_follows_each_change() {
        let Some(group) = TestGroup::make("devices") else {
            return skips::skip_this("needs root and the devices controller of version 1");
        };
        group.check_changes();
    }

    #[test]
    fn the_program_of_version_2_follows_each_change_and_is_not_foreign() {
        let Some(group) = TestGroup::make("") else {
            return skips::skip_this("needs root and control groups of version 2");
        };
        let folder = File::open(&group.0).expect("opened");
        let before = foreign_programs(folder.as_fd()).expect("counted");
        group.check_changes();
        assert_eq!(foreign_programs(folder.as_fd()), Ok(before));
        let many = (0..2000).map(|minor| CharDevice { major: 195 + minor % 2, minor });
        DenyProgram::load(many).expect("a long program passes the verifier");
    }

    #[test]
    fn a_rule_for_many_devices_is_recognised() {
        let device = CharDevice { major: 195, minor: 0 };
        assert!(is_allowed_by_wildcard("c 1:3 rwm\nc 195:* rw\n", device));
        assert!(!is_allowed_by_wildcard("c *:* m\nc 195:0 rw\nc 19:* rw\n", device));
        assert!(!is_allowed_by_wildcard("a *:* rwm\n", device));
    }
}
