//! The queue with a database that is lost or old.

use super::{SOON, cluster, play};
use systest::lab::Lab;

const FOLDER: &str = "/run/mos/state/queue";

/// Runs a script on the queue's node while its daemon is away.
fn without_server(lab: &Lab, script: &str) {
    let daemon = "$(ss -Hlntp 'sport = 7700' | grep -o 'pid=[0-9]*' | cut -d= -f2 | sed 1q)";
    lab.sh(
        "node1",
        &format!("pid={daemon}; kill -9 $pid; while [ -e /proc/$pid/fd/0 ]; do sleep 0.05; done; {script}"),
    )
    .ok();
    lab.verb("restart", &["--daemon", "node1"]).ok();
}

fn submit(lab: &Lab, words: &str) -> u64 {
    lab.sh_as(&lab.user(), "node1", &format!("cd /data; mosq submit {words}"))
        .ok()
        .trim()
        .parse()
        .expect("a number")
}

#[test]
fn jobs_and_services_outlive_the_loss_of_the_database() {
    require_labs!();
    let lab = cluster(&[SOON]);
    let id = play(&lab, &lab.user(), "start_counter /data --on node2");
    let service = "cd /data; mosctl service start worker --on node3 --check none -- sh -c 'echo >>copies; exec sleep 986'";
    lab.sh_as(&lab.user(), "node1", service).ok();
    let last = submit(&lab, "--hold true");
    without_server(&lab, &format!("rm -r {FOLDER}"));
    assert!(submit(&lab, "true") > last);
    lab.until("node1", "mosctl service list | grep 'worker.*healthy'");
    play(&lab, &lab.user(), &format!("end_counter /data {id} 1"));
    lab.sh_as(&lab.user(), "node1", "mosctl service stop worker").ok();
    assert_eq!(lab.sh("node3", "wc -l </data/copies; ! pgrep -xf 'sleep 986'").ok(), "1\n");
}

#[test]
fn an_old_database_runs_no_job_again_unless_its_owner_says_so() {
    require_labs!();
    let lab = cluster(&[SOON]);
    let gate = submit(&lab, "--hold true");
    let paid = submit(&lab, &format!("--after ok:{gate} --on node2 sh -c 'echo >>ledger'"));
    without_server(&lab, &format!("cp -a {FOLDER} /srv/old"));
    lab.sh("node1", &format!("mosq release {gate} && mosq wait {paid}")).ok();
    let running = play(&lab, &lab.user(), "start_counter /data --on node3");
    without_server(&lab, &format!("rm -r {FOLDER}; cp -a /srv/old {FOLDER}"));
    lab.sh("node1", &format!("mosq release {gate} && mosq wait {gate}")).ok();
    lab.until("node1", &format!("mosq why {paid} | grep 'may have run'"));
    play(&lab, &lab.user(), &format!("end_counter /data {running} 1"));
    assert_eq!(lab.sh("node1", "wc -l </data/ledger").ok(), "1\n");
    assert_eq!(
        lab.sh("node1", &format!("mosq release {paid} >&2 && mosq wait {paid} >&2 && wc -l </data/ledger"))
            .ok(),
        "2\n"
    );
}

#[test]
fn a_file_that_is_no_whole_backup_changes_nothing() {
    require_labs!();
    let lab = cluster(&[]);
    let held = submit(&lab, "--hold true");
    lab.sh("node2", "cd /data; mosq backup whole && head -c -9 whole >cut && echo text >text && : >empty")
        .ok();
    for name in ["cut", "text", "empty"] {
        lab.sh("node2", &format!("mosq restore /data/{name}")).complains("backup");
    }
    lab.sh("node2", "mosq restore /data/whole").ok();
    assert_eq!(
        lab.until("node1", "mosq list --all --json | python3 -S /srv/field.py job"),
        format!("{held}\n")
    );
}

#[test]
fn a_locked_database_is_called_locked() {
    require_labs!();
    let lab = cluster(&[]);
    submit(&lab, "--hold true");
    let hold = "import sqlite3, sys, time; link = sqlite3.connect(sys.argv[1]); link.execute('BEGIN IMMEDIATE'); open('/srv/locked', 'w'); time.sleep(600)";
    let holder = lab.start("node1", &format!("exec python3 -c \"{hold}\" {FOLDER}/queue.db"));
    lab.await_file("locked");
    let refusal = lab.sh("node1", "cd /data; mosq submit true");
    assert!(refusal.stderr.contains("locked") && !refusal.stderr.contains("disk"), "{refusal:?}");
    lab.sh("node1", "pkill -f '^python3 -c import sqlite3'").ok();
    holder.end();
    lab.until("node1", "cd /data; mosq submit --wait true");
}

#[test]
fn a_restore_leaves_a_stopped_service_stopped_and_an_old_database_mixes_no_jobs_up() {
    require_labs!();
    let lab = cluster(&[]);
    let start = |name: &str, options: &str| {
        format!("cd /data; mosctl service start s{name} --on node1 {options} --check none -- sleep {name}")
    };
    lab.sh_as(&lab.user(), "node1", &start("1111", "-n 2")).ok();
    lab.sh_as("daemon", "node1", &start("5555", "")).ok();
    without_server(&lab, &format!("cp -a {FOLDER} /srv/old"));
    lab.sh("node1", "mosq backup /data/backup && mosctl service stop s5555 && mosq restore /data/backup")
        .ok();
    assert!(!lab.until("node1", "mosq nodes >&2 && mosctl service list").contains("s5555"));
    lab.sh("node1", "mosctl service restart s1111").ok();
    without_server(&lab, &format!("rm -r {FOLDER}; cp -a /srv/old {FOLDER}"));
    lab.until("node1", "[ $(pgrep -cxf 'sleep 1111') = 2 ] && pgrep -u daemon -xf 'sleep 5555'");
    lab.sh("node1", "mosctl service stop s5555 && [ $(pgrep -cxf 'sleep 1111') = 2 ]").ok();
}

#[test]
fn a_damaged_file_is_named_with_what_to_do() {
    require_labs!();
    let lab = cluster(&[]);
    let id = play(&lab, &lab.user(), "start_counter /data --on node2");
    without_server(&lab, &format!("rm {FOLDER}/queue.db*; seq 9999 >{FOLDER}/queue.db"));
    lab.sh("node2", "mosq list").complains("queue.db is damaged. Move");
    lab.sh("node1", &format!("mv {FOLDER}/queue.db* /srv")).ok();
    play(&lab, &lab.user(), &format!("end_counter /data {id} 1"));
}
