//! The state machine of the side where the process is to run.

use super::Order;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TargetEvent {
    Order(Order),
    /// The place is ready.
    PlaceMade,
    /// The image is there, and the process is rebuilt.
    Built,
    /// The place or the process could not be made.
    BuildFailed,
    /// Home is silent, or the link is gone.
    LinkLost,
    /// Home has not come back in time.
    FenceElapsed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TargetAction {
    /// Make a place; then [`TargetEvent::PlaceMade`] or [`TargetEvent::BuildFailed`].
    MakePlace,
    /// Tell home that the image may come.
    TellPrepared,
    /// Tell home that the process is ready.
    TellReady,
    Release,
    TellRunning,
    TellFailed,
    /// Stop the process where it is.
    Suspend,
    Discard,
    /// Log the event: it has no meaning in this state.
    Ignore(TargetEvent),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum State {
    #[default]
    Idle,
    Preparing,
    Receiving,
    Ready,
    Running,
    Suspended,
    Gone,
}

#[derive(Debug, Clone, Default)]
pub struct Target {
    state: State,
}

impl Target {
    pub fn step(&mut self, event: TargetEvent) -> Vec<TargetAction> {
        use State::{Gone, Idle, Preparing, Ready, Receiving, Running, Suspended};
        use TargetAction::{
            Discard, MakePlace, Release, Suspend, TellFailed, TellPrepared, TellReady, TellRunning,
        };
        use TargetEvent as E;
        let (next, actions) = match (self.state, event) {
            (Idle, E::Order(Order::Prepare)) => (Preparing, vec![MakePlace]),
            (Preparing, E::PlaceMade) => (Receiving, vec![TellPrepared]),
            (Receiving, E::Built) => (Ready, vec![TellReady]),
            (Preparing | Receiving, E::BuildFailed) => (Gone, vec![TellFailed, Discard]),
            (Ready, E::Order(Order::Commit)) => (Running, vec![Release, TellRunning]),
            // Before the commit, the copy here is not the process.
            (Idle | Preparing | Receiving | Ready, E::Order(Order::Abort) | E::LinkLost) => {
                (Gone, vec![Discard])
            }
            (Running, E::LinkLost) => (Suspended, vec![Suspend]),
            (Suspended, E::FenceElapsed) => (Gone, vec![Discard]),
            (state, event) => (state, vec![TargetAction::Ignore(event)]),
        };
        self.state = next;
        actions
    }
}
