//! The cost of being away, for a process that needs its home.
//!
//! Files stay at home, and some calls can only be made there. A file call takes microseconds at home and a round trip
//! from elsewhere, and each program that is started opens some. A process that computes does not notice, but a `tar` of
//! many small files takes a hundred times as long. Therefore no process leaves home for less
//! than it would have had if all had stayed, however much the others would gain.

use crate::balance::cost::{Load, Places};
use crate::balance::decision::Candidate;
use crate::balance::move_cost::{move_ms, residency_left};
use crate::balance::sane::amount;
use crate::{Cluster, Process, Settings};

/// A process that waits for its home for less than this part of its time is not drawn there.
const DRAWN: f64 = 0.1;
/// A process that has to come home more often than that belongs there, ms.
const OFTEN_MS: u64 = 10_000;
/// A slowdown below this factor counts as none.
const NOTICED: f64 = 1.05;
/// A process that will wait for its home must get so many times what it has, as the wait is an estimate.
const WORTH_WAITING: f64 = 1.2;
/// A process starves at home if its share of the CPUs is so many times what it really gets.
const STARVED: f64 = 2.0;
/// The way home is worth it if the process gets at least so many times as much there.
const BETTER_AT_HOME: f64 = 1.1;

/// Whether a process depends so much on its home that it takes no part in exchanges.
pub(crate) fn bound(process: &Process) -> bool {
    waits(process) > DRAWN
        || process.away_rate.is_some()
        || process.away_ms.is_some_and(|away_ms| away_ms < OFTEN_MS)
}

/// Extra time that the process waits away from home over a usual link, for each second of CPU time.
pub(crate) fn waits(process: &Process) -> f64 {
    waits_for(process.home_calls_per_sec, process.home_io_bytes_per_sec)
}

/// Time that so many calls home and their bytes take over a usual link, s.
pub fn waits_for(calls: f64, bytes: u64) -> f64 {
    calls * 140e-6 + bytes as f64 / 1e8
}

/// Whether the process would end later on the other node because it would wait for its home.
pub(crate) fn is_slower(
    cluster: &Cluster,
    places: &mut Places,
    process: &Process,
    here: &Candidate,
    there: &Candidate,
) -> bool {
    let home = process.home.or(cluster.home).filter(|home| *home < cluster.nodes.len());
    // A process that is nice, or yields its CPU all the time, does not get its share. It has one try, as it comes back by its share.
    let starved = process.home_rate.filter(|_| process.resident_ms.is_none());
    let at_most = starved.map_or(f64::INFINITY, |rate| amount(rate) * STARVED);
    home.is_some_and(|home| {
        there.node != home
            && there.waits > NOTICED
            && there.waits > here.waits
            && there.rate < places.rate_if_all_stayed(process, home).min(at_most) * WORTH_WAITING
    })
}

/// Whether the process would be back home before two moves have paid.
pub(crate) fn comes_back(
    settings: &Settings,
    process: &Process,
    here: &Candidate,
    there: &Candidate,
    move_ms: f64,
) -> bool {
    let gain = |away_ms: u64| away_ms as f64 * (1.0 - here.rate / there.rate);
    process.away_ms.is_some_and(|away_ms| gain(away_ms) <= 2.0 * move_ms * settings.gain_factor)
}

/// The way home of a process that waits for its home and would get more there: its present place, its place at home,
/// and the cost of the move, ms.
pub(crate) fn homeward(
    cluster: &Cluster,
    settings: &Settings,
    places: &mut Places,
    process: &Process,
    who: &Load,
) -> Option<(Candidate, Candidate, f64)> {
    let home = process.home.or(cluster.home).filter(|home| *home != process.node)?;
    // A process that its owner has sent stays for a while, and does not leave for a small gain.
    let drawn =
        amount(process.demand) * waits(process) > DRAWN && residency_left(settings, process).is_none();
    if !process.is_sent && !drawn {
        return None;
    }
    if home >= cluster.nodes.len() || !places.fits(process, who, home) {
        return None;
    }
    // At home the process will want to run all the time.
    let awake = Load { demand: who.demand.max(1.0), ..*who };
    let here = places.cost(process, &awake, process.node, true, None);
    let waits = amount(process.demand) * (here.waits - 1.0);
    // A process that has lost by its move may hardly have run at all.
    if here.waits <= NOTICED || waits <= DRAWN && process.away_rate.is_none() {
        return None;
    }
    let mut there = places.cost(process, &awake, home, false, None);
    // Home has room because this process and others left it. The process counts on no more than if all had stayed.
    there.rate = there.rate.min(places.rate_if_all_stayed(process, home));
    let move_ms = move_ms(settings, places, process, home);
    let saves_ms = who.left_ms / awake.demand * (1.0 / here.rate - 1.0 / there.rate);
    // Without its waits, the process would get more here than at home. Otherwise it has too many neighbours, which is for the
    // balance of loads to mend.
    let is_for_waits = here.rate * here.waits > there.rate;
    let is_better = there.rate > here.rate * BETTER_AT_HOME && saves_ms > move_ms * 2.0;
    (is_for_waits && is_better).then_some((here, there, move_ms))
}

