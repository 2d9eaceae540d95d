//! Pre-copy at the source: rounds of all processes of a subtree are sent until more of them do not help ([`PreCopy`]).
//! After the freeze, each process is looked at once more.
//!
//! Page contents go over connections of their own ([`wire::page_streams`]). A round begins when the target
//! has placed the one before. So it is known how fast pages get there, and the freeze waits for no backlog. Everything
//! else of a round is told by [`wire::rounds`].

use super::candidates::{Candidate, with_own_memory};
use super::last_looks;
use super::shared_memory::{Frozen, SharedSource};
use crate::error::MoveError;
use api::move_options::{Manner, PostCopy};
use checkpoint::dump::{self, DumpError};
use checkpoint::image::ProcessImage;
use checkpoint::image::objects::ObjectKey;
use checkpoint::image::stream::{self, Options, StreamError};
use checkpoint::inspect::proc_files::has_memory_open;
use checkpoint::inspect::{self, tree};
use checkpoint::live::convergence::{Costs, Measured, Rule, Verdict};
use checkpoint::live::source::{Carried, Source, SourceError};
use checkpoint::live::{DeferredPages, LiveError, Parent, Tracker, Untracked, hot, in_use};
use checkpoint::page_set::PageSet;
use checkpoint::ranges::Ranges;
use linux::userfaultfd::Tracking;
use linux::vm_flags;
use machine::core_files;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::rc::Rc;
use std::time::{Duration, Instant};
use wire::link::ImageWriter;
use wire::page_streams::outbound::Outbound;
use wire::rounds::{self, MAX_FOLLOWED};
use wire::sandbox::ProcessIds;
use wire::session::{RoundFigures, SendFigures};

/// The highest level of slowing a process down: the process still gets an eighth of its time.
const MOST_SLOWER: u32 = 3;

/// A freeze that would be longer than this leaves pages behind.
const LONG: Duration = Duration::from_millis(20);

const PAGE: u64 = 4096;

/// How long the freeze may last for the sake of pages that are dirty by then.
const PAGES_LIMIT: Duration = Duration::from_millis(4);

/// With fewer dirty pages than this, the last round of a single process goes over the link, with everything else.
const MANY_PAGES: u64 = 2048;

/// Most rounds that only tell which pages come late.
const MOST_LEAVING: u32 = 6;

/// A number of pages so small that the target drops its copies of them in no time.
const FEW_PAGES: u64 = 256;

/// Fewest processes for which the target does its part before the freeze. For fewer, it is done while the source reads the state.
const MANY_PROCESSES: usize = 3;

/// A function that is called between two parts of a round.
type Attend<'a> = RefCell<&'a mut dyn FnMut() -> io::Result<()>>;

/// A writer that calls a function before each write.
struct Attending<'a, 'b> {
    out: &'a mut ImageWriter,
    attend: &'a Attend<'b>,
}

impl Write for Attending<'_, '_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        (self.attend.borrow_mut())()?;
        self.out.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// A process whose memory is followed.
struct Followed {
    inside: i32,
    /// PID on this node of the parent of which the process is a copy.
    original: Option<i32>,
    /// The process is left out of the first round ([`super::candidates::Candidate::inherits_memory`]).
    waits: bool,
    source: Source,
    /// The pages of the process that come late.
    later: DeferredPages,
}

/// A process whose writes have been tracked since it came.
pub struct Followable {
    pub tracking: Tracking,
    /// The target has the process' memory as it was when the process came.
    pub is_known: bool,
}

impl Followable {
    fn follow(self, pid: i32) -> Result<Source, LiveError> {
        let mut source = Source::resume(pid, self.tracking, Options::default())?;
        if !self.is_known {
            source.distrust();
        }
        Ok(source)
    }
}

