//! Resolves the words for nodes and processes: a node's name, number or address, `home`, `best` and `here`; a PID at
//! home, `job:NAME` and `job:NUMBER`.

use super::lineage::MAX_DEPTH;
use super::state::State;
use super::{Daemon, processes};
use api::spelling;
use api::{ApiError, ErrorKind, JobSpec, NodeInfo};
use std::collections::BTreeSet;

/// The destination of a move.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Destination {
    /// The node of this name, which may be the process' home.
    Node(String),
    /// The node that the policy finds best.
    Best,
    /// The node where the balancer wants the process.
    Balance,
}

/// The sender of a request, by the kernel's word.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Caller {
    /// The user id.
    pub uid: u32,
    /// The PID, or 0 if the process cannot be seen from here.
    pub pid: i32,
}

impl Caller {
    /// Whether the caller is the superuser.
    pub fn is_root(self) -> bool {
        self.uid == 0
    }
}

/// Makes an error with everything that a user needs.
pub fn error(
    kind: ErrorKind,
    what: impl Into<String>,
    why: impl Into<String>,
    next: impl Into<String>,
) -> ApiError {
    ApiError { kind, what: what.into(), why: why.into(), next: next.into(), blockers: Vec::new() }
}

/// A sorting key that puts `node2` before `node10`.
pub fn natural(name: &str) -> (String, u64, String) {
    let stem = name.trim_end_matches(|c: char| c.is_ascii_digit());
    let number = name[stem.len()..].parse().unwrap_or(0);
    (stem.to_string(), number, name.to_string())
}

/// The node meant by `text` among `nodes`.
pub fn find_node<'a>(nodes: &'a [NodeInfo], own: &str, text: &str) -> Result<&'a NodeInfo, ApiError> {
    let found = nodes.iter().find(|node| match text {
        "here" | "home" => node.name == own,
        _ => {
            let ip = node.address.rsplit_once(':').map_or("", |(ip, _)| ip);
            node.name == text || node.number.to_string() == text || node.address == text || ip == text
        }
    });
    found.ok_or_else(|| {
        let known: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
        let what = format!("there is no node `{text}`");
        let hint = spelling::hint(text, known.iter().copied());
        let why = format!("the cluster has {}{hint}", known.join(", "));
        error(ErrorKind::Failed, what, why, "see `mosctl nodes`")
    })
}

/// Whether a list of names and classes, as `mosrun -j` takes it, means this node.
pub fn means(list: &[String], node: &NodeInfo) -> bool {
    list.iter().any(|word| *word == node.name || node.classes.contains(word))
}

impl State {
    /// The node that a user means by `text`. One that is missing or down because of its version is refused.
    pub fn node(&self, text: &str) -> Result<NodeInfo, ApiError> {
        match find_node(&self.nodes(), &self.own.name, text) {
            Ok(node) if node.state == "up" => Ok(node.clone()),
            found => {
                let name = found.as_ref().map_or(text, |node| &node.name);
                self.troubles.other_version(name).map_or(found.cloned(), Err)
            }
        }
    }

    /// The processes that a caller means by `job:NAME`. Root means no job of another user's by a name that several users have given.
    pub fn members_meant(&self, job: &str, caller: Caller) -> Result<Vec<i32>, ApiError> {
        let pids = self.jobs.members_for(job, caller.uid);
        let owners: BTreeSet<_> = pids.iter().map(|pid| self.jobs.owner_of(*pid)).collect();
        if caller.is_root() && owners.len() > 1 {
            let why = format!("{} users have jobs of that name", owners.len());
            let next = format!("name one by its number, which `mosctl jobs {job}` shows");
            return Err(error(
                ErrorKind::Usage,
                format!("it is not clear which job:{job} is meant"),
                why,
                next,
            ));
        }
        Ok(pids)
    }

    /// Whether a job has asked for this very node.
    pub fn names(&self, spec: &JobSpec, node: &str) -> bool {
        let nodes = self.nodes();
        let start = spec.start_on.as_deref().and_then(|start| find_node(&nodes, &self.own.name, start).ok());
        start.is_some_and(|start| start.name == node)
            || nodes.iter().any(|one| one.name == node && means(&spec.any_of, one))
    }

