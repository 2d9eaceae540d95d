//! The users of this node, and who they are on other nodes.
//!
//! A user is the same on two nodes if both number and name agree. Root is root everywhere: it holds the cluster key.

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// The user id of a user who is not known here, and so owns nothing. No process can have it (setuid(2)).
pub const STRANGER: u32 = u32::MAX;
/// How long the name of a user is used again, and how long a directory service may take to tell it.
const NAME_KEPT: Duration = Duration::from_mins(1);
const NAME_LIMIT: Duration = Duration::from_secs(1);

/// The sender of a request, as the kernel names it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Caller {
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

/// The user for whom a daemon asks.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Asker {
    pub uid: u32,
    name: String,
}

/// The names of users that were looked up of late.
#[derive(Debug, Default)]
pub struct Users {
    names: Mutex<HashMap<u32, (String, Instant)>>,
}

impl Users {
    /// The user of this id. If the name cannot be had in time, other nodes take the user for a stranger.
    pub async fn asker(&self, uid: u32) -> Asker {
        Asker { uid, name: self.name(uid).await.unwrap_or_default() }
    }

    /// The name of a user of this node.
    pub async fn name(&self, uid: u32) -> Option<String> {
        let names = || self.names.lock();
        names().retain(|_, (_, at)| at.elapsed() < NAME_KEPT);
        if let Some((name, _)) = names().get(&uid) {
            return Some(name.clone());
        }
        let lookup = tokio::task::spawn_blocking(move || user_name(uid));
        let name = tokio::time::timeout(NAME_LIMIT, lookup).await.ok()?.ok()?;
        names().insert(uid, (name.clone(), Instant::now()));
        Some(name)
    }

    /// The local user for whom another daemon asks.
    pub async fn caller(&self, asker: &Asker) -> Caller {
        let is_known = asker.uid == 0 || self.name(asker.uid).await.is_some_and(|name| name == asker.name);
        Caller { uid: if is_known { asker.uid } else { STRANGER }, pid: 0 }
    }
}

/// The name of a user, or the number if there is none. This may ask the network, so it must not be called by a task.
pub fn user_name(uid: u32) -> String {
    let user = nix::unistd::User::from_uid(nix::unistd::Uid::from_raw(uid));
    user.ok().flatten().map_or_else(|| uid.to_string(), |user| user.name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_number_with_another_name_is_a_stranger() {
        let users = Users::default();
        users.names.lock().insert(1000, ("ada".into(), Instant::now()));
        for (uid, name, wanted) in
            [(1000, "ada", 1000), (1000, "bob", STRANGER), (1000, "", STRANGER), (0, "", 0)]
        {
            assert_eq!(users.caller(&Asker { uid, name: name.into() }).await.uid, wanted, "{name}");
        }
    }
}
