//! The order of the batch queue: a pure function from what waits and runs to what starts, moves or is parked.

mod view;

pub use view::*;

/// Decides what happens now.
pub fn decide(view: &View<'_>) -> Plan {
    let _ = view;
    Plan::default()
}

/// Decides how the task with this place in [`View::running`] gets `more` bytes on `node`.
pub fn grow(view: &View<'_>, task: usize, node: usize, more: u64) -> Growth {
    let _ = (view, task, node, more);
    Growth::Never
}

/// Places one task on nodes with this much room each. `None`: it does not fit.
pub fn place(shape: &Shape, nodes: &[Node], room: &[Amount], allowed: &[bool]) -> Option<Vec<Share>> {
    let _ = (shape, nodes, room, allowed);
    None
}
