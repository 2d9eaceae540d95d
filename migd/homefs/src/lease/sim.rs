//! A seeded simulation of home, two hosts, their links, and strangers at home.
//!
//! Each thing that can be leased has a counter that grows with every change. Each host knows a least value of each counter: what its
//! guests have read or written, or were told by any message of home's. No read may give less. `LEASE_SEEDS` sets the number of seeds.

use super::{Change, Grantor, Holder, Lease, Object};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, VecDeque};

const FOLDER: u64 = 1;
const FILES: [u64; 2] = [2, 3];
/// The folder ignores case, so the first two are one name, and so are the last two (with a Kelvin sign).
const NAMES: [&str; 5] = ["a", "A", "b", "k", "\u{212a}"];

/// Something that a guest can read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Thing {
    Name(usize),
    Attributes(u64),
    Contents(u64),
}

impl Thing {
    fn object(self) -> Object {
        match self {
            Thing::Name(name) => Object::name(FOLDER, NAMES[name].as_bytes()),
            Thing::Attributes(node) => Object::attributes(node),
            Thing::Contents(node) => Object::contents(node),
        }
    }
}

type Values = BTreeMap<Thing, u64>;

/// A mistake that the simulation has to find.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Bug {
    SkipsRecall,
    SpeaksBeforeEvents,
    GrantsBrokenLease,
    IgnoresOwnWrites,
}

enum ToHome {
    Read(Thing),
    Write(u64),
}

enum ToHost {
    Recall(Vec<Object>),
    Value(Thing, u64, Option<Lease>),
    Written(u64),
    /// A line in a pipe, a signal or a lock, from somebody who knows all changes so far.
    News(Values),
}

#[derive(Default)]
struct Host {
    holder: Holder<Values>,
    least: Values,
    /// The writes to each file that home has not made yet.
    unwritten: BTreeMap<u64, u64>,
    to_home: VecDeque<ToHome>,
    from_home: VecDeque<ToHost>,
    is_cut: bool,
}

#[derive(Default)]
struct World {
    bug: Option<Bug>,
    values: Values,
    grantor: Grantor,
    events: VecDeque<(u64, Change<'static>)>,
    /// Reads for which a lease has begun, with their values once home has looked.
    reads: Vec<(usize, Thing, Lease, Option<u64>)>,
    hosts: [Host; 2],
    hits: usize,
}

impl World {
    fn change(&mut self, node: u64, change: Change<'static>) {
        let is_hit = |name: &usize| match change {
            Change::Name(changed) => {
                String::from_utf8_lossy(changed).to_lowercase() == NAMES[*name].to_lowercase()
            }
            Change::Contents | Change::Length => false,
            Change::Everything => true,
        };
        let names = (0..NAMES.len()).filter(|_| node == FOLDER).filter(is_hit).map(Thing::Name);
        for thing in names.chain([Thing::Attributes(node), Thing::Contents(node)]) {
            *self.values.entry(thing).or_default() += 1;
        }
        self.events.push_back((node, change));
    }

    fn recall(&mut self, mut objects: Vec<Object>) {
        if self.bug == Some(Bug::SkipsRecall) {
            objects.pop();
        }
        self.hosts.iter_mut().for_each(|host| host.from_home.push_back(ToHost::Recall(objects.clone())));
    }

    fn take_events(&mut self) {
        while let Some((node, change)) = self.events.pop_front() {
            let ended = self.grantor.changed(node, change);
            self.recall(ended);
        }
    }

    fn say(&mut self, host: usize, message: impl FnOnce(&World) -> ToHost) {
        if self.bug != Some(Bug::SpeaksBeforeEvents) {
            self.take_events();
        }
        let message = message(self);
        self.hosts[host].from_home.push_back(message);
    }

    fn home_takes(&mut self, host: usize) {
        match self.hosts[host].to_home.pop_front() {
            Some(ToHome::Read(thing)) => {
                self.reads.push((host, thing, self.grantor.begin(thing.object()), None))
            }
            Some(ToHome::Write(file)) => {
                self.change(file, Change::Contents);
                *self.hosts[host].unwritten.entry(file).or_default() -= 1;
                for thing in [Thing::Attributes(file), Thing::Contents(file)] {
                    self.hosts[host].least.insert(thing, self.values[&thing]);
                }
                self.say(host, |_| ToHost::Written(file));
            }
            None => {}
        }
    }

    /// Lets one of home's workers go on: it looks, or replies.
    fn home_works(&mut self, which: usize) {
        let (host, thing, lease, value) = self.reads.swap_remove(which);
        let Some(value) = value else {
            return self.reads.push((
                host,
                thing,
                lease,
                Some(self.values.get(&thing).copied().unwrap_or(0)),
            ));
        };
        let holds = |world: &World| world.grantor.holds(lease) || world.bug == Some(Bug::GrantsBrokenLease);
        self.say(host, |world| ToHost::Value(thing, value, holds(world).then_some(lease)));
    }

