//! Keeps the balancer from parting a client and its server that talk all the time.
//!
//! `/proc` counts neither send(2) nor recv(2), so such a process looks as if it only computed. Its connections tell the truth.
//! After the refusal, the balancer moves the family as a whole.

use crate::node::processes::{self, Units};
use api::Blocker;
use linux::fd::copy_of;
use linux::socket;
use migration::preflight::Look;
use std::os::fd::AsFd;
use std::time::Duration;

/// The connections are watched for this long, and once more if they are busy: a worker's greeting is over by then.
const WATCH: Duration = Duration::from_millis(150);
/// A question and its answer take over a millisecond from away. They count as frequent with less CPU time than this for each, ms.
const WORK_MS: u64 = 3;
/// Fewer of them say nothing.
const FEWEST: u64 = 8;

/// Fails if the processes exchange messages with others so often that they would lose by leaving home.
pub async fn check(units: Units, found: &Look) -> Result<(), Blocker> {
    if found.connections.is_empty() {
        return Ok(());
    }
    let count = || {
        let segments = found
            .connections
            .iter()
            .filter_map(|one| socket::segments(copy_of(one.pid, one.fd).ok()?.as_fd()));
        let cpu_ms =
            found.explanation.pids.iter().filter_map(|&pid| Some(processes::read(pid, units)?.cpu_ms)).sum();
        segments.fold([0, 0, cpu_ms], |sum, [got, sent]| {
            [sum[0] + u64::from(got), sum[1] + u64::from(sent), cpu_ms]
        })
    };
    for _ in 0..2 {
        let before = count();
        tokio::time::sleep(WATCH).await;
        let now = count();
        let [got, sent, cpu_ms] = [0, 1, 2].map(|at| now[at].saturating_sub(before[at]));
        if got.min(sent) < FEWEST.max(cpu_ms / WORK_MS) {
            return Ok(());
        }
    }
    let (kind, others) = match found.connections.iter().any(|one| one.is_of_job) {
        true => ("tree", "other processes of its job"),
        false => ("fd", "other programs"),
    };
    Err(Blocker { kind: kind.into(), what: format!("it talks to {others} by TCP all the time") })
}
