//! Keeps the daemon's knowledge of a guest on this node.

use crate::node::processes::{self, Stat};
use api::ProcessInfo;
use std::collections::BTreeMap;
use std::time::Instant;

/// The state of a guest until it runs.
const ARRIVING: &str = "arriving";

/// A host shepherd and its guest.
#[derive(Debug)]
pub struct Guest {
    /// The guest's PID at home, and the home's name.
    pub at_home: Option<(i32, String)>,
    pid: Option<i32>,
    uid: u32,
    user: String,
    state: String,
    command: String,
    cpu_pct: f64,
    rss_bytes: u64,
    /// The part of its memory that its parent has too.
    common_bytes: u64,
    /// The memory with which the guest was announced, until it is measured here, bytes.
    announced_bytes: u64,
    /// The part of that memory which the node's figures still count as free.
    pub(super) awaited_bytes: u64,
    cpu_ms: Option<(Instant, u64)>,
    /// The time at which the guest's session arrived.
    pub since: Instant,
    /// The other processes of the guest's subtree.
    others: Vec<Guest>,
}

impl Guest {
    /// A guest that is about to take so much memory.
    pub(super) fn arriving(bytes: u64, at_home: Option<(i32, String)>) -> Guest {
        Guest {
            at_home,
            pid: None,
            uid: 0,
            user: String::new(),
            state: ARRIVING.into(),
            command: String::new(),
            cpu_pct: 0.0,
            rss_bytes: 0,
            common_bytes: 0,
            announced_bytes: bytes,
            awaited_bytes: bytes,
            cpu_ms: None,
            since: Instant::now(),
            others: Vec::new(),
        }
    }

    /// Takes in a report of the shepherd. `user`: the owner's id and name.
    pub(super) fn described(
        &mut self,
        at_home: (i32, String),
        pid: Option<i32>,
        others: Vec<(i32, i32)>,
        user: (u32, String),
        state: String,
        command: String,
    ) {
        (self.at_home, self.pid) = (Some(at_home), pid);
        self.know_others(others);
        ((self.uid, self.user), self.state, self.command) = (user, state, command);
    }

    /// Takes in the other processes of the subtree, by their PIDs at home and here.
    fn know_others(&mut self, others: Vec<(i32, i32)>) {
        let home = self.at_home.as_ref().map(|(_, home)| home.clone()).unwrap_or_default();
        let (uid, user) = (self.uid, self.user.clone());
        let mut known = std::mem::take(&mut self.others);
        self.others = others
            .into_iter()
            .map(|(at_home, pid)| match known.iter().position(|guest| guest.pid == Some(pid)) {
                Some(at) => known.swap_remove(at),
                None => Guest {
                    at_home: Some((at_home, home.clone())),
                    pid: Some(pid),
                    uid,
                    user: user.clone(),
                    state: "running".into(),
                    command: processes::command_line(pid),
                    ..Guest::arriving(0, None)
                },
            })
            .collect();
    }

    /// The processes of the subtree: the PID of each here, and its PID at home with the home's name.
    pub fn processes(&self) -> impl Iterator<Item = (i32, Option<&(i32, String)>)> {
        let all = std::iter::once(self).chain(&self.others);
        all.filter_map(|guest| Some((guest.pid?, guest.at_home.as_ref())))
    }

    /// Resident memory of the whole subtree, bytes.
    pub fn rss_bytes(&self) -> u64 {
        self.others.iter().map(|other| other.rss_bytes - other.common_bytes).sum::<u64>() + self.rss_bytes
    }

    /// The memory that the subtree has, or will have when it has arrived, bytes.
    pub fn claimed_bytes(&self) -> u64 {
        self.rss_bytes().max(self.announced_bytes)
    }

    /// Number of the subtree's threads that want to run, as far as its use of the CPU shows.
    pub fn demand(&self) -> f64 {
        let used = self.others.iter().map(|other| other.cpu_pct).sum::<f64>() + self.cpu_pct;
        if used < 5.0 { 0.0 } else { (used / 100.0).ceil() }
    }

    /// Takes in what `/proc` on this node says of the subtree.
    pub fn sampled(&mut self, stats: &BTreeMap<i32, Stat>) {
        if self.state != ARRIVING {
            (self.announced_bytes, self.awaited_bytes) = (0, 0);
        }
        for other in &mut self.others {
            other.sampled(stats);
        }
        let Some(stat) = self.pid.and_then(|pid| stats.get(&pid)) else { return };
        (self.rss_bytes, self.common_bytes) = (stat.rss_bytes, stat.common_bytes);
        let now = Instant::now();
        if let Some((at, before)) = self.cpu_ms {
            let elapsed = now.saturating_duration_since(at).as_secs_f64().max(0.001);
            self.cpu_pct = (self.cpu_pct + stat.cpu_ms.saturating_sub(before) as f64 / elapsed / 10.0) / 2.0;
        }
        self.cpu_ms = Some((now, stat.cpu_ms));
    }

    /// Describes the subtree for lists, with one entry for each process.
    pub fn infos(&self, here: &str) -> Vec<ProcessInfo> {
        // If only the other processes have a PID, the first one has ended, and its children go on.
        let gone = self.pid.is_none() && !self.others.is_empty();
        (!gone).then_some(self).into_iter().chain(&self.others).filter_map(|guest| guest.info(here)).collect()
    }

    /// Describes this process alone; `None`: it is not known yet which one it is.
    fn info(&self, here: &str) -> Option<ProcessInfo> {
        let (pid, home) = self.at_home.clone()?;
        Some(ProcessInfo {
            pid,
            user: self.user.clone(),
            uid: self.uid,
            home,
            node: here.to_string(),
            state: self.state.clone(),
            cpu_pct: (self.cpu_pct * 10.0).round() / 10.0,
            rss_bytes: self.rss_bytes,
            command: self.command.clone(),
            ..ProcessInfo::default()
        })
    }
}
