//! Users see the connections of their own jobs.

use super::{APP, Site, text};
use serde_json::Value;
use systest::lab::wait_for;

/// The flows of the cluster that a user sees from node 2.
fn flows(site: &Site, user: &str) -> Vec<Value> {
    let told: Value =
        serde_json::from_str(&site.lab.sh_as(user, "node2", "mosctl flows --cluster --json").ok())
            .expect("JSON");
    told["flows"].as_array().expect("flows").clone()
}

#[test]
fn flows_and_packets_are_those_of_ones_own_jobs_at_home_and_away() {
    let Some(site) = Site::new(2, &["ss"]) else { return };
    let (lab, user) = (&site.lab, site.lab.user());
    let _own = lab.start_as(&user, "node1", &format!("cd /data; PORT=6379 exec mosrun -J own {APP}"));
    let _other = lab.start("node1", &format!("cd /data; PORT=8002 exec mosrun -J other {APP}"));
    lab.until("node1", "ss -Hltn | grep -c ':6379\\|:8002' | grep 2");
    let _foreign = lab.start("node2", "cd /srv; exec python3 -S /data/asker.py node1:8002");
    for place in ["node1", "node2"] {
        site.root(&format!("rm -f quiet silent; migrate job:own {place}"));
        let _client = lab.start("node2", "cd /data; exec python3 -S asker.py node1:6379");
        let is_seen = |all: &Vec<Value>| {
            all.len() == 1 && all[0]["protocol"] == "http" && all[0]["sent_bytes_per_sec"] != 0
        };
        let flow = wait_for("one flow of HTTP", || Some(flows(&site, &user)).filter(is_seen)).remove(0);
        assert_eq!(
            [text(&flow, "job"), text(&flow, "node"), text(&flow, "local")],
            ["own", place, &format!("{}1:6379", site.network)]
        );

        lab.sh_as(&user, "node2", "mosctl capture job:other -o /data/none").fails(2, "no job of yours");
        lab.sh_as(&user, "node2", "mosctl capture job:own -c 30 -o /data/own.pcap").ok();
        assert_eq!(
            site.root("grep -aq 'Host: node1:6379' own.pcap && grep -ac node1:8002 own.pcap || true"),
            "0\n"
        );

        site.root("touch quiet");
        lab.until("node1", "test -e /data/silent");
        let (flow, told) =
            (flows(&site, &user).remove(0), site.root("ss -Htin state established sport = 6379"));
        assert!(told.contains(&format!("bytes_sent:{} ", flow["sent_bytes"])), "{flow} {told}");
        assert!(told.contains(&format!("bytes_received:{} ", flow["received_bytes"])), "{flow} {told}");
        lab.sh("node2", "pkill -f '^python3 -S asker.py'").ok();
    }
    assert!(flows(&site, "root").iter().any(|flow| flow["job"] == "other"));
    assert!(site.root("mosctl flows --nodes").contains("node2  node1"));
    assert!(site.root("mosmon --once -n").contains("other"));
}

#[test]
fn tshark_opens_the_capture_of_a_service() {
    let Some(site) = Site::new(2, &["curl", "haproxy", "tshark"]) else { return };
    site.root(&format!("mosctl service start web -n 2 -- {APP} && mosctl route add 8080 web"));
    let _clients = site.lab.start("node2", "while curl -s node2:8080/wanted; do sleep 0.05; done");
    let paths =
        "tshark -r - -d tcp.port==20000-29999,http -Y http.request -T fields -e http.request.uri | sort -u";
    assert_eq!(site.root(&format!("mosctl capture job:web --for 2s | {paths}")), "/wanted\n");
}
