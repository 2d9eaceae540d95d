//! Why the GPUs of processes cannot be saved or given back.

use super::placement::Misfit;
use super::protocol::DriverError;
use crate::image::stream::StreamError;
use crate::tracee::TraceeError;

/// A state of a process that the driver cannot save. It is found before anything is done to the process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Unsupported {
    #[error(
        "uses a GPU, and saving GPUs is off without MOS_SAVE_GPUS=1, as it has not been tested on a real one"
    )]
    NotEnabled,
    #[error("uses managed memory (cudaMallocManaged, __managed__), which NVIDIA's driver cannot save")]
    ManagedMemory,
    #[error("shares GPU memory with another process (CUDA IPC, NCCL), which NVIDIA's driver cannot save")]
    SharedMemory,
    #[error("has a GPU open without using CUDA, and NVIDIA's driver can save only CUDA")]
    NotCuda,
    #[error("uses a MIG instance, or a GPU that NVIDIA's management library does not list")]
    UnknownGpu,
    #[error("is stopped, and the driver in it has to run to release the GPU")]
    Stopped,
    #[error("has been locked or suspended by another program, such as cuda-checkpoint")]
    Locked,
    #[error("has lost its GPU state in an earlier failure of the driver")]
    Broken,
}

/// An error of [`super::Gpus`].
#[derive(Debug, thiserror::Error)]
pub enum GpuError {
    #[error("process {0} {1}")]
    Unsupported(i32, Unsupported),
    #[error("process {pid} needs {} MiB of main memory for its GPU memory, and {} MiB are available to it", .wanted >> 20, .room >> 20)]
    NoHostMemory { pid: i32, wanted: u64, room: u64 },
    #[error(transparent)]
    Misfit(#[from] Misfit),
    #[error("the GPU of process {0}: {1}")]
    Driver(i32, DriverError),
    /// The processes are whole, and get their GPUs back as soon as these have room.
    #[error("another program has taken its GPU meanwhile: {0}")]
    Displaced(Misfit),
    /// The process cannot use a GPU again.
    #[error("NVIDIA's driver could not give process {0} its GPU back: {1}")]
    Lost(i32, DriverError),
    #[error(transparent)]
    Tracee(#[from] TraceeError),
    #[error("its GPU memory in the image: {0}")]
    Stream(#[from] StreamError),
}

impl GpuError {
    /// What a user can do about it.
    pub fn advice(&self) -> &'static str {
        match self {
            GpuError::Unsupported(_, Unsupported::NotEnabled) => {
                "to try it, start the job with MOS_SAVE_GPUS=1 in its environment"
            }
            GpuError::Unsupported(_, Unsupported::ManagedMemory) => {
                "allocate GPU memory with cudaMalloc, or let the program save its own state"
            }
            GpuError::Unsupported(_, Unsupported::SharedMemory) => "let the program save its own state",
            GpuError::Unsupported(_, Unsupported::Stopped) => "continue it with kill -CONT, then try again",
            GpuError::Unsupported(_, Unsupported::Locked) => "resume it with that program, then try again",
            GpuError::Unsupported(_, Unsupported::Broken) | GpuError::Lost(..) => {
                "end the process, and restore its last image"
            }
            GpuError::Unsupported(..) => "try again when it has closed the GPU",
            GpuError::NoHostMemory { .. } => "free some memory or raise its limit, then try again",
            GpuError::Misfit(Misfit::NoRoom { .. }) => {
                "try again when the GPU has room; nvidia-smi shows who uses it"
            }
            GpuError::Misfit(_) => "restore it on a machine with the same driver and the same type of GPU",
            GpuError::Displaced(_) => "end that program; the process continues when its GPU has room",
            GpuError::Driver(..) | GpuError::Tracee(_) => {
                "try again; nvidia-smi shows the state of the driver"
            }
            GpuError::Stream(_) => "check the disk that holds the image",
        }
    }
}
