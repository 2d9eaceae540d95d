//! Decides whether a job's paths lead into shared folders. Only the user's command can follow their symbolic links, with the user's
//! rights and on the user's node, and only the server knows which folders are shared. So the command reports the links.

use crate::{Launch, Text};
use serde::{Deserialize, Serialize};
use std::path::{Component, Path, PathBuf};

/// The most links that one path may have, as in path_resolution(7).
const MOST_LINKS: usize = 40;

/// A symbolic link, and the path that is left when all links are followed.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Link {
    path: Text,
    leads_to: Text,
}

/// Follows the links of an absolute path, whose end need not exist.
fn resolved(path: &Path, links_left: usize) -> PathBuf {
    path.canonicalize().unwrap_or_else(|_| {
        let (Some(folder), Some(name)) = (path.parent(), path.file_name()) else { return path.into() };
        match path.read_link() {
            Ok(target) if links_left > 0 => resolved(&folder.join(target), links_left - 1),
            _ => resolved(folder, links_left).join(name),
        }
    })
}

/// Removes each `..` with the name before it.
fn plain(path: &Path) -> PathBuf {
    let mut plain = PathBuf::new();
    for part in path.components() {
        if part == Component::ParentDir { _ = plain.pop() } else { plain.push(part) }
    }
    plain
}

impl Launch {
    /// The working directory, and the files of the streams other than `/dev/null`.
    fn paths(&self) -> impl Iterator<Item = PathBuf> {
        let files = [&self.stdin, &self.stderr].into_iter().flatten().chain([&self.stdout]);
        let files =
            files.filter(|file| file.0 != b"/dev/null").map(|file| self.folder.path().join(file.path()));
        files.chain([self.folder.path().into()])
    }

    /// Notes the links on the way to its paths, and to these further ones.
    pub fn note_links(&mut self, further: &[&Path]) {
        let paths = Vec::from_iter(self.paths().chain(further.iter().map(PathBuf::from)));
        let mut steps = Vec::from_iter(paths.iter().flat_map(|path| path.ancestors()));
        steps.sort();
        steps.dedup();
        let link = |path: &Path| Link {
            path: path.to_path_buf().into(),
            leads_to: resolved(path, MOST_LINKS).into(),
        };
        self.links = steps.into_iter().filter(|step| step.is_symlink()).map(link).collect();
    }

    /// Where a path leads, as far as the links were noted.
    fn follow(&self, path: &Path) -> PathBuf {
        let behind = |link: &Link| Some((path.strip_prefix(link.path.path()).ok()?, link.leads_to.clone()));
        let last = self.links.iter().filter_map(behind).min_by_key(|(rest, _)| rest.components().count());
        plain(&last.map_or(path.into(), |(rest, target)| target.path().join(rest)))
    }

    /// Whether a path lies in one of these folders, both as it is written and behind its links.
    pub fn leads_into(&self, folders: &[PathBuf], path: &Path) -> bool {
        let (written, real) = (plain(path), self.follow(path));
        folders.iter().any(|folder| written.starts_with(folder))
            && folders.iter().any(|folder| real.starts_with(self.follow(folder)))
    }

    /// Whether the job finds its folder and its files on every node that has these folders.
    pub fn is_within(&self, folders: &[PathBuf]) -> bool {
        self.paths().all(|path| self.leads_into(folders, &path))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    #[test]
    fn an_output_is_shared_only_if_its_links_stay_in_shared_folders() {
        let top = tempfile::tempdir().expect("a folder");
        let at = |name: &str| top.path().join(name);
        for folder in ["mount/inner", "local/deep"] {
            std::fs::create_dir_all(at(folder)).expect("made");
        }
        let links = [
            ("data", "mount"),
            ("mount/near", "inner"),
            ("mount/far", "../local"),
            ("mount/deep", "../local/deep"),
            ("mount/dangling", "../local/new"),
            ("mount/circle", "circle"),
        ];
        for (link, target) in links {
            symlink(target, at(link)).expect("linked");
        }
        let is_shared = |output: &str| {
            let mut launch = Launch { folder: at("data").into(), stdout: output.into(), ..Launch::default() };
            launch.note_links(&[]);
            launch.is_within(&[at("data")])
        };
        for output in ["out", "near/%a/out", "inner/../out", "/dev/null", "circle"] {
            assert!(is_shared(output), "{output}");
        }
        for output in ["far/%a", "dangling", "deep/../out", "../local/out"] {
            assert!(!is_shared(output), "{output}");
        }
    }
}
