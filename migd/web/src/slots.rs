//! Limits the connections of a port, so that no caller can use it up for the others.
//!
//! A new connection always gets a slot. If none is free, the address with most slots loses one: the oldest that has not proved itself.

use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use tokio::sync::Notify;

struct Taken {
    from: IpAddr,
    is_proved: bool,
    lost: Arc<Notify>,
}

/// The slots of one port.
pub struct Slots {
    most: usize,
    /// The number of slots that have been taken so far, and those that still are.
    taken: Mutex<(u64, BTreeMap<u64, Taken>)>,
}

/// The slot of one connection.
pub struct Slot {
    slots: Arc<Slots>,
    number: u64,
    lost: Arc<Notify>,
}

impl Slots {
    /// So many slots.
    pub fn new(most: usize) -> Arc<Slots> {
        Arc::new(Slots { most, taken: Mutex::default() })
    }

    /// Gives a slot to a connection from this address.
    pub fn take(self: &Arc<Self>, from: IpAddr) -> Slot {
        let ((count, taken), lost) = (&mut *self.taken.lock(), Arc::<Notify>::default());
        if taken.len() >= self.most {
            let mut shares = HashMap::<IpAddr, usize>::new();
            taken.values().for_each(|slot| *shares.entry(slot.from).or_default() += 1);
            let first = taken.iter().rev().max_by_key(|(_, slot)| (shares[&slot.from], !slot.is_proved));
            first
                .map(|(number, _)| *number)
                .and_then(|number| taken.remove(&number))
                .inspect(|slot| slot.lost.notify_one());
        }
        *count += 1;
        taken.insert(*count, Taken { from, is_proved: false, lost: Arc::clone(&lost) });
        Slot { slots: Arc::clone(self), number: *count, lost }
    }
}

impl Slot {
    /// Notes that the connection is in use.
    pub fn prove(&self) {
        self.slots.taken.lock().1.entry(self.number).and_modify(|slot| slot.is_proved = true);
    }

    /// Does the connection's work. `None`: it has lost its slot.
    pub async fn keep_for<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! { biased; done = work => Some(done), () = self.lost.notified() => None }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.slots.taken.lock().1.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_takes_no_seat_of_another_address_or_of_a_connection_in_use() {
        let (slots, [flooder, other]) = (Slots::new(8), [1, 2].map(|last| IpAddr::from([127, 0, 0, last])));
        let (idle, used) = (slots.take(other), slots.take(flooder));
        used.prove();
        let flood: Vec<Slot> = (0..100).map(|_| slots.take(flooder)).collect();
        let has_slot = |slot: &Slot| slots.taken.lock().1.contains_key(&slot.number);
        assert!(has_slot(&idle) && has_slot(&used));
        assert_eq!(flood.iter().position(has_slot), Some(94));
    }
}
