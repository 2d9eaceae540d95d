//! Takes one node out of what the state directory remembers of the cluster (`mosctl cluster forget`).

use super::{MEMBERS_FILE, SEEDS_FILE, parse_address, recorded_seeds};
use serde_json::Value;
use std::fs;
use std::io;
use std::path::Path;

/// Removes a node, named by its name or address, from the members seen before and from the recorded seeds. Returns
/// whether it was among them.
pub fn forget_member(state_dir: &Path, node: &str) -> io::Result<bool> {
    let members: Vec<Value> = match fs::read(state_dir.join(MEMBERS_FILE)) {
        Ok(text) => serde_json::from_slice(&text)?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        Err(error) => return Err(error),
    };
    let text = |member: &Value, field: &str| member[field].as_str().unwrap_or_default().to_string();
    let (gone, members): (Vec<Value>, Vec<Value>) = members
        .into_iter()
        .partition(|member| text(member, "name") == node || is_same(&text(member, "address"), node));
    let mut words = vec![node.to_string()];
    words.extend(gone.iter().flat_map(|member| [text(member, "name"), text(member, "address")]));
    let (gone_seeds, seeds): (Vec<String>, Vec<String>) =
        recorded_seeds(state_dir).into_iter().partition(|seed| words.iter().any(|word| is_same(seed, word)));
    if !gone.is_empty() {
        replace(&state_dir.join(MEMBERS_FILE), &serde_json::to_string(&members)?)?;
    }
    if !gone_seeds.is_empty() {
        replace(
            &state_dir.join(SEEDS_FILE),
            &seeds.iter().map(|seed| format!("{seed}\n")).collect::<String>(),
        )?;
    }
    Ok(!gone.is_empty() || !gone_seeds.is_empty())
}

/// Whether two words are the same name, or the same address with or without the usual port.
fn is_same(one: &str, other: &str) -> bool {
    one == other || parse_address(one).is_some_and(|address| parse_address(other) == Some(address))
}

/// Writes a file in one step, so that the daemon never reads half of it.
fn replace(path: &Path, text: &str) -> io::Result<()> {
    let new = path.with_extension("forgetting");
    fs::write(&new, text)?;
    fs::rename(&new, path)
}
