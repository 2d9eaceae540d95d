//! Two users' jobs, services and clients under random faults. `CHAOS_SECONDS` and `CHAOS_SEED` choose the run.

use super::postgres::{NO_POSTGRES, Postgres};
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use serde_json::Value;
use std::collections::BTreeSet;
use std::time::{Duration, Instant, SystemTime};
use systest::lab::{Lab, wait_until};
use systest::setting;

/// The node of the users' commands and clients, which no fault hits.
const DESK: &str = "node4";

#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    Reboot,
    Cut,
    FullDisk,
    LostMount,
    KilledDaemon,
    Evacuation,
}

struct Chaos {
    lab: Lab,
    /// The nodes that have lost their power, with the Unix times of that.
    reboots: Vec<(String, u64)>,
}

impl Chaos {
    fn sh(&self, script: &str) -> String {
        self.lab.sh(DESK, &format!("cd /data; {script}")).ok()
    }

    fn await_health(&self) {
        self.lab.await_up(DESK, 4);
        let is_well = "mosq nodes && [ $(mosctl service list | grep -c ' healthy ') = 5 ]";
        self.lab.until(DESK, is_well);
    }

    fn cause(&mut self, fault: Fault, node: &str, lasts: Duration) {
        let (lab, wait) = (&self.lab, || std::thread::sleep(lasts));
        let (harm, repair) = match fault {
            Fault::Reboot | Fault::Evacuation => {
                if fault == Fault::Reboot || lab.sh(DESK, &format!("mosctl evacuate {node}")).status == 0 {
                    lab.verb("kill", &[node]).ok();
                    let now = SystemTime::UNIX_EPOCH.elapsed().expect("a time").as_secs();
                    self.reboots.extend((fault == Fault::Reboot).then(|| (node.into(), now)));
                    wait();
                    lab.verb("restart", &[node]).ok();
                }
                return drop(lab.until(node, &format!("mosctl undrain {node}")));
            }
            Fault::Cut => {
                lab.verb("partition", &[node]).ok();
                wait();
                return drop(lab.verb("heal", &[]).ok());
            }
            Fault::KilledDaemon => return drop(lab.verb("restart", &["--daemon", node]).ok()),
            Fault::FullDisk => {
                ("mount -t tmpfs -o size=4k,mode=1777 none /tmp && echo >/tmp/full", "umount -l /tmp")
            }
            Fault::LostMount => ("mount -t tmpfs none /data", "umount -l /data"),
        };
        lab.sh(node, harm).ok();
        wait();
        lab.sh(node, repair).ok();
    }

    /// Checks that the job of a line of `accepted` has run as often as it must, and is reported as it has ended.
    fn judge_job(&self, line: &str, entries: &[Value], runs: &str, output: &str) {
        let [id, name, status] = Vec::from_iter(line.split(' '))[..] else { panic!("{line}") };
        let entry = entries.iter().find(|entry| entry["job"].as_u64() == id.parse().ok());
        let state = if status == "0" { "completed" } else { "failed" };
        assert!(entry.is_some_and(|entry| entry["state"] == state), "{line}: {entry:?}\n{runs}");
        assert_eq!(output, name, "{line}");
        let lines = Vec::from_iter(runs.split(',').map(|line| Vec::from_iter(line.split(' '))));
        let mut turns = Vec::from_iter(lines.iter().map(|words| words[0]));
        turns.dedup();
        assert_eq!(turns.len(), BTreeSet::from_iter(&turns).len(), "{name} has run twice at once: {runs}");
        let (last, earlier) = lines.split_last().expect("a line");
        assert_eq!(last.len(), 3, "{name} has not come to its end: {runs}");
        for end in earlier.iter().filter(|words| words.len() == 3) {
            // An end in the last moment of its node reaches no disk.
            let is_lost = |(node, at): &(String, u64)| {
                node == end[1] && end[2].parse().is_ok_and(|ended| at.abs_diff(ended) <= 2)
            };
            assert!(self.reboots.iter().any(is_lost), "{name} has run again after its end: {runs}");
        }
    }

