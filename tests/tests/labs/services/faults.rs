//! Services outlive nodes and cuts.

use super::{APP, Site, is_healthy, text};
use std::collections::BTreeSet;

/// Starts services on another node than the queue's.
fn start_away(site: &Site, script: &str) {
    site.root(&format!("mosctl drain node1 && {script} && mosctl undrain node1"));
}

#[test]
fn a_copy_goes_on_from_its_checkpoint_when_its_node_dies() {
    let Some(site) = Site::new(3, &["curl", "haproxy"]) else { return };
    site.root("mosctl drain node1");
    site.sh(
        &site.lab.user(),
        &format!("mosctl service start web -A 1s --logs . -C .mos-checkpoints -- {APP} && mosctl route add 8080 web"),
    )
    .ok();
    site.root("mosctl undrain node1");
    let copy = site.copies("web").remove(0);
    let before = site.ask(&copy);
    // The checkpoints are taken while a client is connected, and the log grows behind the last one.
    let client = site.lab.start("node1", "cd /data; exec python3 -S asker.py node1:8080");
    systest::lab::wait_until("the client", || {
        site.ask(&copy)[3].parse::<u32>().is_ok_and(|count| count > 100)
    });
    // Each checkpoint writes this file at its beginning and at its end.
    for _ in 0..4 {
        site.root("touch mark");
        site.lab.until("node1", "find /data/.mos-checkpoints/web-1/said -newer /data/mark | grep .");
    }
    let mut client = client;
    assert!(client.runs());
    site.lab.verb("kill", &[text(&copy, "node")]).ok();
    site.root("echo more >>web-1.log");
    let again = site.copies_when("web", |now| is_healthy(&now[0]) && now[0]["node"] != copy["node"]);
    let after = site.ask(&again[0]);
    assert!(
        after[2] == before[2] && after[3].parse::<u32>().expect("a count") > 100,
        "{after:?} {}",
        site.root("cat web-1.log")
    );
}

#[test]
fn a_copy_that_cannot_move_goes_on_from_a_last_checkpoint() {
    let Some(site) = Site::new(3, &["curl"]) else { return };
    site.root(&format!("mosctl service start web -A 1h --on node2,node3 -- {APP}"));
    let copy = site.copies("web").remove(0);
    let client = site.lab.start("node1", &format!("cd /data; exec python3 -Sc 'import socket, time; link = socket.create_connection((\"{}\", {})); open(\"silent\", \"w\"); time.sleep(600)'", text(&copy, "node"), text(&copy, "endpoint").rsplit(':').next().expect("a port")));
    site.lab.until("node1", "test -e /data/silent");
    let before = site.ask(&copy);
    site.root(&format!("mosctl evacuate {}", text(&copy, "node")));
    let after =
        site.ask(&site.copies_when("web", |now| is_healthy(&now[0]) && now[0]["node"] != copy["node"])[0]);
    assert_eq!(
        (&after[2], after[3].parse::<u32>()),
        (&before[2], before[3].parse::<u32>().map(|count| count + 1))
    );
    drop(client);
}

#[test]
fn the_first_of_two_nodes_takes_all_copies_with_the_memory_that_they_need() {
    let Some(site) = Site::new(2, &[]) else { return };
    let grows = "python3 -S -c 'import time; ballast = b\"x\" * (300 << 20); time.sleep(600)'";
    start_away(
        &site,
        &format!(
            "mosctl service start one --check none -- {grows} && mosctl service start two -n 2 -- {APP}"
        ),
    );
    let reserved =
        || site.lab.json("node1", "mosmon --queue --json")["overview"]["nodes"][1]["memory"][0].as_u64();
    systest::lab::wait_until("more memory", || reserved() > Some(400 << 20));
    site.lab.verb("kill", &["node2"]).ok();
    for name in ["one", "two"] {
        let copies =
            site.copies_when(name, |all| all.iter().all(|copy| is_healthy(copy) && copy["node"] == "node1"));
        assert!(copies.iter().all(|copy| copy["restarts"].as_u64() <= Some(1)), "{copies:?}");
    }
}

#[test]
fn a_copy_takes_its_address_and_its_clients_along() {
    let Some(site) = Site::new(3, &["curl"]) else { return };
    start_away(&site, &format!("mosctl service start web --address {}200 --port 80 -- {APP}", site.network));
    let copy = site.copies("web").remove(0);
    let before = site.ask(&copy);
    let mut client =
        site.lab.start("node1", &format!("cd /data; exec python3 -S asker.py {}200", site.network));
    site.lab.until("node1", "mosctl flows --cluster | grep 'web.* http '");
    site.root(&format!("mosctl evacuate {}", text(&copy, "node")));
    let moved = site.copies_when("web", |now| is_healthy(&now[0]) && now[0]["node"] != copy["node"]);
    assert_eq!(site.ask(&moved[0])[2], before[2]);
    site.root("touch quiet");
    site.lab.until("node1", "test -e /data/silent");
    assert!(client.runs());
    drop(client);
    site.root("mosctl service restart web");
    assert_ne!(site.ask(&site.copies("web")[0])[2], before[2]);
}

