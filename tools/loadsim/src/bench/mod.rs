//! Runs the standard traces, and compares the policy with the optimum and with other rules.

mod at_home;
pub mod families;
mod ideal;
pub mod returning;
mod trees;

use crate::cluster::Hardware;
use crate::engine::run;
use crate::optimum;
use crate::scenario::{Known, Outcome, Rule, Scenario};
use crate::stats::{mean, p99};
use crate::trace::{Job, expecting};
use clap::ValueEnum;
use command_line::output::aligned;
use families::Family;
use loadsched::Settings;
use serde::Serialize;
use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Noise of the measured load, for the test whether processes move without need.
const NOISE: f64 = 0.2;
/// Length of that test, ms.
const STEADY_MS: u64 = 1200 * 1000;

/// The policy, with the factor within which it knows the lengths of the jobs, if at all. The rivals follow these cases.
const CASES: [(&str, Option<f64>); 3] =
    [("policy", None), ("policy, lengths known", Some(1.0)), ("policy, known to a factor of 2", Some(2.0))];

/// The result of a rule on a family: means over its traces, unless something else is said.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct Score {
    /// Makespan ÷ optimum.
    pub makespan_ratio_mean: f64,
    /// 99th percentile of makespan ÷ optimum.
    pub makespan_ratio_p99: f64,
    /// Time of a job ÷ its time alone on the fastest CPU.
    pub slowdown_mean: f64,
    /// 99th percentile of the slowdown within a trace.
    pub slowdown_p99: f64,
    /// Moves per job.
    pub moves_per_job: f64,
    /// Memory moved per job, bytes.
    pub moved_bytes_per_job: f64,
}

/// The results of one family.
#[derive(Debug, Clone, Serialize)]
pub struct FamilyReport {
    /// Name of the family.
    pub family: String,
    /// Whether the optimum is exact, and not only a lower bound.
    pub exact: bool,
    /// Makespan ÷ optimum if all jobs shared all CPUs evenly and moved at no cost: a reachable result without knowledge
    /// of the lengths.
    pub shared_ratio_mean: f64,
    /// 99th percentile of the same ratio.
    pub shared_ratio_p99: f64,
    /// Mean slowdown ÷ that of the same policy with full and instant knowledge.
    pub slowdown_ratio_mean: f64,
    /// Results by rule.
    pub rules: BTreeMap<String, Score>,
}

/// All results.
#[derive(Debug, Clone, Serialize)]
pub struct Report {
    /// Number of traces for which the optimum is exact.
    pub traces: usize,
    /// The first seed.
    pub first_seed: u64,
    /// The policy's makespan ÷ the exact optimum.
    pub makespan_ratio_mean: f64,
    /// 99th percentile of the same ratio.
    pub makespan_ratio_p99: f64,
    /// The policy's makespan ÷ the exact optimum if daemons know how long the jobs run.
    pub known_ratio_mean: f64,
    /// 99th percentile of the same ratio.
    pub known_ratio_p99: f64,
    /// The policy's makespan ÷ the exact optimum if daemons know the lengths within a factor of 2.
    pub roughly_known_ratio_mean: f64,
    /// 99th percentile of the same ratio.
    pub roughly_known_ratio_p99: f64,
    /// Makespan ÷ the exact optimum of even sharing.
    pub shared_ratio_mean: f64,
    /// 99th percentile of the same ratio.
    pub shared_ratio_p99: f64,
    /// Makespan ÷ the exact optimum of a rule that knows how lengths are distributed in each family, and moves jobs at
    /// no cost ([`ideal::told_ms`]).
    pub ideal_ratio_mean: f64,
    /// 99th percentile of the same ratio.
    pub ideal_ratio_p99: f64,
    /// Mean slowdown ÷ mean slowdown with full and instant knowledge, over all families.
    pub slowdown_ratio_mean: f64,
    /// Moves per job and minute while the load is balanced and steady, apart from 20 % of noise.
    pub steady_moves_per_job_minute: f64,
    /// Moves per job in ten minutes if nodes share fewer real CPUs than they report.
    pub hops_per_job: f64,
    /// Makespan ÷ optimum if commands come again, for each kind of knowledge.
    pub returning: Vec<returning::Score>,
    /// Time ÷ time at home of jobs that need their home, on a busy home with idle nodes beside it.
    pub at_home: Vec<at_home::Score>,
    /// Jobs of several processes on a busy home with idle nodes beside it.
    pub trees: Vec<trees::Score>,
    /// Several such jobs that start at once on one node of an idle cluster.
    pub crowd: trees::Crowd,
    /// Results by family.
    pub families: Vec<FamilyReport>,
}

