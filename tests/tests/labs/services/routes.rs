//! Requests find their copies.

use super::{APP, Site, is_healthy, text};

#[test]
fn requests_go_by_port_host_and_path() {
    let Some(site) = Site::new(2, &["curl", "haproxy"]) else { return };
    let user = site.lab.user();
    let sh = |script: &str| site.sh(&user, script);
    sh(&format!("mosctl service start a -n 2 -- {APP} && mosctl service start b --max-requests 1 -- {APP}"))
        .ok();
    site.root(&format!("mosctl service start roots -- {APP}"));
    sh("mosctl route add 8080 a --host WWW.example.org && mosctl route add 8080 b --host '*.example.org'")
        .ok();
    sh(r#"mosctl route add 8080 b --host www.example.org --path '/ä "${HOME}\' && mosctl route add 8081 a --protocol tcp"#).ok();
    let service = |node: &str, host: &str, path: &str| {
        site.root(&format!("curl -gs -H 'Host: {host}' '{node}:8080{path}' | cut -d' ' -f1"))
    };
    for node in ["node1", "node2"] {
        assert_eq!(service(node, "www.example.org:8080", "/"), "a\n");
        assert_eq!(service(node, "mail.example.org", "/"), "b\n");
        assert_eq!(service(node, "www.example.org", r#"/%C3%A4%20"${HOME}\more"#), "b\n");
        assert_eq!(site.root(&format!("curl -s -w '%{{http_code}}' {node}:8080")), "404");
    }
    let numbers = "for _ in 1 2 3 4 5 6; do curl -sSf node2:8081/slow & done | cut -d' ' -f1 | sort -u";
    assert_eq!(site.root(numbers), "a\n");
    let waiting = "for _ in 1 2 3; do curl -sSf -H 'Host: b.example.org' node1:8080/slow & done | wc -l";
    assert_eq!(site.root(waiting), "3\n");

    sh("mosctl route add 8082 roots").fails(3, "a service of root");
    sh("mosctl route add 80 a").fails(3, "root's");
    sh("mosctl route add 8081 b").fails(3, "speaks tcp");
    sh("mosctl route add 8082 a --host 'a }'").fails(2, "a host is a name");
    site.root("mosctl route add 8083 roots");
    sh("mosctl route add 8083 a --path /a").fails(3, "has a route of root");
    sh("mosctl route remove 8083").fails(3, "a service of root");

    // A port that is taken on one node costs only its own route there, and only for that long.
    let squatter = site.lab.start("node2", "cd /data; PORT=8084 exec python3 -S beat.py");
    site.lab.until("node2", "test -e /data/beats");
    sh("mosctl route add 8084 a").fails(0, "node2 does not serve it yet: another program has port 8084");
    site.lab.sh("node2", "pkill -KILL -x haproxy; pkill -f '^python3 -S beat'").ok();
    drop(squatter);
    site.lab.until("node1", "curl -sSf -m 5 node2:8084 && curl -sSf node2:8081");
    sh("mosctl route remove 8081").ok();
    site.lab.until("node1", "! curl -s node1:8081");

    site.root("for name in a b roots; do mosctl service stop $name; done");
    site.lab.await_gone(&["node1", "node2"], "haproxy");
    for node in ["node1", "node2"] {
        site.lab.sh(node, "mount -t tmpfs none /usr/sbin").ok();
    }
    sh("mosctl service start idle -n 0 -- true; mosctl route add 8080 idle").fails(1, "apt install haproxy");
    assert!(!site.root("mosctl route list").contains("8080"));
}

#[test]
fn requests_wait_for_an_only_copy_that_restarts_and_moves() {
    let Some(site) = Site::new(3, &["curl", "haproxy", "wrk"]) else { return };
    site.root("mosctl drain node1");
    site.sh(&site.lab.user(), &format!("mosctl service start one -- {APP} && mosctl route add 8080 one"))
        .ok();
    let load = "until [ -e /data/enough ]; do wrk -t 1 -c 4 -d 2s --timeout 30s http://node1:8080/; touch /data/loaded; done";
    let load = site.lab.start("node1", load);
    site.lab.until("node1", "test -e /data/loaded");
    site.root("mosctl service restart one");
    let copy = site.copies("one").remove(0);
    let before = site.ask(&copy);
    site.lab.verb("restart", &["--daemon", "node1"]).ok();
    site.copies("one");
    site.root(&format!("mosctl evacuate {}", text(&copy, "node")));
    let moved = site.copies_when("one", |now| is_healthy(&now[0]) && now[0]["node"] != copy["node"]);
    assert_eq!(site.ask(&moved[0])[2], before[2]);
    site.root("touch enough");
    let said = load.end().ok();
    assert!(said.contains("requests in") && !said.contains("errors") && !said.contains("Non-2xx"), "{said}");
}

#[test]
fn an_address_of_ipv6_outlives_its_node() {
    let Some(site) = Site::with(3, &["curl", "haproxy"], "job_addresses=[\"fd00:77::100/120\"]") else {
        return;
    };
    for number in 1..=3 {
        site.lab
            .sh(&format!("node{number}"), &format!("ip address add fd00:77::{number}/64 dev eth0 nodad"))
            .ok();
    }
    site.root(&format!("mosctl drain node1; mosctl service start web -n 2 -- {APP} && mosctl route add 8080 web --address fd00:77::100"));
    let ask = "curl -gsSf -m 2 '[fd00:77::100]:8080'";
    site.root(ask);
    let holder = site.root("mosctl route list | grep -o 'node[23]'");
    site.lab.verb("kill", &[holder.trim()]).ok();
    site.lab.until("node1", ask);
}

#[test]
fn no_request_of_real_clients_fails_through_a_rolling_reboot() {
    let Some(site) =
        Site::new(4, &["curl", "haproxy", "wrk", "swaks", "psql", "nginx", "aiosmtpd", "openssl"])
    else {
        return;
    };
    let (ip, on) = (format!("{}200", site.network), "--on node1,node2,node3");
    // The clients' node takes no address.
    site.root("mosctl drain node4");
    site.root("openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=test -addext subjectAltName=DNS:nginx.test,DNS:app.test -keyout both.pem -out both.pem");
    site.root(&format!(
        "mosctl service start web -n 3 {on} -- {APP} && mosctl route add 8080 web --address {ip}"
    ));
    site.root(&format!("mosctl service start secure -n 2 {on} -- {APP} both.pem && mosctl route add 8443 secure --protocol tls --host app.test"));
    site.root(&format!("mosctl service start nginx -n 2 {on} -- sh nginx.sh && mosctl route add 8443 nginx --protocol tls --host nginx.test"));
    let mail = "sh -c 'exec aiosmtpd -n -l 0.0.0.0:$PORT -c aiosmtpd.handlers.Mailbox mail'";
    site.root(&format!("mkdir -p mail/new mail/cur mail/tmp; mosctl service start mail -n 2 {on} -- {mail} && mosctl route add 2525 mail --protocol smtp"));
    let postgres = format!(
        "PATH=$(echo /usr/lib/postgresql/*/bin):$PATH; initdb -U postgres -A trust db && echo 'host all all all trust' >>db/pg_hba.conf &&
        mosctl service start db {on} --check-command 'pg_isready -U postgres -h $MOS_ADDRESS -p $PORT' -- sh -c 'exec postgres -D db -h 0.0.0.0 -p $PORT -k \"\"' &&
        mosctl route add 5433 db --protocol tcp && psql -h node1 -p 5433 -U postgres -c 'create table calls (id serial)'"
    );
    site.sh(&site.lab.user(), &postgres).ok();
    let hosts = format!(
        "(cat /etc/hosts; echo {ip} nginx.test app.test) >/srv/hosts && mount --bind /srv/hosts /etc/hosts"
    );
    let clients = site.lab.start("node4", &format!("{hosts}; cd /data; bash clients.sh {ip}"));
    site.lab.until("node4", "test -s /data/wrk-http");
    for node in ["node1", "node2", "node3"] {
        print!("{}", site.lab.sh("node4", &format!("mosctl evacuate {node}")).ok());
        site.lab.verb("restart", &[node]).ok();
        site.lab.until("node4", &format!("mosctl undrain {node} && curl -sf {node}:8080"));
        ["web", "secure", "nginx", "mail", "db"].into_iter().for_each(|name| drop(site.copies(name)));
    }
    site.root("touch enough");
    clients.end().ok();
    assert_eq!(site.root("cat failed 2>/dev/null || true"), "");
    assert_eq!(site.root("ls mail/new | wc -l"), site.root("wc -l <swaks"));
    assert_eq!(
        site.root("psql -h node1 -p 5433 -U postgres -Atc 'select count(*) from calls'"),
        site.root("wc -l <psql")
    );
    let copies = ["web", "secure", "nginx", "mail"].map(|name| site.copies(name)).concat();
    assert!(copies.iter().all(|copy| copy["restarts"] == 0), "some have not moved: {copies:?}");
    println!("{}", site.root("wc -l wrk-* curl-* swaks psql"));
}

#[test]
fn an_address_is_refused_if_a_silent_machine_has_it_and_is_announced_only_at_first() {
    let Some(site) = Site::new(3, &["haproxy", "nft", "tshark"]) else { return };
    let (taken, free) = (format!("{}200", site.network), format!("{}201", site.network));
    // It answers ARP, and nothing else.
    let machine = format!(
        "ip link add other link eth0 type macvlan && unshare -n sh -c 'touch /srv/made; until ip link set other up; do sleep 0.1; done 2>/dev/null; \
         nft \"table ip silent {{ chain input {{ type filter hook input priority 0; policy drop; }}; }}\" && ip address add {taken}/24 dev other && touch /srv/up; sleep 600' &
         until [ -e /srv/made ]; do sleep 0.1; done; ip link set other netns $(pgrep -nf '^sh -c touch /srv/made'); wait"
    );
    let _machine = site.lab.start("node3", &machine);
    site.lab.until("node3", "test -e /srv/up");
    site.root(&format!("mosctl drain node3; mosctl service start web -- {APP}"));
    site.sh("root", &format!("mosctl route add 8080 web --address {taken}")).complains("has the address");
    site.root(&format!("mosctl route add 8080 web --address {free} && sleep 5"));
    let announcements = format!(
        "tshark -Q -i eth0 -f 'arp src host {free} and arp dst host {free}' -a duration:3 -T fields -e frame.number -P"
    );
    assert_eq!(site.lab.sh("node3", &announcements).ok(), "");
}
