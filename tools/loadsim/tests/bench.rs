//! The short form of `loadsim bench`, with few traces and wide limits. `tools/loadsim/README.md` has the results of the long
//! form.

use loadsched::Settings;
use loadsim::bench::families::Family;
use loadsim::bench::returning::returning;
use loadsim::bench::{bench, hops, name, steady};
use loadsim::cluster::Hardware;
use loadsim::scale::scale;
use loadsim::scenario::{Rule, Scenario};
use loadsim::single::single;
use loadsim::trace::Job;

const SEED: u64 = 500_000;

#[test]
fn it_is_near_the_optimum_and_better_than_the_others() {
    let families = [Family::Equal, Family::FewLong, Family::HeavyTailed];
    let report = bench(&families, 4, 4, SEED, &Settings::default(), &drop);
    let (ours, even) = (report.makespan_ratio_mean, report.shared_ratio_mean);
    assert!(ours >= 1.0 && ours <= even + 0.06, "{ours} against {even}");
    let known = report.known_ratio_mean;
    assert!(known < ours, "who knows the lengths does better: {known} against {ours}");
    assert!(report.slowdown_ratio_mean < 1.1, "{}", report.slowdown_ratio_mean);
    for family in &report.families {
        let score = |rule: Rule| family.rules[&name(rule)];
        for rule in Rule::RIVALS {
            let (ours, other) = (score(Rule::Policy), score(rule));
            // With few traces, chance decides about a hundredth.
            let limit = other.makespan_ratio_mean + 0.01;
            assert!(ours.makespan_ratio_mean < limit, "{}: {rule:?}", family.family);
        }
    }
}

#[test]
fn nobody_moves_for_noise() {
    let rate = steady(&Settings::default(), SEED);
    assert!(rate <= 0.01, "{rate} moves per job and minute");
}

#[test]
fn nobody_hops_from_one_slow_node_to_the_next() {
    let moves = hops(&Settings::default(), SEED);
    assert!(moves <= 3.0, "{moves} moves a job");
}

#[test]
fn steady_habits_help() {
    let scores = returning(12, SEED, &Settings::default());
    let ratio = |told: &str| {
        scores.iter().find(|score| score.told == told).expect("all are told").makespan_ratio_mean
    };
    assert!(ratio("truth") < ratio("habits") && ratio("habits") < ratio("nothing") + 0.01, "{scores:?}");
}

#[test]
fn the_same_seed_gives_the_same() {
    let (hardware, jobs) = Family::UnequalNodes.make(SEED);
    let settings = Settings::default();
    let run = |seed| single(Scenario::generated(&hardware, &jobs, &settings, seed));
    let (first, again) = (run(5), run(5));
    assert_eq!(first.1.slowdowns, again.1.slowdowns);
    assert_eq!(first.1.slowdowns.len(), jobs.len(), "all end");
    assert!(first.0.makespan_ratio >= 1.0, "nothing is faster than the optimum");
}

#[test]
fn twelve_jobs_on_nodes_of_one_one_and_two() {
    let mut hardware = Hardware::alike(3, 1.0);
    hardware.nodes[2].cpus = 2.0;
    let jobs: Vec<Job> = (1..=12).map(|length| Job { cpu_ms: length * 10_000, ..Job::default() }).collect();
    let (report, _) = single(Scenario::generated(&hardware, &jobs, &Settings::default(), 1));
    assert!(report.makespan_ratio < 1.15, "{report:?}");
}

#[test]
fn a_large_cluster_bears_it() {
    let report = scale(600, 10, SEED, &Settings::default());
    assert!(report.gossip_bytes_per_node_sec <= 2000.0, "{report:?}");
    assert!(report.decisions > 0 && report.moves > 0, "{report:?}");
}
