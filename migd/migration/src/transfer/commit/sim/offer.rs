//! A change of home in every order of its steps, with a time-out, a failed step, or the death of the old end, of its node or of the new
//! side between any two. The job has two processes, so a step may be half done.

use super::super::offer::{NewAction, NewEvent, NewHome, OldAction, OldEvent, OldHome};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Process {
    #[default]
    Frozen,
    Held,
    Runs,
    Gone,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum File {
    #[default]
    None,
    /// The folder has been removed.
    Impossible,
    Offer,
    Taken,
    Kept,
}

/// A deliberate mistake of the old home, to see that the checks find it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mistake {
    NeverHolds,
    KeepsEmptyFolder,
    NoRescue,
}

#[derive(Debug, Clone, PartialEq, Default)]
struct World {
    old: OldHome,
    new: NewHome,
    to_do: (&'static [OldAction], &'static [NewAction]),
    /// The original that the first action of the old home comes to next.
    turn: usize,
    originals: [Process; 2],
    copy: Process,
    file: File,
    /// The file server has not yet carried out the request of an end that has died.
    is_offer_late: bool,
    has_told: bool,
    /// How often the daemon has taken over: from the old end, and then from an earlier daemon.
    rescues: u8,
    /// Whether the old node and the new side have died.
    dead: (bool, bool),
    mistake: Option<Mistake>,
}

impl World {
    fn rename(&mut self, name: File) -> bool {
        if self.file == File::Offer {
            self.file = name;
        }
        self.file == File::Taken
    }

    fn with(&self, change: impl FnOnce(&mut World)) -> World {
        let mut next = self.clone();
        change(&mut next);
        next
    }

    fn old_hears(&mut self, event: OldEvent) {
        (self.to_do.0, self.turn) = (self.old.step(event), 0);
    }

    fn new_hears(&mut self, event: NewEvent) {
        self.to_do.1 = self.new.step(event);
    }

    fn offer(&mut self) {
        self.is_offer_late = false;
        if self.file == File::None {
            self.file = File::Offer;
        }
    }

    fn old_acts(&mut self) {
        let original = &mut self.originals[self.turn];
        match self.to_do.0[0] {
            OldAction::Hold if self.mistake == Some(Mistake::NeverHolds) => {}
            OldAction::Hold => *original = Process::Held,
            OldAction::Thaw if *original == Process::Gone => {}
            OldAction::Thaw => *original = Process::Runs,
            OldAction::Discard => *original = Process::Gone,
            OldAction::Offer => {
                self.to_do.0 = &self.to_do.0[1..];
                return self.offer();
            }
            OldAction::TakeBack => {
                if self.file == File::None && self.mistake != Some(Mistake::KeepsEmptyFolder) {
                    self.file = File::Impossible;
                }
                let is_taken = self.rename(File::Kept);
                return self.old_hears(OldEvent::Renamed { is_taken });
            }
        }
        self.turn = (self.turn + 1) % self.originals.len();
        self.to_do.0 = &self.to_do.0[usize::from(self.turn == 0)..];
    }

    fn new_acts(&mut self) {
        match self.to_do.1.split_off_first().expect("an action") {
            NewAction::Take => {
                let is_taken = self.rename(File::Taken);
                self.new_hears(NewEvent::Renamed { is_taken });
            }
            NewAction::Release => self.copy = Process::Runs,
            NewAction::TellRuns => self.has_told = true,
            NewAction::Discard => self.copy = Process::Gone,
        }
    }

    /// The old end dies, or the daemon that has taken its place. The kernel lets the originals run unless they are held.
    fn old_end_dies(&mut self) {
        self.is_offer_late |= self.to_do.0.first() == Some(&OldAction::Offer);
        self.originals = self.originals.map(|one| if one == Process::Frozen { Process::Runs } else { one });
        self.rescues += 1;
        self.old = if self.mistake == Some(Mistake::NoRescue) { OldHome::Over } else { OldHome::Offering };
        self.old_hears(OldEvent::Failed);
    }

    /// All that can happen next. The link may be cut at any time, so a side that waits may always hear of a failure.
    fn next(&self) -> Vec<World> {
        let mut all = Vec::from_iter(self.is_offer_late.then(|| self.with(World::offer)));
        if !self.dead.0 && (self.old != OldHome::Over || !self.to_do.0.is_empty()) {
            all.push(self.with(|next| (next.dead.0, next.originals) = (true, [Process::Gone; 2])));
            all.extend((self.rescues < 2).then(|| self.with(World::old_end_dies)));
            all.extend((!self.to_do.0.is_empty()).then(|| self.with(World::old_acts)));
            let waits = self.to_do.0.is_empty();
            let events = [
                (OldEvent::Sent, self.old == OldHome::Sending),
                (OldEvent::Runs, waits && self.has_told),
                (OldEvent::Failed, waits || self.old == OldHome::Offering),
            ];
            let events = events.into_iter().filter(|(_, may_come)| *may_come);
            all.extend(events.map(|(event, _)| self.with(|next| next.old_hears(event))));
        }
        if !self.dead.1 && (self.new != NewHome::Over || !self.to_do.1.is_empty()) {
            all.push(self.with(|next| (next.dead.1, next.copy) = (true, Process::Gone)));
            match self.to_do.1 {
                [] => all.extend(
                    [NewEvent::Heard, NewEvent::CalledOff]
                        .map(|event| self.with(|next| next.new_hears(event))),
                ),
                _ => all.push(self.with(World::new_acts)),
            }
        }
        all
    }

    /// Returns the worlds in which nothing happens any more, or one in which the job runs twice or is lost without the death of its home.
    fn ends(self) -> Result<Vec<World>, World> {
        let (mut all, mut ends, mut at) = (vec![self], Vec::new(), 0);
        while let Some(world) = all.get(at).cloned() {
            let (next, Self { originals, copy, dead, .. }) = (world.next(), &world);
            let is_settled = match world.file {
                File::Taken => *originals == [Process::Gone; 2] && (*copy == Process::Runs || dead.1),
                _ => *copy == Process::Gone && (*originals == [Process::Runs; 2] || dead.0),
            };
            if *copy == Process::Runs && originals.contains(&Process::Runs) || next.is_empty() && !is_settled
            {
                return Err(world);
            }
            ends.extend(next.is_empty().then_some(world));
            for one in next {
                if !all.contains(&one) {
                    all.push(one);
                }
            }
            at += 1;
        }
        Ok(ends)
    }
}

#[test]
fn one_copy_goes_on_unless_the_side_that_has_the_job_dies() {
    let ends = World::default().ends().expect("one copy runs");
    let runs_on = |end: &World| end.originals == [Process::Runs; 2];
    assert!(ends.iter().any(|end| end.dead.0 && end.copy == Process::Runs));
    assert!(ends.iter().any(|end| end.dead.1 && end.file == File::Kept && runs_on(end)));
    assert!(ends.iter().any(|end| end.rescues == 2 && end.file == File::Impossible && runs_on(end)));
}

#[test]
fn each_mistake_is_found() {
    for mistake in [Mistake::NeverHolds, Mistake::KeepsEmptyFolder, Mistake::NoRescue] {
        assert!(World { mistake: Some(mistake), ..World::default() }.ends().is_err(), "{mistake:?}");
    }
}
