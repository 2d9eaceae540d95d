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
    let inside = |child| {
        let status = Status::read(child).ok()?;
        (status.decimal("PPid")? as i32 == parent).then_some((status.inner_id()?, child))
    };
    children.into_iter().filter_map(inside).collect()
}
