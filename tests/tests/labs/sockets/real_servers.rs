//! Tests servers that nobody here has written. They are moved under load, with links cut and moves that fail.
//!
//! `STORM_MOVES=N` makes N moves, `STORM_PAUSE_MS` is the least time from one to the next, and `DOWNLOAD_MIB` the size of nginx's file.

use std::fs;
use std::time::{Duration, Instant};
use systest::lab::{Lab, Running, wait_until};
use systest::{setting, skip};

const SCRIPT: &str = include_str!("../../../programs/sockets/servers/real.sh");
const NODES: [&str; 4] = ["node1", "node2", "node3", "node4"];

fn configuration(lab: &Lab) -> [String; 4] {
    NODES.map(|node| {
        lab.sh(node, "ip -br link; ip -4 -br address; ip -4 route show table all; ip rule; ip netns").ok()
    })
}

/// Waits until the client has checked more, and fails with its error.
fn hear(lab: &Lab, name: &str, mut client: Running) -> Running {
    let rounds =
        || fs::metadata(lab.srv("node4", &format!("jobs/{name}.rounds"))).map_or(0, |file| file.len());
    let before = rounds();
    wait_until("a further round", || rounds() > before || !client.runs());
    assert!(client.runs(), "{:?}", client.end());
    client
}

fn moves_under_load(name: &str, program: &str) {
    let lab = still_lab!(4);
    if lab.sh("node1", &format!("ls {program}")).status != 0 {
        return skip(&format!("needs {program}"));
    }
    let before = configuration(&lab);
    lab.put("jobs/real.sh", SCRIPT);
    lab.sh("node1", "cd /srv/jobs; ssh-keygen -q -t ed25519 -N '' -f key || : >key").ok();
    lab.sh("node4", "mkdir -p /srv/jobs").ok();
    for file in ["jobs/real.sh", "jobs/key"] {
        fs::copy(lab.srv("node1", file), lab.srv("node4", file)).expect("copied");
    }
    let run = |role| {
        format!("DOWNLOAD_MIB={} exec bash /srv/jobs/real.sh {role} {name}", setting("DOWNLOAD_MIB", 8))
    };
    let _server = lab.start_job(name, &run("serve"));
    let mut client = hear(&lab, name, lab.start("node4", &run("call")));
    if name == "jupyter" {
        // Before its kernel listens, it runs `ip`, which needs home.
        lab.until("node1", "[ $(ss -Hltn src 127.0.0.1 | wc -l) -ge 5 ]");
    }
    let pause = Duration::from_millis(setting("STORM_PAUSE_MS", 0));
    for (turn, to) in ["node2", "node3", "node1", "node3", "node2"]
        .into_iter()
        .cycle()
        .take(setting("STORM_MOVES", 5))
        .enumerate()
    {
        let next = Instant::now() + pause;
        if turn % 5 == 1 {
            lab.migrate(name, &format!("{to} --dry-run"));
        }
        lab.migrate(name, to);
        if turn % 25 == 3 {
            lab.verb("partition", &[to]).ok();
            wait_until("home to tell of the cut", || {
                lab.job("node1", name).is_some_and(|job| job["state"] == "cut off")
            });
            lab.verb("heal", &[]).ok();
            lab.await_up("node1", NODES.len());
        }
        client = hear(&lab, name, client);
        std::thread::sleep(next.saturating_duration_since(Instant::now()));
    }
    // The end of a login changes its user, which only home can do. So it is with the `prctl` of a child that was moved right after its birth.
    let log = lab.log("node1");
    assert_eq!(log.lines().find(|line| line.contains("comes home") && !line.contains("prctl")), None);
    fs::write(lab.srv("node4", "jobs/end"), "").expect("written");
    client.end().ok();
    NODES.into_iter().for_each(|node| _ = lab.sh(node, "pkill -9 -f '^migd [s]hepherd'"));
    assert_eq!(configuration(&lab), before);
}

#[test]
fn redis() {
    moves_under_load("redis", "/usr/bin/redis-server");
}

#[test]
fn nginx_with_a_download() {
    moves_under_load("nginx", "/usr/sbin/nginx");
}

#[test]
fn postgresql() {
    moves_under_load("postgres", "/usr/lib/postgresql/*/bin/postgres");
}

#[test]
fn memcached() {
    moves_under_load("memcached", "/usr/bin/memcached");
}

#[test]
fn sshd_with_a_login() {
    moves_under_load("sshd", "/usr/sbin/sshd");
}

#[test]
fn jupyter_with_a_kernel() {
    moves_under_load("jupyter", "/usr/bin/jupyter-server");
}
