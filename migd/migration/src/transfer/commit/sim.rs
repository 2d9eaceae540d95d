//! A simulation of the three machines, with delays, cuts that heal or last, crashes and clocks that drift. A process
//! that is lost starts again from a checkpoint. `COMMIT_SEEDS` is the number of runs that get every fault at every step.

mod offer;

use super::*;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A small random generator (xorshift64*). The same seed gives the same run.
struct Dice(u64);

impl Dice {
    fn below(&mut self, n: u64) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        self.0.wrapping_mul(0x2545_f491_4f6c_dd1d) % n.max(1)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Party {
    Source,
    Target,
}

#[derive(Debug, Clone, Copy)]
enum Event {
    Home(HomeEvent),
    Order(Party, Order),
    Report(Party, HomeEvent),
    SourceSelf(SourceEvent),
    TargetSelf(TargetEvent),
    Cut(Party),
    /// A cut that heals after so many ticks.
    CutFor(Party, u64),
    Heal(Party),
    Crash(Party),
    /// A host, or home, notices the silence that began at this tick.
    HostPauses(Party, u64),
    HomeLost(Party, u64),
    HostLost(Party, u64),
    HostFence(Party),
    HomeFence,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Copy {
    None,
    Runs,
    /// The guest runs on when its host hears home again.
    Paused,
    Frozen,
}

const TICK: Duration = Duration::from_millis(10);

/// A job's patience, ticks.
const PATIENCE: u64 = 1000;

const LEASE: u64 = 200;

/// By so many ticks a side may be early or late: it has heard its last message before the cut, and looks now and then.
const DRIFT: u64 = 60;

/// Ticks until TCP sends again what a cut has swallowed.
const RESEND: u64 = 25;

fn ticks(time: Duration) -> u64 {
    time.div_duration_f64(TICK) as u64
}

struct World {
    now: u64,
    serial: u64,
    queue: BTreeMap<(u64, u64), Event>,
    dice: Dice,
    home: Home,
    source: Source,
    target: Target,
    at_source: Copy,
    at_target: Copy,
    /// The copy that was made from a checkpoint.
    restarted: Copy,
    /// When the link was cut.
    cut: BTreeMap<Party, u64>,
    /// Links that were told lost: nothing more is delivered on them.
    home_has_lost: BTreeSet<Party>,
    host_has_lost: BTreeSet<Party>,
    dead: BTreeSet<Party>,
    outcome: Option<Outcome>,
    steps: u64,
    /// Makes home deliberately wrong, to see that the checks find it.
    forgets_early: bool,
    skips_fence: bool,
}

/// A fault, and the step at which it happens.
#[derive(Debug, Clone, Copy)]
struct Fault {
    step: u64,
    what: Event,
}

impl World {
    fn new(seed: u64) -> World {
        World {
            now: 0,
            serial: 0,
            queue: BTreeMap::new(),
            dice: Dice(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1),
            home: Home::default(),
            source: Source::default(),
            target: Target::default(),
            at_source: Copy::Runs,
            at_target: Copy::None,
            restarted: Copy::None,
            cut: BTreeMap::new(),
            home_has_lost: BTreeSet::new(),
            host_has_lost: BTreeSet::new(),
            dead: BTreeSet::new(),
            outcome: None,
            steps: 0,
            forgets_early: false,
            skips_fence: false,
        }
    }

    fn at(&mut self, delay: u64, event: Event) {
        self.serial += 1;
        self.queue.insert((self.now + delay, self.serial), event);
    }

    fn latency(&mut self) -> u64 {
        1 + self.dice.below(20)
    }

    fn soon(&mut self, event: Event) {
        let delay = self.latency();
        self.at(delay, event);
    }

    /// Whether a piece of work fails.
    fn fails(&mut self) -> bool {
        self.dice.below(20) == 0
    }

