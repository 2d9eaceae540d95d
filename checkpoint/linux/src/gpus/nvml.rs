//! Asks NVIDIA's management library, `libnvidia-ml.so.1`, which is loaded at run time.
//!
//! Any call can block for minutes while a GPU fails. A process that must stay responsive calls from a thread of its own, and holds
//! no lock meanwhile.

use super::{Gpu, GpuClass, GpuFault, GpuMemory, ProcessUse, nvidia_proc};
use nvml_wrapper::enum_wrappers::device::{EccCounter, MemoryError};
use nvml_wrapper::enums::device::UsedGpuMemory;
use nvml_wrapper::error::{NvmlError, nvml_sym, nvml_try};
use nvml_wrapper::{Device, Nvml};
use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

/// `NVML_DEVICE_MIG_ENABLE` (nvml.h).
const MIG_ENABLED: u32 = 1;

/// Why the library gives no answer.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("NVIDIA's driver or its library libnvidia-ml.so.1 is not installed")]
    NoDriver,
    #[error("NVIDIA's management library failed: {0}")]
    Failed(NvmlError),
}

impl From<NvmlError> for Error {
    fn from(error: NvmlError) -> Error {
        match error {
            NvmlError::LibloadingError(_) | NvmlError::LibraryNotFound | NvmlError::DriverNotLoaded => {
                Error::NoDriver
            }
            other => Error::Failed(other),
        }
    }
}

/// The result of [`list`].
#[derive(Debug, Clone)]
pub struct Inventory {
    /// The driver's version: `580.65.06`.
    pub driver: String,
    pub gpus: Vec<Gpu>,
}

/// Lists the GPUs that the calling process may open, without those that the driver cannot reach.
pub fn list() -> Result<Inventory, Error> {
    let driver = Driver::open()?;
    Ok(Inventory { driver: driver.version()?, gpus: driver.gpus()?.into_iter().flatten().collect() })
}

/// See [`Driver::processes`].
pub fn processes(window: Duration) -> Result<Vec<ProcessUse>, Error> {
    Driver::open()?.processes(window)
}

/// The loaded library. It keeps the GPUs' device files open, so no GPU can be reset until it is dropped.
pub struct Driver(Nvml);

impl Driver {
    pub fn open() -> Result<Driver, Error> {
        Ok(Driver(Nvml::init()?))
    }

    pub fn version(&self) -> Result<String, Error> {
        Ok(self.0.sys_driver_version()?)
    }

    /// The GPUs that the calling process may open, in the driver's order, which is that of the PCI bus. A GPU in MIG mode is replaced
    /// by its instances. One that cannot even be identified is represented by its fault.
    pub fn gpus(&self) -> Result<Vec<Result<Gpu, GpuFault>>, Error> {
        let mut all = Vec::new();
        for card in self.cards()? {
            match card.and_then(|card| describe_card(&card)) {
                Ok(gpus) => all.extend(gpus.into_iter().map(Ok)),
                Err(error) => all.push(Err(fault_of(&error).unwrap_or(GpuFault::Lost))),
            }
        }
        Ok(all)
    }

    /// The processes that have memory on a GPU, with their mean use of it during the last `window`. The driver keeps its samples for
    /// some seconds only. GPUs that the driver cannot reach are left out.
    pub fn processes(&self, window: Duration) -> Result<Vec<ProcessUse>, Error> {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let since_us = now.saturating_sub(window).as_micros() as u64;
        let mut all = Vec::new();
        for card in self.cards()?.flatten() {
            let devices = mig_instances(&card).unwrap_or_default().unwrap_or_else(|| vec![card]);
            all.extend(devices.iter().filter_map(|device| processes_of(device, since_us).ok()).flatten());
        }
        Ok(all)
    }

    /// The physical GPUs, without those that a control group or a file's mode forbids.
    fn cards(&self) -> Result<impl Iterator<Item = Result<Device<'_>, NvmlError>>, Error> {
        let cards = (0..self.0.device_count()?).map(|index| self.0.device_by_index(index));
        Ok(cards.filter(|card| !matches!(card, Err(NvmlError::NoPermission | NvmlError::OperatingSystem))))
    }
}

/// The fault that an error of any query stands for.
fn fault_of(error: &NvmlError) -> Option<GpuFault> {
    match error {
        NvmlError::GpuLost => Some(GpuFault::Lost),
        NvmlError::ResetRequired => Some(GpuFault::NeedsReset),
        _ => None,
    }
}

/// A physical GPU, or its MIG instances.
fn describe_card(card: &Device<'_>) -> Result<Vec<Gpu>, NvmlError> {
    let minor = card.minor_number()?;
    let whole = Gpu { files: vec![nvidia_proc::card_file(minor)], fault: health(card), ..describe(card)? };
    let Some(instances) = mig_instances(card)? else { return Ok(vec![whole]) };
    let describe_instance = |instance: &Device<'_>| {
        let (gpu_instance, compute_instance) = instance_ids(instance)?;
        let capabilities = nvidia_proc::mig_files(minor, gpu_instance, compute_instance);
        Ok(Gpu {
            class: GpuClass::Mig { parent: whole.uuid.clone() },
            files: whole.files.iter().copied().chain(capabilities).collect(),
            fault: whole.fault,
            ..describe(instance)?
        })
    };
    instances.iter().map(describe_instance).collect()
}

