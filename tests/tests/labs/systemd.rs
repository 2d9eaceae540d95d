//! The package on stock machines with systemd, used by ordinary users who log in by ssh.

use std::collections::BTreeSet;
use systest::bed::{Bed, NODES};
use systest::build::source;

/// A job of alice that counts into a file in `/data`.
struct Counter {
    job: String,
    start: String,
}

impl Counter {
    fn submit(bed: &Bed, node: &str) -> Counter {
        Counter::submit_by(bed, node, "mosq submit -o count-%j python3 /mnt/count.py")
    }

    fn submit_by(bed: &Bed, node: &str, submit: &str) -> Counter {
        bed.put("count.py", &source().join("tests/programs/systemd/count.py"));
        let job = bed.sh_as("alice", node, submit).ok().trim().to_string();
        let start = bed.until(node, &format!("grep -m 1 -o '^[0-9a-f]* ' /data/count-{job}")).trim().into();
        Counter { job, start }
    }

    fn await_progress(&self, bed: &Bed, node: &str) {
        let count = format!("wc -l </data/count-{}", self.job);
        bed.until(node, &format!("[ $({count}) -gt {} ]", bed.sh(node, &count).ok().trim()));
    }

    /// Lets the job end, and checks that it has printed each number once, without a new start.
    fn finish(self, bed: &Bed, node: &str) {
        let end = format!("touch enough && mosq wait {0} >/dev/null && cat count-{0}", self.job);
        let counted = bed.sh_as("alice", node, &end).ok();
        let expected = (1..=counted.lines().count()).map(|number| format!("{} {number}\n", self.start));
        assert_eq!(counted, String::from_iter(expected));
    }
}

/// Starts bob's service of two copies, with a route at port 8080.
fn start_service(bed: &Bed) {
    bed.put("app.py", &source().join("tests/programs/services/app.py"));
    bed.sh_as(
        "bob",
        "node2",
        "mosctl service start web -n 2 -- python3 /mnt/app.py && mosctl route add 8080 web",
    )
    .ok();
    NODES.into_iter().for_each(|node| drop(bed.until(node, "curl -sf localhost:8080")));
}

fn assert_has(text: &str, words: &str) {
    assert!(text.contains(words), "{words:?} is not in: {text}");
}

#[test]
fn jobs_and_a_service_go_on_through_a_reboot_of_each_node() {
    let bed = bed!();
    // This mount reports no changes, which must not tie the jobs to their node.
    bed.sh("node1", "findmnt /dev/hugepages || ! grep hugetlbfs /proc/filesystems").ok();
    let counters = NODES.map(|node| Counter::submit(&bed, node));
    start_service(&bed);
    for (node, other) in [("node1", "node2"), ("node2", "node1")] {
        let client = format!(
            "until [ -e /data/{node}-is-back ]; do curl -sSf -m 60 localhost:8080 >>/data/answers 2>>/data/failures; sleep 0.02; done"
        );
        bed.sh(other, &format!("systemd-run --unit=client bash -c '{client}'")).ok();
        bed.until(other, "[ $(cut -d ' ' -f 2 /data/answers | sort -u | wc -l) = 2 ]");
        bed.reboot(node);
        // A copy moves back to the node that has none.
        bed.until(
            other,
            &format!("mosctl service list | grep 'healthy *{node}' && touch /data/{node}-is-back"),
        );
        bed.until(other, "! systemctl is-active client");
        bed.until(node, "curl -sf localhost:8080");
        counters.iter().for_each(|counter| counter.await_progress(&bed, other));
    }
    assert_eq!(bed.sh("node1", "cat /data/failures").ok(), "");
    let starts = bed.sh("node1", "cut -d ' ' -f 3 /data/answers").ok();
    assert_eq!(BTreeSet::from_iter(starts.lines()).len(), 2, "a copy has started anew");
    counters.into_iter().for_each(|counter| counter.finish(&bed, "node1"));
}

#[test]
fn a_job_of_two_nodes_starts_again_after_a_reboot_of_one() {
    let bed = bed!();
    let rank = "echo >>ranks; until [ -e enough ]; do sleep 0.1; done";
    let job = bed.sh_as("alice", "node1", &format!("mosq submit -N 2 mosq run sh -c '{rank}'")).ok();
    bed.until("node1", "[ $(wc -l </data/ranks) = 2 ]");
    bed.reboot("node2");
    bed.until("node1", "[ $(wc -l </data/ranks) = 4 ]");
    bed.sh_as("alice", "node1", &format!("touch enough && mosq wait {job}")).ok();
    assert_has(&bed.sh("node1", "journalctl -u migd -p warning").ok(), "a job is requeued");
}

#[test]
fn a_job_of_two_nodes_goes_on_through_an_upgrade_of_both() {
    let bed = bed!();
    let submit = "mosq submit -N 2 -o count-%j mosq run -n 1 --on node2 python3 /mnt/count.py";
    let counter = Counter::submit_by(&bed, "node1", submit);
    for node in NODES {
        bed.sh(node, "dpkg -i /mnt/migd.deb").ok();
        counter.await_progress(&bed, node);
    }
    counter.finish(&bed, "node1");
}

