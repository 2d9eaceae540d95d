//! The cost of a process' place, as time that it takes from the whole cluster.
//!
//! Threads that share CPUs slow each other down. A process on a node pays with its own time to the end, and makes the
//! other processes there pay with theirs, for as long as both run. The best place is the one with the smallest sum.
//!
//! Memory has an end, and CPU time does not: the fuller a node's memory, the dearer its next part (base^(used ÷
//! total), as in Amir, Awerbuch, Barak, Borgstrom, Keren, IEEE TPDS 2000). Files on another node make a process
//! wait.

use crate::balance::average::{not_seen_after, not_steady_after};
use crate::balance::decision::Candidate;
use crate::balance::memory::Memory;
use crate::balance::sane::{amount, implausible, part};
use crate::balance::view::LEAST_LEFT_MS;
use crate::{Cluster, Node, Process, Settings, UnderWay};

/// Limit of nodes that are considered in one call. With more nodes, the dice choose which ones.
const MAX_POOL: usize = 512;
/// Number of these nodes, the emptiest ones, that are compared for one process.
const MAX_COMPARED: usize = 4;
/// Time that a call of a guest takes at its home, beyond the round trip, µs.
const CALL_US: u32 = 40;
/// Time that such a call takes if nothing was measured, µs.
const UNKNOWN_CALL_US: f64 = 140.0;
/// Guests that yield get at least this part of a node, so that none starves for good.
const LEAST_PART: f64 = 0.03;

/// A node, with the moves under way counted in.
#[derive(Debug, Clone)]
pub(crate) struct Place {
    /// The node: an index.
    pub node: usize,
    /// Number of CPUs, at least one.
    pub cpus: f64,
    /// Speed of a CPU, corrected by `kept`.
    pub speed: f64,
    /// Part of the promised CPU time that guests are expected to get. `speed` contains it.
    pub kept: f64,
    /// A guest has been on the node, so `kept` is measured.
    tried: bool,
    /// Runnable threads.
    pub runnable: f64,
    /// Runnable threads by the steady average.
    pub steady: f64,
    /// Runnable threads of guests alone.
    pub guest_runnable: f64,
    guests_yield: bool,
    /// CPU time that all runnable processes are expected to need still, ms, if the node reports it.
    left_ms: Option<f64>,
    /// CPU time that the longest of them is expected to need still, ms.
    longest_ms: f64,
    pub memory: Memory,
    pub link: f64,
    /// Time that a guest waits for a call that its home makes, µs.
    call_us: f64,
    guests: Guests,
    pub arriving: u64,
    pub leaving: u64,
    /// The node's figures can be believed.
    pub reachable: bool,
    /// This field and the next are copies: a [`Node`] is large, there are many of them, and memory is far away.
    draining: bool,
    reserved: bool,
}

/// A node's guests, and its limits on them.
#[derive(Debug, Clone)]
struct Guests {
    count: u64,
    bytes: f64,
    are_allowed: bool,
    max_count: u64,
    max_bytes: f64,
}

impl Guests {
    fn of(node: &Node) -> Guests {
        Guests {
            count: u64::from(node.guests),
            bytes: node.guest_mem_bytes as f64,
            are_allowed: !node.blocked,
            max_count: node.max_guests.map_or(u64::MAX, u64::from),
            max_bytes: node.max_guest_mem_bytes.map_or(f64::INFINITY, |most| most as f64),
        }
    }

    fn admit(&self, bytes: f64) -> bool {
        self.are_allowed && self.count < self.max_count && self.bytes + bytes <= self.max_bytes
    }
}

impl Place {
    fn of(index: usize, node: &Node, settings: &Settings) -> Place {
        let cpus = if node.cpus.is_finite() { node.cpus.clamp(0.01, 8192.0) } else { 1.0 };
        let speed = if node.speed.is_finite() { node.speed.clamp(0.01, 64.0) } else { 1.0 };
        // A node with a part of a CPU counts as one whole CPU that is slower: a process that is alone there gets just
        // that part.
        let (cpus, speed) = (cpus.max(1.0), speed * cpus.min(1.0));
        let runnable = amount(node.runnable).min(1e6);
        let kept = part(node.kept_promise, 1.0).max(0.05);
        Place {
            node: index,
            cpus,
            speed: speed * kept,
            kept,
            tried: node.kept_promise.is_some(),
            runnable,
            steady: node.steady_runnable.map_or(runnable, |steady| amount(steady).min(1e6)),
            guest_runnable: amount(node.guest_runnable).min(runnable),
            guests_yield: node.guests_yield,
            left_ms: node.work_left_ms.map(amount),
            longest_ms: amount(node.longest_left_ms.unwrap_or(0.0)),
            memory: Memory::of(node),
            link: node.link_bytes_per_sec.unwrap_or(settings.bytes_per_sec).max(1) as f64,
            call_us: node.call_us.or(node.rtt_us.map(|us| us + CALL_US)).map_or(UNKNOWN_CALL_US, f64::from),
            guests: Guests::of(node),
            arriving: 0,
            leaving: 0,
            reachable: reachable(node, settings),
            draining: node.draining,
            reserved: node.reserved,
        }
    }

