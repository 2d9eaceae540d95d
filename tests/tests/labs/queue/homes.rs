//! Jobs of the queue that get other homes.

use crate::recovery::homes::{begin_offer, continue_restore};
use systest::lab::{Lab, Running};

const NODES: [&str; 3] = ["node1", "node2", "node3"];

/// Three nodes with these settings that share `/data`, with the job `homes.sh` there. `None`: no job can get another home here.
fn lab(settings: &[&str]) -> Option<Lab> {
    systest::can_run_labs().then_some(())?;
    let lab = super::cluster(settings);
    if !lab.sh("node1", "findmnt -n -t overlay,btrfs").stdout.is_empty() {
        systest::skip("no job gets another home where a file system tells no watcher of changes");
        return None;
    }
    lab.put("homes.sh", include_str!("../../../programs/queue/homes.sh"));
    lab.sh("node1", "cp /srv/homes.sh /data").ok();
    Some(lab)
}

#[track_caller]
fn as_user(lab: &Lab, node: &str, script: &str) -> String {
    lab.sh_as(&lab.user(), node, &format!("cd /data; {script}")).ok().trim().into()
}

/// The values of one field of a job's entries.
#[track_caller]
fn field(lab: &Lab, id: &str, name: &str) -> String {
    as_user(lab, "node2", &format!("mosq list --json {id} | python3 -S /srv/field.py {name}"))
}

/// Stops a node's daemon as systemd does when the machine shuts down.
fn shut_down(lab: &Lab, node: &str) {
    let stopping = "printf '#!/bin/sh\\necho stopping' >systemctl; chmod +x systemctl";
    lab.sh(node, &format!("mount -t tmpfs own /usr/local/sbin; cd /usr/local/sbin; {stopping}")).ok();
    lab.sh(node, "pkill -TERM -o -x migd").ok();
    lab.until(node, "! mosctl status");
}

#[test]
fn a_file_system_without_events_ties_only_jobs_that_can_have_files_there() {
    let Some(lab) = lab(&[]) else { return };
    // Systemd mounts the first on every machine.
    let mounts =
        "mkdir /srv/huge /srv/ram && mount -t hugetlbfs none /srv/huge && mount -t ramfs none /srv/ram";
    lab.sh("node2", &format!("{mounts} && mkdir -m 777 /srv/ram/open && echo 1 >/srv/ram/of-root")).ok();
    let job = "touch /srv/ram/open/own begun; exec sleep 600";
    lab.sh("node1", "mosctl drain node1 && mosctl drain node3").ok();
    let id = as_user(&lab, "node2", &format!("mosq submit -o /dev/null sh -c '{job}'"));
    lab.until("node2", "ls /data/begun");
    lab.sh("node1", "mosctl undrain node1").ok();
    let refused = lab.sh("node1", "mosctl evacuate node2");
    let said = refused.stdout + &refused.stderr;
    assert!(said.contains("/srv/ram is not shared") && !said.contains("/srv/huge"), "{said}");
    lab.sh("node2", "rm /srv/ram/open/own && mosctl evacuate node2").ok();
    assert_eq!(field(&lab, &id, "state"), "running");
    lab.until("node2", "! pgrep -x sleep");
}

#[test]
fn thirty_jobs_outlive_a_reboot_of_each_node() {
    let Some(lab) = lab(&["cpus=8"]) else { return };
    let id = as_user(&lab, "node2", "mosq submit -a 1-30 -m 50M -o out-%a homes.sh");
    lab.until("node2", "[ $(ls /data | grep -c starts) = 24 ]");
    // The first node has the queue's server.
    for (node, other) in [("node1", "node2"), ("node2", "node3"), ("node3", "node1")] {
        if node == "node2" {
            shut_down(&lab, node);
        } else {
            assert!(
                lab.sh(other, &format!("mosctl evacuate {node}"))
                    .ok()
                    .contains("of the queue has its home on")
            );
            lab.until(node, "! ls -d /tmp/mosq-*");
        }
        lab.verb("restart", &[node]).ok();
        NODES.into_iter().for_each(|node| lab.await_up(node, 3));
        if node != "node2" {
            lab.sh(node, "mosctl undrain here").ok();
        }
        // The server knows that the node is open when it starts a job there.
        as_user(&lab, other, &format!("mosq submit --wait --on {node} -o /dev/null true"));
    }
    as_user(&lab, "node1", &format!("touch end; mosq wait {id}"));
    let each = "for n in $(seq 30); do seq $(wc -l <out-$n) | cmp - out-$n || exit; done; cat starts-* | wc -l; ls -A | wc -l";
    assert_eq!(as_user(&lab, "node1", each), "30\n62");
    assert!(field(&lab, &id, "restarts").split_whitespace().all(|restarts| restarts == "0"));
}

