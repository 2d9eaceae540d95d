//! Things that a restore makes outside of processes: names of sockets in the file system, and System V segments. They
//! are removed again if the restore fails.

use linux::shared_memory::remove_segment;
use std::cell::RefCell;
use std::path::PathBuf;

/// One thing that a restore has made.
#[derive(Debug)]
pub enum Created {
    /// A file that was not there before.
    Name(PathBuf),
    /// A System V segment with this id.
    Segment(i32),
}

/// Things that a restore has made. Dropped, they are removed.
#[derive(Debug, Default)]
pub struct Cleanup(RefCell<Vec<(Created, u32)>>);

impl Cleanup {
    /// Adds one thing.
    pub fn add(&self, trace: Created) {
        self.0.borrow_mut().push((trace, std::process::id()));
    }

    /// Lets all things stay.
    pub fn keep(&self) {
        self.0.borrow_mut().clear();
    }
}

impl Drop for Cleanup {
    fn drop(&mut self) {
        for (trace, maker) in self.0.take() {
            // A forked child has a copy of the list, and ends.
            if maker != std::process::id() {
                continue;
            }
            // Another program may have removed the thing, which is as good.
            let _ = match trace {
                Created::Name(path) => std::fs::remove_file(path),
                Created::Segment(id) => remove_segment(id),
            };
        }
    }
}
