//! One process that uses CUDA, and the driver's calls on it.

use super::driver::Driver;
use super::error::{GpuError, Unsupported};
use super::handles::Handles;
use super::placement::{Machine, Placement};
use super::protocol::{DriverError, Guarded, Request};
use super::staging::Staging;
use crate::image::gpu::{DeviceImage, GpuImage};
use crate::tracee::{Observer, SystemCall, Tracee};
use linux::control_groups::memory::room_of;
use linux::gpus::ProcessUse;
use linux::gpus::cuda::ProcessState;
use linux::proc::{self, status::Status};

/// The main memory that stays free for everything else when a staging area is made, bytes.
const MARGIN: u64 = 128 << 20;

pub struct CudaProcess {
    pub pid: i32,
    /// The TID of its restore thread.
    thread: i32,
    pub state: ProcessState,
    pub image: GpuImage,
    pub staging: Option<Staging>,
    /// It is to stay without its GPUs when this command ends.
    pub stays_suspended: bool,
}

/// Follows the restore thread during one call of the driver.
struct DuringCall<'a> {
    driver: &'a Driver,
    staging: Option<&'a mut Staging>,
    is_checkpoint: bool,
}

impl Observer for DuringCall<'_> {
    fn is_done(&mut self) -> bool {
        self.driver.is_ready()
    }

    fn replace(&mut self, call: SystemCall) -> Option<SystemCall> {
        self.staging.as_mut()?.intercept(call, self.is_checkpoint)
    }
}

/// Fails unless the process `pid` can get so many more bytes, within the limits of the process `limited`.
pub fn check_room(pid: i32, limited: i32, wanted: u64) -> Result<(), GpuError> {
    let room = room_of(limited).saturating_sub(MARGIN);
    if wanted > room { Err(GpuError::NoHostMemory { pid, wanted, room }) } else { Ok(()) }
}

/// Claims a process, and returns the TID of its restore thread. `None`: it does not use CUDA.
fn claim(driver: &mut Driver, pid: i32) -> Result<Option<i32>, GpuError> {
    let told: Option<i32> = driver.ask(&Request::Claim(pid)).map_err(|error| GpuError::Driver(pid, error))?;
    // A process in a PID namespace of its own may name the thread as it knows it.
    let inner = |tid: &i32| Status::of_thread(pid, *tid).ok()?.inner_id();
    let tids = proc::tids(pid).unwrap_or_default();
    Ok(told
        .filter(|tid| tids.contains(tid))
        .or_else(|| tids.into_iter().find(|tid| told.is_some() && inner(tid) == told)))
}

impl CudaProcess {
    /// Examines a process that runs, and clears away what a killed command has left in it. `None`: it does not use CUDA.
    pub fn find(driver: &mut Driver, pid: i32) -> Result<Option<CudaProcess>, GpuError> {
        let Some(thread) = claim(driver, pid)? else { return Ok(None) };
        let state = driver.ask(&Request::State(pid)).map_err(|error| GpuError::Driver(pid, error))?;
        let mut process = CudaProcess {
            pid,
            thread,
            state,
            image: GpuImage::default(),
            staging: None,
            stays_suspended: false,
        };
        match (state, Staging::read_header(pid)) {
            (ProcessState::Running, None) => {}
            (ProcessState::Failed, _) => return Err(GpuError::Unsupported(pid, Unsupported::Broken)),
            (_, None) => return Err(GpuError::Unsupported(pid, Unsupported::Locked)),
            (ProcessState::Checkpointed, Some(image)) => {
                process.staging =
                    Some(Staging::existing(pid, thread, image.staging_bytes, image.staged_bytes));
                (process.image, process.stays_suspended) = (image, true);
            }
            (_, Some(image)) => {
                process.unlock(driver)?;
                Staging::existing(pid, thread, image.staging_bytes, 0).remove()?;
            }
        }
        Ok(Some(process))
    }

    /// A process that has been rebuilt from an image, and is frozen.
    pub fn rebuilt(driver: &mut Driver, pid: i32, image: GpuImage) -> Result<CudaProcess, GpuError> {
        let thread = claim(driver, pid)?.ok_or(GpuError::Unsupported(pid, Unsupported::NotCuda))?;
        let staging = Some(Staging::existing(pid, thread, image.staging_bytes, image.staged_bytes));
        Ok(CudaProcess {
            pid,
            thread,
            state: ProcessState::Checkpointed,
            image,
            staging,
            stays_suspended: true,
        })
    }

    pub fn guarded(&self) -> Guarded {
        Guarded { pid: self.pid, thread: self.thread, image: self.image.clone() }
    }

