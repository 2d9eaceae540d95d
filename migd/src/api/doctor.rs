//! The checks of `mosctl doctor` in a running daemon: the host, and how this node does among the others.
//! Nothing is changed.

use crate::cluster::members::DOUBLED;
use crate::guests::quota::{missing_controllers, parent_groups};
use crate::{Daemon, State};
use api::DoctorCheck;
use linux::control_groups::Limits;
use setup::doctor::{self, check};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

/// Runs all checks.
pub fn examine(daemon: &Daemon) -> Vec<DoctorCheck> {
    let mut checks = doctor::host();
    checks.push(doctor::key(&daemon.config.key).0);
    checks.push(settings(daemon));
    checks.push(address(daemon));
    checks.push(members(daemon));
    checks.extend(names(&daemon.lock()));
    checks.extend(daemon.lock().members.trouble_checks());
    checks.push(children(daemon));
    checks.push(guests(daemon));
    checks.push(limits_of_jobs(daemon));
    checks.extend(super::shared_folders::examine(&daemon.config.shared));
    checks.push(speed(daemon));
    checks
}

fn settings(daemon: &Daemon) -> DoctorCheck {
    match daemon.lock().settings.error() {
        None => check("settings", "ok", "as they were read last", ""),
        Some(why) => check(
            "settings",
            "degraded",
            format!("they stay as they were: {why}"),
            "correct that, and `mosctl reload`: the next start would fail",
        ),
    }
}

fn address(daemon: &Daemon) -> DoctorCheck {
    let (ip, found) = (daemon.address.ip(), daemon.address.to_string());
    if ip.is_loopback() && !daemon.config.listen.ip().is_loopback() {
        let next = "say `advertise = \"IP\"` in the settings, and restart migd";
        return check("address", "degraded", format!("{found}: no other machine can dial that"), next);
    }
    // An address from the settings may belong to another machine, which forwards connections.
    if daemon.config.advertise.is_none() && !is_ours(ip) {
        let next = "restart migd: it finds out the new one, and no job notices";
        return check("address", "degraded", format!("{found}: this machine has it no longer"), next);
    }
    check("address", "ok", found, "")
}

fn is_ours(ip: IpAddr) -> bool {
    let mut addresses = nix::ifaddrs::getifaddrs().into_iter().flatten().filter_map(|one| one.address);
    addresses.any(|one| {
        one.as_sockaddr_in().is_some_and(|v4| v4.ip() == ip)
            || one.as_sockaddr_in6().is_some_and(|v6| v6.ip() == ip)
    })
}

fn members(daemon: &Daemon) -> DoctorCheck {
    let (nodes, up_addresses, seeds) = {
        let state = daemon.lock();
        (state.nodes(), state.members.up_addresses(), state.members.seeds().to_vec())
    };
    let up = nodes.iter().filter(|node| node.state == "up").count();
    let mut found =
        format!("{up} of {} nodes up; we are {} at {}", nodes.len(), daemon.config.name, daemon.address);
    let status = if up > 1 && up == nodes.len() { "ok" } else { "degraded" };
    let mut unreachable: Vec<(SocketAddr, String)> = daemon.peers.unreachable().into_iter().collect();
    unreachable.retain(|(address, _)| !up_addresses.contains(address) && *address != daemon.address);
    unreachable.sort();
    for (address, why) in unreachable.into_iter().take(8) {
        found = format!("{found}; {address} cannot be reached: {why}");
    }
    let next = match seeds.is_empty() {
        true => "`mosctl cluster token` prints the line that lets another machine join this one",
        false => "see why those that are down or cannot be reached are: migd there, firewall, address, key",
    };
    check("members", status, found, next)
}

fn names(state: &State) -> Vec<DoctorCheck> {
    let found = |(name, addresses): (String, Vec<String>)| {
        let addresses = addresses.join(" and ");
        check("names", "degraded", format!("{name} is {addresses}"), DOUBLED)
    };
    state.members.doubled_names().into_iter().map(found).collect()
}

fn children(daemon: &Daemon) -> DoctorCheck {
    let next = "a kernel with CONFIG_PERF_EVENTS, and migd as root: else a program that a job's script leaves in the \
                background within a second is not known as the job's";
    match daemon.lineage.missing() {
        None => check("processes of jobs", "ok", "followed from their start", ""),
        Some(why) => check("processes of jobs", "degraded", format!("looked for every second: {why}"), next),
    }
}

fn guests(daemon: &Daemon) -> DoctorCheck {
    match daemon.lock().guests.misplaced() {
        None => check("place of guests", "ok", "as the settings want it", ""),
        Some(why) => check("place of guests", "degraded", why, "see `guests_yield` and `guest_group`"),
    }
}

fn limits_of_jobs(daemon: &Daemon) -> DoctorCheck {
    const NAME: &str = "limits of jobs";
    let missing = missing_controllers();
    if !missing.is_empty() {
        let found =
            format!("not enforced, as control groups have no controller for {}", missing.join(" and "));
        let next = "remove `cgroup_disable` from the kernel's command line; a container needs these controllers delegated";
        return check(NAME, "degraded", found, next);
    }
    let parents = parent_groups(daemon.config.guest_group.as_ref());
    let is_missed = |group: &&PathBuf| {
        let is_of_version_2 = group.join("cgroup.controllers").exists();
        let has_limits = Limits::of(group) != Ok(Limits::default());
        is_of_version_2 && has_limits && !parents.iter().any(|parent| parent.starts_with(group))
    };
    match daemon.config.guest_group.as_ref().filter(is_missed) {
        None => check(NAME, "ok", "CPU time and memory", ""),
        Some(group) => {
            let found = format!("those of {} do not hold for the queue's jobs", group.display());
            check(NAME, "degraded", found, "with systemd, set those with `systemctl set-property migd.slice`")
        }
    }
}

fn speed(daemon: &Daemon) -> DoctorCheck {
    let own = daemon.lock().own_info();
    let found = format!("speed {}, {} CPUs, {} MiB", own.speed, own.cpus, own.mem_total_bytes >> 20);
    check("capacity", "ok", found, "")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_knows_its_addresses() {
        assert!(is_ours(std::net::Ipv4Addr::LOCALHOST.into()));
        assert!(!is_ours(std::net::Ipv4Addr::new(192, 0, 2, 1).into()), "reserved for documentation");
    }
}
