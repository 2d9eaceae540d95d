//! Finds the files of the node that a verb of `mosctl cluster` changes.

use super::{failed, service};
use api::ApiError;
use cluster_key::DEFAULT_KEY;
use command_line::arguments::Socket;
use setup::config::{DEFAULT_STATE_DIR, Settings};
use std::path::{Path, PathBuf};

/// Options that name another node's files than those of this machine's service.
#[derive(Debug, clap::Args)]
pub struct Files {
    /// The daemon's settings [default: /etc/migd/migd.toml]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// The daemon's state directory [default: that of the settings]
    #[arg(long, value_name = "DIR")]
    state_dir: Option<PathBuf>,
}

/// The node that a verb changes.
#[derive(Debug)]
pub struct Node {
    /// The settings, with the options above them.
    pub settings: Settings,
    /// The key file.
    pub key: PathBuf,
    /// The state directory.
    pub state_dir: PathBuf,
    /// Only the key file was named, and is not that of the settings: the state directory is not that key's.
    pub is_loose_key: bool,
    /// All files are those that this machine's service uses.
    is_usual: bool,
}

impl Files {
    /// Reads the settings. `key` is the key file that the command line names; `what` is the first line of an error.
    pub fn node(&self, key: Option<&Path>, what: &str) -> Result<Node, ApiError> {
        let mut settings = Settings::from_file(self.config.as_deref())
            .map_err(|why| failed(what, &why, "correct the settings, or name others with --config"))?;
        let usual_key = settings.key.clone().unwrap_or_else(|| DEFAULT_KEY.into());
        let usual_state = settings.state_dir.clone().unwrap_or_else(|| DEFAULT_STATE_DIR.into());
        let key = key.unwrap_or(&usual_key).to_path_buf();
        let state_dir = self.state_dir.as_ref().unwrap_or(&usual_state).clone();
        let is_loose_key = key != usual_key && self.state_dir.is_none();
        let is_usual = self.config.is_none() && key == usual_key && state_dir == usual_state;
        (settings.key, settings.state_dir) = (Some(key.clone()), Some(state_dir.clone()));
        Ok(Node { settings, key, state_dir, is_loose_key, is_usual })
    }
}

impl Node {
    /// The socket of this node's daemon: the one that the command line names, else that of the settings.
    pub fn socket(&self, named: &Socket) -> Socket {
        Socket { socket: named.socket.clone().or_else(|| self.settings.socket.clone()) }
    }

    /// Whether systemd runs this node's daemon.
    pub fn is_service(&self) -> bool {
        self.is_usual && service::is_installed()
    }
}