    /// Records which GPUs a process uses, and how much memory it has on each. Fails if the driver could not save it.
    pub fn measure(&mut self, machine: &Machine, uses: &[ProcessUse]) -> Result<(), GpuError> {
        let handles = Handles::of(self.pid).unwrap_or_default();
        if handles.has_managed_memory() {
            return Err(GpuError::Unsupported(self.pid, Unsupported::ManagedMemory));
        }
        if handles.shares_memory {
            return Err(GpuError::Unsupported(self.pid, Unsupported::SharedMemory));
        }
        // From inside a PID namespace, the driver may list the process under its outer number. It is then one of those that are listed.
        let is_listed = uses.iter().any(|used| used.pid == self.pid);
        let may_be_own =
            |used: &&ProcessUse| if is_listed { used.pid == self.pid } else { handles.has_context() };
        let device = |minor: u32| {
            let gpu = machine.gpus.iter().find(|gpu| gpu.minor == minor)?;
            let bytes = uses
                .iter()
                .filter(may_be_own)
                .filter(|used| used.uuid == gpu.uuid)
                .map(|used| used.bytes)
                .max();
            Some(DeviceImage { uuid: gpu.uuid.clone(), model: gpu.model.clone(), bytes: bytes.unwrap_or(0) })
        };
        let devices: Option<_> = handles.minors().into_iter().map(device).collect();
        self.image.devices = devices.ok_or(GpuError::Unsupported(self.pid, Unsupported::UnknownGpu))?;
        self.image.driver.clone_from(&machine.driver);
        Ok(())
    }

    /// Fails unless the process has room for a further copy of its GPU memory.
    pub fn check_host_memory(&self) -> Result<(), GpuError> {
        check_room(self.pid, self.pid, self.image.bytes())
    }

    /// Gives the process a staging area without pages.
    pub fn add_staging(&mut self) -> Result<(), GpuError> {
        let staging = self.staging.insert(Staging::create(self.pid, self.thread, self.image.bytes())?);
        self.image.staging_bytes = staging.bytes();
        Ok(staging.write_header(&self.image)?)
    }

    pub fn lock(&mut self, driver: &mut Driver) -> Result<(), GpuError> {
        driver.ask::<()>(&Request::Lock(self.pid)).map_err(|error| GpuError::Driver(self.pid, error))?;
        self.state = ProcessState::Locked;
        Ok(())
    }

    /// Unlocks a process whose threads run, if it is locked.
    pub fn unlock(&mut self, driver: &mut Driver) -> Result<(), GpuError> {
        if self.state == ProcessState::Locked {
            driver
                .ask::<()>(&Request::Unlock(self.pid))
                .map_err(|error| GpuError::Driver(self.pid, error))?;
            self.state = ProcessState::Running;
        }
        Ok(())
    }

    /// Takes the GPUs from a process that is locked and frozen.
    pub fn checkpoint(&mut self, driver: &mut Driver, tracee: &mut Tracee) -> Result<(), GpuError> {
        if let Err(error) = self.call::<()>(driver, tracee, &Request::Checkpoint(self.pid))? {
            self.state =
                self.call(driver, tracee, &Request::State(self.pid))?.unwrap_or(ProcessState::Failed);
            return Err(match self.state {
                ProcessState::Failed => GpuError::Lost(self.pid, error),
                _ => GpuError::Driver(self.pid, error),
            });
        }
        self.state = ProcessState::Checkpointed;
        let Some(staging) = &self.staging else { return Ok(()) };
        self.image.staged_bytes = staging.taken();
        Ok(staging.write_header(&self.image)?)
    }

    /// Lets a frozen process use GPUs again.
    pub fn resume(
        &mut self,
        driver: &mut Driver,
        tracee: &mut Tracee,
        placement: &Placement,
    ) -> Result<(), GpuError> {
        let pid = self.pid;
        if self.state == ProcessState::Checkpointed {
            // A restore must not be tried twice.
            self.state = ProcessState::Failed;
            let restored = self.call::<()>(driver, tracee, &Request::Restore(pid, placement.clone()))?;
            restored.map_err(|error| GpuError::Lost(pid, error))?;
            self.state = ProcessState::Locked;
        }
        if self.state == ProcessState::Locked {
            self.call::<()>(driver, tracee, &Request::Unlock(pid))?
                .map_err(|error| GpuError::Driver(pid, error))?;
            self.state = ProcessState::Running;
        }
        Ok(())
    }

    /// Makes a call while only the restore thread runs. The driver frees address ranges that it later maps again, and no other thread
    /// may take them in between.
    fn call<T: serde::de::DeserializeOwned>(
        &mut self,
        driver: &mut Driver,
        tracee: &mut Tracee,
        request: &Request,
    ) -> Result<Result<T, DriverError>, GpuError> {
        driver.begin(request).map_err(|error| GpuError::Driver(self.pid, error))?;
        let is_checkpoint = matches!(request, Request::Checkpoint(_));
        tracee.run_alone(
            self.thread,
            &mut DuringCall { driver, staging: self.staging.as_mut(), is_checkpoint },
        )?;
        Ok(driver.finish())
    }
}
