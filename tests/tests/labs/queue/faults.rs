//! The queue under the loss of daemons, nodes, links, disks and its database.

use super::postgres::{NO_POSTGRES, Postgres};
use super::{SOON, cluster, play};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::time::Duration;
use systest::lab::{Lab, wait_until};
use systest::setting;

#[test]
fn jobs_do_not_notice_the_loss_of_daemons_or_of_the_queues_node() {
    require_labs!();
    let lab = cluster(&[]);
    let id = play(&lab, &lab.user(), "start_counter /data --on node2");
    lab.verb("restart", &["--daemon", "node2"]).ok();
    lab.verb("restart", &["node1"]).ok();
    play(&lab, &lab.user(), &format!("end_counter /data {id} 1"));
}

/// The daemon of the command, that of the ranks, and that of the queue's server are killed in turn while data flows both ways.
#[test]
fn steps_lose_no_byte_when_the_daemons_between_command_and_ranks_restart() {
    require_labs!();
    let lab = cluster(&[]);
    let numbers =
        "n=0; until [ -e end ]; do seq $((n + 1)) $((n + 1000)); n=$((n + 1000)); sleep 0.05; done; echo $n";
    let step = |name| {
        format!(
            "({numbers} >{name}.count) | mosq run -n 1 --on node3 sh -c 'echo >>{name}.starts; cat; exit 7' >{name}"
        )
    };
    std::fs::write(lab.srv("node2", "batch.sh"), format!("#!/bin/bash\n{}", step("batch"))).expect("written");
    let job = lab.sh("node2", "cd /data; mosq submit -N 2 --on node2,node3 -o said /srv/batch.sh").ok();
    let foreground = lab.start("node2", &format!("cd /data; {}", step("foreground")));
    let await_progress = || {
        for name in ["batch", "foreground"] {
            let size = format!("$(stat -c %s /data/{name})");
            let before = lab.until("node1", &format!("[ {size} -gt 0 ] && echo {size}"));
            lab.until("node1", &format!("[ {size} -gt $(({} + 20000)) ]", before.trim()));
        }
    };
    for node in ["node2", "node3", "node1", "node3"] {
        await_progress();
        lab.verb("restart", &["--daemon", node]).ok();
    }
    await_progress();
    lab.sh("node1", "touch /data/end").ok();
    assert_eq!(foreground.end().status, 7);
    assert_eq!(lab.sh("node1", &format!("mosq wait {job}")).status, 7);
    let check = "cd /data; for name in batch foreground; do seq $(cat $name.count) | cmp - $name && wc -l <$name.starts; done";
    assert_eq!(lab.sh("node1", check).ok(), "1\n1\n");
}

#[test]
fn a_job_in_the_foreground_keeps_its_allocation_and_its_record_when_the_server_restarts() {
    require_labs!();
    let lab = cluster(&[SOON]);
    lab.sh("node1", "cd /data; ln -s $(command -v mosq) salloc; ln -s salloc sacct").ok();
    let steps = "mosq run touch up; until [ -e back ]; do sleep 0.1; done; mosq run true; exit 3";
    let command = lab.start("node2", &format!("cd /data; ./salloc sh -c '{steps}'"));
    lab.until("node1", "[ -e /data/up ]");
    lab.verb("restart", &["--daemon", "node1"]).ok();
    // The server ends an allocation without a command after `node_timeout`.
    std::thread::sleep(Duration::from_secs(12));
    lab.sh("node1", "touch /data/back").ok();
    assert_eq!(command.end().status, 3);
    let record = lab.sh("node1", "/data/sacct -n -P -j 1 -o JobID,State,ExitCode").ok();
    let steps = record.lines().filter(|line| line.starts_with("1.") && line.ends_with("|COMPLETED|0:0"));
    assert!(record.starts_with("1|FAILED|3:0\n") && steps.count() == 2, "{record}");
}

#[test]
fn the_ranks_of_a_killed_command_end_while_its_job_goes_on() {
    require_labs!();
    let lab = cluster(&[]);
    let script = "mosq run -n 1 --on node3 sleep 987 & echo $! >command; sleep 1d";
    lab.sh("node1", &format!("cd /data; mosq submit -N 2 --on node2,node3 sh -c '{script}'")).ok();
    lab.until("node3", "pgrep -xf 'sleep 987'");
    lab.until("node2", "kill -9 $(cat /data/command)");
    lab.until("node3", "! pgrep -xf 'sleep 987'");
    lab.sh("node2", "pgrep -xf 'sleep 1d'").ok();
}

