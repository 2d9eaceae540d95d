//! The state machine of the side where the process runs when a move begins.

use super::Order;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SourceEvent {
    Order(Order),
    /// More rounds do not help.
    Converged,
    /// The process is frozen, and everything is sent.
    Sent,
    /// The process could not be frozen or sent.
    SendFailed,
    /// Home is silent, or the link is gone.
    LinkLost,
    /// Home has not come back in time.
    FenceElapsed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SourceAction {
    /// Send the memory while the process runs; then [`SourceEvent::Converged`] or [`SourceEvent::SendFailed`].
    PreCopy,
    /// Tell home that the process may be frozen.
    TellConverged,
    /// Freeze the process and send its image; then [`SourceEvent::Sent`] or [`SourceEvent::SendFailed`].
    FreezeAndSend,
    Thaw,
    /// Tell home that everything is sent.
    TellSent,
    TellFailed,
    /// Stop the process where it is.
    Suspend,
    Discard,
    /// Log the event: it has no meaning in this state.
    Ignore(SourceEvent),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum State {
    #[default]
    Running,
    /// The process runs, and its memory is sent.
    PreCopying,
    Sending,
    /// The process is frozen until home has decided.
    Waiting,
    /// The process ran when home was lost.
    Suspended,
    /// The process was frozen when home was lost: it may run elsewhere.
    InDoubt,
    Gone,
}

#[derive(Debug, Clone, Default)]
pub struct Source {
    state: State,
}

impl Source {
    pub fn step(&mut self, event: SourceEvent) -> Vec<SourceAction> {
        use SourceAction::{
            Discard, FreezeAndSend, PreCopy, Suspend, TellConverged, TellFailed, TellSent, Thaw,
        };
        use SourceEvent as E;
        use State::{Gone, InDoubt, PreCopying, Running, Sending, Suspended, Waiting};
        let (next, actions) = match (self.state, event) {
            (Running, E::Order(Order::PreCopy)) => (PreCopying, vec![PreCopy]),
            (PreCopying, E::Converged) => (PreCopying, vec![TellConverged]),
            (PreCopying, E::Order(Order::Freeze)) => (Sending, vec![FreezeAndSend]),
            (PreCopying, E::SendFailed) => (Running, vec![Thaw, TellFailed]),
            (PreCopying, E::Order(Order::Abort)) => (Running, vec![Thaw]),
            (Sending, E::Sent) => (Waiting, vec![TellSent]),
            (Sending, E::SendFailed) => (Running, vec![Thaw, TellFailed]),
            (Sending | Waiting, E::Order(Order::Abort)) => (Running, vec![Thaw]),
            (Waiting, E::Order(Order::Forget)) => (Gone, vec![Discard]),
            (Running | PreCopying, E::LinkLost) => (Suspended, vec![Suspend]),
            (Sending | Waiting, E::LinkLost) => (InDoubt, Vec::new()),
            (Suspended | InDoubt, E::FenceElapsed) => (Gone, vec![Discard]),
            (state, event) => (state, vec![SourceAction::Ignore(event)]),
        };
        self.state = next;
        actions
    }
}