/// The results of one trace.
struct Trace {
    shared: f64,
    ideal: f64,
    /// The mean slowdown with full and instant knowledge.
    knowing: f64,
    by_rule: Vec<Score>,
}

impl Score {
    /// The score of a single trace.
    fn of(outcome: &Outcome, optimum_ms: f64) -> Score {
        let jobs = outcome.slowdowns.len().max(1) as f64;
        Score {
            makespan_ratio_mean: outcome.makespan_ms / optimum_ms,
            makespan_ratio_p99: outcome.makespan_ms / optimum_ms,
            slowdown_mean: mean(outcome.slowdowns.iter().copied()),
            slowdown_p99: p99(outcome.slowdowns.iter().copied()),
            moves_per_job: outcome.moves as f64 / jobs,
            moved_bytes_per_job: outcome.moved_bytes / jobs,
        }
    }

    /// The score of the rule with this index over several traces.
    fn over(traces: &[Trace], rule: usize) -> Score {
        let scores = || traces.iter().map(|trace| &trace.by_rule[rule]);
        Score {
            makespan_ratio_mean: mean(scores().map(|one| one.makespan_ratio_mean)),
            makespan_ratio_p99: p99(scores().map(|one| one.makespan_ratio_p99)),
            slowdown_mean: mean(scores().map(|one| one.slowdown_mean)),
            slowdown_p99: mean(scores().map(|one| one.slowdown_p99)),
            moves_per_job: mean(scores().map(|one| one.moves_per_job)),
            moved_bytes_per_job: mean(scores().map(|one| one.moved_bytes_per_job)),
        }
    }
}

fn trace(family: Family, seed: u64, settings: &Settings, rivals: &[Rule]) -> Trace {
    let (hardware, jobs) = family.make(seed);
    let optimum_ms = optimum::makespan_ms(&jobs, &hardware);
    let score = |jobs: &[Job], rule, known| {
        let scenario = Scenario::generated(&hardware, jobs, settings, seed);
        Score::of(&run(Scenario { rule, known, ..scenario }), optimum_ms)
    };
    let ours = CASES.iter().map(|(_, factor)| {
        let jobs = factor.map_or_else(|| jobs.clone(), |factor| expecting(&jobs, factor, seed));
        score(&jobs, Rule::Policy, Known::Gossip)
    });
    let told_ms = || ideal::told_ms(&jobs, &hardware, |had_ms| family.expected_left_ms(seed, had_ms));
    Trace {
        shared: optimum::shared_ms(&jobs, &hardware) / optimum_ms,
        ideal: if family.exact() { told_ms() / optimum_ms } else { 0.0 },
        knowing: score(&jobs, Rule::Policy, Known::All).slowdown_mean,
        by_rule: ours.chain(rivals.iter().map(|rule| score(&jobs, *rule, Known::Gossip))).collect(),
    }
}

