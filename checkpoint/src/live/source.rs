//! The source of a live migration: writes rounds of a [`Tracker`] to a stream while the process runs.
//!
//! After the last look the target has all ranges of [`Sent::carried`]. The image with the state of the frozen process
//! follows. It needs no pages of these ranges, and may name them as *same*.

use super::stream::SectionWriter;
use super::{Change, Contents, DeferredPages, LiveError, Parent, Round, Tracker};
use crate::image::stream::{Options, StreamError, StreamStats};
use linux::userfaultfd::Tracking;
use std::io::{self, Write};
use std::time::Instant;

/// The reason why a round could not be sent. The process runs on, or stays frozen if the caller has frozen it.
#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    /// The process cannot be tracked.
    #[error(transparent)]
    Live(#[from] LiveError),
    /// The stream cannot be written.
    #[error("sending a round failed: {0}")]
    Stream(#[from] StreamError),
}

/// A round that was sent.
#[derive(Debug)]
pub struct Sent {
    /// Result of the tracker's round. Its time includes the writing of all changes.
    pub round: Round,
    /// Amounts that were written.
    pub stats: StreamStats,
}

impl Sent {
    /// Ranges that the target has.
    pub fn carried(&self) -> &[(u64, u64)] {
        &self.round.carried
    }
}

/// Takes the contents of pages, to send them by another way than the rounds' own.
pub type Carrier<'a> = dyn FnMut(Carried<'_>) -> io::Result<()> + 'a;

/// An order to a carrier.
#[derive(Debug)]
pub enum Carried<'a> {
    /// Pages to be sent, from this address on.
    Pages(u64, Contents<'a>),
    /// From the first address to the second, pages are like those that were sent last of the parent.
    Common(u64, u64),
    /// From the first address to the second, the target has other pages than were carried last, or none.
    Void(u64, u64),
}

/// Tells a carrier what a change that goes by the rounds' own way means for it.
fn tell_void(change: &Change<'_>, carrier: &mut Carrier<'_>) -> io::Result<()> {
    match change {
        Change::Anew => carrier(Carried::Void(0, u64::MAX)),
        Change::Mappings(vmas) => {
            let (starts, ends) = (vmas.iter().map(|vma| vma.start), vmas.iter().map(|vma| vma.end));
            let gaps = std::iter::once(0).chain(ends).zip(starts.chain([u64::MAX]));
            gaps.filter(|(start, end)| start < end)
                .try_for_each(|(start, end)| carrier(Carried::Void(start, end)))
        }
        Change::Replaced { addr, len } | Change::Zero { addr, len } | Change::Gone { addr, len } => {
            carrier(Carried::Void(*addr, addr + len))
        }
        Change::Data { .. } | Change::Common { .. } => Ok(()),
    }
}

/// Sends the memory of one process.
pub struct Source {
    tracker: Tracker,
    options: Options,
    /// Number of sections that were written so far.
    sections: u32,
}

impl Source {
    /// Begins to track a process. Nothing is written yet.
    pub fn start(pid: i32, options: Options) -> Result<Source, LiveError> {
        Ok(Source::of(Tracker::start(pid)?, options))
    }

    /// Begins with a process whose memory the target has already, as it was when its pages were armed
    /// ([`Tracker::resume`]).
    pub fn resume(pid: i32, tracking: Tracking, options: Options) -> Result<Source, LiveError> {
        Ok(Source::of(Tracker::resume(pid, tracking)?, options))
    }

    fn of(tracker: Tracker, options: Options) -> Source {
        Source { tracker, options, sections: 0 }
    }

    /// Sends one round while the process runs. An error ends the stream, with one exception: if the process has ended
    /// ([`LiveError::is_end`]), the caller takes it back ([`Source::take_back`]), and other processes may follow.
    pub fn round(&mut self, out: impl Write) -> Result<Sent, SourceError> {
        self.round_by(out, None)
    }

    /// Sends one round while the process runs. A carrier takes the contents of pages.
    pub fn round_by(
        &mut self,
        out: impl Write,
        carrier: Option<&mut Carrier<'_>>,
    ) -> Result<Sent, SourceError> {
        self.send_section(out, false, None, carrier)
    }

