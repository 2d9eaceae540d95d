//! One test for each kind of change: many rounds at random moments, and every byte compared, again and again.

use super::harness::{Case, is_root, skip_this};
use super::huge_pool::Pool;
use super::model::Model;
use checkpoint::live::{self, DeferredPages, LiveError, Round, Tracker};
use linux::{bpf, vm_flags};
use std::process::Command;
use std::time::Duration;

/// Number of rounds in each test. Every fourth round is followed by a freeze in which all memory is compared.
fn rounds() -> u32 {
    std::env::var("LIVE_ROUNDS").ok().and_then(|text| text.parse().ok()).unwrap_or(25)
}

/// A xorshift64 generator.
pub struct Random(u64);

impl Random {
    pub fn seeded(test: &str) -> Random {
        let given = std::env::var("LIVE_SEED").ok().and_then(|text| text.parse().ok());
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).expect("after 1970");
        let seed: u64 = given.unwrap_or(now.subsec_nanos().into());
        println!("{test}: LIVE_SEED={seed}");
        Random(seed | 1)
    }

    pub fn below(&mut self, limit: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % limit
    }
}

/// Whether written pages can be tracked here.
pub fn can_track() -> bool {
    let can = is_root();
    // Every program that moves processes makes this call first.
    vm_flags::prepare();
    if can && !live::can_track() {
        skip_this("this kernel cannot track written pages");
        return false;
    }
    can
}

/// The rounds that a test has seen.
#[derive(Default)]
pub struct Seen {
    pub rounds: Vec<Round>,
    pub last: Vec<Round>,
}

/// Follows a victim, and lets it check itself at the end.
fn follow(case: &str) -> Option<Seen> {
    if !can_track() {
        return None;
    }
    let place = Case::new();
    let victim = place.start_victim(case);
    let followed = std::panic::catch_unwind(|| follow_process(case, victim.pid()));
    let seen = followed.unwrap_or_else(|_| panic!("it said {}", place.output()));
    place.passes(victim, case);
    Some(seen)
}

fn follow_process(case: &str, pid: i32) -> Seen {
    let mut random = Random::seeded(case);
    let mut model = Model::default();
    let mut tracker = Tracker::start(pid).expect("tracks");
    let mut seen = Seen::default();
    for n in 1..=rounds() {
        seen.rounds.push(model.round(&mut tracker).expect("a round"));
        if n % 4 == 0 {
            seen.last.push(model.compare_frozen(&mut tracker).expect("the last pages"));
        }
        std::thread::sleep(Duration::from_micros(random.below(12_000)));
    }
    let pages: Vec<u64> = seen.rounds.iter().map(|round| round.data_pages + round.zero_pages).collect();
    println!("{case}: {} pages at the end; rounds {pages:?}", model.pages());
    assert!(pages[1..].iter().any(|&count| count > 0), "it wrote nothing");
    tracker.stop();
    super::traces::assert_none(pid);
    seen
}

/// Follows a victim through several moves, in each of which a part of its memory comes late.
fn leave_behind(case: &str) {
    if !can_track() {
        return;
    }
    let place = Case::new();
    let victim = place.start_victim(case);
    let mut random = Random::seeded(case);
    let mut late = 0;
    for n in 0..rounds() / 2 {
        let (mut model, mut later) = (Model::default(), DeferredPages::default());
        let mut tracker = Tracker::start(victim.pid()).expect("tracks");
        for _ in 0..random.below(3) {
            model.round(&mut tracker).expect("a round");
        }
        for _ in 0..=random.below(3) {
            model.round_but(&mut tracker, &mut later).expect("a round");
            std::thread::sleep(Duration::from_micros(random.below(6_000)));
        }
        // The hot pages lie in groups side by side, and may belong to several mappings.
        let hot = |pages: &[u64]| {
            let mut hot = Vec::new();
            for _ in 0..random.below(8) {
                let at = random.below(pages.len() as u64) as usize;
                hot.extend(&pages[at..pages.len().min(at + 1 + random.below(4) as usize)]);
            }
            hot.sort_unstable();
            hot.dedup();
            hot
        };
        late += model.compare_late(&mut tracker, later, n % 3 == 2, hot).expect("the last pages");
        tracker.stop();
    }
    assert!(late > 0, "nothing came late");
    place.passes(victim, case);
}

macro_rules! leaves_behind {
    ($($name:ident $case:literal;)*) => {
        $(#[test]
        fn $name() {
            leave_behind($case);
        })*
    };
}

leaves_behind! {
    random_writes_that_come_late "busy-writer";
    mappings_that_come_late "busy-mapper";
    moved_mappings_that_come_late "busy-mremap";
    a_heap_that_comes_late "busy-brk";
    dropped_pages_that_come_late "busy-advise";
    other_memory_that_comes_late "busy-replace";
    protected_pages_that_come_late "busy-protect";
}

macro_rules! follows {
    ($($name:ident $case:literal;)*) => {
        $(#[test]
        fn $name() {
            follow($case);
        })*
    };
}

follows! {
    random_writes "busy-writer";
    sixteen_threads "busy-threads";
    mapping_and_unmapping "busy-mapper";
    moving_mappings "busy-mremap";
    a_heap_up_and_down "busy-brk";
    dropped_pages "busy-advise";
    forking "busy-forks";
    what_the_kernel_writes "busy-reads";
    what_a_device_writes "busy-direct";
    huge_pages_by_advice "busy-huge";
    private_pages_of_files "busy-files";
    a_growing_stack "busy-stack";
    protections "busy-protect";
}

/// Follows a victim with BPF switched off; for [`what_a_device_writes_where_only_proc_tells`].
#[test]
#[ignore = "run by another test, as a process of its own"]
fn by_proc_alone() {
    bpf::allow(false);
    follow("busy-direct");
}

#[test]
fn what_a_device_writes_where_only_proc_tells() {
    let mut command = Command::new(std::env::current_exe().expect("this program"));
    let output = command.args(["--ignored", "--exact", "victims::by_proc_alone"]).output().expect("runs");
    let said = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && said.contains("1 passed"), "{said}");
}

#[test]
fn explicit_huge_pages() {
    if !linux::userfaultfd::can_track() {
        return skip_this("before Linux 6.7 they are copied in the freeze");
    }
    if can_track()
        && let Some(_pool) = Pool::reserve(2048, 6)
    {
        follow("busy-hugetlb");
    }
}

#[test]
fn executing_other_programs() {
    if let Some(seen) = follow("busy-exec") {
        assert!(seen.rounds.iter().chain(&seen.last).any(|round| round.anew), "it never executed another");
    }
}

#[test]
fn shared_memory_is_named() {
    if let Some(seen) = follow("busy-shared") {
        let names_it =
            |round: &Round| round.untracked.iter().any(|mapping| mapping.why.contains("shared memory"));
        assert!(seen.rounds.iter().all(names_it));
    }
}

#[test]
fn its_end_is_told() {
    if !can_track() {
        return;
    }
    let place = Case::new();
    let victim = place.start_victim("busy-writer");
    let mut tracker = Tracker::start(victim.pid()).expect("tracks");
    Model::default().round(&mut tracker).expect("a round");
    let pid = victim.pid();
    drop(victim);
    let ended = Model::default().round(&mut tracker).map(drop);
    std::assert_matches!(ended, Err(LiveError::Ended { .. }));
    assert!(matches!(Tracker::start(pid), Err(LiveError::Ended { .. })));
}
