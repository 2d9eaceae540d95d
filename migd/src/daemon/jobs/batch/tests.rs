//! Batches among the processes of made-up looks at `/proc`.

use super::super::Stat;
use super::*;

const TERMS: Terms<'static> =
    Terms { bytes_per_sec: 1e8, min_age_ms: 2000, is_crowded: false, has_room: false, refused: &[] };

/// Takes in process 10 and its descendants, each with its parent.
fn scan(jobs: &mut Jobs, descendants: impl Iterator<Item = (i32, i32)>, now: Instant) {
    let stat =
        |(pid, parent)| (pid, Stat { pid, parent, state: 'R', comm: "perl".into(), ..Stat::default() });
    jobs.scanned("n1", &descendants.chain([(10, 1)]).map(stat).collect(), now);
}

fn look(jobs: &mut Jobs, children: &[i32], now: Instant) {
    scan(jobs, children.iter().map(|&pid| (pid, 10)), now);
    jobs.find_batches(TERMS, now);
}

/// A job whose `children` have computed for two seconds, after the first of them has been followed by number 20.
fn after(spec: JobSpec, children: &[i32], change: fn(&mut Process)) -> Jobs {
    let (mut jobs, now) = (Jobs::default(), Instant::now());
    jobs.register("n1", &Stat { pid: 10, ..Stat::default() }, 0, spec);
    look(&mut jobs, children, now);
    for process in jobs.processes.values_mut() {
        process.demand.see(1.0, 60.0);
        (process.total_cpu_ms, process.age_ms) = (2000, 4000);
        process.home_calls.away(now, 100, 0, 0);
        change(process);
    }
    look(&mut jobs, &[&children[1..], &[20]].concat(), now);
    jobs
}

fn batch(jobs: &Jobs) -> Vec<i32> {
    jobs.processes.values().filter(|one| jobs.is_in_batch(one)).map(|one| one.kept.pid).collect()
}

#[test]
fn programs_side_by_side_are_a_batch_until_none_ends_any_more() {
    let mut jobs = after(JobSpec::default(), &[11, 12], |run| run.rss_bytes = 1 << 30);
    assert_eq!(jobs.grows_to(&jobs.processes[&20]), Some(1 << 30));
    assert_eq!(batch(&jobs), [12, 20]);
    look(&mut jobs, &[12, 20], Instant::now() + Duration::from_secs(14));
    assert_eq!(batch(&jobs), [0; 0]);
}

#[test]
fn short_programs_are_a_batch_if_their_family_has_stayed_on_a_crowded_home() {
    let crowded = |change| {
        let mut jobs = after(JobSpec::default(), &[11, 12], change);
        jobs.find_batches(Terms { is_crowded: true, ..TERMS }, Instant::now());
        batch(&jobs)
    };
    assert_eq!(crowded(|run| run.total_cpu_ms = 300), [12, 20]);
    assert_eq!(crowded(|run| run.total_cpu_ms = if run.kept.pid == 11 { 50 } else { 300 }), [12, 20]);
    assert_eq!(
        crowded(|run| (run.total_cpu_ms, run.home_calls) = (300, Default::default())),
        [0; 0],
        "calls unknown"
    );
    assert_eq!(crowded(|run| run.total_cpu_ms = 100), [0; 0]);
    assert_eq!(crowded(|run| (run.total_cpu_ms, run.age_ms) = (300, 1500)), [0; 0], "it may still leave");
    assert_eq!(crowded(|run| (run.total_cpu_ms, run.with) = (300, Some(10))), [0; 0], "it has left");
}

#[test]
fn programs_one_after_the_other_are_a_batch_if_their_script_needs_a_crowded_home() {
    let found = |change, is_crowded| {
        let mut jobs = after(JobSpec::default(), &[11], change);
        jobs.find_batches(Terms { is_crowded, ..TERMS }, Instant::now());
        batch(&jobs)
    };
    fn calls_others(one: &mut Process) {
        one.retreats = (one.kept.pid == 10).into();
        one.stay_until = Some(Instant::now() + Duration::from_secs(600));
    }
    fn has_called_once(one: &mut Process) {
        calls_others(one);
        one.stay_until = Some(Instant::now());
    }
    assert_eq!(found(calls_others, true), [20]);
    assert_eq!(found(calls_others, false), [0; 0]);
    assert_eq!(found(has_called_once, true), [0; 0]);
    assert_eq!(found(|_| (), true), [0; 0], "the script may leave as a whole");
    let mut jobs = after(JobSpec::default(), &[11], |_| ());
    jobs.find_batches(Terms { is_crowded: true, refused: &[10], ..TERMS }, Instant::now());
    assert_eq!(batch(&jobs), [20], "the script has a connection");
}

