//! The account of each node's room while a plan grows.

use super::{Amount, Running, Share, View};

/// The resources that tasks hold on the nodes, now and once the tasks that leave are gone.
#[derive(Clone)]
pub struct Ledger<'a> {
    view: &'a View<'a>,
    /// The held amount of each node once the tasks that leave are gone, also from outside. It may exceed the node's total.
    held: Vec<Amount>,
    free: Vec<Amount>,
    soon: Vec<Amount>,
    /// For each running task, whether this plan moves or parks it.
    is_displaced: Vec<bool>,
    /// The shares that this plan has given out, each with its end.
    given: Vec<(u64, Share)>,
}

impl<'a> Ledger<'a> {
    pub fn new(view: &'a View<'a>) -> Ledger<'a> {
        let mut held: Vec<Amount> = view.nodes.iter().map(|node| node.outside).collect();
        let mut leaving = Vec::new();
        for task in view.running {
            let (first, staying) = task.shares.split_at(usize::from(task.is_leaving).min(task.shares.len()));
            leaving.extend(first);
            staying.iter().for_each(|share| held[share.node] += share.amount);
        }
        let soon: Vec<Amount> = view.nodes.iter().zip(&held).map(|(node, &held)| node.total - held).collect();
        let mut free = soon.clone();
        leaving.into_iter().for_each(|share: &Share| free[share.node] -= share.amount);
        Ledger { view, held, free, soon, is_displaced: vec![false; view.running.len()], given: Vec::new() }
    }

    /// The room that can be given out now.
    pub fn free(&self) -> &[Amount] {
        &self.free
    }

    /// The room once the tasks that leave are gone.
    pub fn soon(&self) -> &[Amount] {
        &self.soon
    }

    /// The held amount of each node once the tasks that leave are gone.
    pub fn held(&self) -> &[Amount] {
        &self.held
    }

    /// Gives out room that is free.
    pub fn take(&mut self, shares: &[Share], ends_at_ms: Option<u64>) {
        shares.iter().for_each(|share| self.free[share.node] -= share.amount);
        self.promise(shares, ends_at_ms);
    }

    /// Gives out room that will be free soon. The part of it that is free already is kept.
    pub fn promise(&mut self, shares: &[Share], ends_at_ms: Option<u64>) {
        for share in shares {
            self.held[share.node] += share.amount;
            self.soon[share.node] -= share.amount;
            self.free[share.node] = self.free[share.node].min(self.soon[share.node]);
            self.given.extend(ends_at_ms.map(|at_ms| (at_ms, *share)));
        }
    }

    /// Notes that a running task moves to a node, or is parked.
    pub fn displace(&mut self, task: usize, to: Option<usize>) {
        let running = &self.view.running[task];
        let share = running.shares[0];
        self.is_displaced[task] = true;
        self.held[share.node] -= share.amount;
        self.soon[share.node] = self.view.nodes[share.node].total - self.held[share.node];
        if let Some(node) = to {
            self.take(&[Share { node, ..share }], running.ends_at_ms);
        }
    }

    /// The running tasks that lie on one node and stay there, with their places in the view.
    pub fn settled(&self) -> impl Iterator<Item = (usize, &'a Running<'a>)> {
        let tasks = self.view.running.iter().enumerate();
        tasks.filter(|&(index, task)| task.shares.len() == 1 && !task.is_leaving && !self.is_displaced[index])
    }

    /// The shares in [`Ledger::held`] that have a time limit, each with its end.
    pub fn ends(&self) -> impl Iterator<Item = (u64, &Share)> {
        let staying =
            self.view.running.iter().zip(&self.is_displaced).filter(|(_, is_displaced)| !**is_displaced);
        let limited = staying.filter_map(|(task, _)| Some((task.ends_at_ms?, task)));
        limited
            .flat_map(|(at_ms, task)| {
                task.shares.iter().skip(task.is_leaving.into()).map(move |share| (at_ms, share))
            })
            .chain(self.given.iter().map(|(at_ms, share)| (*at_ms, share)))
    }
}