#[test]
fn a_single_copy_never_runs_twice() {
    let Some(site) = Site::new(3, &[]) else { return };
    site.root(&format!(
        "mosctl service start one --on node2,node3 --address {}200 -- python3 -S beat.py",
        site.network
    ));
    // The length of a cut is the subject: some end before the lease, some before the node is down, and some after the next start.
    for seconds in [2.0, 4.5, 6.5, 12.0, 3.5, 5.5, 8.0, 12.0]
        .into_iter()
        .cycle()
        .take(systest::setting("SERVICE_CUTS", 8))
    {
        site.lab.await_up("node1", 3);
        let copy = site.copies("one").remove(0);
        site.lab.verb("partition", &[text(&copy, "node")]).ok();
        std::thread::sleep(std::time::Duration::from_secs_f64(seconds));
        if seconds > 10.0 {
            site.copies_when("one", |now| is_healthy(&now[0]) && now[0]["node"] != copy["node"]);
        }
        site.lab.verb("heal", &[]).ok();
        site.lab
            .until("node1", &format!("bash -c ': </dev/tcp/{}'", text(&copy, "endpoint").replace(':', "/")));
    }
    let starts = site.root("uniq beats");
    assert!(starts.lines().count() > 2, "{starts}");
    assert_eq!(starts.lines().count(), BTreeSet::from_iter(starts.lines()).len(), "{starts}");
}

#[test]
fn the_end_of_a_cut_ends_no_copy_that_was_with_the_majority() {
    let Some(site) = Site::new(4, &[]) else { return };
    for node in ["node2", "node3", "node4"] {
        site.root(&format!(
            "mosctl service start {node} --on {node} --check none -- sh -c 'echo >>starts; exec sleep 986'"
        ));
    }
    site.lab.verb("partition", &["node1"]).ok();
    site.lab.await_up("node1", 1);
    site.lab.verb("heal", &[]).ok();
    site.lab.await_up("node1", 4);
    site.root("mosq submit --wait -N 4 sleep 12");
    assert_eq!(site.root("wc -l <starts; mosctl service list | grep -c healthy"), "3\n3\n");
}

#[test]
fn an_only_copy_is_frozen_and_thawed_while_its_daemon_is_away() {
    let Some(site) = Site::new(3, &["curl"]) else { return };
    site.root(&format!("mosctl service start web --on node2 -- {APP}"));
    let before = site.ask(&site.copies("web")[0]);
    site.lab.sh("node2", "kill -9 $(ss -Hlntp 'sport = 7700' | grep -o 'pid=[0-9]*' | cut -d= -f2)").ok();
    site.lab.until("node2", "ps -o stat= -C python3 | grep T");
    site.lab.await_up("node1", 2);
    site.lab.verb("restart", &["--daemon", "node2"]).ok();
    assert_eq!(site.ask(&site.copies("web")[0])[2], before[2]);
}

#[test]
fn one_node_outlasts_the_planned_switch_off_of_the_others() {
    let Some(site) = Site::new(3, &["curl", "haproxy"]) else { return };
    site.root(&format!("mosctl service start web -- {APP} && mosctl route add 8080 web"));
    let before = site.ask(&site.copies("web")[0]);
    for node in ["node2", "node1"] {
        site.root(&format!("mosctl evacuate {node}"));
        site.lab.verb("kill", &[node]).ok();
    }
    site.lab.await_up("node3", 1);
    std::thread::sleep(std::time::Duration::from_secs(5));
    assert!(site.lab.sh("node3", "curl -sSf -m 5 node3:8080").ok().contains(&before[2]));
    assert!(site.lab.sh("node3", "mosctl route list").ok().contains("8080"));
    assert!(site.lab.sh("node3", "mosctl service list").ok().contains("web"));
}

#[test]
fn a_copy_that_has_become_the_only_one_never_runs_twice() {
    let Some(site) = Site::new(3, &[]) else { return };
    site.root(
        "mosctl service start one -n 2 --on node2,node3 -- python3 -S beat.py && mosctl service scale one 1",
    );
    let copy = site.copies_when("one", |all| all.len() == 1 && is_healthy(&all[0])).remove(0);
    site.root(": >beats");
    site.lab.verb("partition", &[text(&copy, "node")]).ok();
    site.copies_when("one", |now| is_healthy(&now[0]) && now[0]["node"] != copy["node"]);
    site.lab.verb("heal", &[]).ok();
    site.lab.until(text(&copy, "node"), "! pgrep python3");
    assert_eq!(site.root("uniq beats | wc -l"), "2\n");
}
