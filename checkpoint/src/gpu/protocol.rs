//! The messages between the engine and its [helper](super::helper): one line of JSON each.

use super::placement::Placement;
use crate::image::gpu::GpuImage;
use linux::gpus::cuda;
use serde::{Deserialize, Serialize};
use std::io::{self, Write};

/// A request. The answer is a `Result` with the value that is named here, or with `()`.
#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    /// Returns a [`Machine`](super::placement::Machine).
    Machine,
    /// Returns a list of [`ProcessUse`](linux::gpus::ProcessUse).
    Uses,
    /// Waits until no other helper works on the process. Returns the TID of its restore thread, or `None` if it does not use CUDA.
    Claim(i32),
    /// Returns a [`cuda::ProcessState`].
    State(i32),
    /// Sets the processes that the helper resumes if the engine dies.
    Guard(Vec<Guarded>),
    Lock(i32),
    Checkpoint(i32),
    Restore(i32, Placement),
    Unlock(i32),
}

/// A process that must not stay without its GPUs.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Guarded {
    pub pid: i32,
    pub thread: i32,
    pub image: GpuImage,
}

/// Why a request has failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum DriverError {
    #[error(transparent)]
    Cuda(#[from] cuda::Error),
    /// NVML has failed, with this message.
    #[error("{0}")]
    Management(String),
    #[error("another command is saving or resuming it")]
    Claimed,
    #[error("NVIDIA's driver does not answer")]
    Silent,
    /// The helper could not be started or reached, with this message.
    #[error("the process that calls NVIDIA's driver has failed: {0}")]
    Helper(String),
}

impl From<io::Error> for DriverError {
    fn from(error: io::Error) -> DriverError {
        DriverError::Helper(error.to_string())
    }
}

/// Writes one message.
pub fn send(mut out: impl Write, message: &impl Serialize) -> io::Result<()> {
    out.write_all(&[serde_json::to_vec(message)?, vec![b'\n']].concat())
}
