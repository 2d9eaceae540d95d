//! Small files of the daemon's own: written whole or not at all, and for root alone.

use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Reads a value from a JSON file; `None`: there is no such file.
pub fn read_json<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    match fs::read(path) {
        Ok(text) => Ok(Some(serde_json::from_slice(&text)?)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Replaces `path` by the value as JSON.
pub fn write_json<T: Serialize>(path: &Path, value: &T) -> io::Result<()> {
    replace(path, value, false)
}

/// Replaces `path` like [`write_json`], for a value that must not be lost with the machine's power.
pub fn write_json_for_good<T: Serialize>(path: &Path, value: &T) -> io::Result<()> {
    replace(path, value, true)
}

fn replace<T: Serialize>(path: &Path, value: &T, for_good: bool) -> io::Result<()> {
    let text = serde_json::to_vec_pretty(value)?;
    let new = path.with_extension("new");
    let mut file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&new)?;
    file.write_all(&text)?;
    if for_good {
        file.sync_all()?;
    }
    drop(file);
    fs::rename(&new, path)?;
    match path.parent() {
        Some(folder) if for_good => File::open(folder)?.sync_all(),
        _ => Ok(()),
    }
}

/// The folder with the hashes of this node's programs, beside the folder of a shepherd's control socket.
pub fn digests(control: &Path) -> std::path::PathBuf {
    control.parent().unwrap_or(control).with_file_name("digests")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn none_is_no_error_and_a_broken_one_is() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("numbers.json");
        assert_eq!(read_json::<Vec<u32>>(&path).expect("there is none"), None);
        write_json(&path, &[1, 2]).expect("written");
        assert_eq!(read_json::<Vec<u32>>(&path).expect("as written"), Some(vec![1, 2]));
        fs::write(&path, "[1, 2").expect("written");
        assert!(read_json::<Vec<u32>>(&path).is_err());
    }
}
