//! Takes NVIDIA's GPUs from processes that use CUDA, and gives them back (docs/internals/gpus.md).
//!
//! The driver copies a process' GPU memory into the process' own memory and closes its device files. The process is then an ordinary
//! one, which the rest of the engine saves and rebuilds.
//!
//! | file | what |
//! |---|---|
//! | `survey` | finds the processes, and refuses what the driver cannot save |
//! | `resume` | gives them GPUs again |
//! | `process` | the driver's calls on one process |
//! | `handles` | what a process has of the device files, and what that reveals |
//! | `staging` | the memory into which the driver copies |
//! | `digests` | the parts of it that have changed |
//! | `trailer` | its contents behind an image |
//! | `placement` | the GPUs on which processes resume |
//! | `helper`, `driver`, `protocol` | the process that calls the driver's libraries |

mod digests;
mod driver;
mod error;
mod handles;
pub mod helper;
mod placement;
mod process;
mod protocol;
mod resume;
mod staging;
mod survey;
pub mod trailer;

pub use digests::Digests;
pub use error::{GpuError, Unsupported};
pub use placement::Misfit;
pub use resume::Whereabouts;

use crate::dump::tree::FrozenTree;
use crate::image::ProcessImage;
use crate::tracee::TraceeError;
use driver::Driver;
use handles::Handles;
use linux::gpus::cuda::ProcessState;
use process::CudaProcess;
use protocol::Request;
use staging::Staging;
use std::time::Duration;

/// The time between two looks at something that is expected to change soon.
const RETRY: Duration = Duration::from_millis(100);

/// The processes of a tree that use CUDA. Without any, all methods do only what the engine does for other processes.
///
/// When this is dropped, the processes get their GPUs back and lose their staging areas. They must not be frozen then.
#[derive(Default)]
pub struct Gpus {
    /// Present if there are processes.
    driver: Option<Driver>,
    processes: Vec<CudaProcess>,
}

/// The staging area of a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Area {
    pub pid: i32,
    /// The start and the end of its mapping.
    pub mapping: (u64, u64),
    /// The bytes that the driver has put there at the last checkpoint.
    pub staged_bytes: u64,
}

impl Gpus {
    pub fn is_empty(&self) -> bool {
        self.processes.is_empty()
    }

    /// The memory that the processes have on GPUs, bytes.
    pub fn bytes(&self) -> u64 {
        self.processes.iter().map(|process| process.image.bytes()).sum()
    }

    /// The staging areas, once they are reserved.
    pub fn areas(&self) -> Vec<Area> {
        let area = |process: &CudaProcess| {
            let mapping = Staging::mapping(process.staging.as_ref()?.bytes());
            Some(Area { pid: process.pid, mapping, staged_bytes: process.image.staged_bytes })
        };
        self.processes.iter().filter_map(area).collect()
    }

    /// Sets main memory aside for the GPU memory of each process, while it runs. This comes before each [`Gpus::freeze`].
    pub fn reserve(&mut self) -> Result<(), GpuError> {
        for at in self.in_state(ProcessState::Running) {
            if self.processes[at].staging.is_none() {
                self.processes[at].check_host_memory()?;
                self.processes[at].add_staging()?;
                self.guard()?;
            }
            self.processes[at].staging.as_mut().map(Staging::clear).transpose()?;
        }
        Ok(())
    }

    /// Freezes a process and its descendants, and takes their GPUs. After an error, they run on.
    pub fn freeze(&mut self, root: i32) -> Result<FrozenTree, GpuError> {
        let frozen = self.lock().and_then(|()| Ok(FrozenTree::freeze(root)?));
        let mut frozen = frozen.inspect_err(|_| self.unlock())?;
        match self.checkpoint(&mut frozen) {
            Ok(()) => Ok(frozen),
            Err(error) => self.thaw(frozen).and(Err(error)),
        }
    }

    /// Adds the records of the GPUs to the images of the frozen processes with these PIDs.
    pub fn describe(&self, pids: &[i32], images: &mut [ProcessImage]) {
        for (pid, image) in pids.iter().zip(images) {
            let process = self.processes.iter().find(|process| process.pid == *pid);
            image.supplement.gpu = process.map(|process| process.image.clone().into());
        }
    }