#[test]
fn a_run_that_mostly_waits_for_home_ends_its_batch() {
    let mut jobs = after(JobSpec::default(), &[11, 12], |_| ());
    let run = jobs.processes.get_mut(&20).expect("a run");
    run.with = Some(20);
    run.home_calls.away(Instant::now(), 100, 5000, 0);
    look(&mut jobs, &[12, 20], Instant::now());
    assert_eq!(batch(&jobs), [0; 0]);
}

#[test]
fn programs_that_would_not_gain_or_may_not_go_are_none() {
    assert_eq!(batch(&after(JobSpec::default(), &[11], |_| ())), [0; 0], "one after the other");
    let changes: [fn(&mut Process); 7] = [
        |run| run.total_cpu_ms = 300,
        |run| run.total_cpu_ms = 60_000,
        |run| run.age_ms = 900,
        |run| run.is_joined = true,
        |run| run.retreats = 1,
        |run| run.cantmove = (run.kept.pid == 12).then(|| "another run shares memory".into()),
        |run| run.home_calls.away(Instant::now(), 2000, 50_000, 0),
    ];
    for (number, change) in changes.into_iter().enumerate() {
        assert_eq!(batch(&after(JobSpec::default(), &[11, 12], change)), [0; 0], "change {number}");
    }
    let run = Run::of(&after(JobSpec::default(), &[11, 12], |_| ()).processes[&12]);
    assert!(run.was_worth_a_move(100.0) && !run.was_worth_a_move(1000.0), "the fork of a large parent");
    let io_bound = JobSpec { io_bound: true, ..JobSpec::default() };
    assert_eq!(batch(&after(io_bound, &[11, 12], |_| ())), [0; 0]);
}

#[test]
fn short_programs_that_are_away_are_a_batch_if_home_has_room() {
    let mut jobs = after(JobSpec::default(), &[11, 12], |run| (run.total_cpu_ms, run.with) = (300, Some(10)));
    jobs.find_batches(Terms { has_room: true, ..TERMS }, Instant::now());
    assert_eq!(batch(&jobs), [12, 20]);
}

#[test]
fn scripts_and_programs_of_many_names_are_a_batch_of_their_parent() {
    let parents = |change| {
        let mut jobs = after(JobSpec::default(), &[11, 12], change);
        jobs.find_batches(Terms { is_crowded: true, ..TERMS }, Instant::now());
        (jobs.jobs.values().flat_map(|job| job.batch.parents()).collect::<Vec<_>>(), batch(&jobs))
    };
    fn script(run: &mut Process) {
        (run.total_cpu_ms, run.children.total_ms) = (10, 900);
    }
    assert_eq!(parents(script), (vec![10], vec![12, 20]));
    assert_eq!(parents(|run| run.comm = format!("test{}", run.kept.pid)), (vec![10], vec![12, 20]));
    assert_eq!(parents(|_| ()), (vec![], vec![12, 20]), "programs of one name go by themselves");
    let make = |run: &mut Process| {
        script(run);
        run.family_demand.see(4.0, 60.0);
    };
    assert_eq!(parents(make), (vec![], vec![]));
}

#[test]
fn scripts_that_are_away_do_not_pass_for_programs() {
    let mut jobs =
        after(JobSpec::default(), &[11, 12, 13], |run| (run.total_cpu_ms, run.children.total_ms) = (10, 600));
    jobs.find_batches(Terms { is_crowded: true, ..TERMS }, Instant::now());
    jobs.processes.entry(13).and_modify(|run| (run.with, run.away_ms) = (Some(13), 900));
    for left in [&[13, 20][..], &[20]] {
        look(&mut jobs, left, Instant::now());
        assert!(jobs.jobs.values().flat_map(|job| job.batch.parents()).eq([10]));
    }
}

#[test]
fn a_script_between_two_of_its_programs_is_still_a_script() {
    let changes: [fn(&mut Process); 2] = [|run| run.with = Some(10), |run| run.kept.migrations = 2];
    for change in changes {
        let mut jobs = after(JobSpec::default(), &[11, 12, 13], change);
        jobs.jobs.values_mut().for_each(|job| job.batch = Batch::default());
        scan(&mut jobs, [(12, 10), (13, 10), (30, 12), (31, 13)].into_iter(), Instant::now());
        for left in [&[12, 13][..], &[13]] {
            look(&mut jobs, left, Instant::now());
        }
        jobs.find_batches(Terms { is_crowded: true, has_room: true, ..TERMS }, Instant::now());
        assert!(jobs.jobs.values().flat_map(|job| job.batch.parents()).eq([10]));
    }
}