#[cfg(test)]
mod tests {
    use crate::{Action, Cluster, Decision, Node, Process, Reason, Settings, decide};

    fn node(name: &str, runnable: f64) -> Node {
        Node {
            name: name.into(),
            cpus: 2.0,
            runnable,
            mem_total_bytes: 4 << 30,
            mem_available_bytes: 3 << 30,
            call_us: Some(350),
            ..Node::default()
        }
    }

    /// The decision on a process, with these loads on its home and on another node.
    fn decided_with(home: f64, other: f64, process: Process) -> (Decision, String) {
        let cluster = Cluster {
            nodes: vec![node("home", home), node("other", other)],
            home: Some(0),
            processes: vec![Process { pid: 1, mem_bytes: 8 << 20, cpu_ms: 5000, age_ms: 9000, ..process }],
            ..Cluster::default()
        };
        let decision = decide(&cluster, &Settings::default()).remove(0);
        (decision, decision.explain(&cluster))
    }

    /// The decision on a process at a busy home, with an idle node beside it.
    fn decided(process: Process) -> (Decision, String) {
        decided_with(5.0, 0.0, Process { demand: 1.0, ..process })
    }

    #[test]
    fn who_needs_its_home_stays_there() {
        assert_eq!(decided(Process::default()).0.action, Action::Move(1), "it computes");
        let (tar, why) = decided(Process { home_calls_per_sec: 100_000.0, ..Process::default() });
        assert_eq!((tar.action, tar.reason), (Action::Stay, Reason::SlowerAway));
        assert!(why.contains("100000 calls for each second of CPU time"), "{why}");
        assert!(tar.numbers.pairs().any(|(name, waits)| name == "waits_there" && waits > 30.0));
        let few = Process { home_calls_per_sec: 500.0, ..Process::default() };
        assert_eq!(decided(few).0.action, Action::Move(1), "that is worth it");
        let (lost, _) = decided(Process { away_rate: Some(0.1), ..Process::default() });
        assert_eq!(lost.reason, Reason::SlowerAway, "it has tried");
    }

    #[test]
    fn who_starves_at_home_tries_another_node_once() {
        let reason = |home_calls_per_sec, rate, resident_ms| {
            let home_rate = Some(rate);
            decided(Process { home_calls_per_sec, home_rate, resident_ms, ..Process::default() }).0.reason
        };
        assert_eq!(reason(4500.0, 0.3, None), Reason::SlowerAway, "it gets about its share");
        assert_eq!(reason(4500.0, 0.05, None), Reason::Cheaper);
        assert_eq!(reason(4500.0, 0.05, Some(600_000)), Reason::SlowerAway, "it has been away");
        assert_eq!(reason(100_000.0, 0.05, None), Reason::SlowerAway, "it would get still less");
    }

    #[test]
    fn who_has_to_come_home_all_the_time_stays_too() {
        let reason = |away_ms| decided(Process { away_ms: Some(away_ms), ..Process::default() }).0.reason;
        assert_eq!(reason(400), Reason::ComesBack);
        assert_eq!(reason(20_000), Reason::Cheaper);
    }

    #[test]
    fn who_was_sent_away_and_waits_for_its_home_goes_back_at_once() {
        let away = Process {
            node: 1,
            demand: 0.2,
            home_calls_per_sec: 50_000.0,
            resident_ms: Some(1500),
            is_sent: true,
            ..Process::default()
        };
        let go = |process: Process| {
            let (decision, _) = decided_with(4.0, 0.2, process);
            (decision.action, decision.reason)
        };
        assert_eq!(go(away.clone()), (Action::Move(0), Reason::ToItsFiles));
        let by_hand = Process { is_sent: false, ..away.clone() };
        assert_eq!(go(by_hand.clone()).0, Action::Stay, "its owner wanted it there");
        assert_eq!(
            go(Process { resident_ms: Some(9000), ..by_hand }).0,
            Action::Move(0),
            "it has seen enough"
        );
        let starved =
            Process { demand: 0.0, home_calls_per_sec: 0.0, away_rate: Some(0.001), ..away.clone() };
        assert_eq!(go(starved).0, Action::Move(0), "it was seen to have lost");
        let computes = Process { home_calls_per_sec: 100.0, demand: 1.0, ..away.clone() };
        assert_eq!(go(computes).0, Action::Stay);
    }

    #[test]
    fn a_crowd_is_no_reason_to_go_back_to_its_files() {
        let waits_a_little = Process {
            node: 1,
            demand: 1.0,
            home_calls_per_sec: 600.0,
            resident_ms: Some(1500),
            is_sent: true,
            ..Process::default()
        };
        let decided = |there| decided_with(5.0, there, waits_a_little.clone()).0.action;
        assert_eq!((decided(1.0), decided(8.0)), (Action::Stay, Action::Stay));
    }
}
