//! A node with the build before works with this one, and is upgraded while jobs are away. The test needs that build:
//!
//! ```sh
//! OLDER_MIGD=/path/to/migd cargo test --release -p systest --test labs versions:: -- --ignored
//! ```

use crate::{memory_files, pools, steps};
use systest::lab::Lab;
use systest::{require_labs, worker};

/// Three nodes, of which node2 has the older build.
fn lab_with_older_host() -> Lab {
    let older = std::env::var("OLDER_MIGD").expect("OLDER_MIGD names an older build of migd");
    let lab = steps::lab();
    std::fs::copy(older, lab.srv("node2", "older")).expect("copied");
    lab.sh("node2", "mount --bind /srv/older /run/mos/bin/migd").ok();
    lab.verb("restart", &["--daemon", "node2"]).ok();
    lab.await_up("node1", 3);
    lab
}

#[test]
#[ignore = "needs an older migd in OLDER_MIGD"]
fn jobs_move_between_two_versions_and_outlive_an_upgrade() {
    require_labs!();
    let older = std::env::var("OLDER_MIGD").expect("OLDER_MIGD names an older build of migd");
    let lab = Lab::up(2);
    let nodes = ["node1", "node2"];
    let restart = |change: &str| {
        lab.sh("node2", &format!("{change} /run/mos/bin/migd")).ok();
        lab.verb("restart", &["--daemon", "node2"]).ok();
        nodes.iter().for_each(|node| lab.await_up(node, 2));
        nodes.iter().for_each(|node| drop(lab.sh(node, "mosctl policy set balance=off").ok()));
    };
    std::fs::copy(older, lab.srv("node2", "older")).expect("copied");
    restart("mount --bind /srv/older");
    let jobs = nodes.map(|home| {
        worker::install(&lab, home);
        let job = lab.start(home, &format!("mosrun -J w {} /srv/end", worker::command(16, 300, 0.02)));
        lab.await_job(home, "w");
        job
    });
    let move_both = |how: &str, away: bool| {
        for (home, other) in [("node1", "node2"), ("node2", "node1")] {
            lab.sh(home, &format!("migrate {how} job:w {}", if away { other } else { home })).ok();
        }
    };
    [true, false].into_iter().for_each(|away| move_both("--stop", away));
    [true, false, true].into_iter().for_each(|away| move_both("", away));
    // The older shepherds go on under the new daemon.
    restart("umount --lazy");
    assert_eq!(nodes.map(|home| lab.job(home, "w").expect("it runs")["node"].clone()), ["node2", "node1"]);
    [false, true].into_iter().for_each(|away| move_both("", away));
    let wanted = worker::expected(&lab, "node1", 16, 300);
    for (home, job) in nodes.into_iter().zip(jobs) {
        lab.sh(home, "touch /srv/end").ok();
        assert_eq!(job.end().ok(), wanted);
    }
}

#[test]
#[ignore = "needs an older migd in OLDER_MIGD"]
fn pools_and_memfds_pass_through_an_older_host() {
    require_labs!();
    let pool =
        format!("{}\none = worker()\nfor step in range(4): work(step); ask(one)\nend([one])", pools::POOL);
    for program in [&pool, memory_files::WRITER] {
        let lab = lab_with_older_host();
        let running = steps::start(&lab, program);
        steps::tour(&lab, &["node3", "node2", "node1", "node2"]);
        steps::go_on(&lab, "closed");
        running.end().ok();
    }
}

#[test]
#[ignore = "needs a migd of a protocol before 52 in OLDER_MIGD"]
fn a_connection_to_others_is_kept_from_an_older_host() {
    require_labs!();
    let lab = lab_with_older_host();
    let program = "def connect(): return socket.create_connection(('node1', 7700))
wait('0'); connect().close(); wait('1'); one = connect(); wait('2'); wait('3')";
    let running = steps::start(&lab, program);
    for step in ["0", "1"] {
        steps::expect_at(&lab, step, "node1");
        lab.migrate("away", "node2");
        steps::go_on(&lab, step);
    }
    steps::expect_at(&lab, "2", "node1");
    for next in ["node3", "home"] {
        let refused = lab.sh("node1", "migrate job:away node2");
        assert!(refused.status == 4 && refused.stderr.contains("older migd"), "{refused:?}");
        lab.migrate("away", next);
    }
    ["2", "3"].into_iter().for_each(|step| steps::go_on(&lab, step));
    running.end().ok();
}

#[test]
#[ignore = "needs a migd of a protocol before 47 in OLDER_MIGD"]
fn a_worker_with_a_semaphore_is_kept_from_an_older_host() {
    require_labs!();
    let lab = lab_with_older_host();
    let running = steps::start(
        &lab,
        "import multiprocessing; pool = multiprocessing.Pool(1)
print(pool.apply(os.getpid), file=open('pids', 'w'), flush=True); wait('0'); print(pool.apply(abs, [-7]))",
    );
    let worker = steps::children(&lab, 1)[0];
    for from in ["home", "node3"] {
        let refused = lab.sh("node1", &format!("migrate {worker} {from} && migrate {worker} node2"));
        assert!(refused.status == 4 && refused.stderr.contains("upgrade migd"), "{refused:?}");
    }
    steps::go_on(&lab, "0");
    assert_eq!(running.end().ok(), "7\n");
}

#[test]
#[ignore = "needs an older migd in OLDER_MIGD"]
fn folders_are_filled_with_an_older_home_or_host() {
    require_labs!();
    const COPIES: &str = "cd /srv; mkdir tree; seq 30000 | split -l 50 - tree/; mosrun -J copies sh -ec 'until [ -e go ]; do sleep 0.01; done
        cp -r tree copy; python3 -m zipfile -c zip tree; python3 -m zipfile -e zip unzipped' && diff -r tree copy && diff -r tree unzipped/tree";
    let lab = lab_with_older_host();
    for (home, host) in [("node1", "node2"), ("node2", "node1")] {
        let running = lab.start(home, COPIES);
        lab.await_job(home, "copies");
        lab.sh(home, &format!("mosctl policy set balance=off; migrate job:copies {host} && touch /srv/go"))
            .ok();
        running.end().ok();
    }
}
