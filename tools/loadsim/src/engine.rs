//! The event loop, which connects the simulated machines with their daemons.

use crate::daemon::{Daemon, address, tick};
use crate::scenario::{Outcome, Scenario};
use crate::world::{Event, TICK_US, WARM_US, World};
use std::cmp::Reverse;

/// Limit of a simulation, ms: a month. One that runs for longer never ends.
const MAX_MS: u64 = 30 * 24 * 3600 * 1000;

/// Runs a simulation to its end.
pub fn run(scenario: Scenario<'_>) -> Outcome {
    let nodes = scenario.hardware.nodes.len();
    let mut daemons: Vec<Daemon> = (0..nodes).map(Daemon::new).collect();
    let addresses: Vec<_> = (0..nodes).map(address).collect();
    let mut world = World::new(scenario);
    let until_us = world.scenario.until_ms.unwrap_or(MAX_MS) * 1000 + WARM_US;
    while world.open > 0 {
        let Some(Reverse((at_us, _, event))) = world.queue.pop() else { break };
        if at_us > until_us {
            break;
        }
        world.now_us = at_us;
        match event {
            Event::Arrive(task) => {
                let home = world.scenario.homes[task as usize];
                let is_placed = world.scenario.placed && !world.scenario.jobs[task as usize].foreign;
                let to = if is_placed { daemons[home].place(&mut world, task) } else { home };
                if !world.scenario.jobs[task as usize].foreign {
                    daemons[home].started(&world, task, to);
                }
                world.start(task, to);
                world.wake(home);
            }
            Event::Ends(node, change) => {
                if world.hosts[node as usize].change != change {
                    continue;
                }
                world.retreats(node as usize);
                world.end(node as usize);
                for task in std::mem::take(&mut world.born) {
                    let node = world.tasks[task as usize].node;
                    daemons[world.scenario.homes[task as usize]].started(&world, task, node);
                }
                for (task, node) in std::mem::take(&mut world.gone) {
                    let home = world.scenario.homes[task as usize];
                    daemons[home].ended(&world, task, node);
                    // A daemon is told of a job's end, and finds the other processes at its next look.
                    if world.scenario.jobs[task as usize].parent.is_none() {
                        world.wake(home);
                    }
                }
            }
            Event::Freeze(task) => world.freeze(task),
            Event::Thaw(task) => {
                if let Some((from, to)) = world.thaw(task) {
                    daemons[world.scenario.homes[task as usize]].moved(&world, task, from, to);
                }
            }
            Event::Tick(node) => {
                tick(&mut daemons, &addresses, &mut world, node as usize);
                world.at(TICK_US, Event::Tick(node));
            }
            Event::Wake(node) => {
                world.hosts[node as usize].woken = false;
                daemons[node as usize].decide(&mut world);
            }
        }
    }
    world.outcome
}
