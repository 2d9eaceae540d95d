//! The commands of every day keep their word, and a restore is exact or refused.

use systest::lab::Lab;

fn run(lab: &Lab, script: &str) -> String {
    lab.put("script", format!("cd /srv/w\n{script}"));
    lab.sh("node1", "mkdir -p /srv/w; timeout 120 bash /srv/script </dev/null").ok()
}

#[test]
fn a_short_command_runs_on_the_named_node_or_not_at_all() {
    let lab = still_lab!(3);
    let script = r#"mosrun -J a --on node2 true; mosrun -J b -j 'node[3]' true
        mosctl drain node2 >/dev/null; mosrun --on node2 touch ran 2>/dev/null; echo $?; ls"#;
    assert_eq!(run(&lab, script), "125\n");
    for (job, node) in [("a", "node2"), ("b", "node3")] {
        lab.until("node1", &format!("mosctl jobs {job} --json | grep {node}"));
    }
}

#[test]
fn a_name_means_ones_own_job_from_any_node() {
    let lab = still_lab!(2);
    let (user, start) = (lab.user(), "cd /tmp; mosrun -J build sleep 600 >/dev/null 2>&1 </dev/null &");
    lab.sh("node2", start).ok();
    lab.sh_as(&user, "node1", start).ok();
    for home in ["node1", "node2"] {
        lab.await_job(home, "build");
    }
    lab.sh_as(&user, "node2", "mosctl pin job:build").ok();
    let is_pinned = |home| lab.job(home, "build").expect("known")["locked"] == true;
    assert_eq!([is_pinned("node1"), is_pinned("node2")], [true, false]);
}

#[test]
fn jobs_of_a_crashed_home_are_lost_and_keep_their_numbers() {
    let lab = still_lab!(1);
    // Numbers are on the disk before they are given, and the job a moment after its start.
    assert_eq!(lab.until("node1", "cat /run/mos/state/job-numbers.json").trim(), "100");
    lab.sh("node1", "mosrun -J before sleep 600 >/dev/null 2>&1 </dev/null &").ok();
    lab.until("node1", "grep before /run/mos/state/running/1.json");
    assert!(lab.sh("node1", "mosctl drain here 2>&1").ok().contains("before"));
    lab.verb("kill", &["node1"]).ok();
    lab.verb("restart", &["node1"]).ok();
    lab.await_up("node1", 1);
    let listed = lab.json("node1", "mosrun -J after true; mosctl jobs --json");
    let [before, after] = &listed.get("jobs").unwrap_or(&listed).as_array().expect("a list")[..] else {
        panic!("{listed}")
    };
    assert!(before["state"] == "lost" && before["id"].as_u64() < after["id"].as_u64(), "{listed}");
}

#[test]
fn a_pipeline_that_loses_its_producer_ends_as_a_whole() {
    let lab = still_lab!(2);
    let job = lab.start("node1", "cd /srv; mosrun -J p --patience 3s sh -c '(echo half; exec sleep 600) | sort >sorted; touch finished'");
    let producer = lab.until("node1", "pgrep -x sleep");
    lab.await_job("node1", "p");
    lab.sh("node1", &format!("migrate {} node2", producer.trim())).ok();
    lab.verb("kill", &["node2"]).ok();
    assert_eq!(job.end().status, 121);
    assert_eq!(lab.sh("node1", "cd /srv; cat sorted; ls finished").stdout, "");
}

#[test]
fn a_restore_is_refused_while_the_job_runs_and_takes_its_changes_at_home_back() {
    let lab = still_lab!(1);
    let script = r#"mosrun -J j -A 1h -C c perl -e 'sub await { select "", "", "", 0.02 until -e "../$_[0]" }
            sub result { open R, ">>results"; print R "$_[0]\n"; close R } result 0;
            await "go"; result 1; mkdir "made" or die; await "end"' >out 2>&1 &
        until [ -s results ] && mosctl checkpoint job:j &>/dev/null; do sleep 0.05; done
        touch ../go; until [ -e made ]; do sleep 0.02; done
        mosrun -R c 2>&1 | grep -c 'still runs'
        kill -9 $!; wait; touch ../end; mosrun -R c || exit; cat results out"#;
    assert_eq!(run(&lab, script), "1\n0\n1\n");
}

#[test]
fn a_restore_names_what_it_cannot_put_back_and_the_flag() {
    let lab = still_lab!(1);
    let script = r#"mkdir data; echo old >data/input
        mosrun -J j -A 1h -C c perl -e 'sub await { select "", "", "", 0.02 until -e "../$_[0]" }
            await "go"; unlink "data/input"; await "end"' >out 2>&1 &
        until mosctl checkpoint job:j &>/dev/null; do sleep 0.05; done
        touch ../go; while [ -e data/input ]; do sleep 0.02; done; sleep 0.3
        kill -9 $!; wait; touch ../end
        for command in 'mosctl checkpoints verify' 'mosrun -R'; do $command c 2>&1 | grep -o 'data/input\|--changed-files' | wc -l; done
        mosrun -R c --changed-files; echo $?"#;
    assert_eq!(run(&lab, script), "2\n2\n0\n");
}

#[test]
fn short_jobs_leave_no_records_of_decisions() {
    let lab = lab!(1);
    let script = "for job in $(seq 20); do mosrun sleep 0.05; done; mosrun sleep 4; cat /run/mos/state/decisions.jsonl | wc -l";
    let records: u32 = lab.sh("node1", script).ok().trim().parse().expect("a number");
    assert!((1..5).contains(&records), "{records} records");
}
