//! Takes NVIDIA's GPUs from processes that use CUDA, and gives them back (docs/internals/gpus.md).
//!
//! The driver copies a process' GPU memory into the process' own memory and closes its device files. The process is then an ordinary
//! one, which the rest of the engine saves and rebuilds.
//!
//! | file | what |
//! |---|---|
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
mod staging;
pub mod trailer;

pub use digests::Digests;
pub use error::{GpuError, Unsupported};
pub use placement::Misfit;

use crate::dump::tree::FrozenTree;
use crate::image::ProcessImage;
use crate::image::stream::StreamReader;
use crate::tracee::{Tracee, TraceeError};
use driver::{Driver, Scope};
use handles::Handles;
use linux::gpus::ProcessUse;
use linux::gpus::cuda::ProcessState;
use linux::proc::status::Status;
use placement::{Machine, Placement};
use process::CudaProcess;
use protocol::Request;
use staging::Staging;
use std::io::Read;
use std::time::{Duration, Instant};

/// How long processes wait for their GPUs to have room. The driver frees the memory of a process that has ended a moment later.
const ROOM_LIMIT: Duration = Duration::from_secs(3);
/// How long a process may have the device files open without using CUDA. That is so while it initializes CUDA.
const START_LIMIT: Duration = Duration::from_secs(3);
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

    /// Gives frozen processes the GPUs back that they had. Their staging areas keep their contents.
    pub fn give_back(&mut self, frozen: &mut FrozenTree) -> Result<(), GpuError> {
        self.resume(frozen.tracees_mut(), placement::in_place).map_err(|error| match error {
            GpuError::Misfit(misfit) => {
                self.driver.iter_mut().for_each(Driver::leave_running);
                GpuError::Displaced(misfit)
            }
            other => other,
        })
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

    /// Gives GPUs to the processes that an earlier command has left suspended. Returns whether there were any.
    pub fn wake(&mut self, whereabouts: Whereabouts) -> Result<bool, GpuError> {
        let suspended = self.in_state(ProcessState::Checkpointed);
        let freeze = |at: &usize| Tracee::freeze(self.processes[*at].pid);
        let mut tracees = suspended.iter().map(freeze).collect::<Result<Vec<_>, _>>()?;
        self.resume_all(&mut tracees, whereabouts)?;
        tracees.into_iter().try_for_each(Tracee::thaw)?;
        Ok(!suspended.is_empty())
    }

    /// Fails unless this program's control groups and machine have room for the GPU memory in these images.
    pub fn check_host_memory(images: &[ProcessImage]) -> Result<(), GpuError> {
        let records = images.iter().filter_map(|image| image.supplement.gpu.as_ref());
        match records.map(|record| record.staged_bytes).fold(0, u64::saturating_add) {
            0 => Ok(()),
            wanted => process::check_room(images[0].pid, std::process::id() as i32, wanted),
        }
    }

    /// Gives GPUs to processes that have been rebuilt from these images, and have not run yet. `stream` has been read to its end.
    /// A trial only checks that the GPUs are there.
    pub fn restore(
        images: &[ProcessImage],
        tracees: &mut [Tracee],
        stream: &mut StreamReader<impl Read>,
        is_trial: bool,
    ) -> Result<Gpus, GpuError> {
        let records = tracees
            .iter()
            .zip(images)
            .filter_map(|(tracee, image)| Some((tracee.process(), image.supplement.gpu.clone()?)));
        let records = Vec::from_iter(records);
        let Some(&(first, _)) = records.first() else { return Ok(Gpus::default()) };
        // The helper starts while the contents are read.
        let mut driver =
            Driver::start(first, Scope::Visible).map_err(|error| GpuError::Driver(first, error))?;
        for (pid, record) in &records {
            let staging = Staging::existing(*pid, *pid, record.staging_bytes, 0);
            trailer::read(record, stream, |addr, bytes| Ok::<(), GpuError>(staging.write(addr, bytes)?))?;
        }
        let rebuilt =
            records.into_iter().map(|(pid, record)| CudaProcess::rebuilt(&mut driver, pid, *record));
        let processes = rebuilt.collect::<Result<_, _>>()?;
        let mut gpus = Gpus { driver: Some(driver), processes };
        if is_trial {
            return gpus.place(&gpus.in_state(ProcessState::Checkpointed), placement::anywhere).map(|_| gpus);
        }
        tracees.iter_mut().try_for_each(Tracee::settle)?;
        gpus.resume_all(tracees, Whereabouts::Anywhere).inspect_err(|_| gpus.abandon())?;
        Ok(gpus)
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

    fn measure(&mut self) -> Result<(), GpuError> {
        let (machine, uses): (Machine, Vec<ProcessUse>) =
            (self.ask(&Request::Machine)?, self.ask(&Request::Uses)?);
        let mut with_gpus =
            self.processes.iter_mut().filter(|process| process.state != ProcessState::Checkpointed);
        with_gpus.try_for_each(|process| process.measure(&machine, &uses))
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

    /// Waits a moment until the processes at these places fit.
    fn place(&mut self, which: &[usize], choose: Choice) -> Result<Placement, GpuError> {
        let begun = Instant::now();
        while !which.is_empty() {
            let machine = self.ask(&Request::Machine)?;
            match choose(&Vec::from_iter(which.iter().map(|at| &self.processes[*at].image)), &machine) {
                Err(Misfit::NoRoom { .. }) if begun.elapsed() < ROOM_LIMIT => std::thread::sleep(RETRY),
                chosen => return Ok(chosen?),
            }
        }
        Ok(Placement::new())
    }

    /// Resumes all processes, also those that were suspended before this command.
    fn resume_all(&mut self, tracees: &mut [Tracee], whereabouts: Whereabouts) -> Result<(), GpuError> {
        self.processes.iter_mut().for_each(|process| process.stays_suspended = false);
        let choose =
            if whereabouts == Whereabouts::Anywhere { placement::anywhere } else { placement::in_place };
        let resumed = self.resume(tracees.iter_mut(), choose);
        self.processes
            .iter_mut()
            .for_each(|process| process.stays_suspended = process.state == ProcessState::Checkpointed);
        resumed
    }

    /// Resumes the processes that are not to stay suspended. One that fails does not keep the others from it.
    fn resume<'a>(
        &mut self,
        tracees: impl Iterator<Item = &'a mut Tracee>,
        choose: Choice,
    ) -> Result<(), GpuError> {
        let mut suspended = self.in_state(ProcessState::Checkpointed);
        suspended.retain(|at| !self.processes[*at].stays_suspended);
        let placement = self.place(&suspended, choose)?;
        let Some(driver) = &mut self.driver else { return Ok(()) };
        let mut outcome = Ok(());
        for tracee in tracees {
            let is_it =
                |process: &&mut CudaProcess| process.pid == tracee.process() && !process.stays_suspended;
            if let Some(process) = self.processes.iter_mut().find(is_it) {
                let mut own = placement.clone();
                own.retain(|old, _| process.image.devices.iter().any(|device| device.uuid == *old));
                outcome = outcome.and(process.resume(driver, tracee, &own));
            }
        }
        outcome
    }
}

/// Whether a process was started with the variable that allows its GPUs to be saved.
fn has_opted_in(pid: i32) -> bool {
    let variables = linux::proc::read(pid, "environ").unwrap_or_default();
    variables.split(|byte| *byte == 0).any(|variable| variable == b"MOS_SAVE_GPUS=1")
}

/// The GPUs that suspended processes may get.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Whereabouts {
    /// Those that they had. This program may be able to open GPUs that they cannot.
    InPlace,
    /// Any of the same model that this program can open.
    Anywhere,
}

type Choice = fn(&[&crate::image::gpu::GpuImage], &Machine) -> Result<Placement, Misfit>;

impl Drop for Gpus {
    fn drop(&mut self) {
        let running = self.processes.extract_if(.., |process| process.state == ProcessState::Running);
        // The next command removes an area that stays.
        running.filter_map(|process| process.staging).for_each(|staging| _ = staging.remove());
        // The helper resumes the others.
        let _ = self.guard();
    }
}
