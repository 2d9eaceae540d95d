//! Gives the mirrors of a sandbox their [direct paths](crate::mirror::direct), and takes these away.

use super::super::mirror::{Mirror, Surroundings};
use super::Table;
use crate::mirror::direct::Origins;
use crate::mirror::packets::{Id, ToHome};
use crate::mirror::pump::EDGES;
use nix::errno::Errno;
use std::os::fd::OwnedFd;
use std::time::Instant;

impl Table {
    pub(super) fn pair(&mut self, id: Id, origins: Origins) {
        let may_pair = !self.paths.are_suspended && !self.paths.are_forbidden;
        if let (true, Ok(network), Some(place)) = (may_pair, self.network(), &self.place) {
            self.paths.prepare(network, &self.poller, place.underlay);
            let mut is_offered = false;
            self.on_path(id, |mirror, around| is_offered = mirror.pair(origins, around).is_some());
            if is_offered {
                return;
            }
        }
        self.outbox.push(ToHome::Unpair { id, has_failed: !self.paths.are_suspended });
    }

    /// Does something with the direct path of a mirror, and all that follows from it.
    pub(super) fn on_path(&mut self, id: Id, act: impl FnOnce(&mut Mirror, &mut Surroundings<'_>)) {
        let (Some(mirror), Some(network), Some(place), Some(tunnel)) =
            (self.mirrors.get_mut(&id), &self.network, &self.place, self.paths.tunnel())
        else {
            return;
        };
        let was_bypassing = mirror.is_bypassing();
        let mut around = Surroundings { id, network, tunnel, home: &*place.home, outbox: &mut self.outbox };
        act(mirror, &mut around);
        let due = mirror.advance(&mut around);
        if was_bypassing && due.is_none() {
            if mirror.far_end().is_some_and(|far_end| self.poller.watch(far_end, id, EDGES).is_err()) {
                self.outbox.push(ToHome::Close { id, resets: true });
                return self.close(id);
            }
            self.plan_look(id);
        }
        self.plan_path(id, due);
    }

    pub(super) fn plan_path(&mut self, id: Id, due: Option<Instant>) {
        self.paths.plan(id, due);
        if self.paths.is_empty() {
            self.place.as_ref().inspect(|place| _ = place.home.suspend_write_behind(false));
        }
    }

    fn part_all(&mut self) {
        self.paths.ids().into_iter().for_each(|id| self.on_path(id, Mirror::part));
    }

    /// Ends the direct paths for good.
    pub fn forbid_paths(&mut self) {
        if !std::mem::replace(&mut self.paths.are_forbidden, true) {
            self.part_all();
            self.outbox.push(ToHome::UsesLocks);
        }
    }

    /// Ends the direct paths of frozen guests. `true`: that is done, and home has all that they have read. See [`Table::freeze`] for `copy`.
    pub fn suspend_paths(&mut self, mut copy: impl FnMut(u64) -> Option<Result<OwnedFd, Errno>>) -> bool {
        self.paths.are_suspended = true;
        self.part_all();
        self.paths.is_empty()
            && self.mirrors.values().all(|mirror| mirror.is_behind_home(|| copy(mirror.inode)?.ok()))
    }

    /// Ends the direct paths of the mirrors that no guest has. `true`: home has got all of their bytes, or is lost.
    pub fn settle_closed_paths(&mut self) -> bool {
        let Some(network) = self.network.clone().filter(|_| !self.paths.is_home_lost) else { return true };
        let paired = self.mirrors.iter_mut().filter(|(_, mirror)| mirror.was_paired());
        let closed = paired
            .filter_map(|(&id, mirror)| (!mirror.look_at(id, &network, &mut self.outbox)).then_some(id));
        let mut are_settled = true;
        for id in Vec::from_iter(closed) {
            self.on_path(id, Mirror::part);
            let mirror = self.mirrors.get_mut(&id);
            are_settled &=
                mirror.is_none_or(|mirror| !mirror.owes_bytes(id, &mut self.room, &mut self.outbox));
        }
        are_settled
    }

    pub fn give_up(&mut self) {
        self.accepting.clear();
        self.paths.is_home_lost = true;
    }
}
