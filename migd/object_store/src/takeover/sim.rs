//! Runs the takeover on a clock of its own, with a store that is slow, loses requests and answers, and applies changes late.
//!
//! Nodes are cut off and die, and successors find that they cannot run the job. Two copies must never run at once, a copy that has
//! been replaced must never run again, and when the faults are over the job must run or have ended.

use super::{Claim, HOME, Log, Place, RENEWALS, Standing};
use anyhow::{Result, bail};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

const LEASE: Duration = Duration::from_secs(20);
const NODES: usize = 4;
const FAULTS_UNTIL: Duration = Duration::from_mins(5);
const END: Duration = Duration::from_mins(10);

#[derive(Clone, Copy, PartialEq)]
enum Flaw {
    None,
    /// A successor runs the job as soon as it has claimed it.
    SuccessorTrustsClaim,
    /// A node gives its copy up as soon as it sees a claim.
    HomeTrustsClaim,
}

enum Change {
    Write(Vec<u8>),
    Create(Vec<u8>),
    Remove,
}

/// A copy of the job, in the order of their starts.
struct Copy {
    node: usize,
    until: Duration,
    is_alive: bool,
}

struct World {
    dice: SmallRng,
    now: Duration,
    /// The earliest time at which a task goes on.
    wake: Duration,
    files: BTreeMap<String, Vec<u8>>,
    late: Vec<(Duration, String, Change)>,
    cut_until: [Duration; NODES],
    copies: Vec<Copy>,
    /// The job ends by itself if it runs after this time.
    ends_at: Duration,
    has_ended: bool,
    is_noted_as_ended: bool,
    violations: BTreeSet<&'static str>,
}

impl World {
    fn chance(&mut self, chance: f64) -> bool {
        self.now < FAULTS_UNTIL && self.dice.random_bool(chance)
    }

    fn up_to(&mut self, most: Duration) -> Duration {
        most.mul_f64(self.dice.random())
    }

    fn apply(&mut self, name: String, change: Change) {
        match change {
            Change::Write(bytes) => drop(self.files.insert(name, bytes)),
            Change::Create(bytes) => drop(self.files.entry(name).or_insert(bytes)),
            Change::Remove => drop(self.files.remove(&name)),
        }
    }

    fn running(&self) -> Vec<usize> {
        (0..self.copies.len())
            .filter(|&at| self.copies[at].is_alive && self.copies[at].until > self.now)
            .collect()
    }
}

#[derive(Clone, Copy)]
struct Node<'a> {
    world: &'a RefCell<World>,
    number: usize,
    /// The speed of its clock.
    speed: f64,
}

impl Node<'_> {
    async fn travel(&self) -> Result<()> {
        let (time, is_lost) = {
            let mut world = self.world.borrow_mut();
            let most = if world.chance(0.03) { LEASE * 2 } else { Duration::from_millis(200) };
            (world.up_to(most), world.chance(0.03) || world.cut_until[self.number] > world.now)
        };
        self.sleep(time).await;
        if is_lost { bail!("no answer") } else { Ok(()) }
    }

    async fn change(&self, name: &str, change: Change) -> Result<()> {
        if self.world.borrow_mut().chance(0.02) {
            let world = &mut *self.world.borrow_mut();
            let at = world.now + world.up_to(LEASE * 3);
            world.late.push((at, name.into(), change));
            bail!("no answer yet");
        }
        self.travel().await?;
        self.world.borrow_mut().apply(name.into(), change);
        self.travel().await
    }

    /// Runs a copy under the log's leases, as the uploader does.
    async fn hold(&self, log: &mut Log<Node<'_>>, flaw: Flaw) -> bool {
        let at = self.world.borrow().copies.len();
        self.world.borrow_mut().copies.push(Copy {
            node: self.number,
            until: Duration::ZERO,
            is_alive: true,
        });
        loop {
            if flaw == Flaw::HomeTrustsClaim && log.catch_up().await.is_ok() && log.state.claimant.is_some() {
                self.world.borrow_mut().copies[at].is_alive = false;
                while log.place.remove(super::LEASE).await.is_err() {}
                return true;
            }
            match log.renew(None).await {
                Ok(Standing::Until(until)) => {
                    self.world.borrow_mut().copies[at].until = until.div_f64(self.speed)
                }
                Ok(Standing::Void(_)) => break,
                Err(_) => {}
            }
            let ends = {
                self.world.borrow().running() == [at] && self.world.borrow().now > self.world.borrow().ends_at
            };
            if ends {
                self.world.borrow_mut().copies[at].is_alive = false;
                self.world.borrow_mut().has_ended = true;
                while log.end().await.is_err() {}
                self.world.borrow_mut().is_noted_as_ended |= log.state.owner.as_ref() == Some(&log.me);
                return true;
            }
            self.sleep(LEASE / RENEWALS).await;
        }
        self.world.borrow_mut().copies[at].is_alive = false;
        false
    }

    /// One attempt of a successor's. Returns whether the job is over.
    async fn take_over(&self, log: &mut Log<Node<'_>>, flaw: Flaw) -> Result<bool> {
        let safe_at = match log.claim().await? {
            Claim::Made(safe_at) => safe_at,
            other => return Ok(other == Claim::Over),
        };
        if flaw == Flaw::SuccessorTrustsClaim {
            let until = self.world.borrow().now + LEASE;
            self.world.borrow_mut().copies.push(Copy { node: self.number, until, is_alive: true });
        }
        let can_run = || !self.world.borrow_mut().chance(0.2);
        if can_run() && log.begin(safe_at).await? && can_run() {
            if self.world.borrow().is_noted_as_ended {
                self.world.borrow_mut().violations.insert("a job that has ended starts again");
            }
            return Ok(self.hold(log, flaw).await);
        }
        log.release().await.map(|()| false)
    }

    async fn live(self, flaw: Flaw) {
        let mut is_over = false;
        if self.number == 0 {
            let mut log = Log::new(self, LEASE, HOME);
            // No other node hears of the job before its lease is there.
            self.world.borrow_mut().files.insert(super::LEASE.into(), Vec::new());
            is_over = self.hold(&mut log, flaw).await;
        }
        for attempt in (0..).take_while(|_| !is_over) {
            let pause = Duration::from_secs(7) + self.world.borrow_mut().up_to(Duration::from_secs(2));
            self.sleep(pause).await;
            let mut log = Log::new(self, LEASE, &format!("{} {attempt}", self.number));
            if self.take_over(&mut log, flaw).await.unwrap_or(false) {
                return;
            }
        }
    }
}

