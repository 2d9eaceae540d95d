//! Tests that a user sees and signals the jobs of the whole cluster from any node, and learns what they did.

use serde_json::{Value, json};
use systest::lab::{Lab, wait_for, wait_until};
use systest::pty::Terminal;
use systest::skip;

fn parsed(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"))
}

/// The processes of all nodes, as a user on this one sees them when all have answered.
fn cluster(lab: &Lab, user: &str, node: &str) -> Vec<Value> {
    let ask = || Some(lab.sh_as(user, node, "mosps --cluster -a --json")).filter(|ran| ran.status == 0);
    parsed(&wait_for("all nodes to answer", ask).stdout).as_array().expect("a list").clone()
}

/// The account of a job of node1, when it has ended.
fn ended(lab: &Lab, job: &str) -> Value {
    wait_for(&format!("the end of {job}"), || {
        let events = lab.sh("node1", "mosctl events --no-follow").ok();
        events.lines().map(parsed).find(|event| event["event"] == "job_ended" && event["job"]["job"] == job)
    });
    lab.json("node1", &format!("mosctl jobs {job} --json"))[0].clone()
}

/// The states of the processes on a node that run this command line, by their first letters.
fn states(lab: &Lab, node: &str, command: &str) -> String {
    let listed = lab.sh(node, "ps -e -o s=,args=").ok();
    let own = listed.lines().filter(|line| line.get(2..).is_some_and(|args| args.starts_with(command)));
    own.filter_map(|line| line.chars().next()).collect()
}

#[test]
fn a_job_is_seen_and_signalled_from_a_third_node() {
    let lab = lab!(3);
    let user = lab.user();
    lab.sh("node1", "mosctl lstay").ok();
    // Away, the script always has children that are too young for a deputy.
    let script = "echo up; while :; do sleep 600 & sleep 0.2; done";
    lab.sh_as(&user, "node1", &format!("mosrun -J brood sh -c '{script}' >/tmp/out 2>&1 </dev/null &")).ok();
    lab.sh("node1", "mosrun -J roots sleep 777 >/dev/null 2>&1 </dev/null &").ok();
    lab.await_job("node1", "roots");
    let pid = lab.await_job("node1", "brood");
    lab.until("node1", "migrate job:brood node2");

    let seen = cluster(&lab, &user, "node3");
    let first: Vec<&Value> = seen.iter().filter(|process| process["pid"] == pid).collect();
    assert_eq!(first.len(), 1, "home and host tell of it, and it is listed once: {seen:?}");
    assert_eq!([&first[0]["home"], &first[0]["node"], &first[0]["job"]], ["node1", "node2", "brood"]);
    assert!(first[0]["command"].as_str().is_some_and(|command| command.contains("sleep 600")));
    let roots = |seen: Vec<Value>| seen.into_iter().find(|one| one["job"] == "roots").expect("listed");
    assert_eq!(roots(seen)["command"], "sleep", "another user's arguments are hidden");
    assert_eq!(roots(cluster(&lab, "root", "node3"))["command"], "sleep 777");
    assert_eq!(lab.sh_as(&user, "node3", "mosctl kill job:roots --home node1").status, 3);
    assert_eq!(lab.sh_as(&user, "node3", "mosctl kill job:nobodys --home node1").status, 1);

    let signal =
        |verb: &str| lab.sh_as(&user, "node3", &format!("mosctl {verb} job:brood --home node1")).ok();
    let all_are = |state: char| {
        let states = states(&lab, "node2", "sleep 600");
        (!states.is_empty() && states.chars().all(|one| one == state)).then_some(())
    };
    wait_until("children away", || states(&lab, "node2", "sleep 600").len() > 3);
    signal("stop");
    wait_for("all to stand", || all_are('T'));
    wait_for("home to show it", || (lab.job("node1", "brood")?["state"] == "stopped").then_some(()));
    signal("cont");
    wait_for("all to go on", || all_are('S'));
    // Without --home, the job is found by its name.
    cluster(&lab, &user, "node3");
    lab.sh_as(&user, "node3", "mosctl kill -s KILL job:brood").ok();
    let account = ended(&lab, "brood");
    assert_eq!(states(&lab, "node2", "sleep 600") + &states(&lab, "node1", "sleep 600"), "");
    assert_eq!((&account["nodes"], &account["stdout"]), (&json!(["node1", "node2"]), &json!("/tmp/out")));
    assert_eq!(account["user"], user.as_str());
    assert!(lab.job("node1", "roots").is_some(), "another job is left alone");

    lab.sh("node1", "mosctl stop job:roots").ok();
    wait_for("its stop", || (lab.job("node1", "roots")?["state"] == "stopped").then_some(()));
    lab.sh("node1", "mosctl kill job:roots").ok();
    ended(&lab, "roots");

    let history = lab.sh("node1", "mosctl history").ok();
    let today = lab.sh("node1", "date +%Y-").ok();
    assert!(
        history.lines().any(|line| line.starts_with(today.trim()) && line.contains(" brood ")),
        "{history}"
    );
    lab.sh("node2", "mosctl quiet").ok();
    wait_until("node1 to show it", || lab.sh("node1", "mosctl nodes").ok().contains("quiet"));
}

