use super::*;
use crate::node::processes::Reading;

fn stat(pid: i32, parent: i32, start_time: u64) -> Stat {
    let comm = format!("p{pid}");
    Stat { pid, parent, state: 'S', start_time, rss_bytes: 4096, threads: 1, comm, ..Stat::default() }
}

fn table(stats: &[Stat]) -> BTreeMap<i32, Stat> {
    stats.iter().map(|stat| (stat.pid, stat.clone())).collect()
}

/// The jobs of a node at which process 10 has registered.
fn one_job() -> Jobs {
    let mut jobs = Jobs::new("n1");
    jobs.register(&stat(10, 1, 5), 1000, JobSpec::default());
    jobs
}

#[test]
fn descendants_belong_to_the_job_even_as_orphans() {
    let (mut jobs, now) = (Jobs::new("n1"), Instant::now());
    let spec = JobSpec { name: Some("build".into()), ..JobSpec::default() };
    jobs.register(&stat(10, 1, 5), 1000, spec);
    jobs.scanned(&table(&[stat(10, 1, 5), stat(11, 10, 6), stat(12, 11, 7), stat(20, 1, 5)]), now);
    assert_eq!(jobs.members("build"), [10, 11, 12]);
    jobs.scanned(&table(&[stat(10, 1, 5), stat(12, 1, 7), stat(20, 1, 5)]), now);
    assert_eq!(jobs.members("1"), [10, 12], "12 has lost its parent but not its job");
    jobs.scanned(&table(&[stat(10, 1, 99), stat(12, 1, 7)]), now);
    assert_eq!(jobs.members("build"), [12], "another process has that PID now");
    jobs.scanned(&table(&[]), now);
    assert!(jobs.jobs.is_empty());
}

#[test]
fn a_command_line_that_was_empty_is_read_again() {
    let (mut jobs, now, found) = (one_job(), Instant::now(), table(&[stat(10, 1, 5)]));
    jobs.looked(10, String::new(), None);
    assert_eq!(jobs.scanned(&found, now), [10]);
    jobs.looked(10, "p10 file".into(), None);
    assert!(jobs.scanned(&found, now).is_empty());
}

#[test]
fn a_program_in_the_background_belongs_to_the_job_of_the_script_that_has_ended() {
    let (mut jobs, now) = (Jobs::new("n1"), Instant::now());
    let spec = JobSpec { name: Some("solver".into()), locked: true, ..JobSpec::default() };
    jobs.register(&stat(10, 1, 5), 1000, spec);
    // The script (10) and the process between it and the program (11) have ended before anybody has looked.
    let found = table(&[stat(12, 1, 7), stat(13, 12, 8), stat(20, 1, 5)]);
    let descendants = [(11, 10), (12, 10), (13, 10), (14, 99)].into();
    let mut new = jobs.inherit(&found, &descendants);
    new.sort_unstable();
    assert_eq!(new, [12, 13]);
    for _ in 0..2 {
        jobs.scanned(&found, now);
    }
    assert_eq!(jobs.members("solver"), [12, 13]);
    assert!(jobs.processes.values().all(|process| process.kept.locked), "`-L` holds for all of it");
    assert!(jobs.inherit(&found, &descendants).is_empty(), "they are known");
    // A process that had ended at the last look may have left a child that was not there yet.
    jobs.scanned(&table(&[]), now);
    assert!(jobs.processes.is_empty() && jobs.jobs.is_empty() && jobs.knows(13));
    let late = table(&[stat(15, 1, 9)]);
    assert_eq!(jobs.inherit(&late, &[(15, 13)].into()), [15]);
    jobs.scanned(&late, now);
    assert_eq!(jobs.members("solver"), [15]);
    jobs.scanned(&table(&[]), now);
    jobs.scanned(&table(&[]), now);
    assert!(jobs.is_empty());
}

