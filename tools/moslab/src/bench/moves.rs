//! Raw copies and moves in the order A-B-B-A. What drifts during a run (other load on the machine, its clock) then
//! affects both alike.

use super::cluster::{Asked, Cluster};
use super::observe::{Cost, Watch};
use super::raw::RawCopy;
use super::record::{self, Record};
use super::report::Report;
use super::stats;
use super::subject::{Spec, Subject};
use anyhow::Result;
use std::time::Duration;

/// Memory of a twin is limited to this, MiB, as only its clock is needed.
const TWIN_MIB: u64 = 64;
/// Time for which a victim is left alone before and after its move. The first writes and page fetches at the target
/// still belong to the move.
const SETTLE: Duration = Duration::from_millis(300);
const AFTER: Duration = Duration::from_millis(500);

/// The observations during a move.
#[derive(Debug, Clone, Copy)]
pub struct Look {
    /// A twin runs beside the victim: the same program, which stays on node 1.
    pub twin: bool,
    /// CPU time and memory of the nodes are observed.
    pub costs: bool,
    /// Time for which the victim runs before it moves.
    pub before: Duration,
}

/// Observes nothing but the move.
pub const PLAIN: Look = Look { twin: false, costs: false, before: SETTLE };

/// One move to node 2.
#[derive(Debug)]
pub struct Moved {
    /// The move as seen by the client.
    pub asked: Asked,
    /// The victim's own record.
    pub record: Record,
    /// The longest gap in the twin's clock at the same time, and all of its gaps together, ms.
    pub twin_ms: Option<(f64, f64)>,
    /// CPU time and memory of the move, if they were observed.
    pub cost: Option<Cost>,
}

impl Moved {
    /// The mover's report.
    pub fn report(&self) -> &Report {
        &self.asked.report
    }

    /// Time of the whole move, ms: until the answer, or until the end that the mover reports, if that is later.
    pub fn total_ms(&self) -> f64 {
        self.asked.ms.max(self.report().get("total_ms").unwrap_or(0.0))
    }

    /// The longest gap in the victim's clock, milliseconds.
    pub fn felt_ms(&self) -> f64 {
        self.record.longest_gap_ms(self.asked.from_ns, after_ns(&self.asked))
    }

    /// The freeze, ms: the longest gap, less that of the twin.
    pub fn freeze_ms(&self) -> f64 {
        record::freeze_ms(self.felt_ms(), self.twin_ms.map_or(0.0, |(longest, _)| longest))
    }

    /// All gaps in the victim's clock during the move, less those of the twin, ms. They contain the freeze, the waits
    /// for pages that came late, and the waits for a CPU that the mover had.
    pub fn held_up_ms(&self) -> f64 {
        let all = self.record.gaps_ms(self.asked.from_ns, after_ns(&self.asked));
        record::freeze_ms(all, self.twin_ms.map_or(0.0, |(_, all)| all))
    }
}

fn after_ns(asked: &Asked) -> u64 {
    asked.until_ns + AFTER.as_nanos() as u64
}

/// Starts a victim, moves it to node 2, and ends it there.
pub fn out(cluster: &Cluster, spec: &Spec, look: Look) -> Result<Moved> {
    let (subject, twin) = if look.twin {
        let [subject, twin] = Subject::start_with_twin(cluster, spec, "", &spec.at_most(TWIN_MIB))?;
        (subject, Some(twin))
    } else {
        (Subject::start(cluster, spec)?, None)
    };
    std::thread::sleep(look.before);
    let watch = look.costs.then(|| Watch::start(cluster, subject.pid));
    let asked = cluster.migrate(&subject.job, cluster.name(2));
    std::thread::sleep(AFTER);
    let cost = watch.map(Watch::end).transpose()?;
    let asked = asked?;
    // The twin ends first: otherwise the victim would check its memory while the twin is still timed.
    let twin = twin.map(Subject::end).transpose()?;
    let twin_ms = twin.map(|twin| {
        let (from_ns, until_ns) = (asked.from_ns, after_ns(&asked));
        (twin.longest_gap_ms(from_ns, until_ns), twin.gaps_ms(from_ns, until_ns))
    });
    Ok(Moved { record: subject.end()?, asked, twin_ms, cost })
}