/// The source's side of pre-copy: follows the processes of a subtree while they run.
pub struct PreCopy {
    sources: Vec<Followed>,
    /// All processes of the subtree, as they are announced to the target.
    family: Vec<ProcessIds>,
    rule: Rule,
    measured: Vec<Measured>,
    untracked_pages: u64,
    rounds: Vec<RoundFigures>,
    bytes: u64,
    page_streams: Option<Outbound>,
    manner: Manner,
    /// How long the freeze would be for the sake of dirty pages, if more rounds do not help; else zero.
    hopeless: Duration,
    /// How much the processes are to be slowed down. The function that attends to them reads it here.
    slower: Rc<Cell<u32>>,
    /// Pages that were left behind, by PIDs at home.
    late: Late,
    /// Guard pages that the last look has found, by PIDs on this node ([`checkpoint::live::Round::guarded`]).
    guarded: BTreeMap<i32, [Vec<(u64, u64)>; 2]>,
    /// Memory that several of the processes share.
    shared: SharedSource,
    follows_shared: bool,
    /// Objects of the image whose contents the target has since the last look.
    pub shared_ahead: BTreeSet<ObjectKey>,
    /// The target was told before the freeze that the processes stay those that were announced.
    is_settled: bool,
    /// The number of pages that the caller has reported as changed since the last round.
    reported_pages: u64,
}

fn trackers(sources: &mut [Followed]) -> Vec<&mut Tracker> {
    sources.iter_mut().map(|followed| followed.source.tracker()).collect()
}

/// Pages that come when the processes run at the target, by PIDs at home.
pub type Late = BTreeMap<i32, PageSet>;

impl PreCopy {
    /// Begins to follow processes, parents first. The memory of a process that cannot be followed is copied in the freeze.
    /// The processes in `known`, by their PIDs on this node, have been
    /// tracked since they came ([`Followable`]).
    pub fn resume(candidates: &[Candidate], manner: Manner, mut known: BTreeMap<i32, Followable>) -> PreCopy {
        // Parents come first, so that no process in the shortened list lacks its parent.
        let candidates = &candidates[..candidates.len().min(MAX_FOLLOWED)];
        let mut start = |candidate: &Candidate| {
            let (pid, inside, original) = (candidate.pid, candidate.ids.pid, candidate.original());
            let is_known = known.get(&pid).is_some_and(|followable| followable.is_known);
            let waits = original.is_some() && !is_known && candidate.inherits_memory(candidates);
            let source = match known.remove(&pid) {
                Some(followable) => followable.follow(pid),
                None => Source::start(pid, Options::default()),
            };
            let source =
                source.inspect_err(|error| tracing::info!(pid, %error, "it is copied while it stands"));
            source.ok().map(|source| Followed {
                inside,
                original,
                waits,
                source,
                later: DeferredPages::default(),
            })
        };
        // Whatever has to be loaded once is loaded before the freeze.
        vm_flags::prepare();
        let sources: Vec<Followed> = with_own_memory(candidates).filter_map(&mut start).collect();
        // Processes that have pages in common leave none behind. A core file would lack them.
        let needs_all = |pid| has_memory_open(pid) || core_files::are_wanted_by(pid);
        let may_leave = |one: &Followed| one.original.is_none() && !needs_all(one.source.pid());
        let manner = match manner.may_leave_pages() && sources.iter().all(may_leave) {
            true => manner,
            false => Manner { post_copy: PostCopy::Never, ..manner },
        };
        let rule = if manner.may_leave_pages() { Rule::with_post_copy() } else { Rule::default() };
        let rule = Rule { max_downtime: PAGES_LIMIT, ..rule };
        PreCopy {
            sources,
            family: candidates.iter().map(|candidate| candidate.ids).collect(),
            rule,
            measured: Vec::new(),
            untracked_pages: 0,
            rounds: Vec::new(),
            bytes: 0,
            page_streams: None,
            manner,
            hopeless: Duration::ZERO,
            slower: Rc::default(),
            late: BTreeMap::new(),
            guarded: BTreeMap::new(),
            shared: SharedSource::default(),
            follows_shared: true,
            shared_ahead: BTreeSet::new(),
            is_settled: false,
            reported_pages: 0,
        }
    }

    /// How much the processes are to be slowed down: 0 not at all; each further level halves what is left of
    /// their time.
    pub fn slower(&self) -> Rc<Cell<u32>> {
        Rc::clone(&self.slower)
    }