    fn host_takes(&mut self, host: usize) {
        let host = &mut self.hosts[host];
        let news = match host.from_home.pop_front() {
            Some(ToHost::Recall(objects)) => {
                return objects.into_iter().for_each(|it| _ = host.holder.recall(it));
            }
            Some(ToHost::Written(file)) => return host.holder.end_write(file),
            Some(ToHost::Value(thing, value, lease)) => {
                lease.map(|lease| host.holder.accept(lease).insert(thing, value));
                Values::from([(thing, value)])
            }
            Some(ToHost::News(values)) => values,
            None => return,
        };
        for (thing, value) in news {
            host.least.entry(thing).and_modify(|least| *least = value.max(*least)).or_insert(value);
        }
    }

    fn guest_reads(&mut self, host: usize, thing: Thing) -> Result<(), String> {
        let host = &mut self.hosts[host];
        let Some(value) = host.holder.get(thing.object()).and_then(|facts| facts.get(&thing)) else {
            host.to_home.push_back(ToHome::Read(thing));
            return Ok(());
        };
        self.hits += 1;
        let lacks_own_write = host.unwritten.get(&thing.object().node).is_some_and(|count| *count > 0);
        match lacks_own_write || host.least.get(&thing).is_some_and(|least| least > value) {
            true => Err(format!("{thing:?} is {value}, and the guest knows better")),
            false => Ok(()),
        }
    }

    fn guest_writes(&mut self, host: usize, file: u64) {
        let host = &mut self.hosts[host];
        if self.bug != Some(Bug::IgnoresOwnWrites) {
            host.holder.begin_write(file);
        }
        *host.unwritten.entry(file).or_default() += 1;
        host.to_home.push_back(ToHome::Write(file));
    }

    fn step(&mut self, dice: &mut StdRng) -> Result<(), String> {
        let (host, file, name) =
            (dice.random_range(0..2), FILES[dice.random_range(0..2)], dice.random_range(0..NAMES.len()));
        let things =
            [Thing::Name(name), Thing::Attributes(FOLDER), Thing::Attributes(file), Thing::Contents(file)];
        let is_linked = !self.hosts[host].is_cut;
        match dice.random_range(0..200) {
            0..=2 => self.change(FOLDER, Change::Name(NAMES[name].as_bytes())),
            3..=4 => self.change(file, Change::Contents),
            5 => self.change([FOLDER, file][host], Change::Everything),
            6..=7 => self.guest_writes(host, file),
            8..=13 => self.say(host, |world| ToHost::News(world.values.clone())),
            14..=15 => self.take_events(),
            // The kernel's queue overflows, and its events are lost.
            16 => {
                self.events.clear();
                let all = self.grantor.end_all();
                self.recall(all);
            }
            // A host may give a lease up at any time.
            17 => _ = self.hosts[host].holder.recall(things[dice.random_range(0..4)].object()),
            18..=20 => self.hosts[host].is_cut = dice.random_ratio(1, 4),
            21..=50 => return self.guest_reads(host, things[dice.random_range(0..4)]),
            51..=85 if is_linked => self.home_takes(host),
            86..=135 if !self.reads.is_empty() => self.home_works(dice.random_range(0..self.reads.len())),
            136.. if is_linked => self.host_takes(host),
            _ => {}
        }
        Ok(())
    }
}

/// Runs one history, and returns the number of reads that a host has answered by itself.
fn run(seed: u64, bug: Option<Bug>) -> Result<usize, String> {
    let (mut world, mut dice) = (World { bug, ..World::default() }, StdRng::seed_from_u64(seed));
    (0..1000).try_for_each(|step| {
        world.step(&mut dice).map_err(|what| format!("seed {seed}, step {step}: {what}"))
    })?;
    Ok(world.hits)
}

#[test]
fn no_guest_reads_what_it_knows_to_be_old() {
    let seeds =
        std::env::var("LEASE_SEEDS").map_or(10_000, |seeds| seeds.parse().expect("a number of seeds"));
    let hits: usize = (0..seeds).map(|seed| run(seed, None).unwrap_or_else(|what| panic!("{what}"))).sum();
    assert!(hits as u64 > 10 * seeds, "only {hits} reads were answered under a lease");
}

#[test]
fn each_mistake_is_found() {
    for bug in [Bug::SkipsRecall, Bug::SpeaksBeforeEvents, Bug::GrantsBrokenLease, Bug::IgnoresOwnWrites] {
        assert!((0..100).any(|seed| run(seed, Some(bug)).is_err()), "{bug:?} passes");
    }
}
