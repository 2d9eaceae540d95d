//! Answers to the questions of other daemons.

use super::relayed;
use crate::balancer::eviction;
use crate::cluster::protocol::{Answer, Question};
use crate::guests::admission::{self, needs};
use crate::rehoming::{arriving, caches};
use crate::services::leases;
use crate::{Daemon, addresses};
use api::ApiError;
use std::sync::Arc;
use std::time::Duration;

/// Answers the daemon of the node `from`.
pub async fn answer(daemon: &Arc<Daemon>, from: &str, question: Question) -> Answer {
    match question {
        Question::PrepareGuest(guest) => admission::answer(daemon, from, *guest).await,
        Question::Fits(needs) => needs::judge(&needs, daemon, from).await,
        Question::MayLeave => admission::may_change_load(daemon, from),
        Question::Figures => Answer::Figures(Box::new(daemon.lock().own_info())),
        Question::Relay { json } => relayed::serve(daemon, from, &json).await,
        Question::TakeAway { pid, to, limit_ms } => {
            eviction::take_away(daemon, from, pid, &to, Duration::from_millis(limit_ms)).await
        }
        Question::Drain { deadline_ms } => {
            drained(eviction::drain(daemon, deadline_ms.map(Duration::from_millis)).await)
        }
        Question::Adopt(adoption) => arriving::answer(daemon, from, *adoption).await,
        Question::CatchUp(owner) => caches::catch_up(daemon, owner).await,
        Question::Adopted { token, cpu_ms } => arriving::outcome(daemon, token, cpu_ms).await,
        Question::ClaimAddress(ip) => addresses::answer_claim(daemon, from, ip).await,
        Question::ReleaseAddress(ip) => {
            daemon.claims().release(ip, from);
            Answer::Ok
        }
        Question::Lease(claim) => leases::answer(daemon, &claim).await,
        Question::TakeVote(ballot) => leases::take(daemon, ballot).await,
        Question::ReturnVote => leases::give_back(daemon, from).await,
        Question::Undrain => drained(eviction::undrain(daemon).await),
    }
}

fn drained(result: Result<(), ApiError>) -> Answer {
    result.map_or_else(|error| Answer::refused("drain", error), |()| Answer::Ok)
}
