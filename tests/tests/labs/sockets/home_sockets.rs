//! Tests jobs with sockets that stay at home: streams to other processes, and clients of a system log.

use crate::steps::{WAIT, await_step, children, expect_at, go_on, move_at, node_of, pass_at, start, tour};
use systest::lab::{Lab, Running, wait_until};
use systest::setting;

/// Starts a job as a service manager does, and prints what comes from it. All must come from the job's user.
const MANAGER: &str = include_str!("../../../programs/sockets/home_sockets/manager.py");

fn start_service(lab: &Lab, options: &str, program: &str) -> Running {
    lab.put("jobs/job.py", format!("{WAIT}{program}"));
    lab.put("jobs/manager.py", MANAGER);
    lab.start("node1", &format!("cd /srv/jobs && python3 manager.py {} {options}", lab.user()))
}

const SERVICE: &str = include_str!("../../../programs/sockets/home_sockets/service.py");

#[test]
fn a_service_whose_standard_streams_are_sockets_moves() {
    let lab = still_lab!(3);
    let running = start_service(&lab, "", SERVICE);
    tour(&lab, &["node2", "node3"]);
    pass_at(&lab, "peeks", "node3");
    move_at(&lab, "home", "node1", "node3");
    pass_at(&lab, "end", "node3");
    assert_eq!(running.end().ok(), "first away\nchild\nown True\nsecond\n\n");
}

/// The server is slower than its client.
const LOGS: &str = r#"
log = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM); log.connect("log"); count = 0; os.read(0, 99)
wait("0")
while not os.path.exists("logs.on"):
    count += 1; log.send(b"%d" % count)
    if count == 50: open("logs", "w").close()
print(*range(1, count + 1))
"#;

#[test]
fn a_client_of_the_system_log_moves_and_sends_each_message_once() {
    let lab = still_lab!(3);
    let running = start_service(&lab, "", LOGS);
    tour(&lab, &["node2"]);
    expect_at(&lab, "logs", "node2");
    lab.migrate_along("away", ["node3", "home", "node2"].repeat(4));
    go_on(&lab, "logs");
    let said = running.end().ok();
    let (sent, logged) = said.trim().split_once('\n').expect("two lines");
    assert_eq!(sent, logged);
}

#[test]
fn a_service_with_checkpoints_stays_at_home() {
    let lab = still_lab!(3);
    let running = start_service(&lab, "-A 1s -C /srv/jobs/c", "os.read(0, 99); wait('0')");
    await_step(&lab, "0");
    lab.sh("node1", "migrate job:away node2").fails(4, "checkpoints");
    go_on(&lab, "0");
    running.end().ok();
}

/// A worker has both ends of its stream, and answers numbered messages by each pair of calls. Its last message has a descriptor.
const WORKER: &str = include_str!("../../../programs/sockets/home_sockets/worker.py");

#[test]
fn a_worker_leaves_its_parent_and_gets_each_message_once() {
    let lab = still_lab!(3);
    let running = start(&lab, WORKER);
    let worker = children(&lab, 1)[0];
    for node in ["node2", "node3", "node1", "node3"].repeat(2) {
        lab.sh("node1", &format!("migrate {worker} {node} && sleep 0.2")).ok();
        assert_eq!(node_of(&lab, worker).as_deref(), Some(node));
    }
    go_on(&lab, "talks");
    assert_eq!(running.end().ok(), "passed");
}

/// Moves the worker of `echoes.py`. `STORM_MOVES=N` makes N moves.
fn moves_an_echo(kind: &str) {
    let lab = still_lab!(3);
    let running = start(
        &lab,
        &format!(
            "sys.argv.append('{kind}')\n{}",
            include_str!("../../../programs/sockets/home_sockets/echoes.py")
        ),
    );
    let worker = children(&lab, 1)[0];
    let count = || lab.length("jobs/count");
    let moves = setting("STORM_MOVES", 12);
    for (step, node) in ["node2", "node3", "node1", "node3"].into_iter().cycle().take(moves).enumerate() {
        lab.sh("node1", &format!("migrate {worker} {node}")).ok();
        // Twenty messages have each way with each size.
        let wanted = count() + if step == 0 { 21 } else { 1 };
        wait_until("further messages", || count() >= wanted);
        assert_eq!(node_of(&lab, worker).as_deref(), Some(node));
    }
    go_on(&lab, "talks");
    assert_eq!(running.end().ok(), "accepted 0\n");
}

#[test]
fn a_worker_with_tcp_to_its_parent_leaves_and_sends_all_of_each_message() {
    moves_an_echo("tcp");
}

#[test]
fn a_worker_sends_large_messages_through_a_unix_stream_from_away() {
    moves_an_echo("unix");
}

/// Two children have a TCP connection. Both compute, or they pass a byte to and fro between tiny steps.
const PAIR: &str = r#"
server = socket.create_server(("127.0.0.1", 0)); ends = socket.create_connection(server.getsockname()), server.accept()[0]
server.close(); [end.send(b".") for end in ends]
for own in ends:
    if not os.fork():
        while True: sum(range(20000)); talks and own.send(own.recv(1))
os.wait()
"#;

#[test]
fn the_balancer_parts_workers_with_tcp_unless_they_talk_all_the_time() {
    let lab = lab!(2, "--cpus-per-node", "0.2");
    lab.sh("node1", "mkdir -m 777 /srv/jobs").ok();
    let away = || lab.processes("node1").iter().filter(|one| one["node"] == "node2").count();
    let is_refused = || lab.log("node1").contains("by TCP all the time");
    for talks in [0, 1] {
        let running = start(&lab, &format!("talks = {talks}{PAIR}"));
        wait_until("a decision", || if talks == 0 { away() == 1 } else { is_refused() });
        lab.sh("node1", "mosctl kill job:away").ok();
        running.end();
        wait_until("its end", || lab.processes("node1").is_empty());
    }
}
