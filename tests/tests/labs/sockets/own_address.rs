//! Jobs with an address of their own (`mosrun --address`).

use crate::recovery::homes;
use systest::lab::{Lab, Running};

const SERVER: &str = include_str!("../../../programs/sockets/own_address/server.py");
const CLIENT: &str = include_str!("../../../programs/sockets/own_address/client.py");
const STOPPED_MOVE: &str = "migrate --stop job:s node2";
const NODES: [&str; 3] = ["node1", "node2", "node3"];

/// A lab of three nodes, and an address for a job.
struct Site {
    lab: Lab,
    ip: String,
    /// The addresses of the nodes without their numbers.
    network: String,
}

impl Site {
    fn of(lab: Lab) -> Site {
        let network = lab.sh("node1", "hostname -I | sed 's/1 .*//'").ok().trim().to_string();
        lab.put("server.py", SERVER);
        lab.put("client.py", CLIENT);
        lab.sh("node1", "cp /srv/*.py /data").ok();
        Site { lab, ip: format!("{network}200"), network }
    }

    fn new(options: &[&str]) -> Option<Site> {
        systest::can_run_labs().then(|| Site::of(Lab::still(3, &[&["--shared", "/data"], options].concat())))
    }

    /// The command that starts a job `s` with the address.
    fn mosrun(&self, command: &str) -> String {
        format!("cd /data; mosrun --detach -J s -o log --address {} {command}", self.ip)
    }

    fn serve(&self) {
        self.lab.sh("node1", &self.mosrun(&format!("python3 server.py {} {}3", self.ip, self.network))).ok();
        self.lab.until("node1", "test -e /data/serving");
    }

    /// Starts a client, and waits until it is ready.
    fn client(&self, node: &str, kind: &str) -> Running {
        let client = self.lab.start(node, &format!("cd /data; python3 client.py {} {kind}", self.ip));
        self.lab.until(node, &format!("test -e /data/{kind}-{node}"));
        client
    }

    /// The nodes that answer for the address: each has a route to its own job.
    fn answering(&self) -> Vec<&str> {
        let has_route =
            |node: &&str| !self.lab.sh(node, &format!("ip route show {}", self.ip)).ok().is_empty();
        NODES.into_iter().filter(has_route).collect()
    }

    /// Lets clients and server finish. None of them may have noticed anything.
    fn finish(&self, clients: impl IntoIterator<Item = Running>) {
        self.lab.sh("node3", "touch /data/go").ok();
        clients.into_iter().for_each(|client| _ = client.end().ok());
        assert_eq!(
            self.lab
                .sh(
                    "node3",
                    "cd /data; touch end; until [ -e ended -o -s log ]; do sleep 0.05; done; cat log"
                )
                .ok(),
            ""
        );
    }

    fn await_clean(&self, nodes: &[&str]) {
        for node in nodes {
            self.lab.until(
                node,
                "! { ip link; ip route show table all; ip -6 route show table all; } | grep mos",
            );
        }
    }

    /// Begins a move in which the job is frozen for seconds, and returns when its namespace at home is closed, and so has no route to the node.
    fn freeze(&self, command: &str) -> Running {
        let (pid, moving) = (self.lab.await_job("node1", "s"), self.lab.start("node1", command));
        self.lab.until(
            "node1",
            &format!("grep -q mos0 /proc/{pid}/net/route && ! grep mos1 /proc/{pid}/net/route"),
        );
        moving
    }
}

fn take_load_along(site: &Site) {
    site.serve();
    // The job's home and host call it too, which a macvlan alone would not allow.
    let mut clients = Vec::from(NODES.map(|node| site.client(node, "load")));
    clients.push(site.client("node3", "callee"));
    for to in ["node2", "node3 --dry-run", "node3", "home", "node3 --dry-run", "node2"] {
        site.lab.migrate("s", to);
    }
    site.finish(clients);
    assert!(!site.lab.moves().iter().any(|one| one["cause"] == "retreat"), "{:?}", site.lab.moves());
    site.await_clean(&NODES);
}

#[test]
fn an_address_moves_under_load_and_no_client_notices() {
    Site::new(&[]).inspect(take_load_along);
}