    /// Expects this part of the promised CPU time from a node where no guest has been.
    fn doubt(&mut self, kept: f64) {
        if !self.tried {
            (self.speed, self.kept) = (self.speed / self.kept * kept, kept);
        }
    }

    /// Whether a guest has been on the node, and got at least this part of the promised CPU time.
    pub fn has_kept(&self, part: f64) -> bool {
        self.tried && self.kept >= part
    }

    /// Runnable threads per standard CPU.
    pub fn load(&self) -> f64 {
        self.runnable / (self.cpus * self.speed)
    }

    /// The runnable threads with which a guest (or one of the node's own processes) competes, and the CPUs that they
    /// share.
    fn share(&self, guest: bool) -> (f64, f64) {
        let own = (self.runnable - self.guest_runnable).max(0.0);
        match (self.guests_yield, guest) {
            (false, _) => (self.runnable, self.cpus),
            (true, false) => (own, self.cpus),
            (true, true) => (self.guest_runnable, (self.cpus - own).max(self.cpus * LEAST_PART)),
        }
    }

    /// Counts a process in (or out, if `sign` is -1).
    fn count(&mut self, who: &Load, guest: bool, sign: f64) {
        let before = self.runnable;
        self.runnable = (self.runnable + sign * who.demand).max(0.0);
        self.steady = (self.steady + sign * who.demand).max(0.0);
        if guest {
            self.guest_runnable = (self.guest_runnable + sign * who.demand).clamp(0.0, self.runnable);
            self.guests.bytes = (self.guests.bytes + sign * who.bytes).max(0.0);
        }
        if let Some(left) = &mut self.left_ms {
            *left = (*left + sign * who.left_ms).max(0.0);
            // The last runnable process leaves, so no work is left, even if the average never had this process in it.
            if before <= who.demand && sign < 0.0 {
                *left = 0.0;
            }
            self.longest_ms = match sign > 0.0 {
                true => self.longest_ms.max(who.left_ms),
                false => self.longest_ms.min(*left),
            };
        }
        self.memory.take(sign * who.bytes);
    }
}

/// Wall-clock time in which a thread gets one unit of standard CPU time, if `runnable` threads share `cpus` CPUs.
fn stretch(runnable: f64, cpus: f64, speed: f64) -> f64 {
    (runnable / cpus).max(1.0) / speed
}

/// The load that a process brings to any node.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Load {
    pub demand: f64,
    /// Expected CPU time left, ms.
    pub left_ms: f64,
    pub bytes: f64,
}

impl Load {
    pub fn of(process: &Process) -> Load {
        let least = if process.cpu_bound { 1.0 } else { 0.0 };
        let demand = amount(process.demand).clamp(least, 1e6);
        Load { demand, left_ms: process.left_ms(), bytes: process.mem_bytes as f64 }
    }
}

/// The return of a process to its present node as soon as there is room. It makes use of an idle but slow node
/// meanwhile.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Back {
    /// Time until the return, ms.
    pub after_ms: f64,
    /// Speed of all CPUs together that the process could use on the present node.
    pub speed: f64,
    /// Part of a standard CPU that the process gets on the present node.
    pub rate: f64,
}

/// The nodes that matter in one call of the policy.
#[derive(Debug)]
pub(crate) struct Places<'a> {
    cluster: &'a Cluster,
    settings: &'a Settings,
    places: Vec<Place>,
    /// Index in `places`, by the index of the node; `u32::MAX`: none.
    slots: Vec<u32>,
    /// Slots of the nodes that take guests, the emptiest first.
    ranked: Vec<u32>,
    /// Time until all work would be done if it were spread evenly, ms.
    even_ms: f64,
    /// Speed of the fastest CPUs.
    fastest: f64,
    /// Logarithm of [`Settings::cost_base`].
    ln_base: f64,
    /// Part of the promised CPU time that is expected of nodes where no guest has been.
    untried: f64,
    /// Threads of this home's processes that are away from home.
    out: f64,
    /// A process fits on a node only if their expected growth does too.
    pub heeds_growth: bool,
    /// Buffer of [`Places::worth_a_look`].
    found: Vec<usize>,
}