#[test]
fn a_job_starts_again_when_its_node_is_lost_and_never_runs_twice() {
    require_labs!();
    let lab = cluster(&[SOON]);
    let id = play(&lab, &lab.user(), "start_counter /data --not-on node1");
    let node = lab.sh("node1", &format!("mosq list --json {id} | python3 -S /srv/field.py node")).ok();
    lab.verb("partition", &[node.trim()]).ok();
    wait_until("a second start", || lab.sh("node1", "wc -l </data/starts").ok() == "2\n");
    lab.verb("heal", &[]).ok();
    wait_until("the end of the first", || lab.sh(node.trim(), "pgrep -f '^sh -c echo'").status == 1);
    play(&lab, &lab.user(), &format!("end_counter /data {id} 2"));
}

#[test]
fn a_guest_starts_again_when_its_host_is_lost() {
    require_labs!();
    let lab = cluster(&[SOON, "patience=3s"]);
    let id = play(&lab, &lab.user(), "start_counter /srv --on node2");
    lab.verb("restart", &["node2"]).ok();
    play(&lab, &lab.user(), &format!("end_counter /srv {id} 2"));
}

#[test]
fn a_full_disk_refuses_and_loses_nothing() {
    require_labs!();
    let lab = cluster(&[]);
    lab.sh("node1", "mkdir /run/mos/state/queue && mount -t tmpfs -o size=4m none /run/mos/state/queue").ok();
    play(&lab, "root", "a_full_disk_refuses_and_loses_nothing");
}

/// Kills daemons, nodes and the database at random while jobs with dependencies are submitted and run. `QUEUE_JOBS` and
/// `QUEUE_SEED` choose the run.
fn survive_kills(lab: &Lab, postgres: Option<&Postgres>) {
    let (jobs, seed) = (setting("QUEUE_JOBS", 150), setting("QUEUE_SEED", 1));
    let mut dice = SmallRng::seed_from_u64(seed);
    let mut pick = |below: u64| dice.random_range(0..below);
    lab.put("crowd.sh", include_str!("../../../programs/queue/crowd.sh"));
    lab.sh("node1", "cp /srv/crowd.sh /data; touch /data/killed").ok();
    let submit = || lab.start("node2", &format!("bash /data/crowd.sh submit {jobs} {seed}"));
    let (mut submitter, mut kills) = (submit(), 0);
    let is_done = "test -e /data/submitted && jobs=$(mosq list --json | python3 -S /srv/field.py job) && test -z \"$jobs\"";
    while lab.sh("node3", is_done).status != 0 {
        assert!(kills < 60 + jobs / 4, "the jobs do not end: {:?}", lab.sh("node3", "mosq list | head"));
        std::thread::sleep(Duration::from_millis(300 + pick(2000)));
        let node = format!("node{}", 1 + pick(3));
        kills += 1;
        match (pick(3), postgres) {
            (0, Some(postgres)) => postgres.restart(),
            (1, _) => {
                lab.sh(&node, "bash /data/crowd.sh life >>/data/killed").ok();
                lab.verb("restart", &[&node]).ok();
                if node == "node2" {
                    std::mem::replace(&mut submitter, submit()).end();
                }
            }
            _ => drop(lab.verb("restart", &["--daemon", &node]).ok()),
        }
    }
    eprintln!("{jobs} jobs, {kills} kills");
    assert_eq!(
        lab.sh("node3", &format!("bash /data/crowd.sh judge {jobs}")).ok(),
        format!("{jobs} completed, {jobs} names\n")
    );
}

#[test]
fn no_job_is_lost_or_completed_twice_under_kills() {
    require_labs!();
    survive_kills(&cluster(&[]), None);
}

#[test]
fn no_job_is_lost_or_completed_twice_under_kills_with_postgresql() {
    require_labs!();
    let Some(postgres) = Postgres::start() else { return skips::skip_this(NO_POSTGRES) };
    survive_kills(&cluster(&[&postgres.setting()]), Some(&postgres));
}
