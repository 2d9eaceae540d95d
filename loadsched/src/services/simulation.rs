//! Starts copies at random on 2 to 5 nodes, under cuts, delays, restarts and orderly departures, and checks their leases.

use super::{Ballot, Claim, LEASE_MS, Ledger, Standing, Votes};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, BTreeSet};

const STEP_MS: u64 = 100;

/// The rules under test.
#[derive(Clone, Copy)]
struct Rules {
    is_enough: fn(Standing) -> bool,
    /// A start tells the nodes that it has had the lease before.
    admits_to_have_run: bool,
}

const TRUE_RULES: Rules = Rules { is_enough: Standing::is_quorum, admits_to_have_run: true };

#[derive(Debug, PartialEq, Eq)]
enum Breach {
    TwoAtOnce,
    ThawedAfterSuccessor,
    VoteDoubled,
}

struct Node {
    votes: Votes,
    /// When its daemon has started.
    since_ms: u64,
    /// Its clock's rate, per cent.
    rate: u64,
    /// Nodes on different sides hear nothing of each other.
    side: u8,
}

impl Node {
    fn clock_ms(&self, now_ms: u64) -> u64 {
        (now_ms - self.since_ms) * self.rate / 100
    }

    /// Reads the votes from disk again.
    fn restart(&mut self, now_ms: u64) {
        self.votes =
            serde_json::from_value(serde_json::to_value(&self.votes).expect("written")).expect("read");
        self.since_ms = now_ms;
    }
}

struct Start {
    node: usize,
    claim: Claim,
    /// On its node's clock.
    until_ms: u64,
    is_over: bool,
    /// When it has run for the first time.
    first_ran_ms: Option<u64>,
}

enum Message {
    Ask { claim: Claim, asked_ms: u64 },
    Grant { start: usize, asked_ms: u64, votes: BTreeSet<String> },
    Vote(Ballot),
}

struct World {
    random: SmallRng,
    rules: Rules,
    now_ms: u64,
    nodes: Vec<Node>,
    starts: Vec<Start>,
    /// Each with its time of arrival, its sender and its receiver.
    flying: Vec<(u64, usize, usize, Message)>,
    grants: BTreeMap<(usize, u64), BTreeSet<String>>,
}

impl World {
    fn names(&self) -> BTreeSet<String> {
        (0..self.nodes.len()).map(|node| node.to_string()).collect()
    }

    fn send(&mut self, from: usize, to: usize, message: Message) {
        let delay_ms = if self.random.random_ratio(1, 8) { self.random.random_range(0..9000) } else { 0 };
        self.flying.push((self.now_ms + delay_ms, from, to, message));
    }

    fn disturb(&mut self) {
        let [at, other] = [(); 2].map(|()| self.random.random_range(0..self.nodes.len()));
        match self.random.random_range(0..100) {
            0..3 => self.nodes[at].side = self.random.random_range(0..2),
            3 => self.nodes[at].restart(self.now_ms),
            4 | 5 => {
                let start = self.starts.len() as u64;
                let last = self.starts.last_mut().filter(|_| self.random.random());
                let ended = last.map(|last| last.is_over = true).map(|()| start - 1);
                let claim = Claim { start, ended, ..Claim::default() };
                self.starts.push(Start { node: at, claim, until_ms: 0, is_over: false, first_ran_ms: None });
            }
            // One node leaves in order, or another one fetches its vote.
            6 if at != other => {
                for name in self.nodes[at].votes.held() {
                    self.nodes[at].votes.give(&name, &other.to_string());
                }
            }
            7..10 if at != other => _ = self.nodes[at].votes.give(&other.to_string(), &other.to_string()),
            _ => {}
        }
    }

    fn ask_and_resend(&mut self) {
        for at in 0..self.starts.len() {
            let start = &self.starts[at];
            let (from, asked_ms) = (start.node, self.now_ms * self.nodes[start.node].rate / 100);
            let has_run = self.rules.admits_to_have_run && start.first_ran_ms.is_some();
            let claim = Claim { has_run, ..start.claim.clone() };
            for to in 0..if start.is_over { 0 } else { self.nodes.len() } {
                self.send(from, to, Message::Ask { claim: claim.clone(), asked_ms });
            }
        }
        for from in 0..self.nodes.len() {
            for (to, ballot) in self.nodes[from].votes.given() {
                self.send(from, to.parse().expect("a node"), Message::Vote(ballot));
            }
        }
    }