    /// Reads a destination that a user has named for a process of this home. A node that is down is refused here.
    pub fn destination(&self, text: &str) -> Result<Destination, ApiError> {
        match text {
            "best" => return Ok(Destination::Best),
            "balance" => return Ok(Destination::Balance),
            _ => {}
        }
        let node = self.node(text)?;
        if node.state == "down" {
            let what = format!("node {} is down", node.name);
            let why = format!("nothing has been heard from {} for a while", node.address);
            return Err(error(ErrorKind::NodeDown, what, why, "see `mosctl nodes`; name another node"));
        }
        Ok(Destination::Node(node.name))
    }

    /// The nodes and classes in a list such as `N1,N5-N7,node[8-9]`, by their names.
    ///
    /// # Errors
    /// An element that is neither a node, nor a range of them, nor a class of one that is up.
    pub fn expand(&self, list: &[String]) -> Result<Vec<String>, ApiError> {
        let nodes = self.nodes();
        let find = |text: &str| find_node(&nodes, &self.own.name, text);
        let mut names = Vec::new();
        let unreadable =
            |why| error(ErrorKind::Usage, "the nodes are not understood", why, "see `mosrun --help`");
        for element in api::node_list::expand(&list.join(",")).map_err(unreadable)?.iter().map(String::as_str)
        {
            let range = element.split_once('-').and_then(|(from, to)| {
                let (from, to) = (find(from).ok()?, find(to).ok()?);
                Some(from.number.min(to.number)..=from.number.max(to.number))
            });
            let is_class = || nodes.iter().any(|node| node.classes.iter().any(|class| class == element));
            match (find(element), range) {
                (Ok(node), _) => names.push(node.name.clone()),
                (Err(_), Some(range)) => {
                    names.extend(nodes.iter().filter(|n| range.contains(&n.number)).map(|n| n.name.clone()));
                }
                // A node that is down for long is not in the list of nodes any more.
                (Err(_), None) if is_class() || self.known_names.contains(element) => {
                    names.push(element.to_string());
                }
                (Err(_), None) => return Err(nobodys(element, &nodes)),
            }
        }
        if names.is_empty() && !list.is_empty() {
            // The list may come from an empty variable in a script. Without an error, the job would lose its limit.
            let (what, why) = ("no node is named", "the list of nodes is empty");
            return Err(error(ErrorKind::Usage, what, why, "name nodes or classes, or leave `-j` out"));
        }
        let mut seen = BTreeSet::new();
        names.retain(|name| seen.insert(name.clone()));
        Ok(names)
    }

    /// Whether there is a node that can run a job, with what the job asks for.
    ///
    /// # Errors
    /// The node on which the job is to start does not exist or is down; all nodes on which it may run are down; or none
    /// of them has as much memory as the job says that it will need.
    pub fn has_place_for(&self, spec: &JobSpec) -> Result<(), ApiError> {
        if let Some(node) = spec.start_on.as_deref().filter(|node| *node != "best") {
            self.destination(node)?;
        }
        let nodes = self.nodes();
        let may = |node: &&NodeInfo| spec.any_of.is_empty() || means(&spec.any_of, node);
        let up: Vec<&NodeInfo> = nodes.iter().filter(|node| node.state != "down").filter(may).collect();
        if up.is_empty() {
            let what = format!("no node of {} is up", spec.any_of.join(", "));
            let why = "the job may run on these only";
            return Err(error(ErrorKind::NodeDown, what, why, "see `mosctl nodes`; name others"));
        }
        // A node that has not told its memory yet may have enough.
        let room = |node: &&NodeInfo| node.mem_total_bytes.saturating_add(node.swap_total_bytes);
        let Some(largest) =
            up.iter().copied().max_by_key(room).filter(|_| up.iter().all(|node| node.mem_total_bytes > 0))
        else {
            return Ok(());
        };
        match spec.mem_bytes.filter(|bytes| *bytes > room(&largest)) {
            None => Ok(()),
            Some(bytes) => {
                let mib = |bytes: u64| bytes.div_ceil(1 << 20);
                let what = format!("no node has {} MiB of memory", mib(bytes));
                let why = format!("{} has the most: {} MiB", largest.name, mib(room(&largest)));
                Err(error(ErrorKind::Failed, what, why, "ask for less (`mosrun -m`), or name other nodes"))
            }
        }
    }
}

