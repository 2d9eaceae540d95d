//! Home's state machine of one move.

use super::Order;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HomeEvent {
    Begin,
    /// The target has made a place.
    Prepared,
    /// The source has sent its memory while it ran, as far as that helps.
    Converged,
    /// The source has sent everything.
    Sent,
    /// The target has rebuilt the process; it is frozen.
    Ready,
    /// The commit is on disk.
    Recorded,
    /// The commit could not be written.
    RecordFailed,
    Running,
    /// The target cannot go on.
    TargetFailed,
    /// The source cannot send; it runs on.
    SourceFailed,
    TargetLost,
    SourceLost,
    /// A step took too long, or the user gave up.
    TimedOut,
    /// A target that was lost has surely thrown its copy away by now.
    FenceElapsed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HomeAction {
    ToTarget(Order),
    ToSource(Order),
    /// Write the commit to disk.
    Record,
    /// Cut the target off, and wait until it has surely paused its copy.
    AwaitFence,
    Finish(Outcome),
    /// Log the event: it came too late, or has no meaning in this state.
    Ignore(HomeEvent),
}

/// How a move ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The process runs at the target.
    Moved,
    /// The process runs at the source, as before.
    Failed,
    /// The node with its only copy was lost.
    Lost,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum State {
    #[default]
    Idle,
    Preparing,
    PreCopying,
    Copying {
        sent: bool,
        ready: bool,
    },
    Recording {
        source_lost: bool,
    },
    Committing {
        source_lost: bool,
    },
    Fencing {
        source_lost: bool,
    },
    Over,
}

#[derive(Debug, Clone, Default)]
pub struct Home {
    state: State,
}

impl Home {
    pub fn step(&mut self, event: HomeEvent) -> Vec<HomeAction> {
        use HomeAction::{AwaitFence, Finish, Record, ToSource, ToTarget};
        use HomeEvent as E;
        use State::{Committing, Copying, Fencing, Idle, Over, PreCopying, Preparing, Recording};
        let abort_both = || vec![ToTarget(Order::Abort), ToSource(Order::Abort), Finish(Outcome::Failed)];
        let (next, actions) = match (self.state, event) {
            (Idle, E::Begin) => (Preparing, vec![ToTarget(Order::Prepare)]),
            (Preparing, E::Prepared) => (PreCopying, vec![ToSource(Order::PreCopy)]),
            (PreCopying, E::Converged) => {
                (Copying { sent: false, ready: false }, vec![ToSource(Order::Freeze)])
            }
            (Preparing, E::TargetFailed | E::TargetLost | E::TimedOut) => {
                (Over, vec![ToTarget(Order::Abort), Finish(Outcome::Failed)])
            }
            (Preparing | PreCopying | Copying { .. }, E::SourceLost) => {
                (Over, vec![ToTarget(Order::Abort), Finish(Outcome::Lost)])
            }
            (Copying { ready: true, .. }, E::Sent) | (Copying { sent: true, .. }, E::Ready) => {
                (Recording { source_lost: false }, vec![Record])
            }
            (Copying { ready, .. }, E::Sent) => (Copying { sent: true, ready }, Vec::new()),
            (Copying { sent, .. }, E::Ready) => (Copying { sent, ready: true }, Vec::new()),
            (
                PreCopying | Copying { .. },
                E::TargetFailed | E::TargetLost | E::SourceFailed | E::TimedOut,
            ) => (Over, abort_both()),
            (Recording { source_lost }, E::Recorded) => {
                (Committing { source_lost }, vec![ToTarget(Order::Commit)])
            }
            // Nothing was promised to the target yet.
            (
                Recording { source_lost: false },
                E::RecordFailed | E::TargetLost | E::TargetFailed | E::TimedOut,
            ) => (Over, abort_both()),
            (
                Recording { source_lost: true },
                E::RecordFailed | E::TargetLost | E::TargetFailed | E::TimedOut,
            ) => (Over, vec![ToTarget(Order::Abort), Finish(Outcome::Lost)]),
            (Recording { .. }, E::SourceLost) => (Recording { source_lost: true }, Vec::new()),
            (Committing { .. }, E::Running) => (Over, vec![ToSource(Order::Forget), Finish(Outcome::Moved)]),
            (Committing { .. }, E::SourceLost) => (Committing { source_lost: true }, Vec::new()),
            // The process may run at the target or not: nobody here can know.
            (Committing { source_lost }, E::TargetLost | E::TargetFailed | E::TimedOut) => {
                (Fencing { source_lost }, vec![AwaitFence])
            }
            (Fencing { source_lost: false }, E::FenceElapsed) => {
                (Over, vec![ToSource(Order::Abort), Finish(Outcome::Failed)])
            }
            (Fencing { source_lost: true }, E::FenceElapsed) => (Over, vec![Finish(Outcome::Lost)]),
            (Fencing { .. }, E::SourceLost) => (Fencing { source_lost: true }, Vec::new()),
            (state, event) => (state, vec![HomeAction::Ignore(event)]),
        };
        self.state = next;
        actions
    }
}
