//! Grants jobs addresses of their own (`mosrun --address`), each to one job in the whole cluster.
//!
//! A node *has* an address as long as a job's network namespace with it exists there, and a job's home has it throughout. A node that
//! wants one makes that namespace first, closed, and then asks all others. So of two that ask at once, at least one sees the other.
//! A node that does not answer may have the address behind a cut link. So most nodes must answer, and each notes who has asked
//! ([`claims`]): of any two majorities, one node is in both. At last the local network is asked, for machines that are no nodes.

pub mod claims;

use crate::Daemon;
use crate::cluster::protocol::{AddressReport, Answer, Question};
use crate::node::users::Caller;
use api::{ApiError, ErrorKind, JobSpec, error};
use checkpoint::inspect::tree;
use net::job_address::{AddressError, Network, addresses_on_node};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// How long a node may take to answer.
const ASK_LIMIT: Duration = Duration::from_secs(2);
/// How long an address is waited for that a job has just given up, or that another node is asking for.
const BUSY_LIMIT: Duration = Duration::from_secs(3);
/// How often this node looks for addresses that it has no more.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// The reason why an address is not granted.
enum Refusal {
    /// The reason may be gone in a moment.
    Busy(String),
    /// The reason, and what to do about it.
    Firm(String, String),
}

impl From<AddressError> for Refusal {
    fn from(error: AddressError) -> Refusal {
        let next = match error {
            AddressError::Refused(_) => {
                "choose a free address of this node's network: `ip address` shows the network"
            }
            AddressError::Kernel(..) => {
                "the node needs an Ethernet device, and the modules macvlan, veth, sch_ingress, cls_bpf and act_mirred"
            }
        };
        Refusal::Firm(error.to_string(), next.into())
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, AddressError> + Send + 'static,
) -> Result<T, Refusal> {
    let broken =
        |broken: tokio::task::JoinError| Refusal::Firm(broken.to_string(), "see the log of migd".into());
    Ok(tokio::task::spawn_blocking(work).await.map_err(broken)??)
}

/// Whether this node has an address. One whose devices cannot be listed may have any.
async fn is_on_node(ip: IpAddr) -> bool {
    let listed = tokio::task::spawn_blocking(addresses_on_node).await;
    !matches!(listed, Ok(Ok(all)) if !all.contains(&ip))
}

/// The label of this home's job that has an address, and a living process.
fn job_with(daemon: &Daemon, ip: IpAddr) -> Option<String> {
    let jobs = &daemon.lock().jobs;
    let of_process =
        |pid: i32| jobs.job_of(pid).filter(|job| job.spec.address == Some(ip) && tree::lives(pid));
    jobs.all().find_map(|one| of_process(one.kept.pid)).map(|job| job.label())
}

/// Gives the process of `mosrun`, which has entered a new network namespace, the address that it asks for.
pub async fn grant(daemon: &Arc<Daemon>, caller: Caller, spec: &JobSpec) -> Result<(), ApiError> {
    let Some(ip) = spec.address else { return Ok(()) };
    let take = async {
        check(caller, spec)?;
        take(daemon, caller.pid, ip, false).await
    };
    take.await.map_err(|refusal| {
        let (why, next) = match refusal {
            Refusal::Busy(why) => (why, "try again in a minute, or choose another address".into()),
            Refusal::Firm(why, next) => (why, next),
        };
        error(ErrorKind::Refused, format!("the job cannot have the address {ip}"), why, next)
    })
}

/// Gives the copy of a service its address, or claims the one that it has brought from another home. `is_again`: see [`claim`].
pub async fn grant_to_copy(daemon: &Arc<Daemon>, pid: i32, ip: IpAddr, is_again: bool) -> Result<(), String> {
    if blocking(move || Network::of(pid)).await.is_ok_and(|network| network.is_some()) {
        return adopt(daemon, ip).await;
    }
    let taken = take(daemon, pid, ip, is_again).await;
    taken.map_err(|(Refusal::Busy(why) | Refusal::Firm(why, _))| {
        format!("it cannot have the address {ip}: {why}")
    })
}

/// Gives the empty network namespace of a process the address.
async fn take(daemon: &Arc<Daemon>, pid: i32, ip: IpAddr, is_again: bool) -> Result<(), Refusal> {
    check_node(daemon, ip)?;
    let begun = Instant::now();
    let network = loop {
        match claim(daemon, pid, ip, is_again).await {
            Err(Refusal::Busy(_)) if begun.elapsed() < BUSY_LIMIT => {
                tokio::time::sleep(Duration::from_millis(rand::random_range(20..300))).await;
            }
            claimed => break claimed?,
        }
    };
    let rival = blocking(move || match network.rival()? {
        Some(rival) => network.abandon().map(|()| Some(rival)),
        None => network.open().map(|()| None),
    });
    let Some(mac) = rival.await? else { return Ok(()) };
    let mac = mac.map(|byte| format!("{byte:02x}")).join(":");
    refused(
        &format!("another machine has it, with the Ethernet address {mac}"),
        "choose another address, and keep `job_addresses` free of other machines",
    )
}

fn refused(why: &str, next: &str) -> Result<(), Refusal> {
    Err(Refusal::Firm(why.into(), next.into()))
}

/// Refuses a job that can have no address.
fn check(caller: Caller, spec: &JobSpec) -> Result<(), Refusal> {
    if caller.uid != 0 {
        return refused("only root grants addresses", api::jobs::ADDRESS_AS_ROOT);
    }
    if spec.checkpoints.is_some() || spec.is_restore || spec.spread {
        return refused(
            "no checkpoint has an address, and it is on one node at a time",
            "leave out -A, -R and --spread",
        );
    }
    Ok(())
}

/// Refuses what this node can judge by itself.
fn check_node(daemon: &Daemon, ip: IpAddr) -> Result<(), Refusal> {
    if !daemon.config.job_addresses.iter().any(|range| range.contains(&ip)) {
        let next = "choose one that is, or add it to `job_addresses` in /etc/migd/migd.toml and restart migd";
        return refused("it is in no range of the setting `job_addresses`", next);
    }
    let resolver = api::files::read_text("/etc/resolv.conf".as_ref(), api::files::TYPED).unwrap_or_default();
    if has_only_local_servers(&resolver) {
        let why = "it could look up no name: /etc/resolv.conf has only servers on the node's loopback device, and the job gets its own";
        let next = "name a server on the network there; with systemd-resolved: ln -sf /run/systemd/resolve/resolv.conf /etc/resolv.conf";
        return refused(why, next);
    }
    Ok(())
}

/// Whether a resolv.conf(5) names servers, and all of them are on the loopback device.
fn has_only_local_servers(text: &str) -> bool {
    let servers = text.lines().filter_map(|line| line.strip_prefix("nameserver")?.split_whitespace().next());
    let are_local =
        Vec::from_iter(servers.map(|server| server.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())));
    !are_local.is_empty() && !are_local.contains(&false)
}

