//! Post-copy on the way home: processes run here, and miss pages that are still on the host that they have left.
//!
//! A process whose userfaultfd is closed would read zeros. A second process, the guard (`migd/migration/src/transfer/watchdog.rs`),
//! therefore holds the userfaultfd as well, and ends the job if the home shepherd is killed.

use crate::error::MoveError;
use crate::home::Home;
use crate::home::listen::{Heard, Parties};
use crate::job::host_link::HostLink;
use crate::job::{Place, notice, record};
use crate::transfer::commit::HomeEvent;
use crate::transfer::target::Pages;
use crate::transfer::target::pull::{Late, Pulled};
use crate::transfer::watchdog::{self, Guard};
use checkpoint::image::Vma;
use checkpoint::page_set::PageSet;
use checkpoint::restore::missing::Missing;
use checkpoint::tracee::Tracee;
use linux::userfaultfd;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::{Duration, Instant};
use wire::control::Fate;
use wire::page_streams::TlsStream;
use wire::session::PulledFigures;

/// How often to check whether all memory has come.
const LOOK_EVERY: Duration = Duration::from_millis(5);

/// Memory that comes late, of processes that come home.
pub struct Pull {
    late: Late,
    /// The connection on which pages are requested.
    pub page_stream: Option<TlsStream>,
    /// PIDs of all processes that come home.
    pub pids: Vec<i32>,
    guard: Option<Guard>,
    missing: Vec<Arc<Missing>>,
    outcome: Arc<Mutex<Option<Pulled>>>,
}

/// Whether post-copy is possible here. Deputies with a user's rights get a userfaultfd only from the device.
pub fn is_possible() -> bool {
    userfaultfd::device().is_ok()
}

impl Pull {
    /// No late memory so far.
    pub fn new() -> Pull {
        let outcome: Arc<Mutex<Option<Pulled>>> = Arc::default();
        let told = Arc::clone(&outcome);
        let late = Late::new(move |pulled| {
            told.lock().get_or_insert(pulled);
        });
        Pull { late, page_stream: None, pids: Vec::new(), guard: None, missing: Vec::new(), outcome }
    }

    /// Expects that some memory comes late. Returns the watchdog that ends the processes if this shepherd is killed.
    pub fn expect(&mut self) -> Result<&Guard, MoveError> {
        let guard = match self.guard.take() {
            Some(guard) => guard,
            None => Guard::start(&self.pids).map_err(|error| {
                MoveError::Failed(format!("the post-copy watchdog cannot be started: {error}"))
            })?,
        };
        Ok(self.guard.insert(guard))
    }

    /// Sets which pages of a process come late.
    pub fn set(&mut self, pid: i32, pages: PageSet) {
        self.late.pages.insert(pid, pages);
    }

    /// Makes ready to request pages, once all that come late are known.
    pub fn begin(&mut self) -> Result<(), MoveError> {
        self.late.begin(self.page_stream.take()).map_err(MoveError::failed)
    }

    /// Whether any memory comes late.
    pub fn is_needed(&self) -> bool {
        !self.late.pages.is_empty()
    }

    /// Whether any memory of this process comes late.
    pub fn has(&self, pid: i32) -> bool {
        self.late.pages.contains_key(&pid)
    }

    /// From here on the process, which is stopped in its stub, gets missing pages when it touches them.
    pub fn attend(&mut self, tracee: &mut Tracee, vmas: &[Vma], pages: &Pages) -> Result<(), MoveError> {
        let pid = tracee.inner_pid();
        if !self.has(pid) {
            return Ok(());
        }
        let witness = self.expect()?.witness();
        let attended = self.late.attend(pid, tracee, vmas, (&pages.inbound, pages.round), witness);
        self.missing.extend(attended.map_err(MoveError::failed)?);
        Ok(())
    }

    /// Gives the missing pages up: the processes are not to run, and nobody waits for a page.
    pub fn give_up(&mut self) {
        self.missing.drain(..).for_each(|missing| missing.give_up());
    }

    fn outcome(&self) -> Option<Pulled> {
        self.outcome.lock().take()
    }
}

/// Memory that processes at home still miss.
pub struct Pulling {
    /// The host that has the memory.
    pub host: HostLink,
    pub pull: Pull,
    /// Places the pages that come.
    pub pages: Pages,
    /// How many pages come late.
    pub late_pages: u64,
    pub begun: Instant,
}

/// Waits until the processes at home have all of their memory.
pub fn pull_the_rest(home: &mut Home, mut pulling: Pulling) -> Option<PulledFigures> {
    let pulled = loop {
        if let Some(outcome) = pulling.pull.outcome() {
            break outcome;
        }
        // Whatever else comes concerns guests that are at home again.
        let source = Some(pulling.host.number);
        let parties = Parties { epoch: home.job.epoch, source, target: None, are_frozen: false };
        if let Some(Heard { event: HomeEvent::SourceLost, error, .. }) = home.listen(parties) {
            // The host may have sent everything before its link was lost.
            let why = error.map_or(String::new(), |error| error.to_string());
            break pulling.pull.outcome().unwrap_or(Err(why));
        }
        if let Err(error) = home.job.inbox.wait(Instant::now() + LOOK_EVERY, &[]) {
            break Err(error.to_string());
        }
    };
    pulling.host.link.close();
    let figures = match pulled {
        Ok(figures) => {
            // From here on the process needs no shepherd.
            record::remove(&home.job.args.record);
            let took_us = pulling.begun.elapsed().as_micros() as u64;
            Some(PulledFigures { pages: pulling.late_pages, took_us, ..figures })
        }
        Err(why) => {
            end_incomplete(
                home,
                &format!("a part of its memory was lost with node {}: {why}", pulling.host.name),
            );
            None
        }
    };
    pulling.pages.inbound.end("the move is over");
    pulling.pull.give_up();
    figures
}

/// Ends the processes here, a part of whose memory was lost. Whoever waits for them must learn of that.
fn end_incomplete(home: &mut Home, detail: &str) {
    tracing::error!(pid = home.job.args.pid, %detail, "a process was lost");
    home.is_lost = true;
    notice::lost(home.job.top.pid, home.living_first(), home.job.args.stderr, detail, None);
    watchdog::end_with_children(&home.job.pids);
    home.job.place = Place::Gone;
    home.gone(Fate::Lost, detail);
}
