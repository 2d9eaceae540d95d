//! Gives GPUs to processes whose GPU memory is in their own: after a save, after a suspension, or when they have been rebuilt.

use super::driver::{Driver, Scope};
use super::placement::{self, Machine, Placement};
use super::process::{self, CudaProcess};
use super::protocol::Request;
use super::staging::Staging;
use super::{GpuError, Gpus, Misfit, RETRY, trailer};
use crate::dump::tree::FrozenTree;
use crate::image::ProcessImage;
use crate::image::gpu::GpuImage;
use crate::image::stream::StreamReader;
use crate::tracee::Tracee;
use linux::gpus::cuda::ProcessState;
use std::io::Read;
use std::time::{Duration, Instant};

/// How long processes wait for their GPUs to have room. The driver frees the memory of a process that has ended a moment later.
const ROOM_LIMIT: Duration = Duration::from_secs(3);

/// The GPUs that suspended processes may get.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Whereabouts {
    /// Those that they had. This program may be able to open GPUs that they cannot.
    InPlace,
    /// Any of the same model that this program can open.
    Anywhere,
}

type Choice = fn(&[&GpuImage], &Machine) -> Result<Placement, Misfit>;

impl Gpus {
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
