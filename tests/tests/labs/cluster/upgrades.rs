//! Tests that jobs outlive an upgrade, node after node. `UPGRADE_FROM=PATH` names the `migd` to begin with; without it,
//! the nodes begin with a copy of this one.

use systest::build::program;
use systest::lab::Lab;
use systest::worker;

const NODES: [&str; 3] = ["node1", "node2", "node3"];

/// Puts another `migd` in place. The daemon is killed, so that no job comes home first.
fn install(lab: &Lab, node: &str, change: &str) {
    lab.sh(node, &format!("{change} /run/mos/bin/migd")).ok();
    lab.verb("restart", &["--daemon", node]).ok();
    lab.sh(node, "mosctl policy set balance=off").ok();
}

#[test]
fn jobs_at_home_and_away_outlive_an_upgrade_and_move_again() {
    let lab = lab!(3);
    let before = std::env::var_os("UPGRADE_FROM").map_or_else(|| program("migd"), Into::into);
    for node in NODES {
        std::fs::copy(&before, lab.srv(node, "before")).expect("copied");
        install(&lab, node, "mount --bind /srv/before");
    }
    NODES.iter().for_each(|node| lab.await_up(node, 3));
    worker::install(&lab);
    let saved = "-A 1s -C /srv/checkpoints";
    let jobs =
        [("here", ""), ("saved_here", saved), ("away", ""), ("saved_away", saved)].map(|(name, options)| {
            let job =
                lab.start_job(name, &format!("mosrun -J {name} {options} {}", worker::command(4, 50, 0.02)));
            (name, job)
        });
    for name in ["away", "saved_away"] {
        lab.migrate(name, "node2");
    }
    lab.sh("node1", "mosctl checkpoint job:saved_here").ok();

    NODES.iter().for_each(|node| install(&lab, node, "umount --lazy"));
    NODES.iter().for_each(|node| lab.await_up(node, 3));
    for name in ["away", "saved_away"] {
        lab.await_place(name, "node2");
        lab.sh("node1", &format!("migrate job:{name} node3")).fails(3, "home` first");
    }
    lab.sh("node1", "mosctl checkpoint job:saved_away").ok();
    for (name, _) in &jobs {
        lab.migrate_along(name, ["home", "node3", "node2"]);
    }
    let wanted = worker::end(&lab, 4, 50);
    for (name, job) in jobs {
        assert_eq!(job.end().ok(), wanted, "{name}");
    }
}
