//! Answers to the questions of other daemons.

use super::protocol::{Answer, Question};
use super::{Daemon, admission, eviction, relay, switches};
use std::sync::Arc;
use std::time::Duration;

/// Answers the daemon of the node `from`.
pub async fn answer(daemon: &Arc<Daemon>, from: &str, question: Question) -> Answer {
    match question {
        Question::PrepareGuest(guest) => admission::answer(daemon, from, *guest).await,
        Question::Fits(needs) => needs.judge(daemon, from).await,
        Question::MayLeave => admission::pass_gate(daemon, from),
        Question::Figures => daemon.tell_figures(),
        Question::Relay { json } => relay::serve(daemon, from, &json).await,
        Question::TakeAway { pid, to, limit_ms } => {
            eviction::take_away(daemon, from, pid, &to, Duration::from_millis(limit_ms)).await
        }
        Question::Drain { deadline_ms } => {
            let kept = switches::order(daemon, |switches| switches.draining = true).await;
            match eviction::drain(daemon, deadline_ms.map(Duration::from_millis)).await.and(kept) {
                Ok(()) => Answer::Ok,
                Err(error) => Answer::Refused { kind: "drain".into(), reason: error.to_string() },
            }
        }
        Question::Undrain => {
            eviction::undrain(daemon);
            match switches::order(daemon, |switches| switches.draining = false).await {
                Ok(()) => Answer::Ok,
                Err(error) => Answer::Refused { kind: "drain".into(), reason: error.to_string() },
            }
        }
    }
}