#[test]
fn a_finished_job_has_its_status_and_its_cpu_time_of_all_nodes() {
    let lab = lab!(2);
    lab.sh("node1", "mosctl lstay").ok();
    // The job computes for a second on each node, and then waits, so that the daemon's samples miss nothing.
    let program = "import os, sys, time
def compute():
    until = time.process_time() + 1
    while time.process_time() < until: pass
def stay(name):
    open(name + '.asked', 'w').close()
    while not os.path.exists(name): time.sleep(0.1)
compute(); stay('/srv/moved'); compute(); stay('/srv/counted'); sys.exit(3)";
    lab.put("job.py", program);
    let job = lab.start("node1", "cd /srv; mosrun -J sum python3 job.py >sum.out");
    let waits = |name: &str| lab.await_file(&format!("{name}.asked"));
    let running = || lab.json("node1", "mosctl jobs sum --json")[0].clone();
    waits("moved");
    lab.migrate("sum", "node2");
    lab.sh("node1", "touch /srv/moved").ok();
    waits("counted");
    wait_for("both seconds", || (running()["cpu_ms"].as_u64()? >= 1900).then_some(()));
    assert_eq!(running()["state"], "running");
    lab.sh("node1", "touch /srv/counted").ok();
    assert_eq!(job.end().status, 3);
    let account = ended(&lab, "sum");
    assert!(account["cpu_ms"].as_u64().is_some_and(|ms| ms >= 1900), "{account}");
    assert_eq!((&account["migrations"], &account["stdout"]), (&json!(1), &json!("/srv/sum.out")));
    // A lab's nodes are containers: only a pidfd can tell them the status.
    match linux::kernel::version() >= (6, 15) {
        true => assert_eq!((&account["state"], &account["status"]), (&json!("failed"), &json!(3))),
        false => skip("needs Linux 6.15"),
    }

    lab.verb("restart", &["--daemon", "node1"]).ok();
    lab.await_up("node2", 2);
    let table = wait_for("node1 to answer", || {
        let ran = lab.sh("node2", "mosctl jobs --cluster");
        (ran.status == 0 && ran.stdout.contains("sum")).then_some(ran.stdout)
    });
    assert!(table.contains("node1,node2") && table.contains("/srv/sum.out"), "{table}");
    let others = lab.sh_as(&lab.user(), "node1", "mosctl jobs --all --json").ok();
    assert!(others.contains("python3") && !others.contains("job.py") && !others.contains("/srv"), "{others}");
}

#[test]
fn the_queue_is_in_the_metrics_and_in_mosmon_and_looking_does_not_start_it() {
    require_labs!();
    let lab = Lab::up_with(
        2,
        &[
            "--shared",
            "/data",
            "--cpus-per-node",
            "0",
            "--set",
            "web=127.0.0.1:7780",
            "--set",
            "cpus=4",
            "--set",
            "queue.resources.gpu=2",
        ],
    );
    let get = |path: &str, seconds: u32| {
        let request = format!(r"GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n");
        format!(
            "bash -c 'exec 3<>/dev/tcp/127.0.0.1/7780; printf \"{request}\" >&3; exec timeout {seconds} cat <&3'"
        )
    };
    let metrics = || lab.sh("node2", &get("/metrics", 180)).ok();
    let shows = |lines: &[&str]| {
        wait_for(&format!("{lines:?}"), || {
            Some(metrics()).filter(|text| lines.iter().all(|line| text.contains(line)))
        })
    };
    let mut mosmon = Terminal::run(&lab.command("node2", "stty rows 30 cols 120; exec mosmon"));
    mosmon.expect("processes");
    mosmon.press("b");
    // Only changed characters are sent to the terminal, so the words are such as differ from those in their places before.
    mosmon.expect("used;");
    assert!(!metrics().contains("migd_queue"));
    assert_eq!(lab.sh("node2", "mosmon --queue --once").status, 2);
    assert!(["node1", "node2"].iter().all(|node| !lab.srv(node, "../state/queue/server").exists()));

    let user = lab.user();
    lab.sh_as(
        &user,
        "node1",
        "cd /data; mosq submit -J SWEEP -a 1-5 -c 3 -m 64M --gres gpu:1 -o /dev/null sleep 600",
    )
    .ok();
    let text = shows(&[
        "migd_queue_up 1",
        r#"migd_queue_tasks{queue="main",state="pending"} 3"#,
        r#"migd_queue_tasks{queue="main",state="running"} 2"#,
        r#"migd_queue_cpus{node="node1"} 4"#,
        r#"migd_queue_cpus_reserved{node="node2"} 3"#,
        r#"migd_queue_memory_reserved_bytes{node="node2"} 67108864"#,
        r#"migd_queue_resources{node="node1",resource="gpu"} 2"#,
        r#"migd_queue_resources_reserved{node="node1",resource="gpu"} 1"#,
    ]);
    assert!(!text.contains(&user) && !text.contains("SWEEP"), "{text}");
    mosmon.expect("SWEEP");
    let text = lab.sh("node2", "mosmon --queue --once").ok();
    assert!(["2 running, 3 waiting", "gpu 1/2", "_[3-5]"].iter().all(|part| text.contains(part)), "{text}");

    // The first node by name has the queue. A cut link is silent, unlike a node that is killed.
    lab.verb("partition", &["node1"]).ok();
    assert!(!shows(&["migd_queue_up 0", "migd_load"]).contains("migd_queue_tasks"));
    mosmon.expect("trying");
    wait_until("a stream that says why the queue is missing", || {
        let events = lab.sh("node2", &get("/api/stream", 6)).stdout;
        events.contains("event: cluster") && events.contains("event: queue\ndata: {\"why\"")
    });
    lab.verb("heal", &[]).ok();
    shows(&["migd_queue_up 1"]);
    mosmon.expect("SWEEP");
}
