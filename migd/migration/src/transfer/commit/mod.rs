//! Decides where the process runs: one move as three state machines, with no I/O and no clock in them.
//!
//! Home is the arbiter. A shell feeds each machine with events, and carries out the actions that it returns.
//! Time-outs and lost links are events like others. The simulation in this module's tests drives the same
//! machines with delays, cuts and crashes at every step.
//!
//! ```mermaid
//! stateDiagram-v2
//!   state Home {
//!     [*] --> Preparing: begin / prepare the target
//!     Preparing --> PreCopying: prepared / the source sends while it runs
//!     PreCopying --> Copying: converged / freeze the source
//!     Copying --> Recording: sent and ready / record
//!     Recording --> Committing: recorded / commit to the target
//!     Committing --> [*]: running / forget to the source
//!     Committing --> Fencing: target lost
//!     Fencing --> [*]: fence elapsed / abort to the source
//!     Preparing --> [*]: failure / abort
//!     PreCopying --> [*]: failure / abort to both
//!     Copying --> [*]: failure / abort to both
//!     Recording --> [*]: failure / abort to both
//!   }
//! ```
//!
//! **One runner.** The target runs only after the commit. The source is told to forget only after the target
//! has said that it runs. A target that loses home before the commit throws its copy away. A target that
//! hears nothing after the commit pauses its guest ([`fencing`]), and only a message from home ends the pause. Home closes
//! the link, and waits until the pause has surely begun, before it lets a frozen source run on.
//!
//! The machines rely on three promises of their caller: a host hears `LinkLost` after a silence shorter than
//! home's limit; home's `FenceElapsed` comes after its own `TargetLost` and later than the host's
//! `FenceElapsed` by more than the clocks can drift; nothing from a link is delivered after it was told lost.

pub mod fencing;
mod home;
pub mod offer;
#[cfg(test)]
mod sim;
mod source;
mod target;

pub use home::{Home, HomeAction, HomeEvent, Outcome};
pub use source::{Source, SourceAction, SourceEvent};
pub use target::{Target, TargetAction, TargetEvent};

/// An order of home to a party.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Order {
    /// Target: make a place.
    Prepare,
    /// Source: send memory while the process runs, round by round, until that does not help any more.
    PreCopy,
    /// Source: freeze the process, and send it.
    Freeze,
    /// Target: let the process run.
    Commit,
    /// Source: the process runs elsewhere; throw the copy away.
    Forget,
    /// Either: the move is off.
    Abort,
}