    fn judge(&self) {
        wait_until("the end of all jobs", || !self.sh("mosq list").contains("bash"));
        let entries = self.lab.json(DESK, "mosq list --all --json");
        let all = self.sh(r#"while read -r id name status; do echo "$id $name $status|$(paste -sd, runs/$name)|$(cat outputs/$name)"; done <accepted"#);
        for line in all.lines() {
            let [job, runs, output] = Vec::from_iter(line.split('|'))[..] else { panic!("{line}") };
            self.judge_job(job, entries.as_array().expect("entries"), runs, output);
        }
        let ids = BTreeSet::from_iter(all.lines().map(|line| line.split(' ').next()));
        assert!(ids.len() == all.lines().count() && ids.len() > 10, "{all}");
        let starts = self.sh("uniq beats");
        assert_eq!(
            starts.lines().count(),
            BTreeSet::from_iter(starts.lines()).len(),
            "the only copy has run twice: {starts}"
        );
        assert_eq!(self.sh("cat foreign"), "");
        eprintln!("{} jobs, {} starts of the only copy", ids.len(), starts.lines().count());
    }
}

fn survive(settings: &[&str]) {
    let mut options = vec!["--shared", "/data", "--set", "cpus=3", "--set", "queue.node_timeout=20s"];
    options.extend(settings.iter().flat_map(|setting| ["--set", setting]));
    let mut chaos = Chaos { lab: Lab::still(4, &options), reboots: Vec::new() };
    let lab = &chaos.lab;
    lab.put("chaos.sh", include_str!("../../../programs/queue/chaos.sh"));
    lab.put("app.py", include_str!("../../../programs/services/app.py"));
    lab.put("beat.py", include_str!("../../../programs/services/beat.py"));
    lab.sh("node1", "cd /data; cp /srv/*.py /srv/*.sh .; mkdir runs outputs; touch accepted failed foreign; chmod -R a+rwX .").ok();
    chaos.sh(&format!("mosctl drain {DESK}"));
    let mut users = Vec::new();
    for (user, port) in [(lab.user(), 8001), ("daemon".into(), 8002)] {
        let serve = format!(
            "mosctl service start {user} -n 2 -- python3 -S app.py && mosctl route add {port} {user}"
        );
        lab.sh_as(&user, DESK, &format!("cd /data; {serve}")).ok();
        for words in [format!("submit {user}"), format!("ask {port} {user}")] {
            users.push(lab.start_as(&user, DESK, &format!("cd /data; exec bash chaos.sh {words}")));
        }
    }
    lab.sh_as(&lab.user(), DESK, "cd /data; mosctl service start one -- python3 -S beat.py").ok();

    let (mut dice, begun) = (SmallRng::seed_from_u64(setting("CHAOS_SEED", 1)), Instant::now());
    let mut faults = [
        Fault::Reboot,
        Fault::Cut,
        Fault::FullDisk,
        Fault::LostMount,
        Fault::KilledDaemon,
        Fault::Evacuation,
    ];
    loop {
        faults.shuffle(&mut dice);
        for fault in faults {
            let (node, lasts) = (
                format!("node{}", dice.random_range(1..=3)),
                Duration::from_millis(dice.random_range(500..14_000)),
            );
            eprintln!("{:.0?}: {fault:?} of {node} for {lasts:.1?}", begun.elapsed());
            let harm = "cat failed; uniq beats";
            let before = chaos.sh(harm);
            chaos.cause(fault, &node, lasts);
            chaos.await_health();
            match fault {
                // Requests that had reached a copy fail, and may do so late.
                Fault::Reboot | Fault::Cut => std::thread::sleep(Duration::from_secs(3)),
                _ => assert_eq!(
                    chaos.sh(harm),
                    before,
                    "a request has failed, or the only copy was started again"
                ),
            }
            chaos.await_health();
        }
        if begun.elapsed().as_secs() >= setting("CHAOS_SECONDS", 0) {
            break;
        }
    }
    chaos.sh("touch enough");
    users.into_iter().for_each(|user| drop(user.end()));
    chaos.judge();
}

fn has_programs() -> bool {
    let has_all =
        ["/usr/sbin/haproxy", "/usr/bin/curl"].iter().all(|path| std::path::Path::new(path).exists());
    if !has_all {
        skips::skip_this("needs HAProxy and curl: run tests/setup");
    }
    has_all
}

#[test]
fn nothing_is_lost_doubled_or_falsely_reported_with_sqlite() {
    require_labs!();
    if has_programs() {
        survive(&[]);
    }
}

#[test]
fn nothing_is_lost_doubled_or_falsely_reported_with_postgresql() {
    require_labs!();
    let Some(postgres) = Postgres::start() else { return skips::skip_this(NO_POSTGRES) };
    if has_programs() {
        survive(&[&postgres.setting()]);
    }
}
