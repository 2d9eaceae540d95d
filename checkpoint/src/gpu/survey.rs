//! Finds the processes of a tree that use CUDA, and refuses those that the driver could not save.

use super::driver::{Driver, Scope};
use super::handles::Handles;
use super::placement::Machine;
use super::process::CudaProcess;
use super::protocol::Request;
use super::staging::Staging;
use super::{GpuError, Gpus, RETRY, Unsupported};
use linux::gpus::ProcessUse;
use linux::gpus::cuda::ProcessState;
use linux::proc::status::Status;
use std::time::{Duration, Instant};

/// How long a process may have the device files open without using CUDA. That is so while it initializes CUDA.
const START_LIMIT: Duration = Duration::from_secs(3);

impl Gpus {
    /// Finds the processes among these that use CUDA, and fails if the driver could not save one of them. Nothing is stopped.
    pub fn find(pids: &[i32]) -> Result<Gpus, GpuError> {
        let begun = Instant::now();
        loop {
            match Gpus::find_once(pids) {
                Err(GpuError::Unsupported(_, Unsupported::NotCuda)) if begun.elapsed() < START_LIMIT => {
                    std::thread::sleep(RETRY)
                }
                found => return found,
            }
        }
    }

    /// Fails if the driver could not save one of these processes.
    pub fn check(pids: &[i32]) -> Result<(), GpuError> {
        Gpus::find(pids).map(drop)
    }

    fn find_once(pids: &[i32]) -> Result<Gpus, GpuError> {
        let is_concerned =
            |handles: &Handles| !handles.is_empty() || Staging::read_header(handles.pid).is_some();
        let holders = Vec::from_iter(pids.iter().filter_map(|&pid| Handles::of(pid)).filter(is_concerned));
        let Some(first) = holders.first() else { return Ok(Gpus::default()) };
        if !pids.iter().any(|&pid| has_opted_in(pid)) {
            return Err(GpuError::Unsupported(first.pid, Unsupported::NotEnabled));
        }
        if let Some(stopped) =
            holders.iter().find(|it| Status::read(it.pid).is_ok_and(|status| status.state() == 'T'))
        {
            return Err(GpuError::Unsupported(stopped.pid, Unsupported::Stopped));
        }
        let mut driver =
            Driver::start(first.pid, Scope::All).map_err(|error| GpuError::Driver(first.pid, error))?;
        let (mut processes, mut own) = (Vec::new(), Vec::new());
        // Parents come first.
        for holder in &holders {
            if !own.iter().any(|parent| holder.are_inherited_from(parent)) {
                let found = CudaProcess::find(&mut driver, holder.pid)?;
                processes.push(found.ok_or(GpuError::Unsupported(holder.pid, Unsupported::NotCuda))?);
                own.extend(Handles::of(holder.pid));
            }
        }
        let mut gpus = Gpus { driver: Some(driver), processes };
        gpus.measure().map(|()| gpus)
    }

    /// Notes the GPUs and the GPU memory of the processes that have any.
    pub(super) fn measure(&mut self) -> Result<(), GpuError> {
        let (machine, uses): (Machine, Vec<ProcessUse>) =
            (self.ask(&Request::Machine)?, self.ask(&Request::Uses)?);
        let mut with_gpus =
            self.processes.iter_mut().filter(|process| process.state != ProcessState::Checkpointed);
        with_gpus.try_for_each(|process| process.measure(&machine, &uses))
    }
}

/// Whether a process was started with the variable that allows its GPUs to be saved.
fn has_opted_in(pid: i32) -> bool {
    let variables = linux::proc::read(pid, "environ").unwrap_or_default();
    variables.split(|byte| *byte == 0).any(|variable| variable == b"MOS_SAVE_GPUS=1")
}
