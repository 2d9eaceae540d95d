//! Limits the connections of a port, so that no caller can use it up for the others.
//!
//! A new connection always gets a seat. If none is free, the address with most seats loses one: the oldest that has not proved itself.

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

/// The seats of one port.
pub struct Seats {
    most: usize,
    /// The number of seats that have been taken so far, and those that still are.
    taken: Mutex<(u64, BTreeMap<u64, Taken>)>,
}

/// The seat of one connection.
pub struct Seat {
    seats: Arc<Seats>,
    number: u64,
    lost: Arc<Notify>,
}

impl Seats {
    /// So many seats.
    pub fn new(most: usize) -> Arc<Seats> {
        Arc::new(Seats { most, taken: Mutex::default() })
    }

    /// Seats a connection from this address.
    pub fn take(self: &Arc<Self>, from: IpAddr) -> Seat {
        let ((count, taken), lost) = (&mut *self.taken.lock(), Arc::<Notify>::default());
        if taken.len() >= self.most {
            let mut shares = HashMap::<IpAddr, usize>::new();
            taken.values().for_each(|seat| *shares.entry(seat.from).or_default() += 1);
            let first = taken.iter().rev().max_by_key(|(_, seat)| (shares[&seat.from], !seat.is_proved));
            first
                .map(|(number, _)| *number)
                .and_then(|number| taken.remove(&number))
                .inspect(|seat| seat.lost.notify_one());
        }
        *count += 1;
        taken.insert(*count, Taken { from, is_proved: false, lost: Arc::clone(&lost) });
        Seat { seats: Arc::clone(self), number: *count, lost }
    }
}

impl Seat {
    /// Notes that the connection is in use.
    pub fn prove(&self) {
        self.seats.taken.lock().1.entry(self.number).and_modify(|seat| seat.is_proved = true);
    }

    /// Does the connection's work. `None`: it has lost its seat.
    pub async fn keep_for<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! { biased; done = work => Some(done), () = self.lost.notified() => None }
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        self.seats.taken.lock().1.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_takes_no_seat_of_another_address_or_of_a_connection_in_use() {
        let (seats, [flooder, other]) = (Seats::new(8), [1, 2].map(|last| IpAddr::from([127, 0, 0, last])));
        let (idle, used) = (seats.take(other), seats.take(flooder));
        used.prove();
        let flood: Vec<Seat> = (0..100).map(|_| seats.take(flooder)).collect();
        let is_seated = |seat: &Seat| seats.taken.lock().1.contains_key(&seat.number);
        assert!(is_seated(&idle) && is_seated(&used));
        assert_eq!(flood.iter().position(is_seated), Some(94));
    }
}
