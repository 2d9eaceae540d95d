//! Holds the [lease](crate::takeover) of a job that other nodes may take over, and keeps the job stopped without one.

use crate::location::{Location, now};
use crate::takeover::{Log, RENEWALS, Standing};
use crate::tell;
use api::client::Client;
use api::{ApiError, Request, TakeoverRecord};
use checkpoint::inspect::tree;
use nix::sys::signal::Signal;
use std::cell::{Cell, RefCell};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How often the lease's time is compared with the clock.
const FENCE_EVERY: Duration = Duration::from_millis(50);

/// What the uploader knows while the lease is held.
pub struct Holder {
    pub record: TakeoverRecord,
    pub socket: Option<PathBuf>,
    /// The end of the lease. `None`: no other node knows of the job yet.
    pub until: Cell<Option<Duration>>,
    /// The series of a successor's checkpoints, once it has one.
    pub series: RefCell<Option<String>>,
}

impl Holder {
    /// Holds the lease until the job has ended by itself, which `ends` tells, or belongs to another node. `ends` gives `false` for a job
    /// that is to go on elsewhere.
    pub async fn hold(&self, log: &mut Log<Location>, ends: impl Future<Output = bool>) {
        let has_ended = Cell::new(false);
        let (time, renewing) = (log.time, self.renew(log, &has_ended));
        let mut renewing = Box::pin(renewing);
        let is_over = tokio::select! {
            is_over = ends => is_over,
            never = self.fence() => never,
            () = &mut renewing => return,
        };
        // A renewal that is cut short may leave a lease behind.
        has_ended.set(true);
        let _ = timeout(time / RENEWALS + time, renewing).await;
        let mut is_told = false;
        while is_over && let Err(error) = log.end().await {
            if !std::mem::replace(&mut is_told, true) {
                tell(&format!(
                    "the job has ended, and waits until it can note that in {}: {error}",
                    self.record.series
                ));
            }
            sleep(time / RENEWALS).await;
        }
    }

    async fn renew(&self, log: &mut Log<Location>, has_ended: &Cell<bool>) {
        let mut telling = None::<tokio::task::JoinHandle<_>>;
        let announce = |record: TakeoverRecord| {
            let socket = self.socket.clone();
            tokio::task::spawn_blocking(move || announce(&Request::AllowTakeover(record), socket))
        };
        while !has_ended.get() {
            let (due, series) = (now() + log.time / RENEWALS, self.series.borrow().clone());
            match timeout(log.time, log.renew(series.as_deref())).await {
                Ok(Ok(Standing::Until(until))) => self.until.set(Some(until)),
                Ok(Ok(Standing::Void(successor))) => {
                    self.signal_all(Signal::SIGSTOP);
                    let node = successor
                        .as_deref()
                        .and_then(|name| name.split(' ').next())
                        .unwrap_or("the next node");
                    tell(&format!(
                        "the job ends here: it was not heard of for too long, and has gone on at {node}"
                    ));
                    // The daemon must not tell others that the job has ended.
                    let _ = timeout(
                        log.time,
                        announce(TakeoverRecord { is_handed_on: true, ..self.record.clone() }),
                    )
                    .await;
                    return self.signal_all(Signal::SIGKILL);
                }
                _ => {}
            }
            // A daemon keeps a takeover record only in its memory, and may have been restarted. One that hangs must not cost the lease.
            if self.until.get().is_some() && telling.as_ref().is_none_or(|task| task.is_finished()) {
                telling = Some(announce(self.record.clone()));
            }
            while now() < due && !has_ended.get() {
                sleep(FENCE_EVERY).await;
            }
        }
    }

    /// Keeps the job stopped while its lease does not hold. Never returns.
    async fn fence(&self) -> bool {
        let mut is_stopped = false;
        loop {
            sleep(FENCE_EVERY).await;
            let has_lapsed = self.until.get().is_some_and(|until| now() >= until);
            if has_lapsed {
                // Again and again: a shell's `fg` would let it go on.
                self.signal_all(Signal::SIGSTOP);
            }
            match (std::mem::replace(&mut is_stopped, has_lapsed), has_lapsed) {
                (false, true) => tell(&format!(
                    "the job is stopped until {} can be written: another node may take it over",
                    self.record.series
                )),
                (true, false) => self.signal_all(Signal::SIGCONT),
                _ => {}
            }
        }
    }

    fn signal_all(&self, signal: Signal) {
        // A process may have ended.
        tree::descendants(self.record.pid)
            .into_iter()
            .for_each(|pid| _ = linux::wait::kill(pid, signal as i32));
    }
}

/// Gives the daemon the takeover record. The user hears when that keeps failing, and not of a daemon that is away for a moment.
fn announce(request: &Request, socket: Option<PathBuf>) {
    static FAILURES: AtomicU32 = AtomicU32::new(0);
    match Client::connect(socket.as_deref()).and_then(|mut client| client.call(request)) {
        Ok(_) if FAILURES.swap(0, Relaxed) >= RENEWALS => tell("other nodes can take the job over again"),
        Err(ApiError { why, next, .. }) if FAILURES.fetch_add(1, Relaxed) + 1 == RENEWALS => {
            tell(&format!("other nodes are not told how to take the job over\n  why:  {why}\n  next: {next}"))
        }
        _ => {}
    }
}