    /// Whether dirty pages are to be left behind in the freeze. All processes must be followed for that: one
    /// that is not gets the pages in common with its parent from there.
    fn leaves_pages(&self, pids: &[i32]) -> bool {
        let at_once = self.manner.post_copy == PostCopy::AtOnce;
        self.manner.may_leave_pages() && (at_once || self.hopeless > LONG) && self.follows_all(pids)
    }

    /// Whether the processes of the subtree (`now`) are those that were announced, and all followed.
    fn is_known(&self, now: &[Candidate]) -> bool {
        self.sources.len() == now.len() && self.family.iter().eq(now.iter().map(|candidate| &candidate.ids))
    }

    /// Whether a family leaves no pages for later, and is large enough for [`PreCopy::settle`].
    pub fn may_settle(&self) -> bool {
        let is_whole = self.hopeless <= LONG && self.manner.post_copy != PostCopy::AtOnce;
        is_whole && self.family.len() >= MANY_PROCESSES
    }

    /// Has the target do now what it would do in the freeze, if no process has come or gone during the rounds. The target
    /// cannot take that back, so the move fails if one does before the freeze. `stays`: as in [`PreCopy::tell_frozen`].
    pub fn settle(
        &mut self,
        out: &mut ImageWriter,
        now: &[Candidate],
        stays: bool,
        attend: &mut dyn FnMut() -> io::Result<()>,
    ) -> Result<(), SourceError> {
        if !self.is_known(now) {
            return Ok(());
        }
        rounds::as_announced(out, stays)?;
        self.is_settled = true;
        // The target is done when it has placed a further round.
        self.catch_up(out, attend)
    }

    /// Tells the target that the processes are frozen. The target goes on with what it can do before the state comes.
    /// `now`: the processes of the subtree. Nothing is told unless they are as they were announced, and all
    /// followed. `stays`: they work in the directories that they had when home was last asked.
    pub fn tell_frozen(
        &self,
        out: &mut impl Write,
        now: Option<&[Candidate]>,
        stays: bool,
    ) -> Result<(), MoveError> {
        let is_known = now.is_some_and(|now| self.is_known(now));
        if self.is_settled {
            return if is_known && stays { Ok(()) } else { Err(MoveError::Unsettled) };
        }
        if is_known {
            rounds::as_announced(out, stays).map_err(MoveError::failed)?;
        }
        Ok(())
    }

    /// Takes the pages that were left behind, and the page streams on which they are to go.
    pub fn take_late(&mut self) -> (Late, Option<Outbound>) {
        let late = std::mem::take(&mut self.late);
        let mut page_streams = if late.is_empty() { None } else { self.page_streams.take() };
        page_streams.iter_mut().for_each(Outbound::send_whole);
        (late, page_streams)
    }

    /// Takes no last look at the other processes, so the target drops what it has of them.
    pub fn follow_only(&mut self, such: impl Fn(i32) -> bool) {
        self.sources.retain(|followed| such(followed.source.pid()));
    }

    /// See [`Tracker::report_changes`].
    pub fn report_changes(&mut self, pid: i32, mapping: (u64, u64), changes: Vec<(u64, u64)>) {
        if let Some(followed) = self.sources.iter_mut().find(|followed| followed.source.pid() == pid) {
            self.reported_pages += changes.iter().map(|(start, end)| (end - start) / PAGE).sum::<u64>();
            followed.source.tracker().report_changes(mapping, changes);
        }
    }

    /// Sends one more round, if the freeze does not follow [`PreCopy::run`] at once.
    pub fn catch_up(
        &mut self,
        out: &mut ImageWriter,
        attend: &mut dyn FnMut() -> io::Result<()>,
    ) -> Result<(), SourceError> {
        let pulse = out.pulse();
        let mut attend = || pulse.beat().and_then(|()| attend());
        self.round(out, &RefCell::new(&mut attend), false)
    }

    /// Leaves memory that several processes share to the image.
    pub fn leave_shared(&mut self) {
        self.follows_shared = false;
    }

    /// Whether there is any memory to be sent before the freeze.
    pub fn is_wanted(&self) -> bool {
        !self.sources.is_empty()
    }

