//! Starts ranks on a node of a task that runs, and carries their input and output. They are killed when their command ends.
//!
//! A connection begins with a [`StepCall`]. Then the command sends [`FromCommand`], and the launcher [`FromLauncher`].

mod conversation;

pub use conversation::{Conversation, Numbered};

use crate::{Exit, Text};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// How long a command in the foreground and its launcher wait for each other after their connection has broken.
pub const RECONNECT_LIMIT: Duration = Duration::from_mins(1);
/// The most messages that the launcher sends before the command has confirmed the first of them.
pub const WINDOW: usize = 64;

/// The first frame of each connection.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct StepCall {
    /// A random number, by which the launcher recognizes the step on a later connection.
    pub token: u128,
    /// What to start if the token is new. It is left out once the launcher has answered, so that no step starts twice.
    pub step: Option<Step>,
}

/// A further frame to the launcher.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum FromCommand {
    /// From the command.
    Frame(Numbered<ToRanks>),
    /// From the command's daemon: the command has hung up.
    Ended,
}

/// A frame to the command. `None`: the launcher does not know the step.
pub type FromLauncher = Option<Numbered<FromRanks>>;

/// The ranks of one step that one launcher starts.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Step {
    /// The task's own number ([`crate::Placement::number`]).
    pub number: u64,
    /// The node on which the ranks run. If that is not the launcher's, they go there as guests.
    pub node: String,
    /// The program and its arguments.
    pub command: Vec<Text>,
    /// The working directory.
    pub folder: Text,
    /// Each as `NAME=VALUE`. The launcher sets `TMPDIR` and the variables of counted resources.
    pub environment: Vec<Text>,
    /// See umask(2).
    pub umask: u32,
    /// For each rank, its number and its further variables.
    pub ranks: Vec<(u32, Vec<Text>)>,
    /// The GPUs of ranks, as places among those of the share. A rank that is not named here gets all.
    pub gpus: BTreeMap<u32, Vec<u32>>,
    /// The ranks get terminals of so many rows and columns, instead of pipes.
    pub terminal: Option<(u16, u16)>,
}

/// From the command to the launcher.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum ToRanks {
    /// Bytes for the standard input of a rank. The next ones may be sent after [`FromRanks::Taken`].
    Input(u32, Text),
    /// The end of that input.
    InputEnds(u32),
    /// A signal for the process groups of all ranks.
    Signal(i32),
    /// The new size of the terminal.
    Resize(u16, u16),
}

/// From the launcher to the command.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum FromRanks {
    /// No rank was started, for this reason.
    Refused(String),
    /// The last input of this rank has been written, or was dropped as the rank takes none.
    Taken(u32),
    /// Bytes from the standard output of a rank, or from its terminal.
    Output(u32, Text),
    /// Bytes from its standard error.
    Errors(u32, Text),
    /// A rank has ended, and its output has been sent. The command hangs up after the last one.
    Ended(u32, Exit),
}
