//! Gives the [batch queue](queue) what it needs of a daemon, and has its socket.

use crate::api::server::{self, Slots};
use crate::api::verbs;
use crate::checkpoints::watcher;
use crate::guests::quota::parent_groups;
use crate::jobs::lookup;
use crate::node::users::Caller;
use crate::services::leases;
use crate::{Daemon, addresses, rehoming, shepherds};
use api::{Request, Response};
use cluster_key::preamble::PreambleKind;
use loadsched::services::Standing;
use machine::scopes::Scope;
use nix::libc;
use nix::unistd::{Gid, User, getgrouplist};
use parking_lot::Mutex;
use queue::{
    Claim, Cluster, CpuQuota, Followed, Gateway, GpuWatch, Later, Members, Offer, Owner, Pulse, Stream, Table,
};
use queue_api::gpus::GPU;
use queue_api::services::ProxyState;
use std::collections::HashMap;
use std::ffi::CString;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::net::{UnixListener, UnixStream};

/// The limits of a user's command that its jobs get too. Others, such as that on CPU time, are meant for the login.
const PASSED_LIMITS: [u32; 4] =
    [libc::RLIMIT_STACK, libc::RLIMIT_NOFILE, libc::RLIMIT_CORE, libc::RLIMIT_MEMLOCK];
/// The most connections of one user, and of all. Each command that waits has one, and a step has one for each node.
const MAX_PER_USER: usize = 2048;
const MAX_ALL: usize = 8192;
/// How long a user's name and groups are used again.
const ACCOUNT_KEPT: Duration = Duration::from_secs(10);

/// Starts the queue's part of the daemon. `key` protects its database.
pub fn start(daemon: &Arc<Daemon>, key: &[u8; 32]) -> anyhow::Result<()> {
    let listener = server::bind(&queue_api::client::socket_beside(&daemon.config.socket))?;
    let gateway =
        daemon.queue.get_or_init(|| Gateway::start(daemon.config.clone(), key, Arc::new(Link::new(daemon))));
    tokio::spawn(accept(Arc::clone(gateway), listener));
    Ok(())
}

async fn accept(gateway: Arc<Gateway>, listener: UnixListener) {
    let (slots, owners) = (Slots::new(MAX_PER_USER, MAX_ALL), Arc::<Owners>::default());
    loop {
        let Ok((mut stream, _)) = listener.accept().await else {
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        };
        let (gateway, slots, owners) = (Arc::clone(&gateway), Arc::clone(&slots), Arc::clone(&owners));
        tokio::spawn(async move {
            let Some(_slot) = slots.slot(stream.peer_cred()?.uid()) else {
                return Ok(queue::write_frame(&mut stream, &Err::<(), _>(slots.too_many())).await?);
            };
            let owner = owners.owner(&stream).await?;
            gateway.serve_user(Box::new(stream), owner).await
        });
    }
}

/// The names and groups of users, by their user and group numbers.
#[derive(Default)]
struct Owners(Mutex<HashMap<(u32, u32), (Owner, Instant)>>);

impl Owners {
    /// The user at the other end of a connection, with the groups that a login would have.
    async fn owner(&self, stream: &UnixStream) -> anyhow::Result<Owner> {
        let peer = stream.peer_cred()?;
        let (uid, gid) = (peer.uid(), peer.gid());
        self.0.lock().retain(|_, (_, at)| at.elapsed() < ACCOUNT_KEPT);
        let known = self.0.lock().get(&(uid, gid)).map(|(owner, _)| owner.clone());
        let look_up = move || {
            let (name, groups) = match User::from_uid(uid.into())? {
                Some(user) => (user.name.clone(), getgrouplist(&CString::new(user.name)?, user.gid)?),
                None => (uid.to_string(), Vec::new()),
            };
            let groups =
                groups.into_iter().map(Gid::as_raw).filter(|group| *group != gid).chain([gid]).collect();
            anyhow::Ok(Owner { uid, gid, name, groups, limits: Vec::new() })
        };
        let owner = match known {
            Some(owner) => owner,
            None => {
                let owner = tokio::task::spawn_blocking(look_up).await??;
                self.0.lock().insert((uid, gid), (owner.clone(), Instant::now()));
                owner
            }
        };
        let soft = |resource| Some((resource, linux::proc::limits::of(peer.pid()?, resource)?.0));
        Ok(Owner { limits: PASSED_LIMITS.into_iter().filter_map(soft).collect(), ..owner })
    }
}

struct Link {
    daemon: Arc<Daemon>,
    gpus: GpuWatch,
}

impl Link {
    fn new(daemon: &Arc<Daemon>) -> Link {
        let gpus = GpuWatch::new(daemon.config.queue.resources.get(GPU).copied());
        Link { daemon: Arc::clone(daemon), gpus }
    }
}

impl Cluster for Link {
    fn members(&self) -> Members {
        let (daemon, state) = (&self.daemon, self.daemon.lock());
        let others = state.members.up().map(|member| (member.name.clone(), member.address));
        let up: Vec<_> = others.chain([(daemon.config.name.clone(), daemon.address)]).collect();
        let known = state.members.known_names();
        let down = known.iter().filter(|known| up.iter().all(|(name, _)| name != *known)).count();
        // A node that has never met the one that it is to join is not a cluster of its own.
        let is_joining = known.is_empty()
            && up.len() == 1
            && state.members.seeds().iter().any(|seed| *seed != daemon.address.to_string());
        let standing = state.services.leases.standing(&state.members, &daemon.config.name);
        let standing = if is_joining { Standing::OtherHalf } else { standing };
        Members { known: up.len() + down + usize::from(is_joining), up, standing }
    }

