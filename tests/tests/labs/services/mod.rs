//! Services, routes and flows, as their users see them.

mod copies;
mod faults;
mod flows;
mod routes;
mod secrets;
mod transfers;

use serde_json::Value;
use systest::lab::{Lab, Ran, wait_for};

const APP: &str = "python3 -S app.py";

/// A lab whose nodes share `/data`, with the programs in it.
struct Site {
    lab: Lab,
    /// The addresses of the nodes without their last number.
    network: String,
}

impl Site {
    /// `None`: labs cannot run, or one of these programs is missing.
    fn new(nodes: u32, programs: &[&str]) -> Option<Site> {
        Site::with(nodes, programs, "queue.kill_wait=2s")
    }

    fn with(nodes: u32, programs: &[&str], setting: &str) -> Option<Site> {
        let has = |name: &&&str| {
            ["/usr/bin", "/usr/sbin"].iter().any(|folder| std::path::Path::new(folder).join(name).exists())
        };
        if let Some(missing) = programs.iter().find(|name| !has(name)) {
            skips::skip_this(&format!("{missing} is not installed"));
            return None;
        }
        let lab =
            systest::can_run_labs().then(|| Lab::still(nodes, &["--shared", "/data", "--set", setting]))?;
        lab.put("app.py", include_str!("../../../programs/services/app.py"));
        lab.put("beat.py", include_str!("../../../programs/services/beat.py"));
        lab.put("asker.py", include_str!("../../../programs/services/asker.py"));
        lab.put("clients.sh", include_str!("../../../programs/services/clients.sh"));
        lab.put("nginx.sh", include_str!("../../../programs/services/nginx.sh"));
        let own = lab.sh("node1", "cp /srv/*.py /srv/*.sh /data && chmod 777 /data && hostname -I").ok();
        Some(Site { network: own[..=own.rfind('.').expect("an address")].into(), lab })
    }

    /// Runs a script in `/data` of node 1.
    fn sh(&self, user: &str, script: &str) -> Ran {
        self.lab.sh_as(user, "node1", &format!("cd /data; {script}"))
    }

    #[track_caller]
    fn root(&self, script: &str) -> String {
        self.sh("root", script).ok()
    }

    /// The copies of a service, when `holds` is true of them.
    #[track_caller]
    fn copies_when(&self, name: &str, holds: impl Fn(&[Value]) -> bool) -> Vec<Value> {
        wait_for(&format!("the copies of {name}"), || {
            let all: Value =
                serde_json::from_str(&self.sh("root", "mosctl service list --json").stdout).ok()?;
            let copies =
                all["services"].as_array()?.iter().find(|one| one["name"] == name)?["copies"].as_array()?;
            holds(copies).then(|| copies.clone())
        })
    }

    /// The copies of a service, when all are healthy.
    #[track_caller]
    fn copies(&self, name: &str) -> Vec<Value> {
        self.copies_when(name, |copies| copies.iter().all(is_healthy))
    }

    /// The words in which a copy of `app.py` answers: its service, its number, its start, and its count.
    #[track_caller]
    fn ask(&self, copy: &Value) -> Vec<String> {
        self.root(&format!("curl -sSf http://{}/", text(copy, "endpoint")))
            .split_whitespace()
            .map(String::from)
            .collect()
    }
}

fn is_healthy(copy: &Value) -> bool {
    copy["state"] == "healthy"
}

fn text<'a>(of: &'a Value, field: &str) -> &'a str {
    of[field].as_str().unwrap_or_default()
}