    fn run(&mut self, faults: &[Fault]) {
        self.at(0, Event::Home(HomeEvent::Begin));
        while let Some(((at, _), event)) = self.queue.pop_first() {
            self.now = at;
            self.steps += 1;
            assert!(self.steps < 10_000, "it does not come to rest");
            let step = self.steps;
            for fault in faults.iter().filter(|fault| fault.step == step) {
                self.handle(fault.what);
            }
            self.handle(event);
            // A paused copy counts, as nothing but time keeps it from running.
            let copies = [self.at_source, self.at_target, self.restarted];
            let runners = copies.iter().filter(|copy| matches!(copy, Copy::Runs | Copy::Paused)).count();
            assert!(runners <= 1, "two copies run at step {} after {event:?}", self.steps);
        }
    }

    /// Whether one side has given the connection up: what is under way on it never arrives.
    fn is_broken(&self, party: Party) -> bool {
        self.home_has_lost.contains(&party) || self.host_has_lost.contains(&party)
    }

    fn is_cut(&self, party: Party) -> bool {
        self.cut.contains_key(&party)
    }

    fn is_cut_since(&self, party: Party, since: u64) -> bool {
        self.cut.get(&party) == Some(&since)
    }

    fn turn_copy(&mut self, party: Party, from: Copy, to: Copy) {
        let copy = match party {
            Party::Source => &mut self.at_source,
            Party::Target => &mut self.at_target,
        };
        if *copy == from {
            *copy = to;
        }
    }

    fn restart(&mut self) {
        self.outcome = Some(Outcome::Lost);
        self.restarted = Copy::Runs;
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Home(event) => self.home_step(event),
            Event::Order(party, _) | Event::Report(party, _) if self.is_broken(party) => {}
            Event::Order(party, _) | Event::Report(party, _) if self.is_cut(party) => self.at(RESEND, event),
            Event::Order(Party::Source, order) => self.source_step(SourceEvent::Order(order)),
            Event::Order(Party::Target, order) => self.target_step(TargetEvent::Order(order)),
            Event::Report(_, told) => self.home_step(told),
            Event::SourceSelf(event) if !self.dead.contains(&Party::Source) => self.source_step(event),
            Event::TargetSelf(event) if !self.dead.contains(&Party::Target) => self.target_step(event),
            Event::SourceSelf(_) | Event::TargetSelf(_) => {}
            Event::Cut(party) => self.cut_link(party),
            Event::CutFor(party, time) => {
                self.cut_link(party);
                self.at(time, Event::Heal(party));
            }
            Event::Heal(party) => {
                // The link has a new connection, unless a side has given it up.
                if !self.is_broken(party) && !self.dead.contains(&party) {
                    self.cut.remove(&party);
                    self.turn_copy(party, Copy::Paused, Copy::Runs);
                }
            }
            Event::HostPauses(party, since) if self.is_cut_since(party, since) => {
                self.turn_copy(party, Copy::Runs, Copy::Paused);
            }
            Event::HostPauses(..) => {}
            Event::Crash(party) => {
                self.dead.insert(party);
                match party {
                    Party::Source => self.at_source = Copy::None,
                    Party::Target => self.at_target = Copy::None,
                }
                self.cut_link(party);
            }
            Event::HomeLost(party, since) => {
                if self.is_cut_since(party, since) && self.home_has_lost.insert(party) {
                    let (lost, there) = match party {
                        Party::Source => (HomeEvent::SourceLost, Outcome::Failed),
                        Party::Target => (HomeEvent::TargetLost, Outcome::Moved),
                    };
                    self.home_step(lost);
                    // After the move, the only host of the process may be gone.
                    if self.outcome == Some(there) {
                        self.restart();
                    }
                }
            }
            Event::HostLost(party, since) => {
                let alive = !self.dead.contains(&party);
                if alive && self.is_cut_since(party, since) && self.host_has_lost.insert(party) {
                    match party {
                        Party::Source => self.source_step(SourceEvent::LinkLost),
                        Party::Target => self.target_step(TargetEvent::LinkLost),
                    }
                    self.at(LEASE - DRIFT, Event::HostFence(party));
                }
            }
            Event::HostFence(Party::Source) => self.source_step(SourceEvent::FenceElapsed),
            Event::HostFence(Party::Target) => self.target_step(TargetEvent::FenceElapsed),
            Event::HomeFence => self.home_step(HomeEvent::FenceElapsed),
        }
    }