#[test]
fn jobs_lie_in_a_scope_and_keep_their_limits_when_systemd_reloads() {
    let bed = bed!();
    bed.sh_as("alice", "node1", "mosq submit --on node1 -c 1 -m 100M sleep infinity").ok();
    let pid = bed.until("node1", "pgrep -u alice -x sleep");
    let script =
        "systemctl set-property migd.slice MemoryMax=1G && systemctl restart migd && systemctl daemon-reload";
    bed.sh("node1", script).ok();
    assert_eq!(bed.sh("node1", &format!("systemctl whoami {pid}")).ok(), "migd-jobs.scope\n");
    let doctor = bed.sh("node1", "mosctl doctor | grep 'limits of jobs'").ok();
    if bed.sh("node1", "grep -w memory /sys/fs/cgroup/cgroup.controllers").status != 0 {
        return assert_has(&doctor, "no controller for");
    }
    assert_has(&doctor, "ok");
    let limits = format!(
        "cd /sys/fs/cgroup$(cut -d : -f 3 /proc/{}/cgroup) && cat cpu.max memory.high /sys/fs/cgroup/migd.slice/memory.max",
        pid.trim()
    );
    assert_eq!(bed.sh("node1", &limits).ok(), format!("100000 100000\n{}\n{}\n", 1124 << 20, 1 << 30));
}

#[test]
fn a_job_that_cannot_leave_ends_before_the_shared_folder_is_unmounted_and_starts_again() {
    let bed = bed!();
    bed.sh_as("alice", "node1", "mosq submit --on node2 sh -c 'echo >>starts; exec sleep infinity'").ok();
    bed.until("node1", "[ -s /data/starts ]");
    bed.reboot("node2");
    bed.until("node1", "[ $(wc -l </data/starts) = 2 ]");
    let journal = bed.sh("node2", "journalctl --boot=-1 -o cat _PID=1").ok();
    let place = |words| journal.find(words).unwrap_or_else(|| panic!("{words:?} is not in: {journal}"));
    let order = [
        "Stopped migd.service",
        "Stopping migd-jobs.scope",
        "Stopped migd-jobs.scope",
        "Stopped target remote-fs",
    ];
    assert!(order.map(place).is_sorted() && !journal.contains("Failed unmounting data"), "{journal}");
}

#[test]
fn a_logout_leaves_a_job_its_shared_memory_and_semaphores() {
    let bed = bed!();
    let job = "ipcmk --shmem 4096 && ipcmk --semaphore 1 && touch /dev/shm/alice && exec sleep infinity";
    bed.sh_as(
        "alice",
        "node1",
        &format!("mosq submit --on node1 sh -c '{job}' && until [ -e /dev/shm/alice ]; do sleep 0.1; done"),
    )
    .ok();
    // logind removes such things before it forgets the user.
    bed.until("node1", "! loginctl list-users | grep alice");
    assert_eq!(bed.sh("node1", "ipcs | grep -c alice; ls /dev/shm").ok(), "2\nalice\n");
}

#[test]
fn the_journal_has_priorities_and_the_course_of_each_job() {
    let bed = bed!();
    let job = bed.sh_as("alice", "node1", "mosq submit --on node1 sh -c 'exit 3'").ok();
    let ended = format!("a job has ended task={} state=Failed status=3", job.trim());
    let journal = bed.until("node1", &format!("journalctl -u migd -p info..info | grep -B 100 '{ended}'"));
    assert_has(&journal, &format!(r#"a job starts task={} user="alice" node="node1""#, job.trim()));

    bed.sh("node2", "systemctl stop migd").ok();
    bed.until("node1", r#"journalctl -u migd -p warning | grep 'down node="node2"'"#);
    bed.until("node2", "journalctl -u migd | grep 'Stopped migd'");
    assert_eq!(bed.sh("node2", "journalctl --quiet -t migd -p warning").ok(), "");
}

#[test]
fn a_removal_evacuates_and_a_purge_leaves_nothing() {
    let bed = bed!();
    bed.sh("node1", "mosctl drain node1").ok();
    let counter = Counter::submit(&bed, "node2");
    bed.sh_as("alice", "node2", "cd && mosq submit --on node2 sh -c 'touch tied; exec sleep infinity'").ok();
    bed.until("node2", "[ -e /home/alice/tied ] && mosctl undrain node1");
    start_service(&bed);

    bed.sh("node2", "dpkg --remove migd").ok();
    bed.until("node2", "! ss -Hltn | grep :8080");
    bed.sh("node1", "curl -sf localhost:8080").ok();
    bed.sh("node2", "pgrep -u alice sleep").ok();

    bed.sh("node2", "dpkg --purge migd").ok();
    let left = "pgrep -a 'migd|migckpt|^mos|sleep|python'; pgrep -a -u nobody; find /sys/fs/cgroup /run /tmp -name 'migd*' -o -name 'mosq*'";
    assert_eq!(bed.sh("node2", left).ok(), "");
    counter.finish(&bed, "node1");
}

#[test]
fn a_node_that_leaves_the_cluster_gives_away_its_jobs_and_stops_its_proxy() {
    let bed = bed!();
    bed.sh("node1", "mosctl drain node1").ok();
    let counter = Counter::submit(&bed, "node2");
    bed.sh("node1", "mosctl undrain node1").ok();
    start_service(&bed);
    bed.sh("node2", "mosctl cluster leave").ok();
    bed.until("node2", "! pgrep 'migd|migckpt|^mos|python' && ! ss -Hltn | grep :8080");
    counter.finish(&bed, "node1");
}