    /// Sends rounds until more of them do not help. `attend` is called all the while. An error ends the stream.
    pub fn run(
        &mut self,
        out: &mut ImageWriter,
        page_streams: Outbound,
        attend: &mut dyn FnMut() -> io::Result<()>,
    ) -> Result<(), SourceError> {
        if !self.sources.is_empty() {
            rounds::family(out, &self.family)?;
            for Followed { inside, source, .. } in &self.sources {
                // The process may have ended, which is told elsewhere.
                let ranges = in_use::files_in_use(source.pid()).unwrap_or_default();
                rounds::in_use(out, *inside, &ranges)?;
            }
        }
        let page_streams = self.page_streams.insert(page_streams);
        page_streams.works().map_err(StreamError::from)?;
        let pulse = out.pulse();
        let mut attend = || pulse.beat().and_then(|()| attend());
        let attend: Attend<'_> = RefCell::new(&mut attend);
        if self.sources.iter().any(|followed| followed.waits) {
            self.round(out, &attend, false)?;
        }
        let mut first_half = self.measured.pop();
        while !self.sources.is_empty() {
            self.round(out, &attend, self.manner.post_copy == PostCopy::AtOnce)?;
            if let Some((half, whole)) = first_half.take().zip(self.measured.last_mut()) {
                (whole.pages, whole.took) = (whole.pages + half.pages, whole.took + half.took);
            }
            if self.is_enough() {
                if self.will_leave_pages() {
                    self.leave_behind(out, &attend)?;
                }
                let pids: Vec<i32> = self.sources.iter().map(|followed| followed.source.pid()).collect();
                inspect::ask_ahead(&pids);
                stream::make_ready();
                break;
            }
        }
        Ok(())
    }

    /// Has the target drop its copies of dirty pages while the processes still run, as far as that is worth
    /// it: copies that are left for the freeze make the freeze longer.
    fn leave_behind(&mut self, out: &mut ImageWriter, attend: &Attend<'_>) -> Result<(), SourceError> {
        let mut before = u64::MAX;
        for _ in 0..MOST_LEAVING {
            self.round(out, attend, true)?;
            let left = self.measured.last().map_or(0, |round| round.left);
            if left < FEW_PAGES || left > before / 4 * 3 {
                break;
            }
            before = left;
        }
        Ok(())
    }

    /// Whether dirty pages will be left behind, if no process joins these until the freeze.
    fn will_leave_pages(&self) -> bool {
        let hopeless = self.manner.post_copy == PostCopy::Remainder && self.hopeless > LONG;
        hopeless && self.manner.may_leave_pages() && self.sources.len() == self.family.len()
    }

    /// Whether another round would not help, or is not wanted.
    fn is_enough(&mut self) -> bool {
        if self.manner.post_copy == PostCopy::AtOnce {
            return true;
        }
        let verdict = self.rule.judge(&self.measured, &self.costs());
        if let Verdict::DoesNotConverge { predicted_freeze } = verdict {
            self.hopeless = predicted_freeze;
            let level = self.slower.get();
            if self.manner.throttle && level < MOST_SLOWER {
                self.slower.set(level + 1);
                return false;
            }
        } else {
            self.hopeless = Duration::ZERO;
        }
        tracing::debug!(rounds = self.rounds.len(), ?verdict, "a round is over");
        verdict != Verdict::AnotherRound
    }

