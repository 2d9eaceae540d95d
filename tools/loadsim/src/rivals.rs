//! Other balancing rules, for comparison.

use crate::scenario::Rule;
use crate::world::World;
use loadsched::Node;
use rand::RngExt;

/// Number of nodes whose load a node of openMosix knew at a time.
const LOAD_VECTOR: usize = 8;
/// A process that has come less than this ago stays where it is, µs.
const SETTLED_US: u64 = 1_000_000;

/// The node on which a job starts.
pub(crate) fn place(rule: Rule, turn: &mut usize, world: &mut World, home: usize, task: u32) -> usize {
    let nodes = world.hosts.len();
    let needs = world.scenario.jobs[task as usize].mem_bytes;
    let free = |world: &World, node: usize| {
        world.scenario.hardware.nodes[node].mem_bytes >= world.mem_bytes(&world.hosts[node].tasks) + needs
    };
    match rule {
        Rule::Policy | Rule::OpenMosix => home,
        Rule::Random => world.dice.random_range(0..nodes),
        Rule::RoundRobin => {
            *turn += 1;
            *turn % nodes
        }
        Rule::LeastLoaded => {
            let load = |node: &usize| {
                let machine = &world.scenario.hardware.nodes[*node];
                let load = (world.hosts[*node].tasks.len() + 1) as f64 / machine.cpus;
                load.max(1.0) / machine.speed
            };
            let order = (0..nodes).map(|node| (home + node) % nodes).filter(|node| free(world, *node));
            order.min_by(|a, b| load(a).total_cmp(&load(b))).unwrap_or(home)
        }
    }
}

/// The process that openMosix moves away from a node, and its target.
pub(crate) fn openmosix(
    world: &mut World,
    node: usize,
    mut heard: Vec<(usize, Node)>,
) -> Option<(u32, usize)> {
    if world.hosts[node].tasks.iter().any(|task| world.tasks[*task as usize].flight.is_some()) {
        return None;
    }
    while heard.len() > LOAD_VECTOR {
        heard.swap_remove(world.dice.random_range(0..heard.len()));
    }
    let machine = &world.scenario.hardware.nodes[node];
    let here = world.hosts[node].average.value() / (machine.cpus * machine.speed);
    let now_us = world.now_us;
    let settled = |task: &&u32| {
        let task = &world.tasks[**task as usize];
        now_us - task.moved_us.unwrap_or(task.started_us) >= SETTLED_US
    };
    let oldest =
        |a: &&u32, b: &&u32| world.tasks[**a as usize].used_ms.total_cmp(&world.tasks[**b as usize].used_ms);
    let task = *world.hosts[node].tasks.iter().filter(settled).max_by(oldest)?;
    let needs = world.scenario.jobs[task as usize].mem_bytes;
    let load = |there: &Node| (there.runnable + 1.0) / (there.cpus * there.speed);
    heard.retain(|(_, there)| there.mem_available_bytes > needs && load(there) < here);
    let (to, _) = heard.into_iter().min_by(|a, b| load(&a.1).total_cmp(&load(&b.1)))?;
    Some((task, to))
}
