//! Decides where a job goes on that changes its home: two state machines, with no I/O and no clock in them.
//!
//! Neither home can be the arbiter, as each may be switched off. A file in a shared folder is: the old home makes the *offer* when it
//! has sent everything, and the job belongs to the side that renames it. So no message has to arrive, and nobody waits for a fence.
//!
//! The originals stand still from before the offer on, whatever becomes of their tracer. If that dies, its daemon goes on in its
//! place, from [`OldHome::Offering`] with [`OldEvent::Failed`].

/// An event at the old home, from the freeze on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OldEvent {
    /// All of the job has been sent, and it has no ties.
    Sent,
    /// The new home has said that the job runs there.
    Runs,
    /// A step has failed, the new home has refused or is silent, or the change was called off.
    Failed,
    /// The result of [`OldAction::TakeBack`]: whether the new home had taken the offer.
    Renamed { is_taken: bool },
}

/// An action of the old home. After the last of a list, an event follows unless the change is over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OldAction {
    /// Have the originals stand still even without their tracer, so that they cannot go on beside their copy.
    Hold,
    /// Make the offer, and tell the new home.
    Offer,
    /// Rename the offer, or see to it that none can be made.
    TakeBack,
    Thaw,
    Discard,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum OldHome {
    #[default]
    Sending,
    Offering,
    TakingBack,
    Over,
}

impl OldHome {
    pub fn step(&mut self, event: OldEvent) -> &'static [OldAction] {
        use OldAction::{Discard, Hold, Offer, TakeBack, Thaw};
        use OldHome::{Offering, Over, Sending, TakingBack};
        let (next, actions): (_, &[_]) = match (*self, event) {
            (Sending, OldEvent::Sent) => (Offering, &[Hold, Offer]),
            (Offering, OldEvent::Failed) => (TakingBack, &[TakeBack]),
            (Sending, OldEvent::Failed) | (TakingBack, OldEvent::Renamed { is_taken: false }) => {
                (Over, &[Thaw])
            }
            (Offering, OldEvent::Runs) | (TakingBack, OldEvent::Renamed { is_taken: true }) => {
                (Over, &[Discard])
            }
            (state, _) => (state, &[]),
        };
        *self = next;
        actions
    }
}

/// An event at the new home, when the job has been rebuilt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NewEvent {
    /// The old home has told of its offer, or is lost.
    Heard,
    /// The change was called off here.
    CalledOff,
    /// The result of [`NewAction::Take`]: whether the offer is this side's.
    Renamed { is_taken: bool },
}

/// An action of the new home.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NewAction {
    /// Rename the offer.
    Take,
    Release,
    TellRuns,
    Discard,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum NewHome {
    #[default]
    Ready,
    Taking,
    Over,
}

impl NewHome {
    pub fn step(&mut self, event: NewEvent) -> &'static [NewAction] {
        use NewAction::{Discard, Release, Take, TellRuns};
        use NewHome::{Over, Ready, Taking};
        let (next, actions): (_, &[_]) = match (*self, event) {
            (Ready, NewEvent::Heard) => (Taking, &[Take]),
            (Taking, NewEvent::Renamed { is_taken: true }) => (Over, &[Release, TellRuns]),
            (Ready, NewEvent::CalledOff) | (Taking, NewEvent::Renamed { is_taken: false }) => {
                (Over, &[Discard])
            }
            (state, _) => (state, &[]),
        };
        *self = next;
        actions
    }
}