impl<'a> Places<'a> {
    pub fn new(cluster: &'a Cluster, settings: &'a Settings) -> Places<'a> {
        let count = cluster.nodes.len();
        let slots = vec![u32::MAX; count];
        let mut all = Places {
            cluster,
            settings,
            places: Vec::with_capacity(count.min(MAX_POOL + cluster.processes.len())),
            slots,
            ranked: Vec::with_capacity(count.min(MAX_POOL)),
            even_ms: 0.0,
            fastest: 0.0,
            ln_base: settings.cost_base.ln(),
            untried: 1.0,
            out: cluster.processes.iter().map(|process| out(cluster, process)).sum(),
            heeds_growth: false,
            found: Vec::with_capacity(MAX_COMPARED + 4),
        };
        let first = (cluster.dice % count.max(1) as u64) as usize;
        let turned = (first..count).chain(0..first);
        for index in turned.filter(|index| takes_guests(&cluster.nodes[*index], settings)).take(MAX_POOL) {
            let slot = all.slot(index);
            all.ranked.push(slot as u32);
        }
        all.learn_from_others();
        for moving in &cluster.under_way {
            for (node, sign) in [(moving.from, -1.0), (moving.to, 1.0)] {
                if node < count {
                    all.correct(moving, node, sign);
                }
            }
        }
        let power: f64 = all.places.iter().map(|place| place.cpus * place.speed).sum();
        let work: f64 = all.places.iter().filter_map(|place| place.left_ms).sum();
        all.fastest = all.places.iter().map(|place| place.speed).fold(0.01, f64::max);
        let longest = all.places.iter().map(|place| place.longest_ms).fold(0.0, f64::max);
        all.even_ms = (work / power.max(0.01)).max(longest / all.fastest);
        // Equal nodes stay in the order of the dice, so that homes that decide at the same time do not all take the
        // first one.
        let keys: Vec<f64> = all.places.iter().map(emptiness).collect();
        all.ranked.sort_by(|a, b| keys[*a as usize].total_cmp(&keys[*b as usize]));
        // Reading the nodes in one go, with nothing in between, lets the CPU fetch several of them from memory at a
        // time.
        for process in cluster.processes.iter().filter(|process| process.node < count) {
            all.slot(process.node);
        }
        all
    }

    /// Adds a move that the node's figures do not fully show yet, or subtracts it (`sign`: -1).
    fn correct(&mut self, moving: &UnderWay, node: usize, sign: f64) {
        // The figures contain nothing of a move that happened after they were made.
        let age_ms = self.cluster.nodes[node].age_ms as f64;
        let secs = moving.arrived_ms.map(|ms| (ms as f64 - age_ms) / 1000.0);
        let demand = amount(moving.demand);
        let (fast, steady) = secs.map_or((1.0, 1.0), |secs| (not_seen_after(secs), not_steady_after(secs)));
        // Nodes report memory and work as they are, not as averages.
        let told = if secs.is_some_and(|secs| secs > 0.0) { 0.0 } else { 1.0 };
        let who = Load {
            demand: demand * fast,
            // A process that has just begun is not about to end.
            left_ms: (moving.left_ms as f64).max(LEAST_LEFT_MS * demand.min(1.0)) * told,
            bytes: moving.mem_bytes as f64 * told,
        };
        let guest = self.cluster.home != Some(node);
        let averaged = self.cluster.nodes[node].steady_runnable.is_some();
        let place = self.get(node);
        place.count(&who, guest, sign);
        if averaged {
            place.steady = (place.steady + sign * demand * (steady - fast)).max(0.0);
        }
        if guest && told > 0.0 && (sign > 0.0 || secs.is_some()) {
            place.guests.count = place.guests.count.saturating_add_signed(sign as i64);
        }
        if sign > 0.0 {
            place.memory.expect_arrival(who.bytes);
        }
        let under_way = u64::from(secs.is_none());
        if sign > 0.0 { place.arriving += under_way } else { place.leaving += under_way }
    }

    /// Expects of untried nodes what the tried ones kept on average. Several nodes may share real CPUs: each then looks
    /// bad once it has guests, and the next one better. A single tried node may just be bad, and tells nothing of the
    /// others.
    fn learn_from_others(&mut self) {
        let tried = self.places.iter().filter(|place| place.tried);
        let (count, sum) = tried.fold((0, 0.0), |(count, sum), place| (count + 1, sum + place.kept));
        if count > 1 {
            self.untried = sum / f64::from(count);
            self.places.iter_mut().for_each(|place| place.doubt(self.untried));
        }
    }

    pub fn cluster(&self) -> &'a Cluster {
        self.cluster
    }

    #[inline]
    fn slot(&mut self, index: usize) -> usize {
        match self.slots[index] {
            u32::MAX => self.add(index),
            slot => slot as usize,
        }
    }

    #[inline(never)]
    fn add(&mut self, index: usize) -> usize {
        let slot = self.places.len();
        self.slots[index] = slot as u32;
        let mut place = Place::of(index, &self.cluster.nodes[index], self.settings);
        place.doubt(self.untried);
        self.places.push(place);
        slot
    }

    /// The place of a node; the index must be valid.
    #[inline]
    pub fn get(&mut self, index: usize) -> &mut Place {
        let slot = self.slot(index);
        &mut self.places[slot]
    }

    /// At most `most` nodes that take guests, the emptiest first.
    pub fn emptiest(&self, most: usize) -> Vec<usize> {
        self.ranked.iter().take(most).map(|slot| self.places[*slot as usize].node).collect()
    }

    /// Counts a process at its new node from now on, and off its old one.
    pub fn depart(&mut self, process: &Process, to: usize) {
        let who = Load::of(process);
        let home = process.home.or(self.cluster.home);
        let from = self.get(process.node);
        from.count(&who, home != Some(process.node), -1.0);
        from.leaving += 1;
        let there = self.get(to);
        there.count(&who, home != Some(to), 1.0);
        there.arriving += 1;
        there.guests.count += 1;
        for node in [process.node, to] {
            self.rank(node);
        }
    }

    fn rank(&mut self, node: usize) {
        let slot = self.slots[node];
        let Some(at) = self.ranked.iter().position(|ranked| *ranked == slot) else { return };
        self.ranked.remove(at);
        let key = emptiness(&self.places[slot as usize]);
        let at = self.ranked.partition_point(|ranked| emptiness(&self.places[*ranked as usize]) <= key);
        self.ranked.insert(at, slot);
    }

    /// The cost of a process' place on a node, where it is or would be. `counted`: the node's figures contain the
    /// process already. `back`: the process could return from there.
    pub fn cost(
        &mut self,
        process: &Process,
        who: &Load,
        node: usize,
        counted: bool,
        back: Option<Back>,
    ) -> Candidate {
        let home = process.home.or(self.cluster.home);
        let guest = home.is_some_and(|home| home != node);
        let files = self.waits(process, home, node);
        let (ln_base, even_ms, haste) = (self.ln_base, self.even_ms, self.settings.haste);
        let place = self.get(node);
        let (mut others, cpus) = place.share(guest);
        let (mut left, mut longest) = (place.left_ms, place.longest_ms);
        if counted {
            others = (others - who.demand).max(0.0);
            left = left.map(|left| (left - who.left_ms).max(0.0));
            longest = longest.min(left.unwrap_or(0.0));
        }
        let per_thread = who.left_ms / who.demand.max(1.0);
        // A shorter process delays this one only for as long as it runs. Without figures, the others count as long as
        // this one.
        let typical = left.map_or(per_thread, |left| left / place.runnable.max(1.0));
        let both = typical.max(1.0).min(per_thread);
        let together = stretch(others + who.demand.max(0.05), cpus, place.speed);
        let more = together - stretch(others, cpus, place.speed);
        // The slowdown that was seen away from home counts if it is worse than the expected one.
        let seen =
            process.away_rate.filter(|_| guest).map_or(1.0, |rate| 1.0 / (amount(rate).max(1e-3) * together));
        let waits = files.max(seen);
        let mut own_ms =
            (per_thread / place.speed).max((who.left_ms + others * both) / (cpus * place.speed)) * waits;
        // The return counts only if the process gets at least half of its present share there: a process is not sent
        // away to wait.
        if let Some(back) = back.filter(|back| 2.0 >= back.rate * together * waits) {
            let done_ms = back.after_ms * who.demand.max(1.0) / together / waits;
            own_ms = own_ms.min(back.after_ms + (who.left_ms - done_ms).max(0.0) / back.speed);
        }
        // The time in which the node does all of its work, computed with this process and without it. The processes
        // share the CPUs: the longest has them for itself only when the others have ended.
        let until = |work: f64, longest: f64, many: f64| {
            let other = ((work - longest).max(0.0) / (many - 1.0).max(1.0)).min(longest);
            (work / cpus).max(longest + other * (many / cpus - 1.0).max(0.0)) / place.speed
        };
        let late_ms = left.filter(|_| process.expected_cpu_ms.is_some()).map_or(0.0, |left| {
            let with = until(left + who.left_ms, longest.max(per_thread), others + who.demand) * waits;
            (with - even_ms).max(0.0) - (until(left, longest, others) - even_ms).max(0.0)
        });
        let used = place.memory.used_with(who.bytes, counted);
        let dear = 1.0 + (ln_base * (used - 1.0).clamp(-1.0, 1.0)).exp();
        Candidate {
            node,
            rate: 1.0 / together / waits,
            waits,
            cost_ms: (own_ms + others * both * more + late_ms * haste) * dear,
        }
    }

    /// The cost as [`Places::cost`] has it, ms, if `runnable` threads wanted to run on the node.
    pub fn cost_if(
        &mut self,
        process: &Process,
        who: &Load,
        node: usize,
        counted: bool,
        back: Option<Back>,
        runnable: f64,
    ) -> f64 {
        let place = self.get(node);
        let seen = (place.runnable, place.guest_runnable);
        place.guest_runnable *= runnable / place.runnable.max(1e-3);
        place.runnable = runnable;
        let cost_ms = self.cost(process, who, node, counted, back).cost_ms;
        let place = self.get(node);
        (place.runnable, place.guest_runnable) = seen;
        cost_ms
    }

    /// The part of a standard CPU that a process gets on the node in the long run, and whether it has a CPU of its own
    /// there.
    pub fn steady_rate(&mut self, node: usize) -> (f64, bool) {
        let place = self.get(node);
        (1.0 / stretch(place.steady, place.cpus, place.speed), place.steady <= place.cpus * 1.05)
    }

    /// Whether the process would have a CPU of its own on the node, and not only for a moment.
    pub fn has_room(&mut self, node: usize, who: &Load) -> bool {
        let place = self.get(node);
        place.runnable.max(place.steady) + who.demand <= place.cpus * 1.05
    }

    /// Factor by which everything takes longer on the node because the files are elsewhere; 1: no longer.
    fn waits(&mut self, process: &Process, home: Option<usize>, node: usize) -> f64 {
        let Some(home) = home.filter(|home| *home != node) else { return 1.0 };
        // The slower end limits the link. One end may have been measured where the other has not.
        let far = if home < self.cluster.nodes.len() { self.get(home).link } else { f64::INFINITY };
        let place = self.get(node);
        let link = place.link.min(far);
        let calls = amount(process.home_calls_per_sec) * place.call_us / 1e6;
        let transfer = process.home_io_bytes_per_sec as f64 / link;
        // All threads share the one link.
        let jam = transfer * amount(process.demand).min(place.cpus) - 1.0;
        (1.0 + (calls + transfer).max(jam)).min(1e3)
    }

    /// The part of a standard CPU that a process would get at home if none had left it, as without any balancer.
    pub fn rate_if_all_stayed(&mut self, process: &Process, home: usize) -> f64 {
        let demand = amount(process.demand).min(1e6);
        let out = self.out - out(self.cluster, process);
        let place = self.get(home);
        let there = place.runnable - if process.node == home { demand } else { 0.0 };
        1.0 / stretch(there.max(0.0) + out.max(0.0) + demand.max(1.0), place.cpus, place.speed)
    }

    /// Whether the process has a CPU of its own, and no other node has a faster one. Then there is nothing to look for.
    pub fn has_the_best(&mut self, process: &Process) -> bool {
        let guest = process.home.or(self.cluster.home).is_some_and(|home| home != process.node);
        let drawn = guest && (process.home_calls_per_sec > 0.0 || process.home_io_bytes_per_sec > 0);
        let fastest = self.fastest;
        let place = self.get(process.node);
        let (runnable, cpus) = place.share(guest);
        !drawn && runnable <= cpus && place.speed >= fastest
    }

    /// The time at which the others on the process' node will be through, so that it could return there.
    pub fn back(&mut self, process: &Process, who: &Load) -> Back {
        // The process will wait for its home there as it does at present. Otherwise each of two equal nodes would look
        // better from the other.
        let waits = self.waits(process, process.home.or(self.cluster.home), process.node);
        let place = self.get(process.node);
        let others = (place.runnable - who.demand).max(0.0);
        let left = place.left_ms.map_or(who.left_ms * others, |left| (left - who.left_ms).max(0.0));
        Back {
            after_ms: left / (place.cpus * place.speed),
            speed: place.speed * who.demand.clamp(1.0, place.cpus) / waits,
            rate: 1.0 / stretch(others + who.demand, place.cpus, place.speed) / waits,
        }
    }

    /// The best other node for a process, if any could take it.
    pub fn best(&mut self, process: &Process, who: &Load) -> Option<Candidate> {
        // This runs for every process, so it allocates nothing.
        let found = self.worth_a_look(process, who);
        let back = self.back(process, who);
        let costs = found.iter().map(|&index| self.cost(process, who, index, false, Some(back)));
        let best = costs.min_by(|a, b| a.cost_ms.total_cmp(&b.cost_ms));
        self.found = found;
        best
    }

    /// The other nodes worth a look for this process, each with its cost.
    pub fn compare(&mut self, process: &Process, who: &Load) -> Vec<Candidate> {
        let found = self.worth_a_look(process, who);
        let back = self.back(process, who);
        found.into_iter().map(|index| self.cost(process, who, index, false, Some(back))).collect()
    }

    fn worth_a_look(&mut self, process: &Process, who: &Load) -> Vec<usize> {
        let cluster = self.cluster;
        let mut found = std::mem::take(&mut self.found);
        found.clear();
        let named = process.allowed.iter().copied().take(MAX_POOL);
        for index in process.home.or(cluster.home).into_iter().chain(named) {
            if index < cluster.nodes.len() && !found.contains(&index) && self.fits(process, who, index) {
                found.push(index);
            }
        }
        let most = found.len() + MAX_COMPARED;
        for at in 0..self.ranked.len() {
            let index = self.places[self.ranked[at] as usize].node;
            if found.len() >= most {
                break;
            }
            if self.fits(process, who, index) && !found.contains(&index) {
                found.push(index);
            }
        }
        found
    }

    /// Whether the node could take the process at this moment.
    pub fn fits(&mut self, process: &Process, who: &Load, index: usize) -> bool {
        let (settings, cluster) = (self.settings, self.cluster);
        let at_home = process.home.or(cluster.home) == Some(index);
        let growth = if self.heeds_growth {
            self.lasting_growth(process) + self.get(index).memory.growth()
        } else {
            0.0
        };
        let place = self.get(index);
        let named = process.allowed.contains(&index) || process.allowed.is_empty() && !place.reserved;
        if index == process.node
            || !named
            || !place.reachable
            || place.draining
            || process.avoided.contains(&index)
        {
            return false;
        }
        let has = |class| cluster.nodes[index].classes.contains(class);
        if !process.classes.is_empty() && !process.classes.iter().any(has) {
            return false;
        }
        place.memory.has_room(who.bytes, growth, settings)
            && (at_home || place.guests.admit(who.bytes))
            && place.arriving < settings.max_arrivals
    }
}

/// Threads of an absent process that would run at home if it had stayed. A process that waits for its home would run
/// all the time there.
fn out(cluster: &Cluster, process: &Process) -> f64 {
    match process.home.or(cluster.home).is_some_and(|home| home != process.node) {
        true if amount(process.demand) > 0.1 => process.demand.clamp(1.0, 1e6),
        _ => 0.0,
    }
}

/// Sort key of nodes, the emptiest first: runnable threads per standard CPU if one more guest came.
fn emptiness(place: &Place) -> f64 {
    let (runnable, cpus) = place.share(true);
    stretch(runnable + 1.0, cpus, place.speed) + runnable / (cpus * place.speed) * 1e-3
}

/// Whether the node answers, and its figures are fresh and can be true.
pub(crate) fn reachable(node: &Node, settings: &Settings) -> bool {
    node.up && node.age_ms <= settings.max_load_age_ms && implausible(node).is_none()
}

fn takes_guests(node: &Node, settings: &Settings) -> bool {
    !node.blocked && !node.draining && reachable(node, settings)
}
