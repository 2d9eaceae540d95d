//! Checkpoints of the subtree, at home or away (docs/internals/checkpoints.md).
//!
//! | file | what |
//! |---|---|
//! | `home` | when a checkpoint is taken, and what follows from it |
//! | `failures` | when it is tried again |
//! | `here` | checkpoints of processes that are frozen here: at home, or just as they leave |
//! | `subject` | which processes at home belong into one |
//! | `writer` | the thread that writes them with their owner's rights |
//! | `pins` | the files that guests had open at a checkpoint |
//! | `journals` | the files in which their changes are kept |
//! | `closes` | pipes stay open until it is sure that the job has closed them itself |
//! | `restart`, `pipes` | the job goes on from a checkpoint in its deputies |
//! | `standby` | the process that does so if the shepherd is killed |

pub mod closes;
mod failures;
pub mod here;
mod home;
mod journals;
mod pins;
mod pipes;
pub mod relay;
mod restart;
pub mod standby;
pub(crate) mod subject;
mod terminals;
mod writer;

use crate::job::host_link::HostLink;
use crate::watcher::Watcher;
use checkpoint::deputy::SigInfo;
use checkpoint::series::journal::Secret;
use checkpoint::series::store::Checkpoint;
use checkpoint::series::{Chain, Series};
use closes::Closes;
use pins::{Marking, Pins};
use standby::Standby;
use std::collections::VecDeque;
use std::os::fd::RawFd;
use std::sync::Arc;
use wire::control::Destination;
use writer::Writer;

pub use closes::OnHost;
pub use failures::Failures;

pub type AtHome = Checkpoints;

/// A checkpoint from which the job can go on in its deputies.
pub struct Point {
    epoch: u64,
    chain: Chain,
    pins: Pins,
    /// The descriptor of the generation that begins with the checkpoint.
    journal: RawFd,
}

/// A checkpoint that the writer has not finished.
pub struct Begun {
    epoch: u64,
    /// The daemon's number, if somebody has asked for it.
    id: Option<u64>,
    destination: Destination,
    /// The host that takes it, until it is called off.
    host: Option<HostLink>,
    marking: Option<Arc<Marking>>,
    /// A move has come between, so that its failure says nothing.
    is_called_off: bool,
}

impl Begun {
    fn new(epoch: u64, id: Option<u64>, destination: Destination) -> Begun {
        Begun { epoch, id, destination, host: None, marking: None, is_called_off: false }
    }
}

/// The state of the subtree's checkpoints.
#[derive(Default)]
pub struct Checkpoints {
    pub standby: Option<Standby>,
    secret: Secret,
    watcher: Watcher,

    asked: VecDeque<(u64, Destination)>,
    begun: VecDeque<Begun>,
    writer: Option<Writer>,
    /// Follows the processes while they are at home.
    series: Option<Series>,
    /// The parts to which the next one can be added.
    growing: Option<(Destination, Chain)>,
    last: Option<Checkpoint>,
    /// Paths of the files of which the last checkpoint at home has reflinks.
    reflinked: Vec<Vec<u8>>,
    pub point: Option<Point>,
    /// Signals that were passed on to guests, each with the epoch at that time.
    signals: Vec<(u64, i32, SigInfo)>,
    failures: Failures,
    pub closes: Closes,
    /// Why the guests are lost, until the main loop starts them again.
    pub loss: Option<String>,
}
