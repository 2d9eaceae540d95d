//! The lease of a copy that must not run twice. Without it the copy is frozen, and it is thawed if it gets the lease again.

use super::Launcher;
use crate::link::{Claim, Serial, ToDaemon};
use loadsched::services::LEASE_MS;
use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until, timeout};

const LEASE: Duration = Duration::from_millis(LEASE_MS);
/// How often a lease is renewed, how long an answer may take, and how long a start waits for its lease.
const RENEW_EVERY: Duration = Duration::from_millis(600);
const RENEW_LIMIT: Duration = Duration::from_secs(1);
const FIRST_LIMIT: Duration = Duration::from_secs(15);
/// How often a frozen copy is stopped again: a process may have been forked, or continued.
const FREEZE_EVERY: Duration = Duration::from_millis(40);

/// The requests for leases that wait for the daemon's answer, by their numbers.
#[derive(Default)]
pub struct Requests {
    asked: Cell<u64>,
    waiting: RefCell<HashMap<u64, oneshot::Sender<bool>>>,
}

impl Requests {
    pub fn answer(&self, number: u64, is_granted: bool) {
        let _ = self.waiting.borrow_mut().remove(&number).map(|waiter| waiter.send(is_granted));
    }

    async fn ask(&self, launcher: &Launcher, claim: Claim) -> bool {
        let ((tell, told), number) = (oneshot::channel(), self.asked.replace(self.asked.get() + 1));
        self.waiting.borrow_mut().retain(|_, waiter| !waiter.is_closed());
        self.waiting.borrow_mut().insert(number, tell);
        launcher.tell_daemon(ToDaemon::Lease(number, claim))
            && matches!(timeout(RENEW_LIMIT, told).await, Ok(Ok(true)))
    }
}

#[derive(Default)]
pub struct Lease {
    /// Absent: the copy needs none.
    claim: RefCell<Option<Claim>>,
    /// Its end, once the copy has had one.
    until: Cell<Option<Instant>>,
    is_frozen: Cell<bool>,
}

impl Lease {
    pub fn new(claim: Option<Claim>) -> Lease {
        Lease { claim: claim.into(), ..Lease::default() }
    }

    pub fn is_needed(&self) -> bool {
        self.claim.borrow().is_some()
    }

    pub fn is_frozen(&self) -> bool {
        self.is_frozen.get()
    }

    /// Changes whether a copy that has been started needs a lease. It has the time of one to get its first.
    pub fn set_claim(&self, claim: Option<Claim>) {
        if claim.is_some() != self.is_needed() {
            self.until.set(claim.as_ref().map(|_| Instant::now() + LEASE));
            self.claim.replace(claim);
        }
    }

    /// Waits until the copy may start. Returns whether it may.
    pub async fn await_first(&self) -> bool {
        let granted = async {
            while self.is_needed() && self.until.get().is_none() {
                sleep(FREEZE_EVERY / 4).await;
            }
        };
        timeout(FIRST_LIMIT, granted).await.is_ok()
    }

    /// Renews the lease and enforces it for ever, whatever the copy's run is doing.
    pub async fn keep(&self, launcher: &Launcher, serial: Serial) {
        tokio::join!(self.renew(launcher), self.enforce(launcher, serial));
    }

    async fn renew(&self, launcher: &Launcher) {
        loop {
            let (asked, claim) = (Instant::now(), self.claim.borrow().clone());
            if let Some(claim) = claim
                && launcher.leases.ask(launcher, claim).await
                && let Some(claim) = &mut *self.claim.borrow_mut()
            {
                claim.has_run = true;
                self.until.set(Some(asked + LEASE));
            }
            let is_urgent = self.is_needed() && self.until.get().is_none_or(|until| until < asked + LEASE);
            sleep_until(asked + RENEW_EVERY / if is_urgent { 4 } else { 1 }).await;
        }
    }

    async fn enforce(&self, launcher: &Launcher, serial: Serial) {
        loop {
            let (now, place) = (Instant::now(), launcher.place_of(serial));
            let is_over = self.until.get().is_some_and(|until| until <= now);
            let was_frozen = self.is_frozen.replace(is_over);
            if let Some(place) = place.filter(|_| is_over || was_frozen) {
                place.signal_all(if is_over { libc::SIGSTOP } else { libc::SIGCONT });
                let service = &place.work.spec.name;
                match (was_frozen, is_over) {
                    (false, true) => {
                        tracing::warn!(service, "a copy is frozen, as too few nodes have renewed its lease")
                    }
                    (true, false) => tracing::info!(service, "a copy has its lease again, and is thawed"),
                    _ => {}
                }
            }
            sleep_until(if is_over {
                now + FREEZE_EVERY
            } else {
                self.until.get().unwrap_or(now + RENEW_EVERY)
            })
            .await;
        }
    }
}