    fn cut_link(&mut self, party: Party) {
        if self.is_cut(party) {
            return;
        }
        self.cut.insert(party, self.now);
        let drift = self.dice.below(DRIFT);
        self.at(ticks(fencing::PAUSE_AFTER) + drift, Event::HostPauses(party, self.now));
        self.at(PATIENCE + drift, Event::HostLost(party, self.now));
        let at_home =
            if self.skips_fence { PATIENCE } else { ticks(fencing::at_home(TICK * PATIENCE as u32)) };
        let drift = self.dice.below(DRIFT);
        self.at(at_home - drift, Event::HomeLost(party, self.now));
    }

    fn home_step(&mut self, event: HomeEvent) {
        for action in self.home.step(event) {
            match action {
                HomeAction::ToTarget(order) => {
                    if self.forgets_early && order == Order::Commit {
                        self.soon(Event::Order(Party::Source, Order::Forget));
                    }
                    self.soon(Event::Order(Party::Target, order));
                }
                HomeAction::ToSource(order) => self.soon(Event::Order(Party::Source, order)),
                HomeAction::Record => {
                    let delay = self.latency();
                    let result = if self.fails() { HomeEvent::RecordFailed } else { HomeEvent::Recorded };
                    self.at(delay, Event::Home(result));
                }
                HomeAction::AwaitFence => {
                    let delay = if self.skips_fence { 0 } else { LEASE };
                    self.at(delay, Event::HomeFence);
                }
                HomeAction::Finish(outcome) => {
                    assert_eq!(self.outcome, None, "a move ends once");
                    self.outcome = Some(outcome);
                    if outcome == Outcome::Lost {
                        self.restart();
                    }
                }
                HomeAction::Ignore(_) => {}
            }
        }
    }

    fn tell(&mut self, party: Party, told: HomeEvent) {
        self.soon(Event::Report(party, told));
    }

    fn source_step(&mut self, event: SourceEvent) {
        for action in self.source.step(event) {
            match action {
                SourceAction::PreCopy => {
                    let result = if self.fails() { SourceEvent::SendFailed } else { SourceEvent::Converged };
                    self.soon(Event::SourceSelf(result));
                }
                SourceAction::TellConverged => self.tell(Party::Source, HomeEvent::Converged),
                SourceAction::FreezeAndSend => {
                    self.at_source = Copy::Frozen;
                    let failed = self.fails();
                    let result = if failed { SourceEvent::SendFailed } else { SourceEvent::Sent };
                    let delay = self.latency();
                    self.at(delay, Event::SourceSelf(result));
                    if !failed {
                        // The image arrives after it was sent.
                        let delay = delay + self.latency();
                        let built = if self.fails() { TargetEvent::BuildFailed } else { TargetEvent::Built };
                        self.at(delay, Event::TargetSelf(built));
                    }
                }
                SourceAction::Thaw => self.at_source = Copy::Runs,
                SourceAction::TellSent => self.tell(Party::Source, HomeEvent::Sent),
                SourceAction::TellFailed => self.tell(Party::Source, HomeEvent::SourceFailed),
                SourceAction::Suspend => self.at_source = Copy::Frozen,
                SourceAction::Discard => self.at_source = Copy::None,
                SourceAction::Ignore(_) => {}
            }
        }
    }

    fn target_step(&mut self, event: TargetEvent) {
        for action in self.target.step(event) {
            match action {
                TargetAction::MakePlace => {
                    let made = if self.fails() { TargetEvent::BuildFailed } else { TargetEvent::PlaceMade };
                    self.soon(Event::TargetSelf(made));
                }
                TargetAction::TellPrepared => self.tell(Party::Target, HomeEvent::Prepared),
                TargetAction::TellReady => {
                    self.at_target = Copy::Frozen;
                    self.tell(Party::Target, HomeEvent::Ready);
                }
                TargetAction::Release => self.at_target = Copy::Runs,
                TargetAction::TellRunning => self.tell(Party::Target, HomeEvent::Running),
                TargetAction::TellFailed => self.tell(Party::Target, HomeEvent::TargetFailed),
                TargetAction::Suspend => self.at_target = Copy::Frozen,
                TargetAction::Discard => self.at_target = Copy::None,
                TargetAction::Ignore(_) => {}
            }
        }
    }

