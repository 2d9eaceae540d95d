//! Polls the drivers from a thread of its own, because they can block when a GPU fails. Others only read its last result.

use super::{NodeGpus, numbering};
use linux::gpus::nvml::{self, Driver};
use linux::gpus::{Gpu, GpuFault, ProcessUse, amd, nvidia_proc};
use queue_api::gpus::GpuEntry;
use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// The pause between two scans while all GPUs are well.
const PERIOD: Duration = Duration::from_secs(1);
/// The pause while there is no GPU, or while one has a fault. The library is unloaded meanwhile, so that the GPU can be reset.
const SLOW_PERIOD: Duration = Duration::from_secs(5);
/// All GPUs are taken out of service when no scan has finished for so long.
const UNRESPONSIVE_AFTER: Duration = Duration::from_secs(30);
/// How long a launcher's first pulse waits for the first scan.
const FIRST_SCAN_LIMIT: Duration = Duration::from_secs(10);
/// The most GPUs that the settings can make up.
const MOST_ASSUMED: u32 = 1024;

#[derive(Clone)]
struct Scan {
    finished: Instant,
    gpus: BTreeMap<u32, Gpu>,
    processes: Vec<ProcessUse>,
}

/// Watches the GPUs of this node, from the first use of the queue on.
pub struct GpuWatch {
    configured: Option<u32>,
    scans: OnceLock<watch::Receiver<Option<Scan>>>,
}

impl GpuWatch {
    /// `configured` is the setting `queue.resources.gpu`. With 0, the queue leaves the node's GPUs alone.
    pub fn new(configured: Option<u32>) -> GpuWatch {
        GpuWatch { configured, scans: OnceLock::new() }
    }

    /// Starts the thread if need be, and waits for its first scan.
    pub async fn start(&self) {
        if self.configured == Some(0) {
            return;
        }
        let spawn = || {
            let (sender, receiver) = watch::channel(None);
            if let Err(error) = std::thread::Builder::new().name("gpus".into()).spawn(move || poll(&sender)) {
                tracing::warn!(%error, "the GPUs of this node cannot be watched");
            }
            receiver
        };
        let mut scans = self.scans.get_or_init(spawn).clone();
        if tokio::time::timeout(FIRST_SCAN_LIMIT, scans.wait_for(Option::is_some)).await.is_err() {
            tracing::warn!(
                "the GPU driver does not answer; the queue offers no GPU of this node until it does"
            );
        }
    }

    /// The GPUs, and those among them that the queue offers. This never blocks.
    pub fn current(&self) -> (NodeGpus, Vec<GpuEntry>) {
        let scan = self.scans.get().and_then(|scans| scans.borrow().clone());
        let gpus = interpret(scan, self.configured.unwrap_or(0));
        let offer = gpus.offer(self.configured);
        (gpus, offer)
    }
}

/// Completes a scan to the `configured` number of GPUs, and takes all out of service if it is overdue.
fn interpret(scan: Option<Scan>, configured: u32) -> NodeGpus {
    let is_overdue = scan.as_ref().is_none_or(|scan| scan.finished.elapsed() > UNRESPONSIVE_AFTER);
    let (mut all, mut processes) = scan.map(|scan| (scan.gpus, scan.processes)).unwrap_or_default();
    let are_assumed = all.is_empty();
    for number in 0..configured.min(MOST_ASSUMED) {
        all.entry(number).or_insert_with(|| match are_assumed {
            true => Gpu { files: vec![nvidia_proc::card_file(number)], ..Gpu::default() },
            false => Gpu { fault: Some(GpuFault::Missing), ..Gpu::default() },
        });
    }
    if is_overdue {
        processes.clear();
        for gpu in all.values_mut() {
            *gpu =
                Gpu { memory: None, busy_percent: None, fault: Some(GpuFault::Unresponsive), ..gpu.clone() };
        }
    }
    NodeGpus { all, are_assumed, processes }
}

/// Scans until nobody reads the results any more.
fn poll(results: &watch::Sender<Option<Scan>>) {
    let (mut driver, mut gpus) = (None, BTreeMap::new());
    let mut last_failure = String::new();
    loop {
        let (found, processes) = ask_nvml(&mut driver).unwrap_or_else(|error| {
            let fault = matches!(error, nvml::Error::Failed(_)).then_some(GpuFault::Unresponsive);
            if fault.is_some() && std::mem::replace(&mut last_failure, error.to_string()) != last_failure {
                tracing::warn!(%error, "the GPUs of this node cannot be examined");
            }
            (ask_kernel(fault), Vec::new())
        });
        let before = gpus.clone();
        numbering::update(&mut gpus, found);
        log_changes(&before, &gpus);
        if results.send(Some(Scan { finished: Instant::now(), gpus: gpus.clone(), processes })).is_err() {
            return;
        }
        if gpus.is_empty() || gpus.values().any(|gpu| gpu.fault.is_some()) {
            driver = None;
            std::thread::sleep(SLOW_PERIOD);
        } else {
            std::thread::sleep(PERIOD);
        }
    }
}

type Found = Vec<Result<Gpu, GpuFault>>;

/// Leaves the library loaded in `driver` if it has answered.
fn ask_nvml(driver: &mut Option<Driver>) -> Result<(Found, Vec<ProcessUse>), nvml::Error> {
    let open = driver.take().map_or_else(Driver::open, Ok)?;
    let answer = (open.gpus()?, open.processes(2 * PERIOD)?);
    *driver = Some(open);
    Ok(answer)
}

/// NVIDIA's GPUs with this fault, or else AMD's. Beside one of NVIDIA's, a GPU of AMD is usually that of the processor.
fn ask_kernel(fault: Option<GpuFault>) -> Found {
    let nvidia = Vec::from_iter(nvidia_proc::gpus().into_iter().map(|gpu| Ok(Gpu { fault, ..gpu })));
    if nvidia.is_empty() { amd::gpus().into_iter().map(Ok).collect() } else { nvidia }
}

fn log_changes(before: &BTreeMap<u32, Gpu>, now: &BTreeMap<u32, Gpu>) {
    for (number, Gpu { uuid, fault, .. }) in now {
        match (before.get(number).and_then(|gpu| gpu.fault), fault) {
            (None, Some(fault)) => tracing::warn!(number, uuid, %fault, "a GPU is out of service"),
            (Some(_), None) => tracing::info!(number, uuid, "a GPU is in service again"),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn faults(age: Option<Duration>, found: u32, configured: u32) -> (bool, Vec<Option<GpuFault>>) {
        let scan = age.map(|age| Scan {
            finished: Instant::now() - age,
            gpus: (0..found).map(|number| (number, Gpu::default())).collect(),
            processes: Vec::new(),
        });
        let gpus = interpret(scan, configured);
        (gpus.are_assumed, gpus.all.values().map(|gpu| gpu.fault).collect())
    }

    #[test]
    fn configured_gpus_are_assumed_only_if_the_drivers_report_none() {
        assert_eq!(faults(Some(PERIOD), 0, 2), (true, vec![None, None]));
        assert_eq!(faults(Some(PERIOD), 1, 2), (false, vec![None, Some(GpuFault::Missing)]));
    }

    #[test]
    fn no_gpu_is_in_service_while_the_driver_hangs() {
        assert_eq!(faults(None, 0, 1).1, [Some(GpuFault::Unresponsive)]);
        assert_eq!(faults(Some(UNRESPONSIVE_AFTER + PERIOD), 1, 0).1, [Some(GpuFault::Unresponsive)]);
    }
}
