//! Resolves what users say for nodes: a name, number, address or class, `home`, `here` and `best`.

use crate::State;
use api::{ApiError, ErrorKind, JobSpec, NodeInfo, error, spelling};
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

/// A sorting key that puts `node2` before `node10`.
pub fn natural(name: &str) -> (String, u64, String) {
    let stem = name.trim_end_matches(|c: char| c.is_ascii_digit());
    let number = name[stem.len()..].parse().unwrap_or(0);
    (stem.to_string(), number, name.to_string())
}

/// The node meant by `text` among `nodes`.
pub fn find_node<'a>(nodes: &'a [NodeInfo], own: &str, text: &str) -> Result<&'a NodeInfo, ApiError> {
    api::node_list::find(nodes, own, text).ok_or_else(|| {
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

/// The node that a user means by `text`. One that is missing or down because of its version is refused.
fn node(state: &State, text: &str) -> Result<NodeInfo, ApiError> {
    match find_node(&state.nodes(), &state.own.name, text) {
        Ok(node) if node.state == "up" => Ok(node.clone()),
        found => {
            let name = found.as_ref().map_or(text, |node| &node.name);
            state.members.troubles().other_version(name).map_or(found.cloned(), Err)
        }
    }
}

/// Whether a job has asked for this very node.
pub fn is_named(state: &State, spec: &JobSpec, node: &str) -> bool {
    let nodes = state.nodes();
    let start = spec.start_on.as_deref().and_then(|start| find_node(&nodes, &state.own.name, start).ok());
    start.is_some_and(|start| start.name == node)
        || nodes.iter().any(|one| one.name == node && means(&spec.any_of, one))
}

/// Reads a destination that a user has named for a process of this home. A node that is down is refused here.
pub fn destination(state: &State, text: &str) -> Result<Destination, ApiError> {
    match text {
        "best" => return Ok(Destination::Best),
        "balance" => return Ok(Destination::Balance),
        _ => {}
    }
    let node = node(state, text)?;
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
pub fn expand(state: &State, list: &[String]) -> Result<Vec<String>, ApiError> {
    let nodes = state.nodes();
    let find = |text: &str| find_node(&nodes, &state.own.name, text);
    let mut names = Vec::new();
    let unreadable =
        |why| error(ErrorKind::Usage, "the nodes are not understood", why, "see `mosrun --help`");
    for element in api::node_list::expand(&list.join(",")).map_err(unreadable)?.iter().map(String::as_str) {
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
            (Err(_), None) if is_class() || state.members.known_names().contains(element) => {
                names.push(element.to_string());
            }
            (Err(_), None) => return Err(unknown_name(element, &nodes)),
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
pub fn has_place_for(state: &State, spec: &JobSpec) -> Result<(), ApiError> {
    if let Some(node) = spec.start_on.as_deref().filter(|node| *node != "best") {
        destination(state, node)?;
    }
    let nodes = state.nodes();
    let may = |node: &&NodeInfo| spec.any_of.is_empty() || means(&spec.any_of, node);
    let up: Vec<&NodeInfo> = nodes.iter().filter(|node| node.state != "down").filter(may).collect();
    if up.is_empty() {
        let what = format!("no node of {} is up", spec.any_of.join(", "));
        let why = "the job may run on these only";
        return Err(error(ErrorKind::NodeDown, what, why, "see `mosctl nodes`; name others"));
    }
    // A node that has not told its memory yet may have enough.
    let room = |node: &&NodeInfo| node.mem_total_bytes.saturating_add(node.swap_total_bytes);
    if let Some(largest) = up.iter().copied().max_by_key(room)
        && up.iter().all(|node| node.mem_total_bytes > 0)
        && let Some(bytes) = spec.mem_bytes.filter(|bytes| *bytes > room(&largest))
    {
        let mib = |bytes: u64| bytes.div_ceil(1 << 20);
        let what = format!("no node has {} MiB of memory", mib(bytes));
        let why = format!("{} has the most: {} MiB", largest.name, mib(room(&largest)));
        return Err(error(ErrorKind::Failed, what, why, "ask for less (`mosrun -m`), or name other nodes"));
    }
    Ok(())
}

/// The name of the node that a user means by `text`, if it is not this one.
pub fn other_node(state: &State, text: &str) -> Result<Option<String>, ApiError> {
    Ok(Some(node(state, text)?.name).filter(|name| *name != state.own.name))
}

/// The error for a word that is neither a node nor a class.
fn unknown_name(element: &str, nodes: &[NodeInfo]) -> ApiError {
    let names = nodes.iter().map(|node| node.name.as_str());
    let classes: BTreeSet<&str> = nodes.iter().flat_map(|node| &node.classes).map(String::as_str).collect();
    let hint = spelling::hint(element, names.clone().chain(classes.iter().copied()));
    let mut why = format!("the nodes are {}", names.collect::<Vec<_>>().join(", "));
    if !classes.is_empty() {
        why = format!("{why}, the classes {}", Vec::from_iter(classes).join(", "));
    }
    let what = format!("`{element}` is neither a node nor a class");
    error(ErrorKind::Failed, what, format!("{why}{hint}"), "see `mosctl nodes`")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Instant;

    fn state(folder: &std::path::Path) -> State {
        let config = setup::config::Settings {
            name: Some("n1".into()),
            speed: Some(1),
            state_dir: Some(folder.into()),
            ..Default::default()
        };
        let config = config.resolve().expect("resolves");
        let address = "10.0.0.1:7700".parse().expect("an address");
        let mut state = State::new(&config, address, 1, &Default::default()).expect("good settings");
        state.own.measured(NodeInfo { mem_total_bytes: 4 << 30, ..NodeInfo::default() }, Instant::now());
        state.settings.load(&[("classes".into(), "gpu".into())].into()).expect("a setting");
        state.members.set_known_names(["n9".into()].into());
        state
    }

    #[test]
    fn what_nobody_has_is_refused_before_the_start() {
        let folder = tempfile::tempdir().expect("a folder");
        let state = state(folder.path());
        let list =
            |words: &[&str]| expand(&state, &words.iter().map(|word| word.to_string()).collect::<Vec<_>>());
        assert_eq!(list(&["n1", " gpu", "", "n9", "1-1"]).expect("known"), ["n1", "gpu", "n9"]);
        assert_eq!((list(&[]).expect("no limit").len(), list(&["", " "]).is_err()), (0, true));
        let error = list(&["n1", "gpuu"]).expect_err("nobody's");
        assert!(error.what.contains("`gpuu`") && error.why.contains("did you mean `gpu`"), "{error:?}");
        let ask = |spec: JobSpec| has_place_for(&state, &spec).map_err(|error| error.kind);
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