/// What a GPU and a MIG instance report alike.
fn describe(device: &Device<'_>) -> Result<Gpu, NvmlError> {
    let memory = device.memory_info().ok();
    Ok(Gpu {
        uuid: device.uuid()?,
        model: device.name()?,
        memory: memory.map(|it| GpuMemory {
            total_bytes: it.total,
            used_bytes: it.used,
            free_bytes: it.free,
        }),
        busy_percent: device.utilization_rates().ok().map(|rates| rates.gpu),
        ..Gpu::default()
    })
}

/// The MIG instances of a GPU. `None`: it is not in MIG mode.
fn mig_instances<'a>(card: &Device<'a>) -> Result<Option<Vec<Device<'a>>>, NvmlError> {
    if !card.mig_mode().is_ok_and(|mode| mode.current == MIG_ENABLED) {
        return Ok(None);
    }
    // The count is that of the places for instances, some of which are empty.
    let places = (0..card.mig_device_count()?).map(|index| card.mig_device_by_index(index));
    let used = places.filter(|place| !matches!(place, Err(NvmlError::NotFound | NvmlError::NoPermission)));
    used.collect::<Result<_, _>>().map(Some)
}

/// The numbers of a MIG instance's GPU instance and compute instance.
fn instance_ids(instance: &Device<'_>) -> Result<(u32, u32), NvmlError> {
    let library = instance.nvml().lib();
    let get_gpu_instance = nvml_sym(library.nvmlDeviceGetGpuInstanceId.as_ref())?;
    let get_compute_instance = nvml_sym(library.nvmlDeviceGetComputeInstanceId.as_ref())?;
    let (mut gpu_instance, mut compute_instance) = (0, 0);
    // SAFETY: the handle is valid while the library is loaded, and each call writes one integer.
    unsafe {
        nvml_try(get_gpu_instance(instance.handle(), &mut gpu_instance))?;
        nvml_try(get_compute_instance(instance.handle(), &mut compute_instance))?;
    }
    Ok((gpu_instance, compute_instance))
}

/// The first fault that a GPU reports. A query that its model does not support counts as passed.
fn health(card: &Device<'_>) -> Option<GpuFault> {
    // The volatile count begins at 0 after each reset.
    let errors = card.total_ecc_errors(MemoryError::Uncorrected, EccCounter::Volatile);
    let checks = [
        card.memory_info().map(|_| None),
        row_remapping(card),
        errors.map(|count| (count > 0).then_some(GpuFault::UncorrectableErrors)),
        card.are_pages_pending_retired().map(|is_pending| is_pending.then_some(GpuFault::NeedsReset)),
    ];
    checks.into_iter().find_map(|check| check.unwrap_or_else(|error| fault_of(&error)))
}

/// GPUs since the A100 replace damaged rows of their memory with spare ones, at the next reset.
fn row_remapping(card: &Device<'_>) -> Result<Option<GpuFault>, NvmlError> {
    let get = nvml_sym(card.nvml().lib().nvmlDeviceGetRemappedRows.as_ref())?;
    let (mut corrected, mut uncorrected, mut is_pending, mut has_failed) = (0, 0, 0, 0);
    // SAFETY: the handle is valid while the library is loaded, and the call writes four integers.
    nvml_try(unsafe {
        get(card.handle(), &mut corrected, &mut uncorrected, &mut is_pending, &mut has_failed)
    })?;
    Ok(match (has_failed, is_pending) {
        (0, 0) => None,
        (0, _) => Some(GpuFault::NeedsReset),
        _ => Some(GpuFault::RemappingFailed),
    })
}

fn processes_of(device: &Device<'_>, since_us: u64) -> Result<Vec<ProcessUse>, NvmlError> {
    let uuid = device.uuid()?;
    let graphics = device.running_graphics_processes().unwrap_or_default();
    // A process that computes and draws is in both lists, with the same memory.
    let mut bytes_by_pid = BTreeMap::new();
    for process in graphics.into_iter().chain(device.running_compute_processes()?) {
        let bytes = match process.used_gpu_memory {
            UsedGpuMemory::Used(bytes) => bytes,
            UsedGpuMemory::Unavailable => 0,
        };
        bytes_by_pid.insert(process.pid, bytes);
    }
    if bytes_by_pid.is_empty() {
        return Ok(Vec::new());
    }
    // The driver has samples only of processes that were active.
    let samples = match device.process_utilization_stats(since_us) {
        Err(NvmlError::NotFound) => Some(Vec::new()),
        other => other.ok(),
    };
    let describe = |(pid, bytes): (u32, u64)| {
        let busy_percent = samples.as_ref().map(|samples| {
            let own = Vec::from_iter(samples.iter().filter(|it| it.pid == pid).map(|it| it.sm_util.min(100)));
            own.iter().sum::<u32>().div_ceil(own.len().max(1) as u32)
        });
        ProcessUse { pid: pid as i32, uuid: uuid.clone(), bytes, busy_percent }
    };
    Ok(bytes_by_pid.into_iter().map(describe).collect())
}
