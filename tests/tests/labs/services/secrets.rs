//! A service publishes nothing of its own, and no user gets at another's.

use super::{APP, Site, text};

#[test]
fn a_file_server_has_neither_its_log_nor_its_memory_in_its_folder() {
    let Some(site) = Site::new(2, &["curl"]) else { return };
    let user = site.lab.user();
    site.root(&format!("chmod 755 .; install -d -o {user} site"));
    site.sh(&user, "cd site; mosctl service start web -A 1s -- sh -c 'exec python3 -u -m http.server $PORT'")
        .ok();
    site.root(&format!("curl -sSf 'http://{}/?token=swordfish'", text(&site.copies("web")[0], "endpoint")));
    site.lab.until("node1", "find /data -name process.img | grep .");
    assert!(site.sh(&user, "mosctl service logs web").ok().contains("swordfish"));
    assert_eq!(site.root("ls -A site"), "");
    assert_ne!(site.sh("daemon", "ls .mos-services-*").status, 0);
}

#[test]
fn a_port_belongs_to_one_service() {
    let Some(site) = Site::new(2, &["curl", "haproxy"]) else { return };
    let start = |user: &str, name: &str| {
        site.sh(
            user,
            &format!("mosctl service start {name} --port 8000 --on node2 --start-within 3s -- {APP}"),
        )
    };
    start(&site.lab.user(), "first").ok();
    assert_ne!(start("daemon", "second").status, 0);
    site.sh("daemon", &format!("mosctl service start third -- {APP} && mosctl route add 8001 third")).ok();
    site.sh("daemon", "mosctl route add 8000 third").complains("first");
    assert!(site.root("curl -sSf node2:8000").starts_with("first "));
}

#[test]
fn a_client_cannot_hide_its_address() {
    let Some(site) = Site::new(2, &["curl", "haproxy"]) else { return };
    site.root(&format!("mosctl service start web -- {APP} && mosctl route add 8080 web"));
    let seen = site.root("curl -sSf -H 'X-Forwarded-For: 192.0.2.7' node2:8080/client");
    assert_eq!(seen, format!("192.0.2.7, {}1", site.network));
}

#[test]
fn one_user_leaves_memory_for_the_services_of_others() {
    let Some(site) = Site::new(2, &[]) else { return };
    site.root("mosq nodes");
    let memory = site.lab.json("node1", "mosmon --queue --json")["overview"]["nodes"][0]["memory"][1]
        .as_u64()
        .expect("bytes");
    let start = |name: &str| {
        format!("mosctl service start {name} -m {}K --check none -- sleep 986", memory * 2 / 5 / 1024)
    };
    site.sh("daemon", &start("greedy")).ok();
    site.sh("daemon", "mosctl service scale greedy 4").complains("half");
    site.sh(&site.lab.user(), &start("modest")).ok();
}
