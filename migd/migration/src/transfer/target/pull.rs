//! Post-copy, the target's side: processes run, and miss pages that are still at the source.
//!
//! - Short rounds before the freeze only tell which pages are stale. The target drops these while the process still runs at
//!   home.
//! - Until the memory is registered with the userfaultfd, the kernel may fill those holes with zeros to make huge pages. So
//!   the target looks at its page table after registering, and drops such pages again.
//! - The pages are kept and sent as one bit a page (`checkpoint/src/page_set.rs`), as there may be hundreds of thousands of
//!   ranges.
//! - A thread that touches a missing page waits for it in the kernel. A connection of its own asks for such pages, and its
//!   threads run before all else on both nodes ([`machine::priority`]): on busy CPUs a page would wait ten times
//!   as long as it takes.
//! - The rest is pushed meanwhile, beginning behind the page that was asked for last, beside the other work of the nodes.
//! - The kernel reports what the guest does with its mappings meanwhile (`munmap`, `mremap`, `madvise`), and waits until
//!   the report was read.
//! - The deputy keeps its memory until the last page has arrived. It stays tracked as long: ending that takes the kernel 30
//!   ms a GiB, in which no page can be read.
//! - Processes that have pages in common since a fork leave none behind. Nor does one that has `/proc/PID/mem` open when
//!   the move begins: a missing page gives `EIO` there.
//! - A guest's `exec` waits until it has all of its memory, and so does its way home.
//! - A child that is forked meanwhile misses the same pages, and gets copies of its own, except in memory with
//!   `MADV_WIPEONFORK`. If that child itself gives the advice and forks before the pages have come, its own child gets
//!   them.
//! - From host to host, the frozen guest keeps the memory, and requests pass through home.
//! - A process that is killed at the source takes its pages along. The source answers with an empty frame, and the target
//!   kills that process alone. The whole job ends if a child that it has forked meanwhile misses the same pages.

use checkpoint::image::Vma;
use checkpoint::page_set::PageSet;
use checkpoint::restore::missing::{Missing, Witness};
use checkpoint::tracee::Tracee;
use machine::priority;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use wire::page_streams::TlsStream;
use wire::page_streams::asking::{ASKED, Asking};
use wire::page_streams::inbound::{Inbound, Place};
use wire::session::PulledFigures;

/// How often to check whether anything is still missing.
const LOOK_EVERY: Duration = Duration::from_millis(5);

/// If no page comes unasked for so long, the thread that sends them has failed, and all pages are asked for.
/// Longer than a cut of the network that is to do no harm.
const COMES_WITHIN: Duration = Duration::from_secs(15);

/// Figures of post-copy once the processes have all of their memory, or why they cannot have it.
pub type Pulled = Result<PulledFigures, String>;

/// Memory that comes late, by PIDs at home.
pub struct Late {
    /// The pages that come late.
    pub pages: BTreeMap<i32, PageSet>,
    asking: Option<Arc<Mutex<Asking>>>,
    figures: Arc<Mutex<Figures>>,
    told: Arc<dyn Fn(Pulled) + Send + Sync>,
}

#[derive(Default)]
struct Figures {
    /// How many processes still miss something.
    incomplete: usize,
    pulled: PulledFigures,
}

impl Late {
    /// No late memory so far. `told` hears when all of it has come, or why it cannot come.
    pub fn new(told: impl Fn(Pulled) + Send + Sync + 'static) -> Late {
        Late { pages: BTreeMap::new(), asking: None, figures: Arc::default(), told: Arc::new(told) }
    }

    /// Makes ready to ask for pages on `page_stream`, once all that come late are known.
    pub fn begin(&mut self, page_stream: Option<TlsStream>) -> io::Result<()> {
        self.pages.retain(|_, pages| !pages.is_empty());
        self.figures.lock().incomplete = self.pages.len();
        if !self.pages.is_empty() {
            let page_stream =
                page_stream.ok_or(io::Error::other("home has made no connection for what comes late"))?;
            self.asking = Some(Arc::new(Mutex::new(Asking::new(page_stream)?)));
        }
        Ok(())
    }