#[test]
fn an_address_of_ipv6_moves_too() {
    let Some(site) = Site::new(&["--set", "job_addresses=[\"fd00:77::100/120\"]"]) else { return };
    for (node, number) in NODES.into_iter().zip(1..) {
        site.lab.sh(node, &format!("ip address add fd00:77::{number}/64 dev eth0 nodad")).ok();
    }
    let site = Site { ip: "fd00:77::100".into(), network: "fd00:77::".into(), ..site };
    // This node then calls the job from another address than its first.
    site.lab.sh("node3", "ip address add fd00:77::101/64 dev eth0 nodad").ok();
    site.lab.sh("node1", "mosrun --address fd00:77::101 true").fails(125, "another machine has it");
    take_load_along(&site);
}

#[test]
fn connections_in_each_state_outlast_moves_and_the_end_of_their_home() {
    let Some(site) = homes::lab(3).map(Site::of) else { return };
    site.serve();
    let client = site.client("node3", "states");
    site.lab.migrate_along("s", ["node2 --dry-run", "node2", "home --dry-run", "node3", "home"]);
    let pid = site.lab.await_job("node1", "s");
    let silent = site
        .lab
        .sh("node1", &format!("nsenter -n -t {pid} ss -Htin sport = :7002 | grep -o ' rto:[0-9]*'"))
        .ok();
    let timeouts = Vec::from_iter(silent.lines().map(|line| line[5..].parse::<u32>().expect("a number")));
    assert!(
        timeouts.len() == 8 && timeouts.iter().all(|ms| *ms < 1000),
        "rebuilt sockets have a round-trip time: {timeouts:?}"
    );

    site.lab.migrate("s", "node3");
    site.lab.sh("node1", "mosctl rehome job:s node2 && mosctl evacuate node1").ok();
    site.lab.verb("kill", &["node1"]).ok();
    site.lab.sh("node2", "migrate job:s node3").ok();
    site.finish([client]);
    assert_eq!(site.lab.sh("node3", "cat /data/heard").ok(), "lastlast");
    site.await_clean(&NODES[1..]);
}

#[test]
fn a_job_stays_until_a_client_has_taken_the_rest_of_a_closed_connection() {
    let Some(site) = Site::new(&[]) else { return };
    site.serve();
    let client = site.client("node3", "slow");
    site.lab.until("node1", "test -s /data/closed");
    site.lab.sh("node1", "migrate job:s node2").complains("has not taken yet");
    site.lab.sh("node1", "touch /data/go").ok();
    client.end().ok();
    site.lab.migrate("s", "node2");
    site.finish([]);
}

#[test]
fn a_move_that_fails_in_its_freeze_leaves_the_address_where_it_was() {
    let Some(site) = Site::new(&["--bandwidth", "100mbit"]) else { return };
    site.lab.sh("node1", "truncate -s 200M /data/ballast").ok();
    site.serve();
    let talking = site.client("node3", "talk");
    let moving = site.freeze(STOPPED_MOVE);
    site.lab.kill_home_shepherd(site.lab.await_job("node1", "s"));
    assert_ne!(moving.end().status, 0);

    let waiting = site.client("node3", "states");
    let moving = site.freeze(STOPPED_MOVE);
    site.lab.kill_host_shepherds("node2");
    assert_ne!(moving.end().status, 0);
    site.await_clean(&NODES[1..]);
    assert_eq!(site.answering(), ["node1"]);
    site.finish([talking, waiting]);
    site.await_clean(&NODES);
}

#[test]
fn a_change_of_home_that_fails_in_its_freeze_leaves_the_address_where_it_was() {
    let Some(site) = homes::lab_with(3, &["--bandwidth", "100mbit"]).map(Site::of) else { return };
    site.serve();
    // The job's own folder goes along in the freeze.
    site.lab.sh("node1", "cd /tmp/mosrun-* && head -c 200M /dev/urandom >scratch").ok();
    let (talking, rehome) = (site.client("node3", "talk"), "mosctl rehome job:s node2");
    let moving = site.freeze(rehome);
    site.lab.sh("node1", "kill -9 $(pgrep -f '^[^ ]*migckpt hand-over')").ok();
    assert_ne!(moving.end().status, 0);

    let waiting = site.client("node3", "states");
    let moving = site.freeze(rehome);
    site.lab.verb("partition", &["node2"]).ok();
    assert_ne!(moving.end().status, 0);
    assert_eq!(site.answering(), ["node1"]);
    site.lab.verb("heal", &[]).ok();
    site.finish([talking, waiting]);
    site.await_clean(&NODES);
}