    /// Checks that exactly one copy runs at rest, where home believes it.
    fn check_rest(&self) {
        let outcome = self.outcome.expect("every move ends");
        let wanted = match outcome {
            Outcome::Moved => (Copy::None, Copy::Runs),
            Outcome::Failed => (Copy::Runs, Copy::None),
            Outcome::Lost => (Copy::None, Copy::None),
        };
        assert_eq!((self.at_source, self.at_target), wanted, "at rest after {outcome:?}");
        assert_eq!(self.restarted == Copy::Runs, outcome == Outcome::Lost);
        if outcome == Outcome::Lost {
            assert!(!self.cut.is_empty(), "lost without a cause");
        }
    }
}

fn run(seed: u64, faults: &[Fault], change: fn(&mut World)) -> World {
    let mut world = World::new(seed);
    change(&mut world);
    world.run(faults);
    world.check_rest();
    world
}

/// Tries every fault at every step of many runs.
fn every_fault(seeds: u64, change: fn(&mut World)) {
    for seed in 1..=seeds {
        let steps = run(seed, &[], change).steps;
        for step in 1..=steps + 1 {
            for party in [Party::Source, Party::Target] {
                for what in [Event::Cut(party), Event::Crash(party)] {
                    run(seed, &[Fault { step, what }], change);
                }
                // A cut within the patience costs nothing. One that ends as the patience does may go either way.
                let time = Dice(seed * 1000 + step).below(PATIENCE - DRIFT);
                let healed = run(seed, &[Fault { step, what: Event::CutFor(party, time) }], change);
                assert_eq!(healed.restarted, Copy::None, "after a cut of {time} ticks");
                let time = PATIENCE - DRIFT + time % (2 * LEASE);
                run(seed, &[Fault { step, what: Event::CutFor(party, time) }], change);
            }
        }
    }
}

#[test]
fn most_moves_without_faults_succeed() {
    let moved = (1..=1000).filter(|&seed| run(seed, &[], |_| {}).outcome == Some(Outcome::Moved)).count();
    assert!((600..1000).contains(&moved), "{moved} of 1000");
}

#[test]
fn a_fault_at_every_step() {
    let seeds = std::env::var("COMMIT_SEEDS").map_or(500, |seeds| seeds.parse().expect("a number"));
    every_fault(seeds, |_| {});
}

#[test]
fn two_faults_anywhere() {
    let mut dice = Dice(7);
    for seed in 1..=20_000 {
        let mut fault = || {
            let party = if dice.below(2) == 0 { Party::Source } else { Party::Target };
            let kinds =
                [Event::Cut(party), Event::Crash(party), Event::CutFor(party, dice.below(2 * PATIENCE))];
            let what = kinds[dice.below(3) as usize];
            Fault { step: 1 + dice.below(30), what }
        };
        let faults = [fault(), fault()];
        let result = std::panic::catch_unwind(|| run(seed, &faults, |_| {}).steps);
        assert!(result.is_ok(), "seed {seed}, faults {faults:?}");
    }
}

#[test]
#[should_panic(expected = "at rest")]
fn a_source_forgotten_too_early_is_found() {
    every_fault(60, |world| world.forgets_early = true);
}

#[test]
#[should_panic(expected = "two copies run")]
fn a_home_that_skips_the_lease_is_found() {
    every_fault(60, |world| world.skips_fence = true);
}

#[test]
fn a_late_event_is_ignored() {
    let mut home = Home::default();
    assert_eq!(home.step(HomeEvent::Running), [HomeAction::Ignore(HomeEvent::Running)]);
    assert_eq!(home.step(HomeEvent::Begin), [HomeAction::ToTarget(Order::Prepare)]);
    let mut target = Target::default();
    assert_eq!(target.step(TargetEvent::LinkLost), [TargetAction::Discard]);
    assert_eq!(
        target.step(TargetEvent::Order(Order::Commit)),
        [TargetAction::Ignore(TargetEvent::Order(Order::Commit))]
    );
}
