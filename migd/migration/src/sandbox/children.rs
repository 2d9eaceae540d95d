//! Finds the processes of a sandbox from outside.

use linux::proc::status::Status;
use std::collections::HashMap;

/// The child of `parent` that has the PID `inside` in its own PID namespace.
pub fn find_child(parent: i32, inside: i32) -> Option<i32> {
    children_of(parent).remove(&inside)
}

/// The children of `parent`, by their PIDs in their own PID namespace.
pub fn children_of(parent: i32) -> HashMap<i32, i32> {
    let children = match linux::proc::read(parent, &format!("task/{parent}/children")) {
        Ok(children) => {
            let children = String::from_utf8_lossy(&children).into_owned();
            children.split_ascii_whitespace().filter_map(|pid| pid.parse().ok()).collect()
        }
        // The kernel has no CONFIG_PROC_CHILDREN.
        Err(_) => linux::proc::pids(),
    };
    let inside =
        |child| relations(child).filter(|(above, _)| *above == parent).map(|(_, inside)| (inside, child));
    children.into_iter().filter_map(inside).collect()
}

/// The PID of a process' parent, and its own PID in its own PID namespace.
fn relations(pid: i32) -> Option<(i32, i32)> {
    let status = Status::read(pid).ok()?;
    Some((status.decimal("PPid")? as i32, status.inner_id()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_child_is_found_by_its_number() {
        let (parent, pid) = (std::os::unix::process::parent_id() as i32, std::process::id() as i32);
        assert_eq!(relations(pid), Some((parent, pid)));
    }
}
