//! Batches among the processes of made-up looks at `/proc`.

use super::*;
use crate::node::processes::Stat;

const TERMS: Terms<'static> =
    Terms { bytes_per_sec: 1e8, min_age_ms: 2000, is_crowded: false, has_room: false, refused: &[] };
const CROWDED: Terms<'static> = Terms { is_crowded: true, ..TERMS };

/// Takes in process 10 and its descendants, each with its parent.
fn scan(jobs: &mut Jobs, descendants: impl Iterator<Item = (i32, i32)>, now: Instant) {
    let stat =
        |(pid, parent)| (pid, Stat { pid, parent, state: 'R', comm: "perl".into(), ..Stat::default() });
    jobs.scanned(&descendants.chain([(10, 1)]).map(stat).collect(), now);
}

fn look(jobs: &mut Jobs, children: &[i32], now: Instant) {
    scan(jobs, children.iter().map(|&pid| (pid, 10)), now);
    find(jobs, TERMS, now);
}

/// A job whose `children` have computed for two seconds, after the first of them has been followed by number 20.
fn after(spec: JobSpec, children: &[i32], change: fn(&mut Process)) -> Jobs {
    let (mut jobs, now) = (Jobs::new("n1"), Instant::now());
    jobs.register(&Stat { pid: 10, ..Stat::default() }, 0, spec);
    look(&mut jobs, children, now);
    for process in jobs.processes.values_mut() {
        process.make_busy(2000, 4000);
        process.home_calls.away(now, 100, 0, 0);
        change(process);
    }
    look(&mut jobs, &[&children[1..], &[20]].concat(), now);
    jobs
}

/// Such a job after another search for batches, under these terms.
fn under(terms: Terms<'_>, children: &[i32], change: fn(&mut Process)) -> Jobs {
    let mut jobs = after(JobSpec::default(), children, change);
    find(&mut jobs, terms, Instant::now());
    jobs
}

fn short_and_away(run: &mut Process) {
    run.make_busy(300, 4000);
    run.place.join(Some(10));
}

fn retreat(one: &mut Process, at: Instant) {
    one.holds.retreated("a call", at, 0, Duration::ZERO, None);
    one.holds.set_blocker(None);
}

fn batch(jobs: &Jobs) -> Vec<i32> {
    jobs.processes.values().filter(|one| has(jobs, one)).map(|one| one.kept.pid).collect()
}

#[test]
fn programs_side_by_side_are_a_batch_until_none_ends_any_more() {
    let mut jobs = after(JobSpec::default(), &[11, 12], |run| run.memory.measured(1 << 30, 0));
    assert_eq!(grows_to(&jobs, &jobs.processes[&20]), Some(1 << 30));
    assert_eq!(batch(&jobs), [12, 20]);
    look(&mut jobs, &[12, 20], Instant::now() + Duration::from_secs(14));
    assert_eq!(batch(&jobs), [0; 0]);
}

#[test]
fn short_programs_are_a_batch_if_their_family_has_stayed_on_a_crowded_home() {
    let crowded = |change| batch(&under(CROWDED, &[11, 12], change));
    assert_eq!(crowded(|run| run.make_busy(300, 4000)), [12, 20]);
    assert_eq!(crowded(|run| run.make_busy(if run.kept.pid == 11 { 50 } else { 300 }, 4000)), [12, 20]);
    assert_eq!(
        crowded(|run| {
            run.make_busy(300, 4000);
            run.home_calls = Default::default()
        }),
        [0; 0],
        "calls unknown"
    );
    assert_eq!(crowded(|run| run.make_busy(100, 4000)), [0; 0]);
    assert_eq!(crowded(|run| run.make_busy(300, 1500)), [0; 0], "it may still leave");
    assert_eq!(crowded(short_and_away), [0; 0], "it has left");
}

