//! States and reasons in our own words.

use crate::{clock, server};
use command_line::signal;
use queue_api::{Entry, Exit, Reason, State};

/// Each state with its name, which is that of JSON too.
pub const STATES: [(State, &str); 9] = [
    (State::Pending, "pending"),
    (State::Running, "running"),
    (State::Parked, "parked"),
    (State::Completed, "completed"),
    (State::Failed, "failed"),
    (State::Cancelled, "cancelled"),
    (State::Timeout, "timeout"),
    (State::OutOfMemory, "out_of_memory"),
    (State::NodeFail, "node_fail"),
];

/// The name of a state.
pub fn state(state: State) -> &'static str {
    STATES.iter().find(|(own, _)| *own == state).map_or("", |(_, name)| name)
}

/// Why a task waits: for a table, and as a clause.
pub fn reason(reason: Reason) -> (&'static str, &'static str) {
    match reason {
        Reason::Resources => {
            ("room", "it is next, and its CPUs, memory or counted resources are not free yet")
        }
        Reason::Priority => ("its turn", "other jobs come first"),
        Reason::Dependency => ("other jobs", "the jobs on which it depends have not got far enough"),
        Reason::DependencyNever => {
            ("ever", "the jobs on which it depends have ended otherwise than it needs")
        }
        Reason::Held => ("release", "its owner holds it"),
        Reason::HeldByRoot => ("root's release", "root holds it"),
        Reason::BeginTime => ("its time", "its time to begin has not come"),
        Reason::ArrayLimit => ("its array", "as many tasks of its array run as may"),
        Reason::Limit => ("a limit", "its user or group has reached a limit of its queue"),
        Reason::TooLarge => (
            "larger nodes",
            "its nodes could not take it even if they were idle; `mosq update` asks for less",
        ),
        Reason::NodesDown => (
            "nodes",
            "the nodes that could take it are down or drained, have closed themselves, or have GPUs out of service",
        ),
        Reason::MayHaveRun => {
            ("a check", "the queue's database has lost changes, so it may have run already")
        }
        Reason::Damaged => ("repair", "its record in the queue's database is damaged"),
        Reason::Error => {
            ("release", "it has ended with the status 100, which keeps a job of Grid Engine in the queue")
        }
        Reason::Recovery => ("recovery", "the queue has restarted, and a node has not yet told what it runs"),
    }
}

/// `status 3` or `signal KILL`.
pub fn exit(exit: Exit) -> String {
    match exit {
        Exit::Code(code) => format!("status {code}"),
        Exit::Signal(number) => format!("signal {}", signal::name(number.into())),
    }
}

/// What a task does or what has become of it, as the rest of a sentence that begins with its name.
pub fn course(entry: &Entry) -> String {
    let because = entry.reason.map_or(String::new(), |why| format!(": {}", reason(why).1));
    let text = match entry.state {
        State::Pending => format!("waits{because}"),
        State::Running => {
            format!("runs on {}, for {} now", server::nodes_of(entry), clock::span(entry.elapsed_ms / 1000))
        }
        State::Parked => format!("is parked on disk, and goes on when there is room{because}"),
        State::Completed => "has completed".into(),
        State::Failed => {
            entry.exit.map_or("has failed".into(), |how| format!("has failed with {}", exit(how)))
        }
        State::Cancelled => "was cancelled".into(),
        State::Timeout if entry.is_saved => "was saved at its time limit".into(),
        State::Timeout => "has reached its time limit".into(),
        State::OutOfMemory => "has needed more memory than it could get".into(),
        State::NodeFail => "was lost with its node".into(),
    };
    entry.note.iter().fold(text, |text, note| format!("{text} ({note})"))
}
