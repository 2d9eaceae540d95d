//! The life of copies.

use super::{APP, Site, is_healthy, text};
use std::collections::BTreeSet;

#[test]
fn copies_are_kept_running_scaled_and_restarted() {
    let Some(site) = Site::new(2, &["curl"]) else { return };
    let user = site.lab.user();
    let sh = |script: &str| site.sh(&user, script);
    sh("mosctl service start web -- sh -c 'echo no such setting; exit 7'")
        .fails(1, "status 7; its log ends with: no such setting");
    sh("mosctl service start web -- missing").fails(1, "missing");
    sh("mosctl service start web --start-within 1s -- sleep 600").fails(1, "it has failed its checks");
    sh("mosctl service start 'a b' -- true").fails(2, "a service's name");
    sh("mosctl service start web -n 1001 -- true").fails(3, "1000 copies at most");
    sh("mosctl service start web --address 192.0.2.1 -- true").fails(3, "only root");

    sh(&format!("mosctl service start web -n 2 --check /health -- {APP}")).ok();
    let copies = site.copies("web");
    assert_ne!(copies[0]["node"], copies[1]["node"]);
    sh("mosctl service start web -- true").fails(3, "already");
    sh(&format!("mosq cancel {}", copies[0]["job"])).fails(3, "a copy of the service web");
    let starts = || BTreeSet::from_iter(site.copies("web").iter().map(|copy| site.ask(copy).remove(2)));
    let first = starts();
    assert!(first.iter().all(|start| sh("mosctl service logs web").ok().contains(start)));

    let sick = format!("sick-{}", site.ask(&copies[0])[2]);
    site.root(&format!("touch {sick}"));
    site.copies_when("web", |copies| copies[0]["state"] == "failing");
    site.root(&format!("rm {sick}"));
    site.lab.sh(text(&copies[1], "node"), "pkill -KILL -f '^python3 -S app'").ok();
    let again = site.copies_when("web", |copies| copies[1]["restarts"] != 0 && copies.iter().all(is_healthy));
    assert!(text(&again[1], "note").contains("signal 9"), "{again:?}");

    let before = starts();
    sh("mosctl service restart web").ok();
    assert!(starts().is_disjoint(&before));
    for wanted in [3, 0] {
        sh(&format!("mosctl service scale web {wanted}")).ok();
        assert_eq!(site.copies("web").len(), wanted);
    }
    site.root("mosctl service start worker --check-command 'test $MOS_SERVICE = worker' -- sleep 600");
    sh("mosctl service stop worker").fails(3, "a service of root");
    sh("mosctl service logs worker").fails(3, "a service of root");
    site.root("mosctl service stop worker && mosctl service stop web");
    assert_eq!(site.root("mosctl service list --json"), "{\"services\":[]}\n");
    site.lab.await_gone(&["node1", "node2"], "app.py");
}

#[test]
fn an_evacuation_moves_one_copy_and_replaces_another() {
    let Some(site) = Site::new(2, &["curl"]) else { return };
    site.root(&format!("mosctl drain node1 && mosctl service start web -- {APP}"));
    site.root(&format!("mosctl service start tied -- sh -c 'exec {APP} 3>/srv/own'; mosctl undrain node1"));
    let before = ["web", "tied"].map(|name| site.ask(&site.copies(name)[0]).remove(2));
    site.root("mosctl evacuate node2");
    let after = ["web", "tied"].map(|name| {
        let copies = site.copies_when(name, |copies| is_healthy(&copies[0]) && copies[0]["node"] == "node1");
        site.ask(&copies[0]).remove(2)
    });
    assert!(before[0] == after[0] && before[1] != after[1], "{before:?} {after:?}");
}

#[test]
fn copies_outside_of_shared_folders_are_guests() {
    let Some(site) = Site::new(2, &["curl"]) else { return };
    site.root(&format!("cd /srv; mosctl service start web -n 2 -- {APP}"));
    let copies = site.copies("web");
    assert_ne!(copies[0]["node"], copies[1]["node"]);
    assert!(copies.iter().all(|copy| site.ask(copy)[0] == "web"));
    site.root("mosctl service stop web");
}

#[test]
fn a_copy_leaves_a_crowded_node_with_its_memory() {
    let Some(site) = Site::new(2, &["curl"]) else { return };
    site.root(&format!("mosctl service start web -- {APP}"));
    let copy = site.copies("web").remove(0);
    let before = site.ask(&copy);
    let _crowd = site.lab.start(
        text(&copy, "node"),
        "for _ in $(seq $((4 * $(nproc)))); do timeout 60 yes >/dev/null & done; wait",
    );
    let moved = site.copies_when("web", |now| is_healthy(&now[0]) && now[0]["node"] != copy["node"]);
    assert_eq!(site.ask(&moved[0])[2], before[2]);
}

#[test]
fn the_database_of_format_2_opens() {
    let Some(site) = Site::new(1, &["curl", "haproxy"]) else { return };
    site.lab.put("queue.db.zst", include_bytes!("../../../../migd/queue/samples/format-2.db.zst"));
    site.root("mkdir -m 700 /run/mos/state/queue && zstd -q -d /srv/queue.db.zst -o /run/mos/state/queue/queue.db && mosq list");
    assert_eq!(site.copies("web").len(), 2);
    assert!(site.lab.until("node1", "curl -sSf -H 'Host: example.org' node1:8080/app").starts_with("web "));
}