/// Runs `traces` traces of each family. The rivals run only the first `compared` of them. `tell` gets a description of each
/// step as it begins.
pub fn bench(
    families: &[Family],
    traces: usize,
    compared: usize,
    first_seed: u64,
    settings: &Settings,
    tell: &(dyn Fn(String) + Sync),
) -> Report {
    let (mut exact, mut slower, mut reports) = (Vec::new(), Vec::new(), Vec::new());
    for (number, &family) in (1..).zip(families) {
        let results = on_all_cpus(traces, |index| {
            let (count, name) = (families.len(), name(family));
            tell(format!("family {number} of {count} ({name}): trace {} of {traces}", index + 1));
            let rivals = if index < compared { Rule::RIVALS.as_slice() } else { &[] };
            trace(family, first_seed + index as u64, settings, rivals)
        });
        // Rules are compared on the same traces.
        let same = &results[..if compared == 0 { traces } else { compared.min(traces) }];
        let rivals = Rule::RIVALS.into_iter().filter(|_| compared > 0).map(name);
        let rules = CASES.iter().map(|case| case.0.to_string()).chain(rivals);
        let ratios = || results.iter().map(|trace| trace.by_rule[0].slowdown_mean / trace.knowing);
        slower.extend(ratios());
        reports.push(FamilyReport {
            family: name(family),
            exact: family.exact(),
            shared_ratio_mean: mean(same.iter().map(|trace| trace.shared)),
            shared_ratio_p99: p99(same.iter().map(|trace| trace.shared)),
            slowdown_ratio_mean: mean(ratios()),
            rules: rules.enumerate().map(|(index, rule)| (rule, Score::over(same, index))).collect(),
        });
        exact.extend(results.into_iter().filter(|_| family.exact()));
    }
    tell("the last part: steady loads, returning jobs, jobs at home, trees".into());
    let [unknown, known, roughly_known] = [0, 1, 2].map(|case| Score::over(&exact, case));
    Report {
        traces: exact.len(),
        first_seed,
        makespan_ratio_mean: unknown.makespan_ratio_mean,
        makespan_ratio_p99: unknown.makespan_ratio_p99,
        known_ratio_mean: known.makespan_ratio_mean,
        known_ratio_p99: known.makespan_ratio_p99,
        roughly_known_ratio_mean: roughly_known.makespan_ratio_mean,
        roughly_known_ratio_p99: roughly_known.makespan_ratio_p99,
        shared_ratio_mean: mean(exact.iter().map(|trace| trace.shared)),
        shared_ratio_p99: p99(exact.iter().map(|trace| trace.shared)),
        ideal_ratio_mean: mean(exact.iter().map(|trace| trace.ideal)),
        ideal_ratio_p99: p99(exact.iter().map(|trace| trace.ideal)),
        slowdown_ratio_mean: mean(slower),
        steady_moves_per_job_minute: steady(settings, first_seed),
        hops_per_job: hops(settings, first_seed),
        returning: returning::returning(traces, first_seed, settings),
        at_home: at_home::at_home(traces, first_seed, settings),
        trees: trees::trees(traces, first_seed, settings),
        crowd: trees::crowds(traces, first_seed, settings),
        families: reports,
    }
}

/// Moves per job and minute on nodes that are all equally busy, and whose loads are measured with noise. The first
/// minute, in which the jobs are spread, does not count.
pub fn steady(settings: &Settings, seed: u64) -> f64 {
    let rates = on_all_cpus(6, |index| {
        let (cpus, each) = ([1, 4, 8][index % 3], 1 + index / 3);
        let hardware = Hardware::alike(8, cpus as f64);
        let endless = |node: usize| Job {
            home: format!("node{}", node % 8 + 1),
            cpu_ms: 10 * STEADY_MS,
            mem_bytes: 100 << 20,
            ..Job::default()
        };
        let jobs: Vec<Job> = (0..8 * cpus * each).map(endless).collect();

        let until = |until_ms| {
            let scenario = Scenario::generated(&hardware, &jobs, settings, seed);
            run(Scenario { noise: NOISE, until_ms: Some(until_ms), ..scenario }).moves
        };
        (until(60_000 + STEADY_MS) - until(60_000)) as f64 / jobs.len() as f64 / (STEADY_MS as f64 / 60e3)
    });
    rates.into_iter().fold(0.0, f64::max)
}

/// Moves per job in ten minutes on nodes that share fewer real CPUs than they report. Each node looks bad once it has
/// processes, and no other one is ever better.
pub fn hops(settings: &Settings, seed: u64) -> f64 {
    let rates = on_all_cpus(4, |index| {
        let (nodes, real_cpus, jobs) = [(3, 0.6, 1), (3, 1.2, 2), (8, 4.0, 7), (20, 0.6, 1)][index];
        let hardware = Hardware { real_cpus: Some(real_cpus), ..Hardware::alike(nodes, 2.0) };
        let endless = Job { cpu_ms: 10 * STEADY_MS, mem_bytes: 100 << 20, ..Job::default() };
        let jobs = vec![endless; jobs];
        let scenario = Scenario::generated(&hardware, &jobs, settings, seed);
        run(Scenario { until_ms: Some(600_000), ..scenario }).moves as f64 / jobs.len() as f64
    });
    rates.into_iter().fold(0.0, f64::max)
}

