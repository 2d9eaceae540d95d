//! Tests jobs that do not fit into the memory of their target: nobody may be killed for that.

use crate::steps::{await_step, expect_at, go_on, pass_at, start};
use systest::lab::{Lab, wait_for, wait_until};
use systest::memory::Limit;
use systest::skip;

const NO_GROUPS: &str = "there is no control group for memory";

#[track_caller]
fn expect_no_room(lab: &Lab, how: &str, to: &str) {
    lab.sh("node1", &format!("migrate {how} job:away {to}")).complains("too little free memory");
}

#[test]
fn a_job_that_has_outgrown_its_home_stays_away_until_there_is_room() {
    const GROWS: &str = include_str!("../../../programs/memory/room/grows.py");
    let lab = still_lab!(3);
    let Some(limit) = Limit::of(lab.init("node1"), 80 << 20) else { return skip(NO_GROUPS) };
    let running = start(&lab, GROWS);
    await_step(&lab, "small");
    limit.add_tree(running.pid());
    lab.migrate("away", "node2");
    go_on(&lab, "small");
    for (step, manners) in
        [("memfd", &[""][..]), ("shared", &["", "--stop"]), ("alike", &[""]), ("private", &["--stop", ""])]
    {
        expect_at(&lab, step, "node2");
        manners.iter().for_each(|how| expect_no_room(&lab, how, "home"));
        go_on(&lab, step);
    }
    lab.await_log("is held away");
    drop(limit);
    await_step(&lab, "home");
    go_on(&lab, "home");
    let ended = running.end();
    assert_eq!(ended.stderr.matches("its home node has too little free memory").count(), 1, "{ended:?}");
    ended.ok();
}

#[test]
fn a_job_gets_back_under_a_tight_limit_of_its_own() {
    let lab = still_lab!(3);
    lab.set("keep_memory_ms=0");
    let running =
        start(&lab, "wait('0'); a = os.urandom(36 << 20); wait('1'); b = os.urandom(36 << 20); wait('2')");
    go_on(&lab, "0");
    await_step(&lab, "1");
    // The job gets its limit while it is away, and comes home for that.
    let limit = || Limit::of(running.pid().into(), 64 << 20).inspect(|limit| limit.add_tree(running.pid()));
    lab.migrate("away", "node2");
    let Some(first) = limit() else { return skip(NO_GROUPS) };
    lab.await_place("away", "node1");
    drop(first);
    lab.migrate("away", "node2");
    go_on(&lab, "1");
    await_step(&lab, "2");
    let _second = limit();
    expect_no_room(&lab, "", "home");
    go_on(&lab, "2");
    running.end().ok();
}

/// The daemon there knows nothing of the limit, and admits the job.
#[test]
fn a_host_that_runs_full_ends_the_move() {
    let lab = still_lab!(3);
    let Some(limit) = Limit::of(lab.init("node3"), 80 << 20) else { return skip(NO_GROUPS) };
    let running = start(
        &lab,
        "piece = os.urandom(1 << 20); memory = piece * 96; wait('full'); assert memory == piece * 96",
    );
    await_step(&lab, "full");
    for from in ["node1", "node2"] {
        lab.sh("node1", &format!("migrate job:away {from}")).ok();
        ["", "--stop", "--post-copy"].iter().for_each(|how| expect_no_room(&lab, how, "node3"));
    }
    drop(limit);
    lab.migrate("away", "node3");
    go_on(&lab, "full");
    running.end().ok();
}

#[test]
fn pages_that_workers_have_in_common_count_once() {
    const POOL: &str = r#"
memory = bytearray(b"x") * (48 << 20)
for _ in range(5):
    if not os.fork():
        wait("common"); memory[::4096] = bytes(len(memory) >> 12); wait("apart"); os._exit(0)
for _ in range(5): assert os.wait()[1] == 0
"#;
    let lab = still_lab!(3, "--mem-per-node", "2G,280M,280M");
    let running = start(&lab, POOL);
    let mib = || {
        let told = lab.json("node1", "migrate --explain --json job:away node3");
        told["predicted_bytes"].as_u64().expect("a number") >> 20
    };
    wait_until("the workers", || lab.processes("node1").len() == 6);
    lab.sh("node1", "migrate --stop job:away node2").complains("MiB are free there");
    for to in ["node2", "node3", "node1"] {
        // The node where the job is tells its figures once a second.
        wait_until("common pages to count once", || (48..100).contains(&mib()));
        lab.migrate("away", to);
    }
    assert!(lab.processes("node1").iter().all(|one| one["migrations"] == 3), "no host was short of memory");
    go_on(&lab, "common");
    wait_until("the copies to be counted", || mib() >= 6 * 48);
    go_on(&lab, "apart");
    running.end().ok();
}

#[test]
fn retained_memory_gives_way_to_a_program_that_grows_quickly() {
    let lab = still_lab!(3);
    let running = start(
        &lab,
        "wait('0'); memory = b'x' * (200 << 20); wait('1'); assert memory.count(b'x') == 200 << 20",
    );
    await_step(&lab, "0");
    let Some(limit) = Limit::of(lab.init("node1"), 400 << 20) else { return skip(NO_GROUPS) };
    limit.add_tree(running.pid());
    go_on(&lab, "0");
    await_step(&lab, "1");
    lab.migrate("away", "node2");
    let grows = "sleep 1 until -e q(/srv/grow); for (1 .. 300) { push @all, q(x) x 1e6; select undef, undef, undef, 0.002 }";
    let other = lab.start("node1", &format!("touch /srv/begun; exec perl -e '{grows}'"));
    lab.await_file("begun");
    limit.add_tree(other.pid());
    lab.sh("node1", "touch /srv/grow").ok();
    other.end().ok();
    go_on(&lab, "1");
    running.end().ok();
}

#[test]
fn an_arrival_does_not_count_as_growth() {
    // A lab counts a new shepherd's code, some 60 MiB, as growth. The host has room for that to go on, and not for the job to do so.
    let lab = lab!(3, "--cpus-per-node", "0", "--mem-per-node", "2G,1100M,2G");
    lab.sh("node1", "mosctl policy set min_residency_ms=0 && mkdir -m 777 /srv/jobs").ok();
    let running = start(&lab, "memory = b'x' * (400 << 20); wait('large')");
    await_step(&lab, "large");
    let sleep = |seconds| std::thread::sleep(std::time::Duration::from_secs(seconds));
    // Home measures the job once a second, and so does the host.
    sleep(2);
    lab.migrate("away", "node2");
    sleep(4);
    pass_at(&lab, "large", "node2");
    running.end().ok();
}

#[test]
fn a_guest_keeps_its_room_while_it_arrives() {
    let lab = lab!(3, "--cpus-per-node", "0", "--mem-per-node", "2G,2G,200M");
    let job = "mosctl policy set migration_bandwidth=1000000 && mosrun -J large python3 -c 'import os, time; memory = os.urandom(110 << 20); time.sleep(900)'";
    let _jobs = ["node1", "node2"].map(|home| lab.start(home, job));
    for home in ["node1", "node2"] {
        wait_for("a large job", || {
            lab.job(home, "large")?["rss_bytes"].as_u64().filter(|bytes| *bytes > 110 << 20)
        });
    }
    let _moving = lab.start("node1", "migrate job:large node3");
    lab.until("node3", "pgrep -f '[s]hepherd host'");
    lab.sh("node2", "migrate job:large node3").complains("MiB are free there");
}