    /// From here on the process, which is stopped in its stub, gets missing pages when it touches them. `None`:
    /// it misses none. `round`: the round in which the other pages come.
    pub fn attend(
        &mut self,
        pid: i32,
        tracee: &mut Tracee,
        vmas: &[Vma],
        (inbound, round): (&Inbound, u32),
        witness: Witness,
    ) -> anyhow::Result<Option<Arc<Missing>>> {
        let (Some(pages), Some(asking)) = (self.pages.get_mut(&pid), &self.asking) else { return Ok(None) };
        inbound.intake.promise(pages.pages() * 4096)?;
        let missing = Arc::new(Missing::of(tracee, vmas, std::mem::take(pages), witness)?);
        inbound.open(pid, round, Place::Running(Arc::clone(&missing)));
        let (asking, figures, told) = (Arc::clone(asking), Arc::clone(&self.figures), Arc::clone(&self.told));
        let (attended, late_bytes) = (Arc::clone(&missing), inbound.late_bytes());
        linux::threads::spawn("missing", move || {
            priority::hurry();
            let served = serve(pid, &missing, &asking, &figures);
            let asked_bytes = asking.lock().wire_bytes();
            let mut figures = figures.lock();
            figures.incomplete -= 1;
            figures.pulled.wire_bytes = late_bytes.load(Ordering::Relaxed) + asked_bytes;
            match served {
                Ok(()) if figures.incomplete == 0 => told(Ok(figures.pulled)),
                Ok(()) => {}
                Err(error) => told(Err(error.to_string())),
            }
        })?;
        Ok(Some(attended))
    }
}

/// Asks for the pages that threads of a process wait for, until the process misses nothing any more.
fn serve(
    pid: i32,
    missing: &Arc<Missing>,
    asking: &Mutex<Asking>,
    figures: &Mutex<Figures>,
) -> io::Result<()> {
    let place = Place::Running(Arc::clone(missing));
    let mut stall = StallDetector::new();
    while !missing.is_whole() {
        let mut wanted = missing.faults(LOOK_EVERY)?;
        let are_waited_for = !wanted.is_empty();
        if !are_waited_for && let count @ 1.. = stall.pages_wanted(missing) {
            wanted = missing.rest(count).1;
        }
        for pages in wanted.chunks(ASKED) {
            let begun = Instant::now();
            let mut asking = asking.lock();
            let came = asking.ask(pid, pages)?;
            if came.ranges.is_empty() {
                drop(asking);
                let has_children = "a process was killed whose children still missed its pages";
                return missing.kill().then_some(()).ok_or_else(|| io::Error::other(has_children));
            }
            let mut to_place = came.to_place();
            came.ranges.iter().try_for_each(|range| place.pages(range, &mut to_place))?;
            let took = begun.elapsed().as_micros() as u64;
            if !are_waited_for {
                stall.left =
                    stall.left.saturating_sub(came.ranges.iter().map(|range| u64::from(range.pages)).sum());
                continue;
            }
            let pulled = &mut figures.lock().pulled;
            pulled.faults += pages.len() as u64;
            pulled.waited_us += took * pages.len() as u64;
            pulled.worst_us = pulled.worst_us.max(took);
        }
    }
    Ok(())
}

/// Notices when pages do not come by themselves any more.
struct StallDetector {
    left: u64,
    /// When the number of missing pages last went down.
    less: Instant,
    /// When missing pages were last counted.
    looked: Instant,
    has_stopped: bool,
}

impl StallDetector {
    fn new() -> StallDetector {
        let now = Instant::now();
        StallDetector { left: u64::MAX, less: now, looked: now, has_stopped: false }
    }

    /// How many pages to ask for although no thread waits. After a pause, one page shows whether the source still has them.
    fn pages_wanted(&mut self, missing: &Missing) -> usize {
        const COUNT_EVERY: Duration = Duration::from_millis(250);
        if !self.has_stopped && self.looked.elapsed() >= COUNT_EVERY {
            self.looked = Instant::now();
            let left = missing.rest(0).0;
            if left < self.left {
                (self.left, self.less) = (left, self.looked);
            }
            self.has_stopped = self.less.elapsed() >= COMES_WITHIN;
            return usize::from(self.less != self.looked);
        }
        if self.has_stopped { ASKED } else { 0 }
    }
}