/// The error for a word that is neither a node nor a class.
fn nobodys(element: &str, nodes: &[NodeInfo]) -> ApiError {
    let names = nodes.iter().map(|node| node.name.as_str());
    let mut classes: Vec<&str> = nodes.iter().flat_map(|node| &node.classes).map(String::as_str).collect();
    classes.sort_unstable();
    classes.dedup();
    let hint = spelling::hint(element, names.clone().chain(classes.iter().copied()));
    let mut why = format!("the nodes are {}", names.collect::<Vec<_>>().join(", "));
    if !classes.is_empty() {
        why = format!("{why}, the classes {}", classes.join(", "));
    }
    let what = format!("`{element}` is neither a node nor a class");
    error(ErrorKind::Failed, what, format!("{why}{hint}"), "see `mosctl nodes`")
}

impl Daemon {
    /// The processes meant by `text`, each of which `caller` may act on. A plain process that is named
    /// by its PID becomes a job of its own, which the balancer leaves alone.
    pub(super) fn find_processes(&self, caller: Caller, text: &str) -> Result<Vec<i32>, ApiError> {
        let pids = match text.strip_prefix("job:") {
            Some(job) => {
                let members = self.lock().members_meant(job, caller)?;
                if members.is_empty() {
                    let why = "no process of a job of that name or number is at home here";
                    return Err(error(ErrorKind::Failed, format!("there is no {text}"), why, "see `mosps`"));
                }
                members
            }
            None => vec![self.find_process(caller, text)?],
        };
        // The process may have ended since the last look at `/proc`, up to a second ago.
        let pids: Vec<i32> = pids.into_iter().filter(|pid| self.is_there(*pid)).collect();
        if pids.is_empty() {
            let kind = if text.starts_with("job:") { "" } else { "process " };
            let what = format!("there is no {kind}{text}");
            return Err(error(ErrorKind::Failed, what, "it has ended", "see `mosps`"));
        }
        let state = self.lock();
        for pid in &pids {
            let owner = state.jobs.processes.get(pid).map(|process| process.kept.uid);
            if !caller.is_root() && owner != Some(caller.uid) {
                return Err(somebody_elses(*pid));
            }
        }
        Ok(pids)
    }

    /// Whether a process of a job, at home here, has not ended yet.
    pub(super) fn is_there(&self, pid: i32) -> bool {
        let start_time = self.lock().jobs.processes.get(&pid).map(|process| process.kept.start_time);
        let found = processes::read(pid, self.units);
        start_time.is_some()
            && found.is_some_and(|stat| !stat.has_ended() && Some(stat.start_time) == start_time)
    }

    fn find_process(&self, caller: Caller, text: &str) -> Result<i32, ApiError> {
        let pid: i32 = text.parse().ok().filter(|pid| *pid > 0).ok_or_else(|| {
            let why = "a process is named by its PID at home, or job:NAME";
            error(ErrorKind::Usage, format!("`{text}` names no process"), why, "see `mosps`")
        })?;
        if self.lock().jobs.processes.contains_key(&pid) {
            return Ok(pid);
        }
        let stat = processes::read(pid, self.units).filter(|stat| !stat.has_ended());
        let (Some(stat), Some(uid)) = (stat, processes::owner(pid)) else {
            let why = "no process has that PID on this node";
            return Err(error(ErrorKind::Failed, format!("there is no process {pid}"), why, "see `mosps`"));
        };
        if !caller.is_root() && uid != caller.uid {
            return Err(somebody_elses(pid));
        }
        if pid == 1 || pid == std::process::id() as i32 {
            let why = "it is part of what runs this node";
            return Err(error(
                ErrorKind::Refused,
                format!("process {pid} cannot be moved"),
                why,
                "name another",
            ));
        }
        self.take_in(&stat, uid);
        Ok(pid)
    }

    /// Makes sure that a process with a shepherd is known, even if the daemon before this one had no time to save it.
    pub(super) fn remember(&self, pid: i32) {
        if self.lock().jobs.processes.contains_key(&pid) {
            return;
        }
        if let (Some(stat), Some(uid)) = (processes::read(pid, self.units), processes::owner(pid)) {
            self.take_in(&stat, uid);
        }
    }