/// Raw copies and moves that are compared with each other.
#[derive(Debug, Default)]
pub struct Run {
    /// Raw copies.
    pub raw: Vec<RawCopy>,
    /// Moves.
    pub moves: Vec<Moved>,
}

impl Run {
    /// The mean of a figure of the moves ÷ the mean of a figure of the raw copies.
    pub fn ratio(&self, of_move: impl Fn(&Moved) -> f64, of_raw: impl Fn(&RawCopy) -> f64) -> Option<f64> {
        stats::ratio(stats::mean(self.moves.iter().map(of_move))?, stats::mean(self.raw.iter().map(of_raw))?)
    }
}

/// All runs of one victim.
#[derive(Debug)]
pub struct Runs(Vec<Run>);

impl Runs {
    /// Makes `repeat` runs in the order A-B-B-A, or A-B with `once`.
    pub fn make(
        repeat: u32,
        once: bool,
        raw: impl Fn() -> Result<RawCopy>,
        moved: impl Fn() -> Result<Moved>,
    ) -> Result<Runs> {
        let run = |_| {
            let mut run = Run::default();
            run.raw.push(raw()?);
            run.moves.push(moved()?);
            if !once {
                run.moves.push(moved()?);
                run.raw.push(raw()?);
            }
            Ok(run)
        };
        (0..repeat).map(run).collect::<Result<Vec<_>>>().map(Runs)
    }

    /// All moves of all runs.
    pub fn moves(&self) -> impl Iterator<Item = &Moved> {
        self.0.iter().flat_map(|run| &run.moves)
    }

    /// The median of a figure of all moves.
    pub fn median(&self, figure: impl Fn(&Moved) -> f64) -> Option<f64> {
        stats::median(self.moves().map(figure))
    }

    /// The median of a figure that some reports may lack.
    pub fn median_reported(&self, name: &str) -> Option<f64> {
        stats::median(self.moves().filter_map(|moved| moved.report().get(name)))
    }

    /// The median of a figure of all raw copies.
    pub fn raw_median(&self, figure: impl Fn(&RawCopy) -> f64) -> Option<f64> {
        stats::median(self.0.iter().flat_map(|run| &run.raw).map(figure))
    }

    /// The ratio of each run.
    pub fn ratios(
        &self,
        of_move: impl Fn(&Moved) -> f64 + Copy,
        of_raw: impl Fn(&RawCopy) -> f64 + Copy,
    ) -> Vec<f64> {
        self.0.iter().filter_map(|run| run.ratio(of_move, of_raw)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::RefCell;

    fn moved(ms: f64) -> Moved {
        let asked = Asked { ms, from_ns: 1000, until_ns: 2000, report: Report::default() };
        Moved { asked, record: Record::default(), twin_ms: None, cost: None }
    }

    #[test]
    fn copies_and_moves_take_turns() {
        let order = RefCell::new(String::new());
        let make = |once| {
            order.borrow_mut().clear();
            let raw = || {
                order.borrow_mut().push('A');
                Ok(RawCopy { ms: order.borrow().len() as f64, cpu_ms: 1.0 })
            };
            let moved = || {
                order.borrow_mut().push('B');
                Ok(moved(10.0))
            };
            Runs::make(2, once, raw, moved).expect("runs")
        };
        let runs = make(false);
        assert_eq!(*order.borrow(), "ABBAABBA");
        assert_eq!(runs.moves().count(), 4);
        // The raw copies take 1 and 4, then 5 and 8: means of 2.5 and 6.5.
        assert_eq!(runs.ratios(Moved::total_ms, |raw| raw.ms), [4.0, 10.0 / 6.5]);
        assert_eq!(runs.raw_median(|raw| raw.ms), Some(4.5));
        make(true);
        assert_eq!(*order.borrow(), "ABAB");
    }

    #[test]
    fn a_gap_after_the_answer_belongs_to_the_move() {
        let mut moved = moved(3.0);
        moved.record.note_readings(100_000_000, 104_000_000);
        moved.record.note_readings(600_000_000, 900_000_000);
        moved.twin_ms = Some((1.0, 1.0));
        assert_eq!((moved.felt_ms(), moved.freeze_ms()), (4.0, 3.0));
    }
}