#[test]
fn a_child_keeps_its_pin_when_a_look_falls_between_its_two_tasks() {
    let (mut jobs, now) = (one_job(), Instant::now());
    jobs.scanned(&table(&[stat(10, 1, 5), stat(11, 10, 6)]), now);
    jobs.arrived_together(10, &[10, 11], "n2", None, now);
    let child = jobs.processes.get_mut(&11).expect("known");
    child.place.claim(1);
    child.kept.locked = true;
    jobs.scanned(&table(&[stat(10, 1, 5)]), now);
    jobs.scanned(&table(&[stat(10, 1, 5), stat(11, 10, 9)]), now);
    assert!(jobs.processes[&11].kept.locked);
    jobs.processes.get_mut(&11).expect("known").place.release(1);
    jobs.scanned(&table(&[stat(10, 1, 5)]), now);
    assert_eq!(jobs.members("1"), [10]);
}

#[test]
fn who_was_registered_during_a_look_is_not_taken_for_ended() {
    let (mut jobs, now) = (one_job(), Instant::now());
    jobs.scanned(&table(&[stat(20, 1, 5)]), now);
    assert_eq!(jobs.members("1"), [10]);
    jobs.scanned(&table(&[stat(20, 1, 5)]), now);
    assert!(jobs.members("1").is_empty(), "it has ended by now");
}

#[test]
fn a_restarted_daemon_knows_its_jobs_again() {
    let (mut jobs, now) = (Jobs::new("n1"), Instant::now());
    jobs.register(&stat(10, 1, 5), 1000, JobSpec { locked: true, ..JobSpec::default() });
    jobs.register(&stat(11, 1, 5), 1000, JobSpec::default());
    jobs.arrived(10, "n2", Some(Took { freeze_ms: 3.0, cost_ms: 5.0 }), now);
    let saved = jobs.saved();
    assert!(!jobs.has_unsaved());
    let text = serde_json::to_string(&saved).expect("encodes");
    let mut again = Jobs::new("n1");
    let saved = serde_json::from_str(&text).expect("decodes");
    again.restore(saved, &table(&[stat(10, 1, 5), stat(11, 1, 77)]));
    assert_eq!(again.processes.len(), 1);
    let process = &again.processes[&10];
    assert!(process.kept.locked && process.kept.migrations == 1 && process.kept.visited == ["n1", "n2"]);
    let stat = stat(12, 1, 5);
    assert_eq!(again.register(&stat, 0, JobSpec::default()), 3, "numbers are not used twice");
}

#[test]
fn subtrees_move_together() {
    let (mut jobs, now) = (one_job(), Instant::now());
    let all = [stat(10, 1, 5), stat(11, 10, 6), stat(12, 11, 7), stat(13, 10, 8)];
    jobs.scanned(&table(&all), now);
    assert_eq!(jobs.tops(&[10, 11, 12, 13]), [10]);
    assert_eq!(jobs.tops(&[11, 12, 13]), [11, 13]);
    jobs.arrived_together(11, &[11, 12], "n2", Some(Took { freeze_ms: 1.0, cost_ms: 2.0 }), now);
    assert_eq!(jobs.together(11), [11, 12]);
    assert_eq!(jobs.tops(&[10, 11, 12, 13]), [10, 11], "those at home, and those away");
    assert_eq!(jobs.scattered(10), [11, 12]);
    assert_eq!((jobs.moves_with(10), jobs.moves_with(12)), (vec![10, 13], vec![11, 12]));
    assert!(jobs.scattered(11).is_empty());
    // The first process of the subtree ends, and the other one comes home.
    jobs.scanned(&table(&[stat(10, 1, 5), stat(12, 1, 7)]), now);
    assert_eq!(jobs.together(11), [12]);
    jobs.arrived_together(11, &[12], "n1", None, now);
    assert_eq!((jobs.processes[&12].place.root(), jobs.processes[&12].place.node()), (None, "n1"));
}

#[test]
fn a_child_that_has_just_ended_is_not_left_on_the_old_node() {
    let (mut jobs, now) = (one_job(), Instant::now());
    jobs.scanned(&table(&[stat(10, 1, 5), stat(11, 10, 6)]), now);
    jobs.arrived_together(10, &[10, 11], "n2", None, now);
    for node in ["n3", "n1"] {
        jobs.arrived_together(10, &[10], node, None, now);
        assert_eq!((jobs.scattered(10), jobs.tops(&[11, 10])), (vec![], vec![10]), "{node}");
    }
}

