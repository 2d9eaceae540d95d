//! The measures.

mod balancer;
mod container;
mod costs;
mod families;
mod faults;
mod files;
mod flows;
mod freeze;
mod network;
mod queue;
mod rehome;
mod revisit;
mod routes;
mod shared;
mod shares;
mod slowdown;
mod spread;
mod start;
mod total;

use super::cluster::Cluster;
use super::moves::{self, Look, Moved, Runs};
use super::plan::{self, Plan, Topic};
use super::raw;
use super::results::{Measure, Missing};
use super::subject::Spec;
use anyhow::Result;
use std::cell::RefCell;

/// The context of the measures.
pub struct Session<'a> {
    /// The lab.
    pub cluster: &'a Cluster,
    /// The amount of work.
    pub plan: &'a Plan,
    /// Measures that were left out.
    pub skipped: RefCell<Vec<Missing>>,
    /// Measures that failed.
    pub failed: RefCell<Vec<Missing>>,
}

impl Session<'_> {
    /// Makes one measure.
    pub fn measure(&self, topic: Topic) -> Result<Measure> {
        match topic {
            Topic::Freeze => freeze::measure(self),
            Topic::Total => total::measure(self),
            Topic::Heaps => total::heaps(self),
            Topic::Rehome => rehome::measure(self),
            Topic::Container => container::measure(self),
            Topic::Revisit => revisit::measure(self),
            Topic::Slowdown => slowdown::measure(self),
            Topic::Cpu => costs::cpu(self),
            Topic::Memory => costs::memory(self),
            Topic::Start => start::measure(self),
            Topic::Link => total::link(self),
            Topic::Balancer => balancer::measure(self),
            Topic::Shares => shares::measure(self),
            Topic::Families => families::measure(self),
            Topic::Large | Topic::Cc | Topic::Python | Topic::Walks | Topic::Files => {
                files::measure(self, topic)
            }
            Topic::Shared => shared::measure(self),
            Topic::Make => spread::make(self),
            Topic::Spread => spread::measure(self),
            Topic::Faults => faults::measure(self),
            Topic::Network => network::measure(self),
            Topic::Trusted => network::trusted(self),
            Topic::Routes => routes::measure(self),
            Topic::Flows => flows::measure(self),
            Topic::Queue => queue::measure(self),
        }
    }

    /// Measures one victim, if the machine has enough memory. A failure is recorded and returns `None`, so that the
    /// other victims are still measured.
    fn attempt<T>(
        &self,
        topic: Topic,
        spec: &Spec,
        measured: impl FnOnce() -> Result<T>,
    ) -> Result<Option<T>> {
        if let Some(reason) = plan::lack_of_memory(spec.size_mib)? {
            self.leave_out(topic, spec, reason);
            return Ok(None);
        }
        eprintln!("moslab: {}: {spec}, {} times", topic.word(), self.plan.repeat);
        match measured() {
            Ok(found) => Ok(Some(found)),
            Err(error) => {
                let reason = format!("{error:#}");
                eprintln!("moslab: {spec} failed: {reason}");
                let subject = spec.to_string();
                self.failed.borrow_mut().push(Missing { measure: topic, subject, reason });
                Ok(None)
            }
        }
    }

    fn leave_out(&self, topic: Topic, spec: &Spec, reason: String) {
        eprintln!("moslab: {spec} is left out: {reason}");
        self.skip(topic, &spec.to_string(), reason);
    }

    fn skip(&self, topic: Topic, subject: &str, reason: String) {
        self.skipped.borrow_mut().push(Missing { measure: topic, subject: subject.into(), reason });
    }

    /// Compares moves of a victim with raw copies of as many bytes as it has memory.
    fn runs(&self, topic: Topic, spec: &Spec, look: Look) -> Result<Option<Runs>> {
        let Plan { repeat, short, .. } = *self.plan;
        let copy = || raw::copy(self.cluster, spec.size_mib << 20, spec.raw_kind());
        self.attempt(topic, spec, || Runs::make(repeat, short, copy, || moves::out(self.cluster, spec, look)))
    }

    /// Moves a victim as often as the plan says, without raw copies.
    fn moves(&self, topic: Topic, spec: &Spec, look: Look) -> Result<Option<Vec<Moved>>> {
        let all = || (0..self.plan.repeat).map(|_| moves::out(self.cluster, spec, look)).collect();
        self.attempt(topic, spec, all)
    }
}
