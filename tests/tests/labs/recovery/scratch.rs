//! The scratch of a detached job in its checkpoints.

use super::homes::{as_user, await_counting, lab};
use systest::lab::Lab;

pub const PROGRAM: &str = include_str!("../../../programs/recovery/homes/scratch.py");

/// A lab in which the job `own` works on node 1.
fn start(nodes: u32, options: &str) -> Option<Lab> {
    let lab = lab(nodes)?;
    lab.put("scratch.py", PROGRAM);
    let start =
        format!("mosrun --detach -J own -o log -C /data/c {options} python3 -c \"$(cat /srv/scratch.py)\"");
    as_user(&lab, "node1", &start).ok();
    await_counting(&lab, "node1");
    Some(lab)
}

/// Takes a checkpoint, and lets the job change its scratch afterwards.
fn checkpoint(lab: &Lab, node: &str) {
    as_user(lab, node, "mosctl checkpoint job:own").ok();
    await_counting(lab, node);
}

fn restore(lab: &Lab, node: &str, options: &str) {
    let gone_on = format!(
        "mosrun --detach -o /dev/null -e said {options} >/dev/null; until grep 'come again' said; do
        mosctl jobs | grep -q running || {{ cat said log; exit 1; }}; done; rm said"
    );
    as_user(lab, node, &gone_on).ok();
    await_counting(lab, node);
}

/// Ends the job, which must have found nothing wrong, and takes its scratch along.
fn end(lab: &Lab, node: &str) {
    await_counting(lab, node);
    as_user(
        lab,
        node,
        &format!(
            "touch end; mosctl wait job:own --home {node} && grep '^[0-9]' log | awk '$1 != NR {{ exit 1 }}'"
        ),
    )
    .ok();
    lab.until(node, "! ls /tmp | grep mosrun-");
}

const KILL: &str = "mosctl kill job:own; mosctl wait job:own; true";

#[test]
fn it_is_set_back_at_its_home_and_made_anew_on_another_node() {
    let Some(lab) = start(2, "-A 1h") else { return };
    checkpoint(&lab, "node1");
    let look = "cd /tmp/mosrun-*; stat -c %i . large";
    let inodes = lab.sh("node1", look).ok();
    // A trial changes nothing, with or without a scratch on its node.
    for node in ["node1", "node2"] {
        as_user(&lab, node, "migckpt restore --dry-run --truncate-outputs c/*").ok();
    }
    lab.sh("node2", "! ls /tmp | grep mosrun-").ok();
    await_counting(&lab, "node1");
    as_user(&lab, "node1", KILL).ok();
    as_user(&lab, "node1", "mosctl checkpoints verify c").ok();
    restore(&lab, "node1", "-R c/* -A 1h -C /data/later");
    assert_eq!(lab.sh("node1", look).ok(), inodes);

    // The restored job has another number, and its checkpoints have the same scratch.
    checkpoint(&lab, "node1");
    as_user(&lab, "node1", KILL).ok();
    let name = lab.sh("node1", "ls -d /tmp/mosrun-*").ok();
    lab.sh("node2", &format!("mkdir {name}")).ok();
    as_user(&lab, "node2", "mosrun -R later/*").fails(4, "belongs to another user");
    lab.sh("node2", &format!("rmdir {name}")).ok();
    restore(&lab, "node2", "-R later/*");
    end(&lab, "node2");
    as_user(&lab, "node1", "echo >>$(ls c/*/*.scratch); mosctl checkpoints verify c").fails(1, "damaged");
    assert_eq!(as_user(&lab, "node1", "mosctl checkpoints rm c >/dev/null; ls -A c").ok(), "");
}

#[test]
fn a_checkpoint_from_before_a_change_of_home_has_it() {
    let Some(lab) = start(3, "-A 1h") else { return };
    checkpoint(&lab, "node1");
    as_user(&lab, "node1", "mosctl rehome job:own node2").ok();
    checkpoint(&lab, "node2");
    as_user(&lab, "node2", KILL).ok();
    restore(&lab, "node3", "-R c/*/000001.json");
    end(&lab, "node3");
}

#[test]
fn a_guest_finds_it_after_the_loss_of_its_host_and_of_its_home() {
    let Some(lab) = start(3, "-A 1h --patience 3s") else { return };
    lab.migrate("own", "node2");
    checkpoint(&lab, "node1");
    lab.verb("kill", &["node2"]).ok();
    lab.until("node1", "mosctl history | grep restarted");
    await_counting(&lab, "node1");
    lab.verb("restart", &["node2"]).ok();
    lab.await_up("node1", 3);
    lab.migrate("own", "node2");
    checkpoint(&lab, "node1");
    lab.verb("kill", &["node1"]).ok();
    lab.verb("kill", &["node2"]).ok();
    restore(&lab, "node3", "-R c/*");
    end(&lab, "node3");
}

#[test]
fn each_successor_gives_it_to_the_job() {
    let Some(lab) = start(3, "-A 500ms --restart anywhere --patience 4s") else { return };
    let mut left = vec!["node1", "node2", "node3"];
    while let [home, other, ..] = left[..] {
        // A checkpoint takes half a second at least, and a home tells its takeover records every two seconds.
        lab.until(other, &format!("ls /data/c/own-{home}-*/00001?.json"));
        lab.verb("kill", &[home]).ok();
        left.remove(0);
        let runs = |node: &&str| lab.sh(node, "mosctl jobs | grep -q running").status == 0;
        let successor = systest::lab::wait_for("a successor", || left.iter().position(runs));
        left.swap(0, successor);
    }
    end(&lab, left[0]);
}
