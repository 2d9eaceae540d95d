//! The guests' calls of IPC.

use super::{queue_calls, segment_calls, system_v_calls};
use crate::resources::interface::HostSide;
use crate::syscalls::policy::{Rule, What};
use crate::syscalls::{Handler, Outcome, Supervision, Verdict};
use linux::seccomp::Call;

/// Home has all the state of IPC.
#[derive(Default)]
pub struct OnHost;

impl HostSide for OnHost {}

impl Handler for OnHost {
    fn screen(&self, _: &Supervision, _: &Call, rule: &Rule) -> Option<Verdict> {
        matches!(rule.what, What::Ipc | What::Segment | What::Queue).then_some(Verdict::Ask(rule.what))
    }

    fn decide(&self, calls: &Supervision, call: &Call, what: What) -> Outcome {
        match what {
            What::Ipc => system_v_calls::ipc(calls, call),
            What::Segment => segment_calls::on_segment(calls, call),
            _ => calls.on_descriptor(call, |_, guest| queue_calls::on_queue(calls, call, guest)),
        }
    }
}