    /// Sends one round. With `leave`, dirty pages are only announced, and come later.
    fn round(&mut self, out: &mut ImageWriter, attend: &Attend<'_>, leave: bool) -> Result<(), SourceError> {
        let begun = Instant::now();
        let mut figures = RoundFigures::default();
        (self.untracked_pages, self.reported_pages) = (0, 0);
        // The end of a process is told elsewhere.
        self.sources.retain(|followed| tree::lives(followed.source.pid()));
        // Ranges that the target has of each process, with its PID at home, by PIDs on this node.
        let mut given: BTreeMap<i32, (i32, Ranges)> = BTreeMap::new();
        let mut untracked: Vec<(i32, Vec<Untracked>)> = Vec::new();
        let mut sent_pages = 0;
        let is_whole = self.sources.iter().all(|followed| !followed.waits);
        for mut followed in std::mem::take(&mut self.sources) {
            if std::mem::take(&mut followed.waits) {
                self.sources.push(followed);
                continue;
            }
            if leave {
                self.page_streams.iter_mut().for_each(Outbound::send_whole);
                rounds::late(out, followed.inside, &PageSet::default())?;
            }
            rounds::round(out, followed.inside)?;
            let (inside, page_streams) = (followed.inside, &mut self.page_streams);
            let original = followed.original.filter(|_| !leave).and_then(|parent| given.get(&parent));
            if let (Some((_, theirs)), Some(parent)) = (original, followed.original)
                && let Ok(parent) = Parent::of(followed.source.pid(), parent, theirs.clone())
            {
                followed.source.compare_with(parent);
            }
            let original = original.map(|(inside, _)| *inside);
            let mut carry = |carried: Carried<'_>| match (page_streams.as_mut(), carried) {
                (Some(page_streams), Carried::Pages(addr, bytes)) => {
                    page_streams.data(inside, addr, bytes, &mut || (attend.borrow_mut())())
                }
                (Some(page_streams), Carried::Common(start, end)) => {
                    let original = original.ok_or(io::ErrorKind::InvalidInput)?;
                    page_streams.common(inside, original, (start, end), &mut || (attend.borrow_mut())())
                }
                (Some(page_streams), Carried::Void(start, end)) => {
                    page_streams.forget(inside, start, end);
                    Ok(())
                }
                (None, _) => Err(io::ErrorKind::NotConnected.into()),
            };
            let Followed { source, later, .. } = &mut followed;
            let sent = match leave {
                true => source.round_but(Attending { out, attend }, later),
                false => source.round_by(Attending { out, attend }, Some(&mut carry)),
            };
            let sent = match sent {
                Ok(sent) => sent,
                // The process has ended, or runs another program. In that case its memory is copied in the freeze.
                Err(SourceError::Live(error)) if error.is_end() => {
                    tracing::debug!(pid = followed.inside, %error, "it is not followed any more");
                    // No page of the process may be on its way when the target is told to forget them.
                    let round = self.end_of_round(out, &mut || (attend.borrow_mut())())?;
                    out.await_placed(round, &mut || (attend.borrow_mut())()).map_err(StreamError::from)?;
                    rounds::round(out, followed.inside)?;
                    followed.source.take_back(&mut *out)?;
                    // The target takes a parent's pages only from the same round.
                    given.clear();
                    continue;
                }
                Err(error) => return Err(error),
            };
            given.insert(followed.source.pid(), (inside, sent.carried().iter().copied().collect()));
            untracked.push((followed.source.pid(), sent.round.untracked.clone()));
            self.sources.push(followed);
            sent_pages += sent.round.pages();
            figures.pages += sent.round.pages() + sent.round.common_pages;
            figures.wire_bytes += sent.stats.wire_bytes;
        }
        let shared = if is_whole && self.follows_shared { self.shared_round(out, attend)? } else { 0 };
        (sent_pages, figures.pages) = (sent_pages + shared, figures.pages + shared);
        self.bytes += figures.pages * PAGE;
        let left = |(pid, all): &(i32, Vec<Untracked>)| {
            let rest = all.iter().filter(|one| !self.shared.follows(*pid, one.start));
            rest.map(|one| (one.end - one.start) / PAGE).sum::<u64>()
        };
        self.untracked_pages = untracked.iter().map(left).sum();
        let round = self.end_of_round(out, &mut || (attend.borrow_mut())())?;
        out.await_placed(round, &mut || (attend.borrow_mut())()).map_err(StreamError::from)?;
        figures.wire_bytes += self.page_streams.as_ref().map_or(0, Outbound::take_wire_bytes);
        figures.us = begun.elapsed().as_micros() as u64;
        self.rounds.push(figures);
        let took = begun.elapsed();
        let left: u64 = self.sources.iter_mut().map(|followed| followed.source.dirty_pages()).sum();
        let shared = self.shared.dirty_pages(&mut trackers(&mut self.sources));
        self.measured.push(Measured { pages: sent_pages, left: left + shared, took });
        Ok(())
    }

    /// Sends what has changed of the memory that several processes share. Returns the number of pages.
    fn shared_round(&mut self, out: &mut ImageWriter, attend: &Attend<'_>) -> Result<u64, SourceError> {
        let Some(page_streams) = self.page_streams.as_mut() else { return Ok(0) };
        let mut trackers = trackers(&mut self.sources);
        self.shared.round(&mut trackers, &mut Attending { out, attend }, page_streams, &mut || {
            (attend.borrow_mut())()
        })
    }

    /// See [`SharedSource::follow_files`].
    pub fn follow_files(&mut self, at_home: BTreeMap<ObjectKey, ObjectKey>) {
        self.shared.follow_files(at_home);
    }

    /// Inode numbers of the shared anonymous memory that was sent ahead.
    pub fn shared_sent(&self) -> BTreeSet<u64> {
        self.shared.sent()
    }

    /// Ends a round, of which nothing more is told. Returns its number.
    fn end_of_round(
        &mut self,
        out: &mut ImageWriter,
        attend: &mut dyn FnMut() -> io::Result<()>,
    ) -> Result<u32, StreamError> {
        let page_streams = self.page_streams.as_mut().ok_or(io::Error::from(io::ErrorKind::NotConnected))?;
        let round = page_streams.end_round(attend)?;
        rounds::sync(out, round)?;
        Ok(round)
    }

    /// The costs of a freeze. Pages are taken to go as fast as they did in the largest round.
    fn costs(&self) -> Costs {
        let largest = self.measured.iter().max_by_key(|round| round.pages);
        let rate = largest.map_or(1.0, |round| round.pages as f64 / round.took.as_secs_f64().max(1e-6));
        let followed: BTreeSet<i32> = self.sources.iter().map(|followed| followed.source.pid()).collect();
        let children = followed.iter().flat_map(|&pid| tree::children(pid));
        Costs {
            pages_per_sec: rate.max(1.0),
            // Everything else in a freeze takes the same time after each further round.
            fixed: Duration::ZERO,
            untracked_pages: self.untracked_pages,
            newcomers: children.filter(|child| !followed.contains(child) && tree::lives(*child)).count()
                as u64,
        }
    }

    /// Sends what is still missing of the frozen processes in `pids`. Returns the ranges of each that the
    /// target has, or gets later, by their PIDs on this node. `shared`: the names of the objects in the
    /// image, by their names here.
    pub fn last(
        &mut self,
        out: &mut ImageWriter,
        pids: &[i32],
        images: &[ProcessImage],
        shared: &BTreeMap<ObjectKey, ObjectKey>,
    ) -> Result<BTreeMap<i32, Vec<(u64, u64)>>, SourceError> {
        let mut carried = BTreeMap::new();
        let pulse = out.pulse();
        let begun = Instant::now();
        let mut figures = RoundFigures::default();
        let leaves = self.leaves_pages(pids);
        let left = self.sources.iter().any(|followed| !followed.later.is_empty());
        let expected = self.measured.last().map_or(0, |round| round.pages) + self.reported_pages;
        let many = !leaves && (left || expected > MANY_PAGES);
        // Other threads than this one could not read memory without PROT_READ.
        let may_share = self.sources.len() > 1 && !linux::process_vm::only_tracers_force();
        let mut looked = BTreeMap::new();
        if let Some(page_streams) = self.page_streams.as_mut().filter(|_| !leaves && !many && may_share) {
            let frozen = self.sources.iter_mut().filter(|followed| pids.contains(&followed.source.pid()));
            looked = last_looks::take(
                out,
                page_streams,
                frozen.map(|one| (one.inside, &mut one.source)).collect(),
            )?;
        }
        let by_page_streams = many || !looked.is_empty();
        for Followed { inside, source, later, .. } in &mut self.sources {
            let Some(image) = pids.iter().zip(images).find(|(pid, _)| **pid == source.pid()) else {
                continue;
            };
            let sent = looked.remove(inside);
            if sent.is_none() {
                rounds::round(out, *inside)?;
            }
            if !leaves && !later.is_empty() {
                source.recall(later);
            }
            let sent = match (sent, self.page_streams.as_mut().filter(|_| many)) {
                (Some(sent), _) => sent,
                _ if leaves => {
                    let mut later = std::mem::take(later);
                    later.keep(hot::pages(image.1));
                    later.keep_unfit(&image.1.mm.vmas);
                    let sent = source.last_but(&mut *out, &mut later)?;
                    let pages = later.of(&image.1.mm.vmas);
                    if !pages.is_empty() {
                        rounds::late(out, *inside, &pages)?;
                        self.late.insert(*inside, pages);
                    }
                    sent
                }
                (None, Some(page_streams)) => {
                    let mut carry = |carried: Carried<'_>| match carried {
                        Carried::Pages(addr, bytes) => {
                            page_streams.data(*inside, addr, bytes, &mut || pulse.beat())
                        }
                        // The last look compares with no parent.
                        Carried::Common(..) => Err(io::ErrorKind::InvalidInput.into()),
                        Carried::Void(start, end) => {
                            page_streams.forget(*inside, start, end);
                            Ok(())
                        }
                    };
                    source.last_by(&mut *out, Some(&mut carry))?
                }
                (None, None) => source.last(&mut *out)?,
            };
            figures.pages += sent.round.pages();
            figures.wire_bytes += sent.stats.wire_bytes;
            self.bytes += sent.round.pages() * PAGE;
            carried.insert(source.pid(), sent.carried().to_vec());
            self.guarded.insert(source.pid(), sent.round.guarded);
        }
        let mut frozen: Vec<&mut Tracker> = trackers(&mut self.sources);
        frozen.retain(|tracker| pids.contains(&tracker.pid()));
        let page_streams = self.page_streams.as_mut().filter(|_| by_page_streams);
        let (pages, ahead) = self.shared.last(
            &mut frozen,
            &Frozen { pids, objects: shared },
            out,
            page_streams,
            &mut || pulse.beat(),
        )?;
        for tracker in frozen {
            self.guarded.entry(tracker.pid()).or_default()[0].extend(tracker.complete_mappings());
        }
        (figures.pages, self.shared_ahead) = (figures.pages + pages, ahead);
        self.bytes += pages * PAGE;
        if by_page_streams {
            self.end_of_round(out, &mut || pulse.beat())?;
        }
        figures.wire_bytes += self.page_streams.as_ref().map_or(0, Outbound::take_wire_bytes);
        figures.us = begun.elapsed().as_micros() as u64;
        if !carried.is_empty() {
            self.rounds.push(figures);
        }
        Ok(carried)
    }

    /// Whether all of these processes are followed. Their guard pages then need no look of their own
    /// ([`PreCopy::find_guards`]).
    pub fn follows_all(&self, pids: &[i32]) -> bool {
        pids.iter().all(|pid| self.sources.iter().any(|followed| followed.source.pid() == *pid))
    }

    /// Adds to an image the guard pages that the last look has found.
    pub fn find_guards(&self, pid: i32, image: &mut ProcessImage) -> Result<(), DumpError> {
        let none = Default::default();
        image.mm.guards = dump::guards(pid, &image.mm.vmas, self.guarded.get(&pid).unwrap_or(&none))?;
        Ok(())
    }

    /// Sets the mappings with which a process was frozen, whose memory no other one has. The target need not hear of
    /// memory that is mapped to read the state of the process.
    pub fn frozen_with(&mut self, pid: i32, maps: Vec<u8>) {
        if let Some(followed) = self.sources.iter_mut().find(|followed| followed.source.pid() == pid) {
            followed.source.stands_with(maps);
        }
    }

    /// Figures of what was sent so far.
    pub fn figures(&self) -> SendFigures {
        SendFigures {
            bytes: self.bytes,
            wire_bytes: self.rounds.iter().map(|round| round.wire_bytes).sum(),
            pages: self.rounds.iter().map(|round| round.pages).sum(),
            rounds: self.rounds.clone(),
            ..SendFigures::default()
        }
    }

    /// Stops following the processes, which run on. Nothing is left in them.
    pub fn stop(self) {
        self.sources.into_iter().for_each(|followed| followed.source.stop());
    }
}
