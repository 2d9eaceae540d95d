//! Tests the decisions of a node's owner: which guests may come, how many, at which priority they run, and when they
//! have to leave.

use std::collections::BTreeSet;
use systest::lab::{Lab, wait_for, wait_until};

/// A job that waits for a sign, and prints its nice value before and after.
const JOB: &str = "print getpriority(0, 0); select undef, undef, undef, 0.05 until -e \"/srv/go\"; \
                   print getpriority(0, 0), \"\\n\"";

fn start(lab: &Lab, job: &str, options: &str) -> systest::lab::Running {
    // Each job has its own script, as an earlier job may not have read its script yet.
    lab.put(&format!("{job}.pl"), JOB);
    lab.start_job(job, &format!("mosrun -J {job} {options} perl /srv/{job}.pl"))
}

#[test]
fn a_node_is_emptied_and_filled_again() {
    let lab = lab!(3);
    let running = ["a", "b", "c"].map(|job| start(&lab, job, ""));
    for job in ["a", "b", "c"] {
        lab.migrate(job, "node2");
    }
    lab.sh("node1", "mosctl drain node2 --deadline 60s").ok();
    for job in ["a", "b", "c"] {
        assert_ne!(lab.place(job), "node2", "{job}");
    }
    lab.sh("node1", "migrate job:a node2").fails(3, "undrain");
    let await_news = |node, is_draining: bool| {
        let is_told = || (lab.json(node, "mosctl nodes --json")[1]["draining"] == true) == is_draining;
        wait_until("the news of node2", is_told)
    };
    await_news("node3", true);
    lab.sh("node2", "mosctl undrain here").ok();
    assert!(lab.sh("node2", "mosctl events --no-follow").ok().contains("drain is off on node2"));
    // Until then, the balancer would send the job on.
    await_news("node1", false);
    lab.migrate("a", "node2");
    // Guests that are expelled can only go home.
    lab.sh("node2", "mosctl expel").ok();
    assert_eq!(lab.place("a"), "node1");
    lab.put("go", b"");
    for job in running {
        assert_eq!(job.end().ok(), "00\n");
    }
}

#[test]
fn guests_are_few_and_run_behind_the_others() {
    let lab = lab!(3);
    for setting in ["max_guests=1", "classes=fast,big", "guests_yield=on"] {
        lab.sh("node2", &format!("mosctl policy set {setting}")).ok();
    }
    let first = start(&lab, "first", "-j fast");
    let second = start(&lab, "second", "");
    lab.migrate("first", "node2");
    lab.sh("node1", "migrate job:second node2").fails(3, "1 guests at most");
    let behind = lab.sh("node2", "cat /proc/[0-9]*/cgroup 2>/dev/null | grep -c migd-guests").stdout;
    // Without the `cpu` controller, there is no group for guests.
    if lab.sh("node2", "grep -q cpu /proc/self/cgroup").status == 0 {
        assert_eq!(behind.trim(), "1");
    }
    // The class of the job allows node2 only.
    let pid = lab.await_job("node1", "first");
    wait_for("the scores", || {
        let why = lab.json("node1", &format!("mosctl why --json {pid}"));
        let names = why["candidates"].as_array()?.iter().filter_map(|one| one["node"].as_str());
        let names: BTreeSet<&str> = names.collect();
        (names.contains("node2") && !names.contains("node3")).then_some(())
    });
    lab.put("go", b"");
    assert_eq!(first.end().ok(), "00\n");
    assert_eq!(second.end().ok(), "00\n");
}

#[test]
fn the_memory_of_a_memfd_that_is_not_mapped_counts_for_guest_mem() {
    let lab = still_lab!(2);
    lab.sh("node2", "mosctl policy set guest_mem=50M").ok();
    let fill = "import os, time; os.write(os.memfd_create(\"table\"), bytes(80 << 20)); open(\"/srv/full\", \"w\"); time.sleep(600)";
    let _job = lab.start_job("big", &format!("exec mosrun -J big python3 -Sc '{fill}'"));
    lab.await_file("full");
    lab.sh("node1", "migrate job:big node2").complains("50 MiB");
}
