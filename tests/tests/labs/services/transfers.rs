//! What is under way finishes, and a copy at work is not ended.

use super::{APP, Site, text};

#[test]
fn a_download_outlasts_an_evacuation_and_a_restart() {
    let Some(site) = Site::new(3, &["curl", "haproxy"]) else { return };
    site.root(&format!("mosctl service start web --on node2,node3 -- {APP} && mosctl route add 8080 web"));
    for change in ["mosctl evacuate NODE && mosctl undrain NODE", "mosctl service restart web"] {
        let download = site.lab.start("node1", "curl -sSfN node1:8080/long -o /data/got");
        site.lab.until("node1", "test -s /data/got");
        site.root(&change.replace("NODE", text(&site.copies("web")[0], "node")));
        download.end().ok();
        assert_eq!(site.root("wc -c <got; rm got"), "150\n");
    }
}

#[test]
fn a_client_of_an_old_proxy_follows_the_copy_and_that_proxy_ends_with_it() {
    let Some(site) = Site::new(3, &["haproxy"]) else { return };
    site.root(&format!(
        "mosctl service start web --on node2,node3 -- {APP} && mosctl route add 8080 web --protocol http"
    ));
    let ask = "link.request('GET', '/'); answer = link.getresponse(); answer.read(); print(answer.status, flush=True)";
    let script = format!(
        "import http.client, os, time\nlink = http.client.HTTPConnection('node1:8080')\n{ask}\nwhile not os.path.exists('go'): time.sleep(0.05)\n{ask}\n"
    );
    site.lab.put("idle.py", script);
    let client = site.lab.start("node1", "cd /data; exec python3 -S /srv/idle.py >asked");
    site.lab.until("node1", "test -s /data/asked");
    site.root(&format!(
        "mosctl route add 8081 web && mosctl evacuate {} && touch go",
        text(&site.copies("web")[0], "node")
    ));
    client.end().ok();
    assert_eq!(site.root("cat asked"), "200\n200\n");
    site.lab.until("node1", "[ $(pgrep -c haproxy) = 1 ]");
}

#[test]
fn a_copy_that_is_too_busy_for_its_check_finishes_its_answer() {
    let Some(site) = Site::new(2, &["curl", "haproxy"]) else { return };
    site.root(&format!("mosctl service start web --check /health -- {APP} && mosctl route add 8080 web"));
    let before = site.ask(&site.copies("web")[0]);
    assert!(site.root("curl -sSf node2:8080/busy").contains(&before[2]));
    assert_eq!(site.ask(&site.copies("web")[0])[2], before[2]);
}

#[test]
fn a_command_that_cannot_start_is_not_healthy() {
    let Some(site) = Site::new(2, &[]) else { return };
    site.sh("root", "mosctl service start typo --check none -- no-such-program").complains("no-such-program");
}
