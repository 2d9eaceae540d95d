//! The fault of a node is never that of its jobs.

use super::{SOON, cluster, play};
use systest::lab::Lab;

/// Checks that node 3 closes itself for this reason without failing a task, and that it opens again.
fn closes_and_opens(lab: &Lab, harm: &str, reason: &str, repair: &str) {
    lab.sh("node1", "cd /data; mosq submit --wait -N 3 true").ok();
    lab.sh("node3", harm).ok();
    lab.sh_as(
        &lab.user(),
        "node1",
        "cd /data; mosq submit --wait -a 1-20 -o out.%a sh -c 'sleep 0.2; hostname'",
    )
    .ok();
    assert_eq!(lab.sh("node1", "cat /data/out.* | grep -c 'node[12]'").ok(), "20\n");
    lab.until("node1", &format!("mosq nodes | grep 'node3.*{reason}'"));
    lab.sh("node3", repair).ok();
    lab.sh("node1", "cd /data; mosq submit --wait --on node3 true").ok();
}

#[test]
fn a_node_with_a_full_disk_closes_itself() {
    require_labs!();
    let fill = "mount -t tmpfs -o size=2m,mode=1777 none /tmp && ! cat /dev/zero >/tmp/full";
    closes_and_opens(&cluster(&[]), fill, "/tmp is full", "rm /tmp/full");
}

#[test]
fn a_node_without_its_shared_folder_closes_itself() {
    require_labs!();
    closes_and_opens(&cluster(&[]), "mount -t tmpfs none /data", "/data", "umount /data");
}

#[test]
fn a_job_that_has_ended_without_a_server_does_not_run_again_after_a_reboot() {
    require_labs!();
    let lab = cluster(&[SOON]);
    let id = play(&lab, &lab.user(), "start_counter /data --on node2");
    lab.verb("kill", &["node1"]).ok();
    lab.sh("node2", "touch /data/end").ok();
    lab.until("node2", "grep -q serial /run/mos/state/launcher/ends.json");
    lab.verb("kill", &["node2"]).ok();
    for node in ["node1", "node2"] {
        lab.verb("restart", &[node]).ok();
    }
    assert_eq!(lab.sh("node1", &format!("mosq wait {id} >&2 && wc -l </data/starts")).ok(), "1\n");
}

#[test]
fn a_second_run_keeps_the_output_of_the_first() {
    require_labs!();
    let lab = cluster(&[SOON]);
    let script = "[ -e begun ] && exec echo second; echo first; touch begun; sleep 986";
    let id = lab.sh("node1", &format!("cd /data; mosq submit --on node2 -o result sh -c '{script}'")).ok();
    lab.until("node1", "test -e /data/begun");
    lab.verb("restart", &["node2"]).ok();
    lab.sh("node1", &format!("mosq wait {id}")).ok();
    assert_eq!(lab.sh("node1", "cat /data/result.1 /data/result").ok(), "first\nsecond\n");
}

#[test]
fn without_a_server_a_job_grows_into_free_memory_and_no_further() {
    require_labs!();
    let lab = Lab::up_with(
        2,
        &["--cpus-per-node", "0", "--mem-per-node", "1G", "--shared", "/data", "--set", "cpus=2"],
    );
    lab.put(
        "grow.py",
        "import os, time\nopen('begun', 'w')\nwhile not os.path.exists('go'): time.sleep(0.05)\nkept = []\n\
         for count in range(1, 3000):\n    kept.append(b'x' * (1 << 20))\n    if count % 100 == 0: open(f'has.{count}', 'w')\n",
    );
    let id =
        lab.sh("node1", "cd /data; cp /srv/grow.py .; mosq submit --on node2 -m 50M python3 -S grow.py").ok();
    lab.until("node2", "test -e /data/begun");
    lab.verb("kill", &["node1"]).ok();
    lab.sh("node2", "touch /data/go").ok();
    lab.until("node2", "test -e /data/has.600 && ! pgrep -f '^python3 -S grow'");
    lab.sh("node2", "test ! -e /data/has.1100").ok();
    lab.verb("restart", &["node1"]).ok();
    lab.until("node1", &format!("mosq list --json {} | grep out.of.memory", id.trim()));
}

#[test]
fn jobs_share_no_keyring() {
    require_labs!();
    let lab = cluster(&[]);
    // KEYCTL_GET_KEYRING_ID for KEY_SPEC_SESSION_KEYRING.
    let ask = "cd /data; mosq run --on node1 python3 -Sc 'import ctypes; print(ctypes.CDLL(None).syscall(250, 0, ctypes.c_long(-3), 0))'";
    let keyrings = [(); 2].map(|()| lab.sh_as(&lab.user(), "node1", ask).ok());
    assert_ne!(keyrings[0], keyrings[1]);
}

#[test]
fn a_resumed_job_keeps_its_new_time_limit_when_it_loses_its_node() {
    require_labs!();
    let lab = cluster(&[SOON]);
    let id = play(&lab, "root", "start_counter /data --on node2 -t 2s");
    lab.sh("node1", &format!("mosq wait {id}; mosq resume {id} -t 1h")).ok();
    lab.until("node2", "pgrep -f '^sh -c echo'");
    lab.verb("restart", &["node2"]).ok();
    lab.until("node1", "[ $(wc -l </data/starts) = 2 ] && [ $(wc -l </data/log) -gt 80 ]");
    play(&lab, "root", &format!("end_counter /data {id} 2"));
}

#[test]
fn a_drain_tells_which_jobs_a_reboot_would_end() {
    require_labs!();
    let lab = cluster(&[]);
    let ids = ["", "--no-requeue"]
        .map(|option| lab.sh("node1", &format!("cd /data; mosq submit --on node2 {option} sleep 986")).ok());
    lab.until("node2", "[ $(pgrep -cxf 'sleep 986') = 2 ]");
    let said = lab.sh("node1", "mosctl drain node2 2>&1").ok();
    assert!(said.contains(&format!("start again after a reboot: {}", ids[0])), "{said}");
    assert!(said.contains(&format!("a reboot would end them: {}", ids[1])), "{said}");
}

#[test]
fn a_command_says_that_it_waits_for_the_queues_node() {
    require_labs!();
    let lab = cluster(&[]);
    lab.sh("node2", "mosq nodes").ok();
    lab.verb("kill", &["node1"]).ok();
    let waiting = lab.start("node2", "mosq list 2>/srv/said");
    lab.until("node2", "grep 'waiting for the queue' /srv/said");
    lab.verb("restart", &["node1"]).ok();
    waiting.end().ok();
}