    /// Gives the GPUs back, and lets the processes run.
    pub fn thaw(&mut self, mut frozen: FrozenTree) -> Result<(), GpuError> {
        let given = self.give_back(&mut frozen);
        given.and(frozen.thaw().map_err(GpuError::from))
    }

    /// Forgets processes that are about to be ended.
    pub fn abandon(&mut self) {
        self.processes.clear();
        // A helper that has ended guards nothing either.
        let _ = self.guard();
    }

    /// Leaves the processes without their GPUs, which [`Gpus::freeze`] has taken, until [`Gpus::wake`].
    pub fn keep_suspended(&mut self) -> Result<(), GpuError> {
        self.processes.iter_mut().for_each(|process| process.stays_suspended = true);
        self.guard()
    }

    /// The places in `processes` of those in a state.
    fn in_state(&self, state: ProcessState) -> Vec<usize> {
        (0..self.processes.len()).filter(|at| self.processes[*at].state == state).collect()
    }

    fn ask<T: serde::de::DeserializeOwned + Default>(&mut self, request: &Request) -> Result<T, GpuError> {
        let pid = self.processes.first().map_or(0, |process| process.pid);
        self.driver
            .as_mut()
            .map_or(Ok(T::default()), |driver| driver.ask(request))
            .map_err(|error| GpuError::Driver(pid, error))
    }

    /// Tells the helper which processes it has to resume if this program dies.
    fn guard(&mut self) -> Result<(), GpuError> {
        let guarded =
            self.processes.iter().filter(|process| !process.stays_suspended && process.staging.is_some());
        self.ask(&Request::Guard(guarded.map(CudaProcess::guarded).collect()))
    }

    /// Locks the processes, and examines them again: from here on, they allocate nothing.
    fn lock(&mut self) -> Result<(), GpuError> {
        let running = self.in_state(ProcessState::Running);
        let Some(driver) = self.driver.as_mut().filter(|_| !running.is_empty()) else { return Ok(()) };
        running.iter().try_for_each(|at| self.processes[*at].lock(driver))?;
        self.measure()?;
        // The driver maps memory of its own for a process that has outgrown its staging area.
        let mut outgrown =
            self.processes.iter().filter(|process| process.image.bytes() > process.image.staging_bytes);
        outgrown.try_for_each(CudaProcess::check_host_memory)?;
        self.guard()
    }

    fn unlock(&mut self) {
        let Some(driver) = &mut self.driver else { return };
        // The helper tries again at its end.
        self.processes.iter_mut().for_each(|process| _ = process.unlock(driver));
    }

    fn checkpoint(&mut self, frozen: &mut FrozenTree) -> Result<(), GpuError> {
        let locked = self.in_state(ProcessState::Locked);
        let Some(driver) = &mut self.driver else { return Ok(()) };
        let parents = Vec::from_iter(locked.iter().filter_map(|at| Handles::of(self.processes[*at].pid)));
        for tracee in
            frozen.tracees_mut().filter(|tracee| parents.iter().all(|parent| parent.pid != tracee.process()))
        {
            let is_inherited =
                |handles: &Handles| parents.iter().any(|parent| handles.are_inherited_from(parent));
            Handles::of(tracee.pid())
                .filter(is_inherited)
                .map(|handles| handles.discard(tracee))
                .transpose()?;
        }
        for process in self.processes.iter_mut().filter(|process| process.state == ProcessState::Locked) {
            let tracee = frozen.tracees_mut().find(|tracee| tracee.process() == process.pid);
            process.checkpoint(driver, tracee.ok_or(TraceeError::Died { tid: process.pid })?)?;
        }
        Ok(())
    }
}

impl Drop for Gpus {
    fn drop(&mut self) {
        let running = self.processes.extract_if(.., |process| process.state == ProcessState::Running);
        // The next command removes an area that stays.
        running.filter_map(|process| process.staging).for_each(|staging| _ = staging.remove());
        // The helper resumes the others.
        let _ = self.guard();
    }
}
