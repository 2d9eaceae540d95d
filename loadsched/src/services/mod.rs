//! Decisions about the copies of services: their nodes, their shares of the requests, and the [lease](Ledger) of one that must not run
//! twice.

mod lease;
#[cfg(test)]
mod simulation;
mod votes;

pub use lease::{Claim, LEASE_MS, Ledger, is_quorum};
pub use votes::{Ballot, Standing, Votes};

/// A node is crowded if a thread gets less than this part of a CPU there, and free from that part on.
const CROWDED: f64 = 0.5;
const FREE: f64 = 0.8;
/// The weight of a copy that has a whole CPU.
pub const FULL_WEIGHT: u32 = 64;

/// A node, as one service sees it.
#[derive(Debug, Clone, Copy, Default)]
pub struct Site {
    /// The node would take a further copy.
    pub has_room: bool,
    /// The service's copies there.
    pub copies: u32,
    /// The healthy copies among these.
    pub healthy: u32,
    /// The copies of all services there.
    pub all_copies: u32,
    /// The part of a CPU that a copy can get there: see [`cpu_share`].
    pub cpu_share: f64,
}

/// The part of a CPU that one more thread gets on a node with so many CPUs and runnable threads.
pub fn cpu_share(cpus: f64, runnable: f64) -> f64 {
    (cpus.max(1.0) / (runnable.max(0.0) + 1.0)).min(1.0)
}

/// The weight of a copy. It falls with the square of its share: a crowded copy is slower, and each request also waits for its turn
/// on the CPU. Only powers of two are used, so that small changes of load change no proxy.
fn weight(cpu_share: f64) -> u32 {
    1 << (f64::from(FULL_WEIGHT) * cpu_share * cpu_share).max(1.0).log2().round() as u32
}

/// The weight of a service's copies on a node. HAProxy takes all idle copies for equal, whatever their weights. So those in a crowd get
/// none, if two other nodes can stand in for them.
pub fn weight_at(sites: &[Site], at: usize) -> u32 {
    let free = sites.iter().filter(|site| site.healthy > 0 && site.cpu_share >= CROWDED).count();
    if sites[at].cpu_share < CROWDED * FREE && free >= 2 { 0 } else { weight(sites[at].cpu_share) }
}

fn best(sites: &[Site], is_fit: impl Fn(&Site) -> bool) -> Option<usize> {
    let rank = |site: &Site| {
        (site.cpu_share < CROWDED, site.copies, FULL_WEIGHT - weight(site.cpu_share), site.all_copies)
    };
    (0..sites.len())
        .filter(|at| sites[*at].has_room && is_fit(&sites[*at]))
        .min_by_key(|at| rank(&sites[*at]))
}

/// The node for a further copy. A service with several gets two nodes first, whatever their load.
pub fn place(sites: &[Site]) -> Option<usize> {
    let is_on_one = sites.iter().filter(|site| site.copies > 0).count() == 1;
    best(sites, |site| is_on_one && site.copies == 0).or_else(|| best(sites, |_| true))
}

/// The node to which a copy on `from` should move, if any: away from a crowd, or towards an even spread.
pub fn better(sites: &[Site], from: usize) -> Option<usize> {
    let (here, all) = (sites[from], sites.iter().map(|site| site.copies).sum::<u32>());
    let to = best(sites, |site| {
        let gathers_all = all > 1 && site.copies + 1 == all;
        site.cpu_share >= FREE && (site.copies + 1 < here.copies || here.cpu_share < CROWDED && !gathers_all)
    });
    to.filter(|to| *to != from)
}

/// The pause before a copy starts again that has failed so often in a row, ms.
pub fn pause_ms(failures: u32) -> u64 {
    failures.checked_sub(2).map_or(0, |doublings| (500 << doublings.min(7)).min(60_000))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sites(all: &[(u32, f64)]) -> Vec<Site> {
        all.iter()
            .map(|&(copies, cpu_share)| Site {
                has_room: true,
                copies,
                healthy: copies,
                all_copies: copies,
                cpu_share,
            })
            .collect()
    }

    #[test]
    fn copies_spread_over_the_nodes_that_are_not_crowded() {
        assert_eq!(place(&sites(&[(1, 1.0), (1, 1.0), (0, 0.6)])), Some(2));
        assert_eq!(place(&sites(&[(2, 1.0), (1, 1.0), (0, 0.2)])), Some(1));
        assert_eq!(place(&sites(&[(1, 1.0), (0, 0.1)])), Some(1));
        assert_eq!(place(&[Site::default()]), None);
    }

    #[test]
    fn a_copy_leaves_a_crowd_unless_all_would_be_on_one_node() {
        assert_eq!(better(&sites(&[(1, 0.2), (1, 1.0), (1, 0.9)]), 0), Some(1));
        assert_eq!(better(&sites(&[(1, 0.2), (0, 1.0)]), 0), Some(1));
        assert_eq!(better(&sites(&[(1, 0.2), (1, 1.0)]), 0), None);
        assert_eq!(better(&sites(&[(1, 0.2), (0, 0.6)]), 0), None);
        assert_eq!(better(&sites(&[(2, 1.0), (1, 1.0), (0, 1.0)]), 0), Some(2));
        assert_eq!(better(&sites(&[(2, 1.0), (1, 1.0), (0, 0.2)]), 0), None);
    }

    #[test]
    fn weights_and_pauses() {
        assert_eq!(weight_at(&sites(&[(1, 0.2), (1, 1.0), (1, 0.6)]), 0), 0);
        assert_eq!(weight_at(&sites(&[(1, 0.2), (2, 1.0), (0, 1.0)]), 0), 2);
        assert_eq!([0.0, 1.0, 3.0, 50.0].map(|runnable| weight(cpu_share(2.0, runnable))), [64, 64, 16, 1]);
        assert_eq!([0, 1, 2, 3, 9, u32::MAX].map(pause_ms), [0, 0, 500, 1000, 60_000, 60_000]);
    }
}