#[test]
fn programs_one_after_the_other_are_a_batch_if_their_script_needs_a_crowded_home() {
    let found = |change, is_crowded| batch(&under(Terms { is_crowded, ..TERMS }, &[11], change));
    fn calls_others(one: &mut Process) {
        has_called_once(one);
        one.holds.stay_for(Duration::from_mins(10));
    }
    fn has_called_once(one: &mut Process) {
        if one.kept.pid == 10 {
            retreat(one, Instant::now() - Duration::from_secs(5));
        }
    }
    assert_eq!(found(calls_others, true), [20]);
    assert_eq!(found(calls_others, false), [0; 0]);
    assert_eq!(found(has_called_once, true), [0; 0]);
    assert_eq!(found(|_| (), true), [0; 0], "the script may leave as a whole");
    let jobs = under(Terms { refused: &[10], ..CROWDED }, &[11], |_| ());
    assert_eq!(batch(&jobs), [20], "the script has a connection");
}

#[test]
fn a_run_that_mostly_waits_for_home_ends_its_batch() {
    let mut jobs = after(JobSpec::default(), &[11, 12], |_| ());
    let run = jobs.processes.get_mut(&20).expect("a run");
    run.place.join(Some(20));
    run.home_calls.away(Instant::now(), 100, 5000, 0);
    look(&mut jobs, &[12, 20], Instant::now());
    assert_eq!(batch(&jobs), [0; 0]);
}

#[test]
fn programs_that_would_not_gain_or_may_not_go_are_none() {
    assert_eq!(batch(&after(JobSpec::default(), &[11], |_| ())), [0; 0], "one after the other");
    let changes: [fn(&mut Process); 7] = [
        |run| run.make_busy(300, 4000),
        |run| run.make_busy(60_000, 4000),
        |run| run.age_ms = 900,
        |run| run.memory.set_joined(true),
        |run| retreat(run, Instant::now()),
        |run| run.holds.set_blocker((run.kept.pid == 12).then(|| "another run shares memory".into())),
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
    let jobs = under(Terms { has_room: true, ..TERMS }, &[11, 12], short_and_away);
    assert_eq!(batch(&jobs), [12, 20]);
}

#[test]
fn scripts_and_programs_of_many_names_are_a_batch_of_their_parent() {
    let parents = |change| {
        let jobs = under(CROWDED, &[11, 12], change);
        (jobs.jobs.values().flat_map(|job| job.batch.parents()).collect::<Vec<_>>(), batch(&jobs))
    };
    fn script(run: &mut Process) {
        run.make_busy(10, 4000);
        run.children.total_ms = 900;
    }
    assert_eq!(parents(script), (vec![10], vec![12, 20]));
    assert_eq!(
        parents(|run| _ = run.program.rename(&format!("test{}", run.kept.pid))),
        (vec![10], vec![12, 20])
    );
    assert_eq!(parents(|_| ()), (vec![], vec![12, 20]), "programs of one name go by themselves");
    let make = |run: &mut Process| {
        script(run);
        run.demand.family_wants(4.0, 60.0);
    };
    assert_eq!(parents(make), (vec![], vec![]));
}

#[test]
fn scripts_that_are_away_do_not_pass_for_programs() {
    let mut jobs = under(CROWDED, &[11, 12, 13], |run| {
        run.make_busy(10, 4000);
        run.children.total_ms = 600
    });
    jobs.processes.entry(13).and_modify(|run| {
        run.place.join(Some(13));
        run.cpu.used_away(900)
    });
    for left in [&[13, 20][..], &[20]] {
        look(&mut jobs, left, Instant::now());
        assert!(jobs.jobs.values().flat_map(|job| job.batch.parents()).eq([10]));
    }
}

#[test]
fn a_script_between_two_of_its_programs_is_still_a_script() {
    let changes: [fn(&mut Process); 2] = [|run| run.place.join(Some(10)), |run| run.kept.migrations = 2];
    for change in changes {
        let mut jobs = after(JobSpec::default(), &[11, 12, 13], change);
        jobs.jobs.values_mut().for_each(|job| job.batch = Batch::default());
        scan(&mut jobs, [(12, 10), (13, 10), (30, 12), (31, 13)].into_iter(), Instant::now());
        for left in [&[12, 13][..], &[13]] {
            look(&mut jobs, left, Instant::now());
        }
        find(&mut jobs, Terms { is_crowded: true, has_room: true, ..TERMS }, Instant::now());
        assert!(jobs.jobs.values().flat_map(|job| job.batch.parents()).eq([10]));
    }
}