    fn deliver(&mut self) {
        let (now_ms, names) = (self.now_ms, self.names());
        for (_, from, to, message) in
            Vec::from_iter(self.flying.extract_if(.., |(due_ms, ..)| *due_ms <= now_ms))
        {
            let clock_ms = self.nodes[to].clock_ms(now_ms);
            match message {
                _ if self.nodes[from].side != self.nodes[to].side => {}
                Message::Vote(ballot) => _ = self.nodes[to].votes.take(ballot, clock_ms),
                Message::Ask { claim, asked_ms } => {
                    let (votes, _) = self.nodes[to].votes.ask(&claim, clock_ms);
                    self.send(to, from, Message::Grant { start: claim.start as usize, asked_ms, votes });
                }
                Message::Grant { start, asked_ms, votes } => {
                    let agreed = self.grants.entry((start, asked_ms)).or_default();
                    agreed.extend(votes);
                    if (self.rules.is_enough)(Standing::of(agreed, &names)) {
                        self.starts[start].until_ms = self.starts[start].until_ms.max(asked_ms + LEASE_MS);
                    }
                }
            }
        }
    }

    fn judge(&mut self) -> Result<(), Breach> {
        let held = Vec::from_iter(self.nodes.iter().flat_map(|node| node.votes.held()));
        if BTreeSet::from_iter(&held).len() < held.len() {
            return Err(Breach::VoteDoubled);
        }
        // A launcher freezes its copy a step late.
        let runs = |start: &Start| {
            !start.is_over
                && (self.now_ms.saturating_sub(STEP_MS) * self.nodes[start.node].rate / 100) < start.until_ms
        };
        match Vec::from_iter((0..self.starts.len()).filter(|at| runs(&self.starts[*at])))[..] {
            [] => Ok(()),
            [at] => {
                let since_ms = *self.starts[at].first_ran_ms.get_or_insert(self.now_ms);
                match self.starts[at + 1..].iter().any(|later| later.first_ran_ms > Some(since_ms)) {
                    true => Err(Breach::ThawedAfterSuccessor),
                    false => Ok(()),
                }
            }
            _ => Err(Breach::TwoAtOnce),
        }
    }
}

/// Returns how many starts have run.
fn simulate(seed: u64, rules: Rules) -> Result<usize, Breach> {
    let mut random = SmallRng::seed_from_u64(seed);
    let count = random.random_range(2..=5);
    let node = |at: usize| Node {
        votes: Votes::new(&at.to_string(), Ledger::default()),
        since_ms: 0,
        rate: random.random_range(95..=105),
        side: 0,
    };
    let nodes = (0..count).map(node).collect();
    let (starts, flying, grants) = Default::default();
    let mut world = World { random, rules, now_ms: 0, nodes, starts, flying, grants };
    for now_ms in (0..40_000).step_by(STEP_MS as usize) {
        world.now_ms = now_ms;
        world.disturb();
        if now_ms % 500 == 0 {
            world.ask_and_resend();
        }
        world.deliver();
        world.judge()?;
    }
    Ok(world.starts.iter().filter(|start| start.first_ran_ms.is_some()).count())
}

#[test]
fn two_starts_never_run_at_one_time() {
    let seeds = std::env::var("VOTE_SEEDS").map_or(2000, |text| text.parse().expect("a number"));
    let run = |seed| simulate(seed, TRUE_RULES).unwrap_or_else(|breach| panic!("seed {seed}: {breach:?}"));
    assert!((0..seeds).map(run).sum::<usize>() > seeds as usize, "too few copies have run");
}

#[test]
fn the_simulation_finds_two_if_any_half_decides() {
    let rules = Rules { is_enough: |standing| standing >= Standing::OtherHalf, ..TRUE_RULES };
    assert!((0..1000).any(|seed| simulate(seed, rules) == Err(Breach::TwoAtOnce)));
}

#[test]
fn the_simulation_finds_a_late_thaw_if_nodes_forget_successors() {
    let rules = Rules { admits_to_have_run: false, ..TRUE_RULES };
    assert!((0..1000).any(|seed| simulate(seed, rules) == Err(Breach::ThawedAfterSuccessor)));
}

#[test]
fn one_of_two_nodes_has_the_majority_when_the_other_has_left_in_order() {
    let [mut first, mut second] = ["a", "b"].map(|name| Votes::new(name, Ledger::default()));
    let all = &first.held() | &second.held();
    assert_eq!(Standing::of(&second.held(), &all), Standing::OtherHalf);
    let (running, rival) = (Claim { start: 1, ..Claim::default() }, Claim { start: 2, ..Claim::default() });
    first.ask(&running, 90_000);
    first.give("a", "b");
    assert!(second.take(first.given().remove(0).1, 7));
    assert_eq!(
        [&first, &second].map(|votes| Standing::of(&votes.held(), &all)),
        [Standing::Minority, Standing::Majority]
    );
    // The promise has come along.
    assert_eq!(second.ask(&rival, 1000).0, ["b".to_string()].into());
}