#[test]
fn a_job_keeps_its_limits_and_one_with_ties_is_named() {
    let Some(lab) = lab(&["cpus=4"]) else { return };
    lab.sh("node1", "mosctl drain node2 && mosctl drain node3").ok();
    let put = |words: &str| as_user(&lab, "node1", &format!("mosq submit {words}"));
    let (free, bound) = (put("-t 1h -o out homes.sh"), put("--on node1 -o /dev/null sleep 600"));
    let writer = put("-o /dev/null sh -c 'echo >/tmp/left; touch wrote; exec sleep 600'");
    lab.until("node1", "test -e /data/wrote -a -s /data/out");
    lab.sh("node1", "mosctl undrain node2").ok();
    as_user(&lab, "node1", "mosq submit --wait --on node2 -o /dev/null true");
    let ran = lab.sh("node1", "mosctl evacuate here");
    ran.fails(4, &format!("job {writer} of the queue: it has written /tmp/left"));
    ran.complains(&format!("job {bound} of the queue: no other node on which it may run"));
    assert_eq!([&free, &bound, &writer].map(|id| field(&lab, id, "node")), ["node2", "node1", "node1"]);
    as_user(&lab, "node1", &format!("rm /tmp/left; mosq cancel {bound}"));
    lab.sh("node1", "mosctl evacuate here").ok();

    // The time at the first home counts, and the job that was saved at its second one goes on there.
    lab.sh("node1", &format!("mosq update {free} -t 1s")).ok();
    lab.until("node1", &format!("mosq list --json {free} | grep timeout"));
    let lines = as_user(&lab, "node1", &format!("wc -l <out; mosq resume {free} -t 1h >/dev/null"));
    lab.until("node1", &format!("[ $(wc -l </data/out) -gt {lines} ]"));
    let end = format!(
        "{{ mosq cancel {free} {writer}; mosq wait {free}; }} >/dev/null 2>&1; cat signals-0; wc -l <starts-0"
    );
    assert_eq!(as_user(&lab, "node1", &end), "TERM\n1");
    lab.until("node1", &format!("mosq list --json {writer} | grep '\"signal\":15'"));
}

#[test]
fn a_saved_job_finds_its_scratch_although_its_node_has_lost_it() {
    let Some(lab) = lab(&[]) else { return };
    lab.put("scratch.py", crate::recovery::scratch::PROGRAM);
    let submit =
        "(echo '#!/usr/bin/python3'; cat /srv/scratch.py) >own.py; mosq submit --on node1 -o out own.py";
    let id = as_user(&lab, "node1", submit);
    for change in ["rm -r /tmp/mosq-*", "for own in /tmp/mosq-*/; do rm $own/large; touch $own/other; done"] {
        let lines = as_user(&lab, "node1", "cat out 2>/dev/null | wc -l");
        lab.until("node1", &format!("[ $(grep -c '^[0-9]' /data/out) -gt {lines} ]"));
        lab.sh("node1", &format!("mosq update {id} -t 1s")).ok();
        lab.until("node1", &format!("mosq list --json {id} | grep timeout"));
        as_user(&lab, "node1", &format!("{change}; mosq resume {id} -t 1h"));
    }
    as_user(&lab, "node1", &format!("touch end; mosq wait {id}"));
    lab.until("node1", "! ls /tmp | grep mosq-");
}

/// Starts the job on node 1 of a queue that node 3 serves, and evacuates node 1 until node 2 has got the job's offer.
fn begin_to_leave() -> Option<(Lab, String, Running)> {
    let lab = lab(&["queue.node=node3"])?;
    lab.sh("node3", "mosctl drain here && mosctl drain node2").ok();
    let id = as_user(&lab, "node1", "mosq submit -o out homes.sh");
    lab.until("node1", "test -s /data/out");
    lab.sh("node1", "mosctl undrain node2").ok();
    as_user(&lab, "node1", "mosq submit --wait --on node2 -o /dev/null true");
    let asking = begin_offer(&lab, "mosctl evacuate here", "bash");
    Some((lab, id, asking))
}

/// Ends the job, which must have run once, and last on this node.
fn end_on(lab: &Lab, id: &str, node: &str) {
    let lines = as_user(lab, "node3", "wc -l <out");
    lab.until("node3", &format!("[ $(wc -l </data/out) -gt {lines} ]"));
    let end =
        format!("touch end; mosq wait {id} >/dev/null && seq $(wc -l <out) | cmp - out && wc -l <starts-0");
    assert_eq!((as_user(lab, "node3", &end), field(lab, id, "node")), ("1".into(), node.into()));
}

#[test]
fn a_new_server_finds_the_job_that_has_left_meanwhile() {
    let Some((lab, id, asking)) = begin_to_leave() else { return };
    lab.verb("kill", &["node3"]).ok();
    continue_restore(&lab);
    lab.until("node1", "! pgrep -f 'mosq-.*scrip[t]'");
    lab.verb("restart", &["node3"]).ok();
    asking.end();
    end_on(&lab, &id, "node2");
}

#[test]
fn a_job_stays_if_its_next_home_restarts() {
    let Some((lab, id, asking)) = begin_to_leave() else { return };
    lab.verb("restart", &["node2"]).ok();
    asking.end().fails(4, &format!("job {id} of the queue: node node2"));
    end_on(&lab, &id, "node1");
}

#[test]
fn a_job_goes_on_at_its_next_home_if_the_old_one_restarts() {
    let Some((lab, id, _asking)) = begin_to_leave() else { return };
    lab.verb("restart", &["node1"]).ok();
    continue_restore(&lab);
    end_on(&lab, &id, "node2");
}