/// Makes the closed namespace, and keeps it if no other node has the address. `is_again`: the address is that of a service, whose
/// lease has ended the copy on any silent node.
async fn claim(daemon: &Arc<Daemon>, pid: i32, ip: IpAddr, is_again: bool) -> Result<Network, Refusal> {
    let _turn = Arc::clone(&daemon.claims().turn).lock_owned().await;
    judge(&daemon.config.name, is_on_node(ip).await, job_with(daemon, ip))?;
    let network = blocking(move || Network::furnish(pid, ip)).await?;
    let is_free = async {
        let (reports, silent) = ask_all(daemon, ip).await?;
        reports.into_iter().try_for_each(|(node, report)| judge(&node, report.is_there, report.job))?;
        silent.first().filter(|_| !is_again).map_or(Ok(()), |node| {
            let next =
                format!("try again when it is back; if it is gone for good, `mosctl cluster forget {node}`");
            Err(Refusal::Firm(format!("node {node} may have it, and does not answer"), next))
        })
    };
    match is_free.await {
        Ok(()) => Ok(network),
        Err(refusal) => blocking(move || network.abandon()).await.and(Err(refusal)),
    }
}

fn judge(node: &str, is_there: bool, job: Option<String>) -> Result<(), Refusal> {
    match (is_there, job) {
        (false, _) => Ok(()),
        (true, None) => Err(Refusal::Busy(format!(
            "node {node} has it, for a guest or for a job that has just ended or begins"
        ))),
        (true, Some(job)) => Err(Refusal::Firm(
            format!("job {job} of node {node} has it"),
            "choose another address, or end that job".into(),
        )),
    }
}

