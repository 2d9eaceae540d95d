//! The lab's network: one bridge in the supervisor's own network namespace, and one link for each node.
//!
//! There is no route out, neither to the machine nor to the world. A partition moves the ports of its nodes to a bridge
//! of their own (an island). Frames to the other nodes then vanish without any error, as on a cut wire. Nodes that are
//! cut off together still see each other.

pub mod delay;

use anyhow::{Context, Result, bail};
use api::advice::advised;
use delay::DelayLine;
use std::net::Ipv4Addr;
use std::process::{Command, Stdio};

/// PATH for iproute2: the programs are in the sbin folders, which an ordinary PATH may lack.
pub const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// Burst that `tbf` allows, bytes: somewhat more than one large segment.
const BURST_BYTES: u32 = 256 << 10;

/// Name of an island's bridge.
fn bridge(island: u32) -> String {
    format!("br{island}")
}

/// Name of the bridge's end of a node's link.
fn port(node: &str) -> String {
    format!("v-{node}")
}

/// Makes the bridge of an island, in this process' network namespace.
pub fn make_bridge(island: u32) -> Result<()> {
    let bridge = bridge(island);
    run("ip", &["link", "add", &bridge, "up", "type", "bridge"])
}

/// Links the node whose PID 1 is `init` to an island.
pub fn attach(
    node: &str,
    init: i32,
    island: u32,
    bandwidth: Option<&str>,
    delay: Option<&DelayLine>,
) -> Result<()> {
    let port = port(node);
    let (init, bridge) = (init.to_string(), bridge(island));
    match delay {
        Some(line) => {
            line.add("eth0", &port)?;
            run("ip", &["link", "set", "eth0", "netns", &init])?;
            run("ip", &["link", "set", &port, "master", &bridge, "up"])?;
        }
        None => run(
            "ip",
            &[
                "link", "add", &port, "master", &bridge, "up", "type", "veth", "peer", "name", "eth0",
                "netns", &init,
            ],
        )?,
    }
    limit(&port, bandwidth)
}

/// Removes a node's link, if it still exists.
pub fn detach(node: &str) {
    // The kernel may have removed the link already.
    let _ = run("ip", &["link", "del", &port(node)]);
}

/// Moves a node's link to another island.
pub fn move_to(node: &str, island: u32) -> Result<()> {
    run("ip", &["link", "set", &port(node), "master", &bridge(island)])
}

/// Configures `lo` and the address, inside the node.
pub fn configure_node(address: Ipv4Addr, bandwidth: Option<&str>) -> Result<()> {
    linux::loopback::up().context("setting `lo` up")?;
    run("ip", &["addr", "add", &format!("{address}/24"), "dev", "eth0"])?;
    run("ip", &["link", "set", "eth0", "up"])?;
    limit("eth0", bandwidth)
}

/// Limits what a link sends. Each direction is limited by the end that sends.
fn limit(link: &str, bandwidth: Option<&str>) -> Result<()> {
    let Some(rate) = bandwidth else { return Ok(()) };
    let burst = BURST_BYTES.to_string();
    run("tc", &["qdisc", "add", "dev", link, "root", "tbf", "rate", rate, "burst", &burst, "latency", "50ms"])
}

/// Runs one of iproute2's programs in this process' network namespace.
fn run(program: &str, arguments: &[&str]) -> Result<()> {
    let output =
        Command::new(program).args(arguments).env("PATH", PATH).stdin(Stdio::null()).output().map_err(
            |error| advised(format!("`{program}` cannot be run: {error}"), "install the package iproute2"),
        )?;
    if !output.status.success() {
        let said = String::from_utf8_lossy(&output.stderr);
        bail!("`{program} {}` failed: {}", arguments.join(" "), said.trim());
    }
    Ok(())
}
