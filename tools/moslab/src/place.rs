//! The paths of a lab, and the names of its parts.
//!
//! State that means nothing after a reboot is under `/run/moslab/LAB`. The nodes' files and logs are under
//! `/var/lib/moslab/LAB`. Both are removed with the lab.

use anyhow::{Context, Result, bail};
use api::advice::advised;
use nix::fcntl::{Flock, FlockArg};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Parent of every lab's state.
const RUN: &str = "/run/moslab";
/// Parent of every lab's files.
const FILES: &str = "/var/lib/moslab";
/// Longest name of a lab. The name becomes part of paths and of a control group's name.
const MAX_NAME: usize = 32;
/// Limit of nodes in one lab: they share one /24, and a bridge is one collision domain.
pub const MAX_NODES: u32 = 64;
/// The folder, inside a node, of the lab's own files (each node has its own `/run`).
pub const INSIDE: &str = "/run/mos";
/// Port of every node's daemon.
pub const PORT: u16 = 7700;

/// The name of a lab, and the paths that follow from it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Place {
    name: String,
}

impl Place {
    /// Checks the name: lower case letters, digits and dashes are allowed.
    pub fn new(name: &str) -> Result<Place> {
        let fits = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
        if name.is_empty() || name.len() > MAX_NAME || !name.chars().all(fits) || name.starts_with('-') {
            bail!(advised(
                format!("{name:?} cannot name a lab"),
                format!("use up to {MAX_NAME} lower case letters, digits and dashes, as in `--name lab2`")
            ));
        }
        Ok(Place { name: name.to_string() })
    }

    /// The lab's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Folder of the state that is removed with the supervisor.
    pub fn run_dir(&self) -> PathBuf {
        Path::new(RUN).join(&self.name)
    }

    /// Folder of the nodes' files and logs.
    pub fn files_dir(&self) -> PathBuf {
        Path::new(FILES).join(&self.name)
    }

    /// File with the lab's state, in JSON.
    pub fn state_file(&self) -> PathBuf {
        self.run_dir().join("state.json")
    }

    /// Socket on which the supervisor takes orders.
    pub fn control_socket(&self) -> PathBuf {
        self.run_dir().join("keeper.sock")
    }

    /// File for the supervisor's messages.
    pub fn keeper_log(&self) -> PathBuf {
        self.files_dir().join("keeper.log")
    }

    /// Folder of one node's files.
    pub fn node_dir(&self, node: &str) -> PathBuf {
        self.files_dir().join(node)
    }

    /// Folder of the files that all nodes see at `folder`.
    pub fn shared_dir(&self, folder: &std::path::Path) -> PathBuf {
        self.files_dir().join("shared").join(folder.strip_prefix("/").unwrap_or(folder))
    }

    /// File for the messages of one node's daemon.
    pub fn node_log(&self, node: &str) -> PathBuf {
        self.files_dir().join(format!("{node}.log"))
    }

    /// File with the configuration of one node's init.
    pub fn node_config(&self, node: &str) -> PathBuf {
        self.run_dir().join(format!("{node}.json"))
    }

    /// The address of node `number` (from 1): `10.77.X.number`, with X from the lab's name.
    ///
    /// Labs never meet, so equal X would do no harm. Different ones make logs easier to read.
    pub fn address(&self, number: u32) -> Ipv4Addr {
        let mixed = self.name.bytes().fold(0u32, |sum, b| sum.wrapping_mul(31).wrapping_add(b.into()));
        Ipv4Addr::new(10, 77, (mixed % 250) as u8, number.min(254) as u8)
    }
}

/// The name of node `number`.
pub fn node_name(number: u32) -> String {
    format!("node{number}")
}

/// Excludes other `up`s and `down`s while a command claims or removes a lab's folders.
///
/// The lock is on the parent folder itself, so no lock file is left behind.
pub fn lock() -> Result<Flock<File>> {
    // The loop repeats because another `down` may remove the folder between its opening and its locking here.
    for _ in 0..100 {
        fs::create_dir_all(RUN).with_context(|| format!("{RUN} cannot be made; moslab needs root"))?;
        let Ok(folder) = File::open(RUN) else { continue };
        let folder = Flock::lock(folder, FlockArg::LockExclusive)
            .map_err(|(_, errno)| errno)
            .with_context(|| format!("{RUN} cannot be locked"))?;
        let same = |a: &fs::Metadata, b: &fs::Metadata| a.ino() == b.ino() && a.dev() == b.dev();
        if let (Ok(held), Ok(named)) = (folder.metadata(), fs::metadata(RUN))
            && same(&held, &named)
        {
            return Ok(folder);
        }
    }
    bail!("{RUN} keeps vanishing while it is being locked; is something removing it?")
}

/// Removes the parents of all labs if no lab is left. The caller holds the lock.
pub fn remove_empty_parents() {
    // An error means that the folder is not empty, or not there. Both are fine.
    let _ = fs::remove_dir(FILES);
    let _ = fs::remove_dir(RUN);
}

/// Names of all labs that have a folder here, running or not.
pub fn existing() -> BTreeSet<String> {
    let entries = [RUN, FILES].into_iter().flat_map(fs::read_dir).flatten().flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_that_could_escape_are_refused() {
        for bad in ["", "..", "a/b", "-x", "A", "a b", &"x".repeat(40)] {
            assert!(Place::new(bad).is_err(), "{bad:?}");
        }
        assert!(Place::new("lab-2").is_ok());
    }

    #[test]
    fn addresses_stay_in_the_labs_network() {
        let place = Place::new("lab").expect("a good name");
        assert_eq!(place.address(3).octets()[..2], [10, 77]);
        assert_eq!(place.address(3).octets()[3], 3);
    }
}