    /// Makes a process that nobody started with `mosrun` a job of its own. A child of a job that no look at `/proc` has
    /// shown yet joins that job.
    fn take_in(&self, stat: &processes::Stat, uid: u32) {
        let above = std::iter::successors(Some(stat.parent), |pid| {
            processes::read(*pid, self.units).map(|stat| stat.parent)
        });
        let above: Vec<i32> = above.take_while(|pid| *pid > 1).take(MAX_DEPTH).collect();
        {
            let mut state = self.lock();
            // A look at `/proc` may have come between.
            if state.jobs.processes.contains_key(&stat.pid) {
                return;
            }
            let relative = above.into_iter().find(|pid| state.jobs.processes.contains_key(pid));
            if relative.is_some_and(|relative| state.jobs.adopt(&self.config.name, stat, relative)) {
                // A relative may be another user's.
                state.jobs.looked(stat.pid, processes::command_line(stat.pid), Some(uid));
                return;
            }
        }
        let spec = api::JobSpec {
            io_bound: true,
            command: vec![processes::command_line(stat.pid)],
            ..api::JobSpec::default()
        };
        self.register(&mut self.lock(), stat, uid, spec);
        self.save_now.notify_one();
    }
}

fn somebody_elses(pid: i32) -> ApiError {
    let why = "it belongs to another user";
    error(ErrorKind::Refused, format!("process {pid} is not yours"), why, "ask its owner, or be root")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state() -> State {
        let config =
            setup::config::Settings { name: Some("n1".into()), speed: Some(1), ..Default::default() };
        let config = config.resolve().expect("resolves");
        let address = "10.0.0.1:7700".parse().expect("an address");
        let mut state = State::new(&config, address, 1, &Default::default()).expect("good settings");
        (state.own.mem_total_bytes, state.limits.classes) = (4 << 30, vec!["gpu".into()]);
        state.known_names.insert("n9".into());
        state
    }

    #[test]
    fn what_nobody_has_is_refused_before_the_start() {
        let state = state();
        let list =
            |words: &[&str]| state.expand(&words.iter().map(|word| word.to_string()).collect::<Vec<_>>());
        assert_eq!(list(&["n1", " gpu", "", "n9", "1-1"]).expect("known"), ["n1", "gpu", "n9"]);
        assert_eq!((list(&[]).expect("no limit").len(), list(&["", " "]).is_err()), (0, true));
        let error = list(&["n1", "gpuu"]).expect_err("nobody's");
        assert!(error.what.contains("`gpuu`") && error.why.contains("did you mean `gpu`"), "{error:?}");
        let ask = |spec: JobSpec| state.has_place_for(&spec).map_err(|error| error.kind);
        assert_eq!(ask(JobSpec { mem_bytes: Some(1 << 30), ..JobSpec::default() }), Ok(()));
        assert_eq!(ask(JobSpec { mem_bytes: Some(9 << 30), ..JobSpec::default() }), Err(ErrorKind::Failed));
        assert_eq!(
            ask(JobSpec { any_of: vec!["n9".into()], ..JobSpec::default() }),
            Err(ErrorKind::NodeDown)
        );
        assert_eq!(
            ask(JobSpec { start_on: Some("n2".into()), ..JobSpec::default() }),
            Err(ErrorKind::Failed)
        );
    }

    #[test]
    fn nodes_have_many_names() {
        let mut names = ["node10", "node2", "alpha", "node1"];
        names.sort_by_key(|name| natural(name));
        assert_eq!(names, ["alpha", "node1", "node2", "node10"]);
        let node = |name: &str, number, address: &str| NodeInfo {
            name: name.into(),
            number,
            address: address.into(),
            ..NodeInfo::default()
        };
        let nodes = [node("a", 1, "10.0.0.1:7700"), node("b", 2, "10.0.0.2:7700")];
        for text in ["b", "2", "10.0.0.2", "10.0.0.2:7700", "here", "home"] {
            assert_eq!(find_node(&nodes, "b", text).expect("found").name, "b", "{text}");
        }
        let error = find_node(&nodes, "b", "c").expect_err("unknown");
        assert_eq!(error.kind.exit_code(), 1);
        assert!(error.why.contains("a, b"));
    }
}
