//! Limits the memory of a lab's node.

use std::fs;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// Removes the group `$1` when its standard input ends, and so also when the test program is killed.
const KEEPER: &str = r#"cat >/dev/null; for try in $(seq 250); do
    for pid in $(cat "$1/cgroup.procs"); do echo $pid > "$1/../cgroup.procs"; done
    rmdir "$1" && break; sleep 0.02; done"#;

/// A control group for memory, of version 1 or 2. It is removed when this value is dropped.
#[derive(Debug)]
pub struct Limit {
    folder: PathBuf,
    keeper: Child,
}

impl Limit {
    /// Limits the memory of a process, its children, and all processes that they start later.
    pub fn of(pid: i64, bytes: u64) -> Option<Limit> {
        let name = format!("moslab-memory-{pid}");
        let (first, second) = (Path::new("/sys/fs/cgroup/memory"), Path::new("/sys/fs/cgroup"));
        let (folder, file, swap) = match first.join("memory.limit_in_bytes").exists() {
            true => (first.join(name), "memory.limit_in_bytes", "memory.swappiness"),
            false => (second.join(name), "memory.max", "memory.swap.max"),
        };
        fs::create_dir(&folder).ok()?;
        let mut keeper = Command::new("sh");
        keeper.process_group(0).args(["-c", KEEPER, "sh"]).arg(&folder);
        let keeper = keeper.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        let limit = Limit { folder, keeper: keeper.expect("sh can be run") };
        fs::write(limit.folder.join(file), bytes.to_string()).ok()?;
        // A machine without swap may lack the file.
        let _ = fs::write(limit.folder.join(swap), "0");
        let children = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).ok()?;
        let mut all = std::iter::once(pid.to_string()).chain(children.split_whitespace().map(String::from));
        all.all(|pid| fs::write(limit.folder.join("cgroup.procs"), pid).is_ok()).then_some(limit)
    }

    /// Puts a further process and its descendants under the limit.
    pub fn add_tree(&self, pid: i32) {
        fs::write(self.folder.join("cgroup.procs"), pid.to_string()).expect("it joins");
        let children = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap_or_default();
        children.split_whitespace().flat_map(str::parse).for_each(|child| self.add_tree(child));
    }

    /// Takes memory in the group until the kernel kills the taker. Processes with the highest OOM score die before it.
    pub fn exhaust(&self) {
        let take = r#"echo $$ > "$1/cgroup.procs" && exec perl -e 'push @all, "x" x 1e6 for 1 .. 4000'"#;
        let ended = Command::new("sh").args(["-c", take, "sh"]).arg(&self.folder).status();
        assert_eq!(ended.expect("sh can be run").signal(), Some(libc::SIGKILL), "the limit holds");
    }
}

impl Drop for Limit {
    fn drop(&mut self) {
        // This ends the keeper's standard input.
        let _ = self.keeper.wait();
    }
}