#[test]
fn nobody_else_gets_an_address_behind_a_cut_link() {
    let Some(site) = Site::new(&[]) else { return };
    let (lab, second) = (&site.lab, format!("mosrun --address {} true", site.ip));
    site.serve();
    let client = site.client("node3", "talk");
    lab.migrate("s", "node2");
    lab.verb("restart", &["--daemon", "node1"]).ok();
    lab.await_up("node1", 3);
    lab.until("node3", &format!("{second} 2>&1 | grep 'job s of node node1 has it'"));

    lab.verb("partition", &["node1", "node2"]).ok();
    lab.sh("node3", &second).fails(125, "most nodes must agree");
    lab.verb("heal", &[]).ok();
    NODES.into_iter().for_each(|node| lab.await_up(node, 3));
    lab.migrate("s", "home");
    site.await_clean(&["node2"]);
    lab.verb("partition", &["node1"]).ok();
    lab.sh("node3", &second).fails(125, "node node1 may have it");
    lab.sh("node3", &format!("mosrun --address {}201 true", site.network)).ok();
    assert_eq!(site.answering(), ["node1"]);
    lab.verb("heal", &[]).ok();
    site.finish([client]);
}

#[test]
fn a_job_that_is_lost_with_a_shepherd_leaves_nothing_and_frees_its_address() {
    let Some(site) = Site::new(&[]) else { return };
    for is_home in [false, true] {
        site.lab.sh("node1", "rm -f /data/serving /data/talk-node3").ok();
        site.serve();
        let client = site.client("node3", "talk");
        site.lab.migrate("s", "node2");
        match is_home {
            true => site.lab.kill_home_shepherd(site.lab.await_job("node1", "s")),
            false => site.lab.kill_host_shepherds("node2"),
        }
        assert_ne!(client.end().status, 0);
        site.await_clean(&NODES);
    }
    site.lab.sh("node3", &format!("mosrun --address {} true", site.ip)).ok();
}

#[test]
fn one_of_three_that_ask_at_once_gets_the_address() {
    let Some(site) = Site::new(&[]) else { return };
    let asking = NODES.map(|node| site.lab.start(node, &site.mosrun("sleep 600")));
    let mut statuses = asking.map(|asked| asked.end().status);
    statuses.sort_unstable();
    assert_eq!((statuses, site.answering().len()), ([0, 125, 125], 1));
}

#[test]
fn what_cannot_have_an_address_or_take_it_along_is_refused() {
    let Some(site) = Site::new(&["--set", "job_addresses=[\"192.0.2.1\"]"]) else { return };
    let (lab, with) = (&site.lab, |end: &str| format!("mosrun --address {}{end} true", site.network));
    lab.sh_as(&lab.user(), "node1", &with("200")).fails(125, "only root grants addresses");
    lab.sh("node1", &with("199")).fails(125, "in no range of the setting `job_addresses`");
    lab.sh("node1", "mosrun --address 192.0.2.1 true")
        .fails(125, "has no address in the network of 192.0.2.1");
    lab.sh("node3", &format!("ip address add {}210/24 dev eth0", site.network)).ok();
    lab.sh("node1", &with("210")).fails(125, "another machine has it");
    lab.sh("node3", &with("210")).fails(125, "is the node's own address");
    let local =
        "echo nameserver 127.0.0.53 >/srv/resolv.conf; mount --bind /srv/resolv.conf /etc/resolv.conf";
    lab.sh("node2", &format!("{local}; {}", with("200"))).fails(125, "it could look up no name");
    site.await_clean(&NODES);

    lab.sh("node1", &site.mosrun("sh -c 'sleep 600 & echo $! >child; wait'")).ok();
    lab.until("node1", "mosps -a | grep \"^ *$(cat /data/child) \"");
    lab.sh("node1", "migrate $(cat /data/child) node2").fails(4, "which would stay behind");
    lab.sh("node1", "cd /data; mosctl checkpoint job:s").complains("which no checkpoint can hold");
    lab.migrate("s", "node2");
}
