//! A list of entries on its way to a user. Encoded, an entry takes a small part of the memory.

use crate::link::Owner;
use queue_api::{Entry, Response, StepEntry, frame};
use std::io;
use std::sync::Arc;

/// The most entries in one frame, and the weight of their steps at which it is full.
pub const ENTRIES: usize = 1000;
const STEPS_WEIGHT: usize = 4 << 20;

/// Removes what only the owner and root may read.
pub fn hide(entry: &mut Entry, reader: &Owner) {
    if entry.note.is_some() && !reader.may_act_for(entry.uid, &entry.user) {
        entry.note = None;
    }
}

/// Frames of [`Response::Entries`].
pub struct Frames {
    reader: Arc<Owner>,
    full: io::Result<Vec<u8>>,
    next: Vec<Entry>,
    weight_of_next: usize,
}

impl Frames {
    pub fn new(reader: &Arc<Owner>) -> Frames {
        Frames { reader: Arc::clone(reader), full: Ok(Vec::new()), next: Vec::new(), weight_of_next: 0 }
    }

    pub fn push(&mut self, mut entry: Entry) {
        hide(&mut entry, &self.reader);
        self.weight_of_next += entry.steps.iter().flatten().map(StepEntry::weight).sum::<usize>();
        self.next.push(entry);
        if self.next.len() == ENTRIES || self.weight_of_next >= STEPS_WEIGHT {
            self.close_frame();
        }
    }

    pub fn into_bytes(mut self) -> io::Result<Vec<u8>> {
        if !self.next.is_empty() {
            self.close_frame();
        }
        self.full
    }

    fn close_frame(&mut self) {
        let entries = Response::Entries(std::mem::take(&mut self.next));
        self.weight_of_next = 0;
        if let Ok(Err(error)) = self.full.as_mut().map(|bytes| frame::append(bytes, &entries)) {
            self.full = Err(error);
        }
    }
}