impl Place for Node<'_> {
    async fn read(&self, name: &str) -> Result<Option<Vec<u8>>> {
        self.travel().await?;
        let found = self.world.borrow().files.get(name).cloned();
        self.travel().await.map(|()| found)
    }

    async fn write(&self, name: &str, contents: Vec<u8>) -> Result<()> {
        self.change(name, Change::Write(contents)).await
    }

    async fn create(&self, name: &str, contents: Vec<u8>) -> Result<()> {
        self.change(name, Change::Create(contents)).await
    }

    async fn remove(&self, name: &str) -> Result<()> {
        self.change(name, Change::Remove).await
    }

    async fn sleep(&self, time: Duration) {
        let until = self.world.borrow().now + time.div_f64(self.speed) + Duration::from_micros(1);
        let is_due = |_: &mut Context<'_>| {
            let mut world = self.world.borrow_mut();
            if world.now >= until {
                return Poll::Ready(());
            }
            world.wake = world.wake.min(until);
            Poll::Pending
        };
        std::future::poll_fn(is_due).await;
    }

    fn now(&self) -> Duration {
        self.world.borrow().now.mul_f64(self.speed)
    }
}

/// Runs one history. Returns its violations, and the number of copies that it has had.
fn run(seed: u64, flaw: Flaw) -> (BTreeSet<&'static str>, usize) {
    let mut dice = SmallRng::seed_from_u64(seed);
    let speeds: [f64; NODES] = std::array::from_fn(|_| dice.random_range(0.95..1.05));
    let (ends_at, (now, wake, files, late, cut_until, copies, violations)) =
        (END.mul_f64(dice.random_range(0.0..2.0)), Default::default());
    let world = World {
        dice,
        now,
        wake,
        files,
        late,
        cut_until,
        copies,
        ends_at,
        has_ended: false,
        is_noted_as_ended: false,
        violations,
    };
    let world = RefCell::new(world);
    let start = |number| {
        Box::pin(Node { world: &world, number, speed: speeds[number] }.live(flaw))
            as Pin<Box<dyn Future<Output = ()>>>
    };
    let mut tasks: Vec<_> = (0..NODES).map(|number| Some(start(number))).collect();
    while world.borrow().now < END {
        world.borrow_mut().wake = END;
        for task in &mut tasks {
            task.take_if(|task| task.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready());
        }
        let world = &mut *world.borrow_mut();
        if world
            .running()
            .iter()
            .any(|&at| world.copies[at + 1..].iter().any(|later| later.until > Duration::ZERO))
        {
            world.violations.insert("a copy runs beside or after a later one");
        }
        let node = world.dice.random_range(0..NODES);
        if world.chance(0.01) {
            world.cut_until[node] = world.now + world.up_to(LEASE * 4);
        }
        // The last node always lives.
        if node < NODES - 1 && world.chance(0.003) {
            tasks[node] = None;
            world.copies.iter_mut().filter(|copy| copy.node == node).for_each(|copy| copy.is_alive = false);
        }
        world.now = world.wake;
        let due: Vec<_> = world.late.extract_if(.., |(at, ..)| *at <= world.now).collect();
        due.into_iter().for_each(|(_, name, change)| world.apply(name, change));
    }
    drop(tasks);
    let mut world = world.into_inner();
    if world.running().is_empty() && !world.has_ended {
        world.violations.insert("the job runs nowhere");
    }
    (world.violations, world.copies.len())
}

#[test]
fn a_job_never_runs_twice_and_never_nowhere() {
    let mut takeovers = 0;
    for seed in 0..10_000 {
        let (violations, copies) = run(seed, Flaw::None);
        assert!(violations.is_empty(), "seed {seed}: {violations:?}");
        takeovers += copies - 1;
    }
    assert!(takeovers > 3000, "only {takeovers} takeovers have happened");
}

#[test]
fn whoever_trusts_a_claim_is_caught() {
    let finds = |flaw, violation| (0..500).any(|seed| run(seed, flaw).0.contains(violation));
    assert!(finds(Flaw::SuccessorTrustsClaim, "a copy runs beside or after a later one"));
    assert!(finds(Flaw::HomeTrustsClaim, "the job runs nowhere"));
}