    /// Sends one round while the process runs, without the pages in `later`: post-copy sends them when the process runs
    /// at the target.
    pub fn round_but(&mut self, out: impl Write, later: &mut DeferredPages) -> Result<Sent, SourceError> {
        self.send_section(out, false, Some(later), None)
    }

    /// Sends the changes that are still missing. The caller has frozen the process, which stays frozen.
    pub fn last(&mut self, out: impl Write) -> Result<Sent, SourceError> {
        self.last_by(out, None)
    }

    /// Sends the changes that are still missing. A carrier takes the contents of pages.
    pub fn last_by(
        &mut self,
        out: impl Write,
        carrier: Option<&mut Carrier<'_>>,
    ) -> Result<Sent, SourceError> {
        self.send_section(out, true, None, carrier)
    }

    /// Sends the changes that are still missing, without the pages in `later`: post-copy sends them when the process
    /// runs at the target. Until then the caller's frozen process has the only copy of these pages.
    pub fn last_but(&mut self, out: impl Write, later: &mut DeferredPages) -> Result<Sent, SourceError> {
        self.send_section(out, true, Some(later), None)
    }

    /// Sets the mappings with which the process was frozen (the text of `maps`). The last look goes by them, and not by
    /// memory that is mapped later to read the state of the process.
    pub fn stands_with(&mut self, maps: Vec<u8>) {
        self.tracker.stands_with(maps);
    }

    /// Makes the next round give pages that the process has in common with its parent as [`Carried::Common`]. That round
    /// must have a carrier.
    pub fn compare_with(&mut self, parent: Parent) {
        self.tracker.compare_with(parent);
    }

    /// Makes all pages count as dirty in the next look.
    pub fn distrust(&mut self) {
        self.tracker.distrust();
    }

    /// Makes the next look, which must be the last, send the pages that were left behind.
    pub fn recall(&mut self, later: &DeferredPages) {
        self.tracker.recall(later);
    }

    /// Number of pages that another round would send ([`Tracker::dirty_pages`]).
    pub fn dirty_pages(&mut self) -> u64 {
        self.tracker.dirty_pages()
    }

    /// Ends the tracking while the process runs on. Nothing is left in the process.
    pub fn stop(self) {
        self.tracker.stop();
    }

    /// The tracker of the process.
    pub fn tracker(&mut self) -> &mut Tracker {
        &mut self.tracker
    }

    /// PID of the process.
    pub fn pid(&self) -> i32 {
        self.tracker.pid()
    }

    /// Gives the process up, and writes a section that makes the target forget all that it was told. The process may
    /// have executed another program, and live on.
    pub fn take_back(mut self, out: impl Write) -> Result<(), StreamError> {
        let mut section = self.section(out, false);
        section.change(&Change::Anew)?;
        section.abandon()?;
        self.stop();
        Ok(())
    }

    fn send_section(
        &mut self,
        mut out: impl Write,
        last: bool,
        later: Option<&mut DeferredPages>,
        mut carrier: Option<&mut Carrier<'_>>,
    ) -> Result<Sent, SourceError> {
        let begun = Instant::now();
        let mut section = self.section(&mut out, last);
        let each = |change: Change<'_>| {
            let sent = match (change, &mut carrier) {
                (Change::Data { addr, bytes }, Some(carrier)) => carrier(Carried::Pages(addr, bytes)),
                (Change::Common { addr, len }, Some(carrier)) => carrier(Carried::Common(addr, addr + len)),
                (change, carrier) => {
                    if let Some(carrier) = carrier {
                        tell_void(&change, carrier).map_err(StreamError::from)?;
                    }
                    return Ok(section.change(&change)?);
                }
            };
            sent.map_err(|error| SourceError::Stream(error.into()))
        };
        let told =
            if last { self.tracker.last_but(later, each) } else { self.tracker.round_but(later, each) };
        let mut round = match told {
            Ok(round) => round,
            Err(SourceError::Live(error)) if error.is_end() => {
                section.abandon()?;
                return Err(error.into());
            }
            Err(error) => return Err(error),
        };
        let stats = section.finish()?;
        round.took = begun.elapsed();
        Ok(Sent { round, stats })
    }

    fn section<W: Write>(&mut self, out: W, last: bool) -> SectionWriter<W> {
        self.sections += 1;
        SectionWriter::new(out, self.sections, last, self.options)
    }
}
