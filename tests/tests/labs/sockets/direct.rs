//! Tests processes of one job that talk from host to host. `DIRECT_MOVES=N` makes N moves at random, by `DIRECT_SEED`.

use crate::steps::{as_user, node_of};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use systest::lab::{Lab, Running, wait_until};
use systest::setting;

const TRUSTED: &str = "trusted_network=true";
const UNTRUSTED: &str = "trusted_network=false";

/// The two workers of `talk.py`.
struct Talk {
    lab: Lab,
    job: Option<Running>,
    workers: [i64; 2],
}

impl Talk {
    /// Has the workers connect on node2 and node3, and waits until they talk directly. `None`: the test is skipped.
    fn start(lab: Lab, kind: &str) -> Option<Talk> {
        if let Err(errno) = linux::bpf::redirect::Redirection::load() {
            assert_eq!(errno, nix::errno::Errno::EPERM);
            skips::skip_this("may not load programs of BPF");
            return None;
        }
        lab.put("jobs/talk.py", include_str!("../../../programs/sockets/servers/talk.py"));
        let job =
            format!("cd /srv/jobs && exec {} mosrun -J talk /usr/bin/python3 talk.py {kind}", as_user(&lab));
        let job = Some(lab.start_job("talk", &job));
        let pid = |worker| {
            lab.until("node1", &format!("grep . /srv/jobs/pid{worker}")).trim().parse().expect("a PID")
        };
        let workers = [0, 1].map(pid);
        let mut talk = Talk { lab, job, workers };
        talk.lab.until("node1", "ss -Hltn sport = 7300 | grep .");
        talk.place(0, "node2");
        talk.place(1, "node3");
        talk.lab.put("jobs/go", "");
        talk.await_path(true);
        Some(talk)
    }

    fn place(&self, worker: usize, to: &str) {
        let pid = self.workers[worker];
        wait_until("the daemon to know a worker", || node_of(&self.lab, pid).is_some());
        self.lab.sh("node1", &format!("migrate {pid} {to}")).ok();
    }

    fn await_rounds(&mut self, count: u64) {
        let (wanted, job) = (self.lab.length("jobs/rounds") + count, self.job.as_mut().expect("a job"));
        wait_until("further rounds", || self.lab.length("jobs/rounds") >= wanted || !job.runs());
        assert!(job.runs(), "{:?}", self.job.take().map(Running::end));
    }

    /// Waits for whole rounds of which the real sockets see nothing, or for one that they see.
    fn await_path(&mut self, is_direct: bool) {
        let count = "ss -Htni sport = 7300 | grep -o 'bytes_received:[0-9]*'";
        wait_until("another path", || {
            self.await_rounds(1);
            let before = self.lab.sh("node1", count).ok();
            self.await_rounds(2);
            (self.lab.sh("node1", count).ok() == before) == is_direct
        });
    }

    /// Has node2 drop the packets of UDP that come in and meet a condition.
    fn drop_packets(&self, condition: &str) {
        let chain = format!(
            "chain input {{ type filter hook input priority 0; meta l4proto udp {condition} drop; }}; "
        );
        self.lab.sh("node2", &format!("nft 'table ip lossy {{ {chain} }}'")).ok();
    }

    fn finish(self) {
        self.lab.put("jobs/end", "");
        self.job.expect("a job").end().ok();
        assert_eq!(self.lab.log("node1").lines().find(|line| line.contains("comes home")), None);
    }
}

fn outlasts_moves_and_losses(network: &str) {
    let Some(mut talk) = Talk::start(still_lab!(3, "--set", network), "streams") else { return };
    talk.lab.put("sniff.py", include_str!("../../../programs/sockets/servers/sniff.py"));
    std::fs::copy(talk.lab.srv("node1", "sniff.py"), talk.lab.srv("node2", "sniff.py")).expect("copied");
    let is_readable = talk.lab.sh("node2", "/usr/bin/python3 /srv/sniff.py").ok();
    assert_eq!(is_readable, if network == TRUSTED { "True\n" } else { "False\n" });

    // A loss leaves bytes behind a gap.
    talk.drop_packets("meta length > 1000 numgen random mod 20 0");
    let mut dice = SmallRng::seed_from_u64(setting("DIRECT_SEED", 1));
    let at_random = (0..setting("DIRECT_MOVES", 0))
        .map(|_| (dice.random_range(0..2), ["node1", "node2", "node3"][dice.random_range(0..3)]));
    let tour = [(1, "node2"), (0, "node3 --dry-run"), (0, "node3"), (1, "node1"), (1, "node2")];
    for (worker, to) in tour.into_iter().chain(at_random) {
        talk.place(worker, to);
        match talk.workers.map(|pid| node_of(&talk.lab, pid)).contains(&Some("node1".into())) {
            true => talk.await_rounds(2),
            false => talk.await_path(true),
        }
    }
    talk.finish();
}