#[test]
fn children_that_were_born_just_before_a_move_are_away_too() {
    let (mut jobs, now) = (one_job(), Instant::now());
    jobs.arrived_together(10, &[10, 11, 12], "n2", Some(Took { freeze_ms: 1.0, cost_ms: 2.0 }), now);
    jobs.scanned(&table(&[stat(10, 1, 5), stat(11, 10, 6), stat(12, 11, 7)]), now);
    assert_eq!(jobs.together(10), [10, 11, 12]);
    assert!(jobs.processes.values().all(|process| process.place.node() == "n2"));
    assert_eq!(jobs.tops(&[10, 11, 12]), [10]);
}

#[test]
fn use_of_cpu_and_retreats() {
    let (mut jobs, now) = (one_job(), Instant::now());
    let process = jobs.processes.get_mut(&10).expect("there");
    process.measured('R', 0, now);
    for second in 1..10 {
        process.measured('R', second * 1000, now + Duration::from_secs(second));
    }
    assert!((process.cpu.pct() - 100.0).abs() < 1.0);
    jobs.retreated(10, "fork", now, 0);
    jobs.retreated(10, "fork", now, 0);
    assert_eq!(
        jobs.processes[&10].holds.stay_until(),
        Some(now + Duration::from_secs(5)),
        "it is one retreat"
    );
    let mut stay_after = |away_secs, cost_ms| {
        jobs.arrived(10, "n1", None, now);
        jobs.arrived(10, "n2", Some(Took { freeze_ms: 3.0, cost_ms }), now);
        let back = now + Duration::from_secs(away_secs);
        jobs.retreated(10, "connect", back, 0);
        jobs.processes[&10].holds.stay_until().map(|until| (until - back).as_secs())
    };
    assert_eq!(stay_after(4, 50.0), Some(5), "the stay away has paid");
    assert_eq!(stay_after(1, 50.0), Some(10));
    assert_eq!(stay_after(4, 900.0), Some(20));
}

#[test]
fn only_the_first_connection_of_a_job_costs_no_stay_at_home() {
    let (mut jobs, now) = (one_job(), Instant::now());
    jobs.arrived_together(10, &[10], "n2", None, now);
    assert!(!jobs.is_client(10) && jobs.becomes_client(10) && jobs.is_client(10));
    jobs.retreated(10, "the same call, told again", now, 0);
    jobs.arrived(10, "n1", None, now);
    assert_eq!(
        (jobs.processes[&10].holds.stay_until(), jobs.processes[&10].holds.is_passing()),
        (None, true)
    );
    jobs.arrived(10, "n2", None, now);
    assert!(!jobs.processes[&10].holds.is_passing() && !jobs.becomes_client(10));
}

#[test]
fn who_has_ended_is_remembered_for_a_while() {
    let (mut jobs, now) = (one_job(), Instant::now());
    jobs.processes.get_mut(&10).expect("there").demand.wants(1.0, now);
    jobs.scanned(&table(&[stat(10, 1, 5)]), now);
    jobs.scanned(&table(&[]), now);
    assert_eq!(jobs.ended.front().map(|ended| (ended.node.as_str(), ended.demand)), Some(("n1", 1.0)));
    jobs.scanned(&table(&[]), now + Duration::from_secs(46));
    assert!(jobs.ended.is_empty());
}

#[test]
fn one_move_at_a_time_gets_hold_of_a_process() {
    let (mut jobs, now) = (one_job(), Instant::now());
    let all = [stat(10, 1, 5), stat(11, 10, 6), stat(12, 11, 7), stat(13, 10, 8)];
    jobs.scanned(&table(&all), now);
    // Process 12 is away by itself, and on its way home: it runs there before all of its memory has come.
    jobs.arrived_together(12, &[12], "n2", None, now);
    jobs.processes.get_mut(&12).expect("known").place.claim(3);
    assert_eq!((jobs.moving_near(10, None), jobs.moving_near(11, None)), (Some((12, 3)), Some((12, 3))));
    assert_eq!((jobs.moving_near(13, None), jobs.moving_near(10, Some(3))), (None, None));
    // When process 10 moves, its descendants are under way with it.
    jobs.processes.get_mut(&12).expect("known").place.release(3);
    jobs.processes.get_mut(&10).expect("known").place.claim(4);
    assert_eq!((jobs.moving_near(12, None), jobs.moving_near(13, Some(4))), (Some((10, 4)), None));
}

