//! A node's figures in three forms: for the tools, for the policy, and for gossip.

use api::NodeInfo;
use loadsched::Node;
use machine::STANDARD_SPEED;

/// A node's figures for the policy. They lack what only this node can know of another one: link, round
/// trip and promises.
pub fn node(info: &NodeInfo) -> Node {
    Node {
        name: info.name.clone(),
        up: info.state == "up",
        blocked: info.blocked,
        stay: info.stay,
        draining: info.draining,
        reserved: info.reserved,
        cpus: info.cpus,
        speed: f64::from(info.speed.max(1)) / f64::from(STANDARD_SPEED),
        runnable: info.runnable,
        steady_runnable: Some(info.steady_runnable),
        guest_runnable: info.guest_runnable,
        work_left_ms: Some(info.work_left_ms),
        longest_left_ms: Some(info.longest_left_ms),
        guests_yield: info.guests_yield,
        guests: info.guests_in,
        max_guests: info.max_guests,
        guest_mem_bytes: info.guest_mem_bytes,
        max_guest_mem_bytes: info.max_guest_mem_bytes,
        mem_total_bytes: info.mem_total_bytes,
        mem_available_bytes: info.mem_available_bytes,
        mem_falls_bytes_per_sec: info.mem_falls_bytes_per_sec,
        swap_total_bytes: info.swap_total_bytes,
        swap_used_bytes: info.swap_used_bytes,
        psi_memory_pct: Some(info.psi_memory_some_pct),
        psi_io_pct: Some(info.psi_io_some_pct),
        classes: info.classes.clone(),
        age_ms: info.age_ms,
        ..Node::default()
    }
}

/// A node's figures for lists, as gossip has told them. Name, address and state come from the membership protocol.
pub fn told(node: Node) -> NodeInfo {
    NodeInfo {
        blocked: node.blocked,
        stay: node.stay,
        draining: node.draining,
        reserved: node.reserved,
        cpus: node.cpus,
        speed: (node.speed * f64::from(STANDARD_SPEED)).round() as u32,
        load: (node.runnable / node.speed.max(1e-4) / node.cpus.max(0.01) * 100.0).round() / 100.0,
        runnable: node.runnable,
        steady_runnable: node.steady_runnable.unwrap_or(node.runnable),
        guest_runnable: node.guest_runnable,
        work_left_ms: node.work_left_ms.unwrap_or(0.0),
        longest_left_ms: node.longest_left_ms.unwrap_or(0.0),
        guests_yield: node.guests_yield,
        guests_in: node.guests,
        max_guests: node.max_guests,
        guest_mem_bytes: node.guest_mem_bytes,
        max_guest_mem_bytes: node.max_guest_mem_bytes,
        mem_total_bytes: node.mem_total_bytes,
        mem_available_bytes: node.mem_available_bytes,
        mem_falls_bytes_per_sec: node.mem_falls_bytes_per_sec,
        swap_total_bytes: node.swap_total_bytes,
        swap_used_bytes: node.swap_used_bytes,
        psi_memory_some_pct: node.psi_memory_pct.unwrap_or(0.0),
        psi_io_some_pct: node.psi_io_pct.unwrap_or(0.0),
        classes: node.classes,
        age_ms: node.age_ms,
        ..NodeInfo::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_gossip_tells_is_what_was_measured() {
        let info = NodeInfo {
            state: "up".into(),
            load: 1.5,
            speed: 20_000,
            cpus: 0.5,
            runnable: 1.5,
            steady_runnable: 1.25,
            guest_runnable: 1.0,
            guests_in: 2,
            max_guests: Some(3),
            mem_total_bytes: 4 << 30,
            mem_available_bytes: 1 << 30,
            draining: true,
            classes: vec!["gpu".into()],
            ..NodeInfo::default()
        };
        let heard = told(node(&info));
        assert_eq!(heard.state, "", "that is the membership protocol's");
        let again = NodeInfo { state: info.state.clone(), ..heard };
        assert_eq!(serde_json::to_value(again).ok(), serde_json::to_value(info).ok());
    }
}
