//! Keeps guests away from other people who have their user numbers on the host.
//!
//! A guest keeps its numbers, and the kernel lets everybody with the same user number signal it, trace it, and reach home's files
//! through its folder in `/proc`. A group number gives none of that. As in [`crate::node::users`], a user is the same on two
//! nodes if number and name agree.
//!
//! A host needs no account for its guests. The number must then be nobody's, which can change at any time. So such a guest is
//! shielded (`resources/system/shield.rs`), and goes home as soon as somebody has its number.

use crate::Daemon;
use crate::cluster::protocol::{Account, Question};
use linux::proc::status::Status;
use nix::unistd::{Uid, User};
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a look at a number holds, and how often the numbers of guests are looked at.
const HOLDS: Duration = Duration::from_secs(1);
/// How long a directory service may take to tell a name.
const LOOKUP_LIMIT: Duration = Duration::from_secs(3);
/// How long a home may take to fetch a guest.
const FETCH_LIMIT: Duration = Duration::from_mins(10);

/// Whose a user number is on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Holder {
    Account(String),
    /// The number is in this user's range of `/etc/subuid`.
    Subordinate(String),
    /// No account has the number, but this process does.
    Process(i32),
    Nobody,
}

/// The holders of user numbers on this node, and the users whose guests it has admitted.
#[derive(Debug, Default)]
pub struct UserNumbers {
    holders: Mutex<HashMap<u32, (Holder, Instant)>>,
    admitted: Mutex<HashMap<(String, u32), Account>>,
}

/// The user numbers of these processes, without root's. Root is root everywhere: it holds the cluster key.
pub fn users_of(pids: impl IntoIterator<Item = i32>) -> BTreeSet<u32> {
    let all = pids.into_iter().flat_map(Status::read).flat_map(|status| status.numbers("Uid"));
    all.filter(|&uid| uid != 0).collect()
}

impl UserNumbers {
    async fn holder(&self, uid: u32) -> Result<Holder, String> {
        self.holders.lock().retain(|_, (_, at)| at.elapsed() < HOLDS);
        if let Some((holder, _)) = self.holders.lock().get(&uid) {
            return Ok(holder.clone());
        }
        let lookup = tokio::time::timeout(LOOKUP_LIMIT, tokio::task::spawn_blocking(move || holder_of(uid)));
        let Ok(Ok(Ok(holder))) = lookup.await else {
            return Err(format!("its directory of users does not tell who has the number {uid}"));
        };
        self.holders.lock().insert(uid, (holder.clone(), Instant::now()));
        Ok(holder)
    }

    /// The account of a user of this node.
    pub async fn of(&self, uid: u32) -> Result<Account, String> {
        let name = if let Holder::Account(name) = self.holder(uid).await? { Some(name) } else { None };
        Ok(Account { uid, name })
    }

    /// Checks that nobody else has the number of a user of `home`. Returns whether the user has an account here.
    pub async fn admit(&self, home: &str, account: &Account) -> Result<bool, String> {
        let holder = self.holder(account.uid).await?;
        clash(account, &holder).map_or(Ok(()), Err)?;
        self.admitted.lock().insert((home.into(), account.uid), account.clone());
        Ok(matches!(holder, Holder::Account(_)))
    }

    /// The reason why the guests of `home` with these numbers cannot stay, if there is one.
    async fn clash_among(&self, home: &str, uids: BTreeSet<u32>) -> Option<String> {
        for uid in uids {
            let account = self.admitted.lock().get(&(home.into(), uid)).cloned();
            if let Some(why) = account.zip(self.holder(uid).await.ok()).and_then(|(a, h)| clash(&a, &h)) {
                return Some(why);
            }
        }
        None
    }
}