#[test]
fn who_comes_again_is_known() {
    let mut jobs = Jobs::new("n1");
    let spec = || JobSpec { command: vec!["render".into(), "a".into()], ..JobSpec::default() };
    let expected = |jobs: &Jobs| jobs.processes[&10].program.expected_cpu_ms();
    let mut now = Instant::now();
    for run in 1..=3 {
        jobs.register(&stat(10, 1, run), 1000, spec());
        assert_eq!(expected(&jobs), None, "run {run}");
        for cpu_ms in [0, 60_000] {
            now += Duration::from_mins(1);
            jobs.scanned(&table(&[Stat { cpu_ms, ..stat(10, 1, run) }]), now);
        }
        jobs.scanned(&table(&[]), now);
    }
    jobs.register(&stat(10, 1, 4), 1000, spec());
    assert_eq!(expected(&jobs), Some(60_000));
    jobs.looked(10, "render b".into(), None);
    assert_eq!(expected(&jobs), None, "it does something else now");
    let learnt = jobs.take_learnt().expect("something new");
    assert!(jobs.take_learnt().is_none());
    let text = serde_json::to_string(&learnt).expect("encodes");
    let mut again = Jobs::new("n1");
    again.learnt_before(serde_json::from_str(&text).expect("decodes"));
    again.register(&stat(10, 1, 5), 1000, spec());
    assert_eq!(expected(&again), Some(60_000));
    again.register(&stat(10, 1, 5), 7, spec());
    assert_eq!(expected(&again), None, "that is somebody else's");
}

#[test]
fn a_parent_that_only_waits_is_known_by_its_workers() {
    let (mut jobs, now) = (one_job(), Instant::now());
    let all = table(&[stat(10, 1, 5), stat(11, 10, 6), stat(12, 10, 7)]);
    jobs.scanned(&all, now);
    assert!(!jobs.show_what_they_do(&jobs.moves_with(10)), "none of them has run yet");
    let worker = jobs.processes.get_mut(&12).expect("is there");
    worker.measured('R', 900, now + Duration::from_secs(1));
    worker.home_calls.at_home(&Stat { cpu_ms: 2_000, ..stat(12, 10, 7) }, Reading::default(), 0);
    assert!(jobs.show_what_they_do(&jobs.moves_with(10)));
    assert!(!jobs.show_what_they_do(&jobs.moves_with(11)), "another worker speaks for itself");
}

#[test]
fn the_first_look_at_a_job_counts_all_that_it_has_started() {
    let mut jobs = one_job();
    let stats = table(&[stat(10, 1, 5), stat(11, 10, 6), stat(12, 11, 7), stat(13, 1, 7)]);
    assert_eq!(jobs.first_programs(&stats), [11, 12]);
    jobs.processes.values_mut().for_each(|process| process.age_ms = 300);
    assert_eq!(jobs.first_programs(&stats), [0; 0]);
}

#[test]
fn a_restored_family_with_the_pids_of_a_dead_one_is_of_its_own_job() {
    let (mut jobs, now) = (one_job(), Instant::now());
    jobs.scanned(&table(&[stat(10, 1, 5), stat(11, 10, 6), stat(12, 11, 7)]), now);
    jobs.arrived_together(11, &[11, 12], "n2", None, now);
    jobs.register(&stat(20, 1, 50), 1000, JobSpec::default());
    jobs.scanned(&table(&[stat(20, 1, 50), stat(11, 20, 51), stat(12, 11, 52)]), now);
    assert_eq!((jobs.members("1"), jobs.members("2")), (vec![], vec![11, 12, 20]));
}

#[test]
fn a_restored_family_is_of_its_own_job_if_no_look_has_shown_the_dead_one() {
    let (mut jobs, now) = (one_job(), Instant::now());
    jobs.register(&stat(20, 1, 50), 1000, JobSpec::default());
    jobs.scanned(&table(&[stat(20, 1, 50), stat(10, 20, 51), stat(11, 10, 52)]), now);
    assert_eq!((jobs.members("1"), jobs.tops(&jobs.members("2"))), (vec![], vec![20]));
}