#[test]
fn an_encrypted_path_outlasts_moves_and_losses() {
    outlasts_moves_and_losses(UNTRUSTED);
}

#[test]
fn a_plain_path_outlasts_moves_and_losses() {
    outlasts_moves_and_losses(TRUSTED);
}

#[test]
fn hosts_that_are_cut_off_talk_through_home_or_wait() {
    let Some(mut talk) = Talk::start(still_lab!(3, "--set", TRUSTED), "streams") else { return };
    talk.drop_packets("");
    talk.await_path(false);
    talk.lab.sh("node2", "nft delete table ip lossy").ok();
    talk.await_path(true);
    talk.lab.verb("partition", &["node3"]).ok();
    talk.lab.until("node1", "mosps -a | grep 'cut off'");
    talk.lab.verb("heal", &[]).ok();
    talk.await_path(true);
    talk.finish();
}

#[test]
fn no_message_overtakes_a_change_of_files() {
    let Some(mut talk) = Talk::start(still_lab!(3, "--set", TRUSTED), "files") else { return };
    talk.await_rounds(6);
    talk.finish();
}

#[test]
fn no_message_overtakes_the_end_of_a_lock() {
    let Some(mut talk) = Talk::start(still_lab!(3, "--set", TRUSTED), "locks") else { return };
    talk.lab.put("jobs/lock", "");
    talk.await_path(false);
    for to in ["node3", "node2"].into_iter().cycle().take(setting("DIRECT_MOVES", 3)) {
        talk.place(0, to);
        talk.await_rounds(5);
    }
    talk.finish();
}

#[test]
fn a_killed_worker_ends_the_connection() {
    let Some(talk) = Talk::start(still_lab!(3), "streams") else { return };
    talk.lab.sh("node1", &format!("kill -9 {}", talk.workers[1])).ok();
    let ended = talk.job.expect("a job").end();
    assert!(
        ended.status == 1
            && ["ConnectionResetError", "BrokenPipeError", "bytes, or others"]
                .iter()
                .any(|end| ended.stderr.contains(end)),
        "{ended:?}"
    );
}

#[test]
fn what_a_killed_worker_has_sent_arrives_whole() {
    let lab = still_lab!(3);
    lab.put("jobs/last_words.py", include_str!("../../../programs/sockets/servers/last_words.py"));
    let job = lab.start_job("pair", "cd /srv/jobs && exec mosrun -J pair /usr/bin/python3 last_words.py");
    let pids = [("writer", "node2"), ("reader", "node3")].map(|(name, node)| {
        let pid = lab.until("node1", &format!("grep . /srv/jobs/{name}")).trim().to_string();
        lab.until("node1", &format!("migrate {pid} {node}"));
        pid
    });
    lab.put("jobs/go", "");
    lab.await_file("jobs/written");
    lab.sh("node1", &format!("kill -9 {}", pids[0])).ok();
    lab.await_gone(&["node2"], "last_words.py");
    lab.put("jobs/read", "");
    assert_eq!(job.end().ok(), "150000\n");
}

#[test]
fn the_last_bytes_of_a_worker_wait_for_a_peer_that_is_cut_off() {
    let Some(talk) = Talk::start(still_lab!(3), "streams") else { return };
    ["jobs/few", "jobs/hold", "jobs/end"].into_iter().for_each(|name| talk.lab.put(name, ""));
    talk.lab.await_file("jobs/ends");
    talk.lab.verb("partition", &["node2"]).ok();
    talk.lab.sh("node1", "rm /srv/jobs/hold").ok();
    talk.lab.await_gone(&["node3"], "talk.py");
    // This is longer than any other wait of the host's.
    std::thread::sleep(std::time::Duration::from_secs(6));
    talk.lab.verb("heal", &[]).ok();
    talk.finish();
}