fn holder_of(uid: u32) -> nix::Result<Holder> {
    match User::from_uid(Uid::from_raw(uid)) {
        Ok(Some(user)) => return Ok(Holder::Account(user.name)),
        // Some sources of names tell in this way that they have no such user (getpwnam(3)).
        Ok(None) | Err(nix::Error::ENOENT | nix::Error::ESRCH) => {}
        Err(errno) => return Err(errno),
    }
    let ranges = std::fs::read_to_string("/etc/subuid").unwrap_or_default();
    // Guests and containers have PID namespaces of their own, from which they see no other guest.
    let has_it =
        |status: Status| status.numbers("NSpid").len() <= 1 && status.numbers("Uid").first() == Some(&uid);
    let process = || linux::proc::pids().into_iter().find(|&pid| Status::read(pid).is_ok_and(has_it));
    Ok(subordinate(&ranges, uid).or_else(|| process().map(Holder::Process)).unwrap_or(Holder::Nobody))
}

fn subordinate(ranges: &str, uid: u32) -> Option<Holder> {
    ranges.lines().find_map(|line| {
        let [user, first, count] = line.trim().split(':').collect::<Vec<_>>()[..] else { return None };
        (uid.checked_sub(first.parse().ok()?)? < count.parse().ok()?)
            .then(|| Holder::Subordinate(user.into()))
    })
}

/// The reason why a guest of this account is not safe from the holder of its number.
fn clash(account: &Account, holder: &Holder) -> Option<String> {
    let there = match holder {
        Holder::Account(name) if account.name.as_ref() != Some(name) => name.clone(),
        Holder::Subordinate(user) => format!("in {user}'s range of /etc/subuid"),
        Holder::Process(pid) if account.name.is_some() => format!("the user of process {pid}"),
        _ => return None,
    };
    let at_home = account.name.as_ref().map_or("has no account".into(), |name| format!("is {name}"));
    Some(format!("user number {} {at_home} at home, but is {there} there", account.uid))
}

/// Sends guests home whose numbers have become somebody else's.
pub async fn watch(daemon: Arc<Daemon>) {
    let mut leaving: HashMap<(i32, String), tokio::task::JoinHandle<()>> = HashMap::new();
    loop {
        tokio::time::sleep(HOLDS).await;
        leaving.retain(|_, task| !task.is_finished());
        let guests: Vec<(_, Vec<i32>)> = (daemon.lock().guests.all())
            .filter_map(|guest| {
                Some((guest.at_home.clone()?, guest.processes().map(|(pid, _)| pid).collect()))
            })
            .collect();
        for ((pid, home), pids) in guests {
            if !leaving.contains_key(&(pid, home.clone()))
                && let Some(why) = daemon.user_numbers.clash_among(&home, users_of(pids)).await
                && let Ok(address) = daemon.lock().members.address_of(&home, "")
            {
                tracing::warn!(pid, home, why, "a guest is sent home");
                let limit_ms = FETCH_LIMIT.as_millis() as u64;
                let (daemon, fetch) =
                    (Arc::clone(&daemon), Question::TakeAway { pid, to: home.clone(), limit_ms });
                // If the guest is still here afterwards, the next look finds it.
                let task =
                    tokio::spawn(async move { _ = daemon.peers.ask(address, fetch, FETCH_LIMIT).await });
                leaving.insert((pid, home), task);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_must_be_the_same_persons_or_nobodys() {
        let holders = [
            Holder::Account("ada".into()),
            Holder::Account("bob".into()),
            subordinate("eve:100:5\nbob:4000:322\n", 4321).expect("in the second range"),
            Holder::Process(7),
            Holder::Nobody,
        ];
        let safe = |name: Option<&str>| {
            let account = Account { uid: 4321, name: name.map(String::from) };
            holders.each_ref().map(|holder| clash(&account, holder).is_none())
        };
        assert_eq!(safe(Some("ada")), [true, false, false, false, true]);
        assert_eq!(safe(None), [false, false, false, true, true]);
        assert_eq!(subordinate("bob:4000:321\nbroken\n", 4321), None);
    }
}
