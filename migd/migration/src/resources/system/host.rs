//! The calls of guests about the machine.

use super::adaptation::Adaptation;
use super::affinity::Affinities;
use super::messages::{OtherTerminals, Question};
use super::urings;
use crate::resources::interface::HostSide;
use crate::sandbox::slave_name;
use crate::sandbox::{Sandbox, SandboxError};
use crate::stay::Stay;
use crate::syscalls::hooks::SupervisorHooks;
use crate::syscalls::policy::{Rule, What};
use crate::syscalls::{Handler, Outcome, Supervision, Verdict};
use anyhow::Context;
use checkpoint::image::FileKind;
use checkpoint::image::ProcessImage;
use checkpoint::image::cpu::CpuImage;
use checkpoint::restore::has_protection_keys;
use linux::seccomp::Call;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::OnceLock;
use wire::parcel::Parcel;

/// How this node differs from home, and what the guests have got for that.
#[derive(Default)]
pub struct OnHost {
    pub adaptation: Mutex<Adaptation>,
    affinities: Affinities,
    pub other_terminals: Mutex<OtherTerminals>,
    /// The pseudo-terminals whose slaves the guests have brought along.
    pub slaves: Mutex<BTreeSet<PathBuf>>,
    /// Is set once the sandbox has the file system of [`super::start_times`].
    pub serves_start_times: OnceLock<()>,
}

impl OnHost {
    /// Has ttyname(3) find the terminals that processes bring along.
    pub fn name_terminals(&self, sandbox: &mut Sandbox, images: &[ProcessImage]) -> Result<(), SandboxError> {
        let handles = images.iter().flat_map(|image| &image.files.files).filter_map(|file| match file.kind {
            FileKind::Foreign { handle } => Some((slave_name(file)?.to_path_buf(), handle)),
            _ => None,
        });
        let handles: BTreeMap<PathBuf, u64> = handles.collect();
        let earlier = std::mem::replace(&mut *self.slaves.lock(), handles.keys().cloned().collect());
        if earlier.is_empty() && handles.is_empty() {
            Ok(())
        } else {
            sandbox.name_terminals(handles.into_iter().collect())
        }
    }
}

impl HostSide for OnHost {
    fn hear(&self, stay: &Stay, notice: &Parcel) {
        if let Some(adaptation) = notice.open().map(Adaptation::to) {
            stay.left_at_home.lock().differences = adaptation.differences();
            *self.adaptation.lock() = adaptation;
        } else if let Some(sessions) = notice.open() {
            *self.other_terminals.lock() = sessions;
        }
    }

    fn admit(&self, node: &str, images: &mut [ProcessImage]) -> Vec<api::Blocker> {
        let mut blockers = self.adaptation.lock().arrive(images);
        if images.iter().any(checkpoint::inspect::proc_files::writes_its_memory)
            && linux::process_vm::only_tracers_force()
        {
            let what = format!("it writes through /proc/self/mem, which the kernel of {node} restricts");
            blockers.push(api::Blocker { kind: "kernel".into(), what });
        }
        blockers
    }

    fn arrive(&self, guests: &[(i32, &ProcessImage)]) -> anyhow::Result<()> {
        self.affinities.arrive(guests.iter().map(|(_, image)| *image), self.adaptation.lock().home.cpus);
        let confined = guests.iter().try_for_each(|(pid, _)| self.affinities.confine(*pid));
        confined.context("keeping it on CPUs whose numbers home has")
    }

    fn leave(&self, image: &mut ProcessImage) {
        self.affinities.leave(image);
        self.adaptation.lock().leave(image);
    }
}

impl Handler for OnHost {
    fn screen(&self, _: &Supervision, call: &Call, rule: &Rule) -> Option<Verdict> {
        match rule.what {
            What::Affinity => self.affinities.set(call).map(|answer| Verdict::Now(Outcome::Answer(answer))),
            What::ProtectionKey if !has_protection_keys(CpuImage::here()) => Some(Verdict::NATIVE),
            What::ProtectionKey | What::Uname | What::Uring => Some(Verdict::Ask(rule.what)),
            _ => None,
        }
    }

    fn decide(&self, calls: &Supervision, call: &Call, what: What) -> Outcome {
        match what {
            What::Uname => answer_uname(call, &*calls.hooks),
            What::ProtectionKey => {
                Outcome::native_if(calls.hooks.ask(Question::HasProtectionKeys), 1, "pkey_alloc")
            }
            _ => calls.on_descriptor(call, |name, guest| urings::decide(calls, call, name, guest)),
        }
    }
}

/// Gives a guest home's answer.
fn answer_uname(call: &Call, hooks: &dyn SupervisorHooks) -> Outcome {
    /// The bits of a personality with which the kernel changes its answer (`PER_MASK`, `UNAME26`).
    const CHANGES: u32 = 0xff | 0x2_0000;
    let personality = linux::proc::read(call.tid, "personality").unwrap_or_default();
    if u32::from_str_radix(String::from_utf8_lossy(&personality).trim(), 16)
        .is_ok_and(|bits| bits & CHANGES != 0)
    {
        return Outcome::Retreat("uname with another personality".into());
    }
    match hooks.ask(Question::Uname) {
        Ok(reply) if reply.result == 0 => {
            Outcome::Filled { address: call.args[0], bytes: reply.bytes, value: 0 }
        }
        _ => Outcome::Again,
    }
}
