//! A change of home in every order of its steps, with a time-out, a failed step, or the death of either side between any two.

use super::super::offer::{NewAction, NewEvent, NewHome, OldAction, OldEvent, OldHome};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Copy {
    #[default]
    Frozen,
    Runs,
    Gone,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum File {
    #[default]
    None,
    Offer,
    Taken,
    Kept,
}

#[derive(Debug, Clone, Default)]
struct World {
    old: OldHome,
    new: NewHome,
    to_do: (&'static [OldAction], &'static [NewAction]),
    original: Copy,
    copy: Copy,
    file: File,
    is_bound: bool,
    has_told: bool,
    /// Whether the old and the new side have died.
    dead: (bool, bool),
    /// A side has died while the job was its own.
    owner_has_died: bool,
    /// Makes the old home deliberately wrong, to see that the checks find it.
    never_binds: bool,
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
        self.to_do.0 = self.old.step(event);
    }

    fn new_hears(&mut self, event: NewEvent) {
        self.to_do.1 = self.new.step(event);
    }

    fn old_acts(&mut self) {
        match self.to_do.0.split_off_first().expect("an action") {
            OldAction::Bind => self.is_bound = !self.never_binds,
            OldAction::Offer => self.file = File::Offer,
            OldAction::TakeBack => {
                let is_taken = self.rename(File::Kept);
                self.old_hears(OldEvent::Renamed { is_taken });
            }
            OldAction::Thaw => self.original = Copy::Runs,
            OldAction::Discard => self.original = Copy::Gone,
        }
    }

    fn new_acts(&mut self) {
        match self.to_do.1.split_off_first().expect("an action") {
            NewAction::Take => {
                let is_taken = self.rename(File::Taken);
                self.new_hears(NewEvent::Renamed { is_taken });
            }
            NewAction::Release => self.copy = Copy::Runs,
            NewAction::TellRuns => self.has_told = true,
            NewAction::Discard => self.copy = Copy::Gone,
        }
    }

    /// The old home's tracer dies. The kernel lets the originals run unless they are bound.
    fn old_dies(&mut self) {
        self.dead.0 = true;
        if self.original == Copy::Frozen {
            self.original = if self.is_bound { Copy::Gone } else { Copy::Runs };
            self.owner_has_died |= self.is_bound && matches!(self.file, File::None | File::Kept);
        }
    }

    fn new_dies(&mut self) {
        (self.dead.1, self.copy) = (true, Copy::Gone);
        self.owner_has_died |= self.file == File::Taken;
    }

    /// All that can happen next. The link may be cut at any time, so a side that waits may always hear of a failure.
    fn next(&self) -> Vec<World> {
        let mut all = Vec::new();
        if !self.dead.0 && (self.old != OldHome::Over || !self.to_do.0.is_empty()) {
            all.push(self.with(World::old_dies));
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
            all.push(self.with(World::new_dies));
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

    /// Returns the worlds in which nothing happens any more, or one in which two copies run.
    fn ends(self) -> Result<Vec<World>, World> {
        if (self.original, self.copy) == (Copy::Runs, Copy::Runs) {
            return Err(self);
        }
        match self.next() {
            next if next.is_empty() => Ok(vec![self]),
            next => Ok(next.into_iter().map(World::ends).collect::<Result<Vec<_>, _>>()?.concat()),
        }
    }
}

#[test]
fn one_copy_goes_on_unless_the_side_that_has_the_job_dies() {
    let ends = World::default().ends().expect("two copies never run");
    for end in &ends {
        assert!(end.original != Copy::Frozen && end.copy != Copy::Frozen, "{end:?}");
        // The old side has died, and the new one has died too or has given up.
        let both_have_failed = end.dead.0 && end.file == File::Offer;
        assert!(
            end.original == Copy::Runs || end.copy == Copy::Runs || end.owner_has_died || both_have_failed,
            "{end:?}"
        );
    }
    assert!(ends.iter().any(|end| end.dead.0 && end.copy == Copy::Runs));
    assert!(ends.iter().any(|end| end.dead.1 && end.file == File::Kept && end.original == Copy::Runs));
}

#[test]
fn originals_that_outlive_their_tracer_are_found() {
    assert!(World { never_binds: true, ..World::default() }.ends().is_err());
}
