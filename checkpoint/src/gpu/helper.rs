//! `migckpt gpu-helper`: the process that loads NVIDIA's libraries, and calls them for the engine.
//!
//! The engine cannot do that itself. The libraries start threads, whose TIDs a restore may need, and their calls block while the
//! engine has to trace the thread that serves them. They also trust the other process, so the helper has that process' rights.
//!
//! If the engine dies, the helper gives the processes their GPUs back.

use super::placement::{self, Candidate, Machine, Placement};
use super::protocol::{DriverError, Guarded, Request, send};
use super::staging::Staging;
use crate::inspect::tree;
use linux::gpus::cuda::{self, Cuda, ProcessState};
use linux::gpus::{Gpu, GpuClass, nvml};
use linux::proc::status::Status;
use nix::unistd::{Gid, Uid, geteuid, setgroups, setresgid, setresuid};
use serde_json::{Value, json};
use std::fs::File;
use std::io::{self, BufRead};
use std::time::{Duration, Instant};

/// The hidden verb of `migckpt`.
pub const VERB: &str = "gpu-helper";
/// How long the GPU may take to finish the work that a process has submitted.
pub(super) const LOCK_LIMIT: Duration = Duration::from_secs(30);
/// How long another helper may keep a process.
pub(super) const CLAIM_LIMIT: Duration = Duration::from_secs(60);
/// The time between two attempts at something that has to wait for another program.
const RETRY: Duration = Duration::from_millis(50);

struct Helper {
    cuda: Cuda,
    nvml: nvml::Driver,
    /// The locked folders in `/proc` of the processes that this helper works on.
    claims: Vec<File>,
    guarded: Vec<Guarded>,
}

/// Answers the requests on the standard input until it ends. The helper takes the rights of the process `owner`.
pub fn run(owner: i32) {
    let mut helper = Helper::start(owner);
    let requests = io::stdin().lock().lines().map_while(|line| serde_json::from_str(&line.ok()?).ok());
    for request in requests {
        let answer = helper.as_mut().map_err(|error| error.clone()).and_then(|helper| helper.answer(request));
        if send(io::stdout().lock(), &answer).is_err() {
            break;
        }
    }
    if let Ok(helper) = helper {
        helper.guarded.iter().for_each(|process| helper.rescue(process));
    }
}

fn take_rights_of(pid: i32) -> io::Result<()> {
    let status = Status::read(pid)?;
    let effective = |key| status.numbers(key).get(1).copied().ok_or(io::ErrorKind::InvalidData);
    let (uid, gid) = (Uid::from_raw(effective("Uid")?), Gid::from_raw(effective("Gid")?));
    if geteuid().is_root() && !uid.is_root() {
        setgroups(&Vec::from_iter(status.numbers("Groups").into_iter().map(Gid::from_raw)))?;
        setresgid(gid, gid, gid)?;
        setresuid(uid, uid, uid)?;
    }
    Ok(())
}

fn management(error: nvml::Error) -> DriverError {
    DriverError::Management(error.to_string())
}

impl Helper {
    fn start(owner: i32) -> Result<Helper, DriverError> {
        take_rights_of(owner)?;
        let (cuda, nvml) = (Cuda::open()?, nvml::Driver::open().map_err(management)?);
        Ok(Helper { cuda, nvml, claims: Vec::new(), guarded: Vec::new() })
    }

    fn answer(&mut self, request: Request) -> Result<Value, DriverError> {
        match request {
            Request::Machine => return Ok(json!(self.machine()?)),
            Request::Uses => return Ok(json!(self.nvml.processes(Duration::ZERO).map_err(management)?)),
            Request::Claim(pid) => return Ok(json!(self.claim(pid)?)),
            Request::State(pid) => return Ok(json!(self.cuda.state(pid)?)),
            Request::Guard(processes) => self.guarded = processes,
            Request::Lock(pid) => self.cuda.lock(pid, LOCK_LIMIT)?,
            Request::Checkpoint(pid) => self.cuda.checkpoint(pid)?,
            Request::Restore(pid, placement) => self.restore(pid, &placement)?,
            Request::Unlock(pid) => self.cuda.unlock(pid)?,
        }
        Ok(Value::Null)
    }

    fn machine(&self) -> Result<Machine, DriverError> {
        let visible = self.cuda.visible_gpus()?;
        let candidate = |gpu: Gpu| {
            let is_usable = gpu.fault.is_none() && visible.contains(&cuda::parse_uuid(&gpu.uuid)?);
            let memory = gpu.memory.unwrap_or_default();
            let free_bytes = if is_usable { memory.free_bytes } else { 0 };
            Some(Candidate { minor: gpu.files.first()?.minor, uuid: gpu.uuid, model: gpu.model, free_bytes })
        };
        let whole = self
            .nvml
            .gpus()
            .map_err(management)?
            .into_iter()
            .flatten()
            .filter(|gpu| gpu.class == GpuClass::Nvidia);
        Ok(Machine {
            driver: self.nvml.version().map_err(management)?,
            gpus: whole.filter_map(candidate).collect(),
        })
    }

    /// Two callers at once would read each other's answers from the process.
    fn claim(&mut self, pid: i32) -> Result<Option<i32>, DriverError> {
        let (folder, begun) = (File::open(format!("/proc/{pid}"))?, Instant::now());
        while folder.try_lock().is_err() {
            if begun.elapsed() > CLAIM_LIMIT {
                return Err(DriverError::Claimed);
            }
            std::thread::sleep(RETRY);
        }
        self.claims.push(folder);
        match self.cuda.restore_thread(pid) {
            Ok(tid) => Ok(Some(tid)),
            Err(cuda::Error::Failed { .. }) => Ok(None),
            Err(other) => Err(other.into()),
        }
    }

    fn restore(&self, pid: i32, placement: &Placement) -> Result<(), cuda::Error> {
        // Drivers before 580 know no pairs.
        let has_moved = placement.iter().any(|(old, new)| old != new);
        let pair = |(old, new): (&String, &String)| Some([cuda::parse_uuid(old)?, cuda::parse_uuid(new)?]);
        self.cuda.restore(pid, &Vec::from_iter(placement.iter().filter(|_| has_moved).filter_map(pair)))
    }

    /// Brings a process back from any state in which a dead engine has left it. There is nobody to report an error to.
    fn rescue(&self, Guarded { pid, thread, image }: &Guarded) {
        if self.cuda.state(*pid) == Ok(ProcessState::Checkpointed) {
            let has_room =
                || self.machine().is_ok_and(|machine| placement::in_place(&[image], &machine).is_ok());
            while tree::lives(*pid) && !has_room() {
                std::thread::sleep(RETRY * 10);
            }
            let _ = self.restore(*pid, &Placement::new());
        }
        if self.cuda.state(*pid) == Ok(ProcessState::Locked) {
            let _ = self.cuda.unlock(*pid);
        }
        let staging = Staging::existing(*pid, *thread, image.staging_bytes, 0);
        // Whoever repairs the process after the engine's death traces it for a moment.
        for _ in 0..20 {
            if self.cuda.state(*pid) != Ok(ProcessState::Running) || staging.remove().is_ok() {
                break;
            }
            std::thread::sleep(RETRY);
        }
    }
}
