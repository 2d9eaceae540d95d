//! The folder for the logs and checkpoints of a user's services.
//!
//! A service runs as that user, so no rights keep it from publishing them. Instead they lie outside of its working directory where
//! that can be, and always under a name that no client can guess, in a folder that cannot be listed.

use api::{ApiError, ErrorKind};
use command_line::output;
use nix::unistd::{AccessFlags, access, getuid};
use queue_api::client::Client;
use queue_api::{Places, Request};
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

/// See the module.
pub struct Private {
    path: PathBuf,
    /// It lies outside of the working directory.
    pub is_outside: bool,
}

/// The folders in which it could lie, the best first. A service in a shared folder needs one that all nodes have.
fn candidates<'a>(work: &'a Path, home: Option<&'a Path>, shared: &'a [PathBuf]) -> Vec<&'a Path> {
    let is_shared = |folder: &Path| shared.iter().any(|top| folder.starts_with(top));
    let all = home
        .into_iter()
        .chain(work.ancestors())
        .chain(shared.iter().map(PathBuf::as_path))
        .chain([Path::new("/var/tmp")]);
    let mut all = Vec::from_iter(
        all.filter(|folder| folder.parent().is_some() && is_shared(folder) == is_shared(work)),
    );
    all.sort_by_key(|folder| folder.starts_with(work));
    all
}

fn is_own(found: &fs::Metadata) -> bool {
    // An NFS server may give root's files to nobody.
    found.is_dir() && (found.uid() == getuid().as_raw() || getuid().is_root() && found.uid() == 65534)
}

impl Private {
    /// The folder for a service with this working directory.
    pub fn choose(work: &Path, client: &mut Client) -> Result<Private, ApiError> {
        let (places, me) = (client.places()?, getuid().as_raw());
        let home = std::env::home_dir().and_then(|home| home.canonicalize().ok());
        let all = candidates(work, home.as_deref(), &places.shared);
        let is_usable = |base: &&Path| match fs::symlink_metadata(Places::folder_in(base, me)) {
            Ok(found) => is_own(&found),
            Err(_) => access(*base, AccessFlags::W_OK | AccessFlags::X_OK).is_ok(),
        };
        let best = || all.iter().copied().find(is_usable).unwrap_or(work);
        let top = places.shared.iter().find(|top| work.starts_with(top) && work != *top);
        if let Some(top) = top.filter(|_| best().starts_with(work)) {
            client.call(&Request::MakeFolder(top.clone()))?;
        }
        let base = best();
        Ok(Private {
            path: Places::folder_in(base, me).join(&places.secret_name),
            is_outside: !base.starts_with(work),
        })
    }

    /// Makes the folder if it is missing, and returns its path.
    pub fn make(&self) -> Result<PathBuf, ApiError> {
        let make = |folder: &Path, mode| {
            match DirBuilder::new().mode(mode).create(folder) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                made => made?,
            }
            if is_own(&fs::symlink_metadata(folder)?) {
                Ok(())
            } else {
                Err(io::Error::other("it is not a folder of yours"))
            }
        };
        let outer = self.path.parent().unwrap_or(&self.path);
        make(outer, Places::MODE).and_then(|()| make(&self.path, 0o700)).map(|()| self.path.clone()).map_err(
            |error| {
                let why = format!("the folder for its logs cannot be made: {}: {error}", outer.display());
                output::error(
                    ErrorKind::Failed,
                    "the service was not started",
                    &why,
                    "name another one with --logs, and with -C",
                )
            },
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_outside_of_the_service_comes_first_and_is_shared_if_the_service_is() {
        let shared = ["/data".into(), "/home".into()];
        let of =
            |work: &'static str, home: &'static str| candidates(work.as_ref(), Some(home.as_ref()), &shared);
        assert_eq!(of("/data/a/site", "/home/ann")[..2], ["/home/ann", "/data/a"].map(Path::new));
        assert_eq!(of("/data/site", "/root")[0], Path::new("/data"));
        assert_eq!(of("/home/ann", "/home/ann")[0], Path::new("/home"));
        assert_eq!(of("/srv/site", "/home/ann"), ["/srv", "/var/tmp", "/srv/site"].map(Path::new));
    }
}