impl Report {
    /// The report as text.
    pub fn table(&self) -> String {
        let head =
            ["family", "rule", "makespan ÷ optimum", "p99", "slowdown", "p99", "moves a job", "MiB a job"];
        let mut rows = Vec::new();
        for family in &self.families {
            let bound = if family.exact { "" } else { " *" };
            let mut policy_first: Vec<_> = family.rules.iter().collect();
            policy_first.sort_by_key(|(name, _)| !name.starts_with(CASES[0].0));
            for (name, score) in policy_first {
                rows.push(vec![
                    family.family.clone(),
                    name.clone(),
                    format!("{:.3}{bound}", score.makespan_ratio_mean),
                    format!("{:.3}", score.makespan_ratio_p99),
                    format!("{:.2}", score.slowdown_mean),
                    format!("{:.2}", score.slowdown_p99),
                    format!("{:.2}", score.moves_per_job),
                    format!("{:.0}", score.moved_bytes_per_job / f64::from(1 << 20)),
                ]);
            }
            let (mean, p99) = (
                format!("{:.3}{bound}", family.shared_ratio_mean),
                format!("{:.3}", family.shared_ratio_p99),
            );
            rows.push(vec![family.family.clone(), "(even sharing)".into(), mean, p99]);
        }
        let mut text = aligned(&head, &rows);
        text.push_str(
            "\n* a lower bound, not the optimum: it ignores memory, files and what was not known yet\n\n",
        );
        if self.traces > 0 {
            text.push_str(&format!(
                "{} traces from seed {}, where the optimum is exact: makespan ÷ optimum\n  lengths unknown {:.3}, p99 {:.3}\n  lengths known {:.3}, p99 {:.3}\n  known to a factor of 2 {:.3}, p99 {:.3}\n  even sharing for nothing {:.3}, p99 {:.3}\n  if told how lengths are distributed, for nothing {:.3}, p99 {:.3}\n",
                self.traces,
                self.first_seed,
                self.makespan_ratio_mean,
                self.makespan_ratio_p99,
                self.known_ratio_mean,
                self.known_ratio_p99,
                self.roughly_known_ratio_mean,
                self.roughly_known_ratio_p99,
                self.shared_ratio_mean,
                self.shared_ratio_p99,
                self.ideal_ratio_mean,
                self.ideal_ratio_p99
            ));
        }
        text.push_str(&format!(
            "mean slowdown ÷ that with full and instant knowledge, all families: {:.3}\n\
             moves per job and minute under a steady load with 20 % of noise: {:.4}\n\
             moves per job in ten minutes on nodes that share fewer real CPUs than they say: {:.1}\n\
             commands that come again: makespan ÷ optimum, by what is told of their length\n",
            self.slowdown_ratio_mean, self.steady_moves_per_job_minute, self.hops_per_job
        ));
        for score in &self.returning {
            text.push_str(&format!(
                "  {} {:.3}, p99 {:.3}, {:.2} moves a job\n",
                score.told, score.makespan_ratio_mean, score.makespan_ratio_p99, score.moves_per_job
            ));
        }
        text.push_str("jobs on a busy home beside idle nodes: time ÷ time at home\n");
        for score in &self.at_home {
            text.push_str(&format!(
                "  {} {:.3}, worst {:.3}, {:.2} moves a job\n",
                score.kind, score.time_ratio_mean, score.time_ratio_worst, score.moves_per_job
            ));
        }
        text.push_str(&trees::table(&self.trees, &self.crowd));
        text
    }
}

/// The name of a rule, a family or a kind of job, in tables and options.
pub fn name(value: impl ValueEnum) -> String {
    value.to_possible_value().map_or_else(String::new, |value| value.get_name().into())
}

/// Computes `one` for the numbers below `count`, on all CPUs. The results are in order.
fn on_all_cpus<T: Send + Sync>(count: usize, one: impl Fn(usize) -> T + Sync) -> Vec<T> {
    let (next, results) = (AtomicUsize::new(0), Vec::from_iter((0..count).map(|_| OnceLock::new())));
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from).min(count) {
            scope.spawn(|| {
                let indices = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
                for index in indices.take_while(|index| *index < count) {
                    results[index].get_or_init(|| one(index));
                }
            });
        }
    });
    results.into_iter().filter_map(OnceLock::into_inner).collect()
}