/// Has most nodes note this one's claim. Returns their reports, and the other claimants that have not answered.
async fn ask_all(
    daemon: &Arc<Daemon>,
    ip: IpAddr,
) -> Result<(BTreeMap<String, AddressReport>, Vec<String>), Refusal> {
    let unsaved = |error| {
        Refusal::Firm(format!("the claim cannot be written down: {error}"), "see `mosctl doctor`".into())
    };
    let mut claimants = daemon.claims().note(ip, &daemon.config.name).map_err(unsaved)?;
    let answers = tell_all(daemon, Question::ClaimAddress(ip)).await.into_iter();
    let reports: BTreeMap<String, AddressReport> = answers
        .filter_map(
            |(node, answer)| {
                if let Some(Answer::Address(report)) = answer { Some((node, report)) } else { None }
            },
        )
        .collect();
    let mut silent = {
        let members = &daemon.lock().members;
        members.known_names() | &members.up_names()
    };
    silent.retain(|node| !reports.contains_key(node) && *node != daemon.config.name);
    if silent.len() > reports.len() {
        let why =
            format!("most nodes must agree, and these do not answer: {}", Vec::from_iter(silent).join(", "));
        return Err(Refusal::Firm(
            why,
            "try again when they are back, or remove those that are gone: `mosctl cluster forget NODE`"
                .into(),
        ));
    }
    claimants.extend(reports.values().flat_map(|report| report.claimants.clone()));
    Ok((reports, claimants.intersection(&silent).cloned().collect()))
}

/// The answers of all nodes that are up, by their names.
async fn tell_all(daemon: &Arc<Daemon>, question: Question) -> Vec<(String, Option<Answer>)> {
    let mut asked = JoinSet::new();
    for member in daemon.lock().members.up().cloned() {
        let (peers, question) = (Arc::clone(&daemon.peers), question.clone());
        asked.spawn(async move { (member.name, peers.ask(member.address, question, ASK_LIMIT).await.ok()) });
    }
    asked.join_all().await
}

/// Answers the node `from`, which wants an address.
pub async fn answer_claim(daemon: &Daemon, from: &str, ip: IpAddr) -> Answer {
    match daemon.claims().note(ip, from) {
        Ok(claimants) => Answer::Address(AddressReport {
            is_there: is_on_node(ip).await,
            job: job_with(daemon, ip),
            claimants,
        }),
        Err(error) => Answer::refused("policy", error),
    }
}

/// Has most nodes note that this one is about to become the home of a job with the address.
pub async fn adopt(daemon: &Arc<Daemon>, ip: IpAddr) -> Result<(), String> {
    let _turn = Arc::clone(&daemon.claims().turn).lock_owned().await;
    ask_all(daemon, ip).await.map(drop).map_err(|(Refusal::Busy(why) | Refusal::Firm(why, _))| why)
}

/// Gives up the claims of this node to addresses that it has no more.
pub async fn run(daemon: Arc<Daemon>) {
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        for ip in daemon.claims().of(&daemon.config.name) {
            let _turn = Arc::clone(&daemon.claims().turn).lock_owned().await;
            if job_with(&daemon, ip).is_none() && !is_on_node(ip).await {
                let answers = tell_all(&daemon, Question::ReleaseAddress(ip)).await;
                if !answers.is_empty() && answers.iter().all(|(_, answer)| answer.is_some())
                    || daemon.lock().members.known_names().is_empty()
                {
                    daemon.claims().release(ip, &daemon.config.name);
                }
            }
        }
    }
}

/// Opens the namespace of a process that stays after all, if one of ours was killed while it moved the process.
pub fn recover(pid: i32) {
    if let Err(error) =
        Network::of(pid).and_then(|network| network.map_or(Ok(()), |network| network.recover()))
    {
        tracing::error!(pid, %error, "it cannot be reached at its address");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_resolver_on_the_network_is_enough() {
        assert!(has_only_local_servers(
            "# stub\nnameserver 127.0.0.53\nnameserver\t::1 # too\noptions edns0\n"
        ));
        for text in [
            "",
            "#nameserver 127.0.0.1",
            "nameserver 127.0.0.1\nnameserver 192.0.2.1",
            "nameserver fe80::1%eth0",
        ] {
            assert!(!has_only_local_servers(text), "{text}");
        }
    }
}
