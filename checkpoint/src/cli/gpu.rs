//! `migckpt gpu`: takes the GPUs from processes that go on running, and gives them back.

use super::handover::beside_job;
use super::interrupt::Interrupt;
use super::{FAILED, Failure, NOT_MIGRATABLE, bytes, line, worker};
use crate::gpu::{GpuError, Gpus, Whereabouts};
use crate::inspect::tree;
use std::process::ExitCode;

#[derive(Debug, clap::Subcommand)]
pub enum GpuVerb {
    /// Copy their GPU memory into main memory, and release their GPUs. Their CUDA calls wait until `migckpt gpu resume`
    Suspend {
        /// The process
        #[arg(value_name = "PID", value_parser = clap::value_parser!(i32).range(1..))]
        pid: i32,
    },
    /// Give them their GPUs back. This changes nothing unless the GPUs have room
    Resume {
        /// The process
        #[arg(value_name = "PID", value_parser = clap::value_parser!(i32).range(1..))]
        pid: i32,
        /// If their GPUs have no room, take others of the same type. The processes must be allowed to open all GPUs that this command may
        #[arg(long)]
        any_gpu: bool,
    },
}

pub fn run(verb: &GpuVerb) -> Result<ExitCode, Failure> {
    let (GpuVerb::Suspend { pid } | GpuVerb::Resume { pid, .. }) = *verb;
    if !tree::lives(pid) {
        let what = format!("cannot look at process {pid}");
        return Err(Failure::new(
            FAILED,
            what,
            "there is no such process",
            "ps lists the processes there are",
        ));
    }
    let work = |inner: i32| {
        let _held = Interrupt::hold()
            .map_err(|errno| Failure::new(FAILED, "cannot hold signals back", errno, "try again"))?;
        match verb {
            GpuVerb::Suspend { .. } => {
                suspend(inner).map_err(|error| failure(format!("process {pid} was not suspended"), &error))
            }
            GpuVerb::Resume { any_gpu, .. } => {
                let whereabouts = if *any_gpu { Whereabouts::Anywhere } else { Whereabouts::InPlace };
                resume(inner, whereabouts)
                    .map_err(|error| failure(format!("process {pid} was not resumed"), &error))
            }
        }
    };
    beside_job(pid, |inner| {
        worker::run(inner, || {
            line(&format!("process {pid} {}", work(inner)?));
            Ok(ExitCode::SUCCESS)
        })
    })
}

fn suspend(pid: i32) -> Result<String, GpuError> {
    let mut gpus = Gpus::find(&tree::descendants(pid))?;
    if gpus.is_empty() {
        return Ok("uses no GPU".into());
    }
    gpus.reserve()?;
    let frozen = gpus.freeze(pid)?;
    gpus.keep_suspended()?;
    frozen.thaw()?;
    Ok(format!("has released {} of GPU memory", bytes(gpus.bytes())))
}

fn resume(pid: i32, whereabouts: Whereabouts) -> Result<String, GpuError> {
    let mut gpus = Gpus::find(&tree::descendants(pid))?;
    Ok(match gpus.wake(whereabouts)? {
        true => format!("has its {} of GPU memory back", bytes(gpus.bytes())),
        false => "is not suspended".into(),
    })
}

pub(super) fn failure(what: String, error: &GpuError) -> Failure {
    let is_refusal =
        matches!(error, GpuError::Unsupported(..) | GpuError::NoHostMemory { .. } | GpuError::Misfit(_));
    Failure::new(if is_refusal { NOT_MIGRATABLE } else { FAILED }, what, error, error.advice())
}