    fn dial(&self, address: SocketAddr) -> Later<'_, io::Result<Stream>> {
        Box::pin(async move {
            Ok(Box::new(self.daemon.peers.dial(address, PreambleKind::Queue).await?) as Stream)
        })
    }

    fn start_launcher(&self, arguments: &[String]) -> io::Result<()> {
        let config = &self.daemon.config;
        let mut groups = parent_groups(config.guest_group.as_ref());
        let in_scope = Scope::JOBS.folder().is_some_and(|scope| groups.contains(&scope));
        // In version 1, the rules that keep a job from the GPUs of others have a hierarchy of their own.
        groups.extend(
            machine::own_group("devices").filter(|group| !groups.is_empty() && !groups.contains(group)),
        );
        let groups: Vec<String> = groups
            .iter()
            .map(|parent| format!("--group={}", parent.join(&config.job_group).display()))
            .collect();
        if groups.is_empty() {
            return Err(io::Error::other("it has no control groups, which the queue's jobs need"));
        }
        let words: Vec<&str> = ["migd", "queue", "launcher"]
            .into_iter()
            .chain(arguments.iter().chain(&groups).map(String::as_str))
            .chain(in_scope.then_some("--in-scope"))
            .collect();
        shepherds::spawn(&words, None).map(drop)
    }

    fn follow_launcher(&self, pid: i32) -> Later<'_, ()> {
        Box::pin(watcher::follow_launcher(&self.daemon, pid))
    }

    fn find_gpus(&self) -> Later<'_, ()> {
        Box::pin(self.gpus.start())
    }

    fn pulse(&self) -> Pulse {
        let (members, mut counted) = (self.members(), self.daemon.config.queue.resources.clone());
        counted.retain(|name, count| name != GPU && *count > 0);
        let (gpus, offered_gpus) = self.gpus.current();
        let state = self.daemon.lock();
        let own = state.own_info();
        let followed = state.jobs.all().map(|process| Followed {
            pid: process.kept.pid,
            node: process.place.node().into(),
            rss_bytes: process.memory.rss_bytes(),
            job_cpu_ms: state.jobs.cpu_ms_of(process.kept.job).unwrap_or(0),
        });
        Pulse {
            offer: Offer {
                cpus: (own.cpus as u32).max(1),
                memory: own.mem_total_bytes,
                declared: state.declared_here(),
                counted,
                gpus: offered_gpus,
                classes: own.classes,
                is_draining: own.draining,
                takes_guests: !own.blocked,
                ..Offer::default()
            },
            is_isolated: members.standing == Standing::Minority,
            processes: followed.collect(),
            lost: state.jobs.lost().map(|process| process.pid).collect(),
            gpus,
        }
    }

    fn set_reserved(&self, cpus: u32, bytes: u64) {
        self.daemon.lock().own.reserve_for_queue(cpus, bytes);
    }

    /// A load counts when it has lasted, and ends at once.
    fn loads(&self) -> Vec<(String, f64, f64)> {
        self.daemon
            .lock()
            .nodes()
            .into_iter()
            .map(|node| (node.name, node.cpus, node.runnable.min(node.steady_runnable)))
            .collect()
    }

    fn lease(self: Arc<Self>, claim: Claim) -> Later<'static, bool> {
        Box::pin(async move { leases::ask(&self.daemon, claim).await })
    }

    fn give_address(
        self: Arc<Self>,
        pid: i32,
        ip: IpAddr,
        is_again: bool,
    ) -> Later<'static, Result<(), String>> {
        Box::pin(async move { addresses::grant_to_copy(&self.daemon, pid, ip, is_again).await })
    }

    fn rehome(self: Arc<Self>, serial: u64) -> Later<'static, ()> {
        Box::pin(async move { rehoming::queued::rebalance(&self.daemon, serial).await })
    }

    fn set_table(&self, table: Table) {
        self.daemon.services().table.send_replace(table);
    }

    fn table(&self) -> Table {
        self.daemon.services().table.borrow().clone()
    }

    fn proxy(&self) -> tokio::sync::watch::Receiver<ProxyState> {
        self.daemon.services().state.subscribe()
    }

    fn move_job(
        self: Arc<Self>,
        pid: i32,
        node: String,
        quota: CpuQuota,
    ) -> Later<'static, Result<(), String>> {
        Box::pin(async move {
            let (daemon, root) = (&self.daemon, Caller { uid: 0, pid: 0 });
            lookup::find_processes(daemon, root, &pid.to_string()).map_err(|error| error.to_string())?;
            let job = daemon.lock().jobs.set_quota(pid, quota).ok_or("it has ended")?;
            let what = format!("job:{job}");
            // A pin whose move fails is taken back. The first one stays.
            verbs::answer_once(daemon, root, Request::Pin { what: what.clone(), node: None }).await;
            match verbs::answer_once(daemon, root, Request::Pin { what, node: Some(node) }).await {
                Response::Error(error) => {
                    Err(error.blockers.first().map_or(error.why, |blocker| blocker.what.clone()))
                }
                _ => Ok(()),
            }
        })
    }
}
