//! Keeps guests from using names that the kernel remembers (`remembered.rs`) after they have heard of a change.
//!
//! Home's next words wait until the kernel has been told. But the kernel can be told only while nobody holds the folder, and a
//! guest that holds one waits for such a word. Then the words *overtake* the change. Each thread's next call with a path is
//! called off at its first request, and repeated when the kernel has been told.

use std::collections::BTreeSet;
use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use checkpoint::tracee::restart;
use linux::proc::call_of_asker;

use super::remembered::ends_a_path;
use super::stat::is_own_thread;
use super::{HostView, Request};
use crate::abi::{InHeader, Reader, op};

/// Longest waits of home's words and of a guest's call until the kernel has been told.
const WORDS_WAIT: Duration = Duration::from_millis(250);
const CALL_WAITS: Duration = Duration::from_secs(5);
/// Interval of the looks for a guest that holds a folder.
const LOOK_EVERY: Duration = Duration::from_micros(200);
/// Least wait for names that were missing. A path to one makes no request.
const FOR_MISSING: Duration = Duration::from_millis(10);
/// Longest time from a thread's use of an old name until its request is read, on a busy node.
const ASKS_WITHIN: Duration = Duration::from_secs(1);

/// The last change that was overtaken.
struct Overtaken {
    at: Instant,
    /// The threads that have repeated a call since.
    repeated: BTreeSet<u32>,
}

/// The state of overtaken changes.
#[derive(Default)]
pub struct OldNames(Mutex<Option<Overtaken>>);

impl OldNames {
    fn lock(&self) -> MutexGuard<'_, Option<Overtaken>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl HostView {
    /// Takes home's notice that these folders (u64 each) have changed.
    pub(super) fn end_old_names(&self, folders: &[u8]) {
        let Some(has_missing) = self.remembered.changed(folders) else { return };
        let is_changed = |node| folders.chunks_exact(8).any(|folder| Reader(folder).u64() == Ok(node));
        if has_missing && !self.holds_folder(&is_changed) {
            self.remembered.settle(FOR_MISSING);
        }
        if !self.await_new_names() {
            *self.old_names.lock() = Some(Overtaken { at: Instant::now(), repeated: BTreeSet::new() });
        }
    }

    /// Holds home's words back until the kernel has been told of all changes. `false`: they cannot wait for that.
    pub(super) fn await_new_names(&self) -> bool {
        let begun = Instant::now();
        while !self.remembered.settle(Duration::ZERO) {
            if self.holds_folder(&|_| true) || begun.elapsed() > WORDS_WAIT {
                return false;
            }
            self.remembered.settle(LOOK_EVERY);
        }
        true
    }

    /// Whether the kernel may hold such a folder until home answers.
    fn holds_folder(&self, such: &dyn Fn(u64) -> bool) -> bool {
        let holds = |it: &Request| it.ahead.is_none() && is_about_names(it.opcode) && such(it.node);
        self.table().requests.values().any(holds)
    }

    /// Has a call repeated whose path may have led through an old name. `None`: the request is to be answered as ever.
    pub(super) fn repeat_old_path(&self, header: &InHeader) -> Option<io::Result<()>> {
        let mut last = self.old_names.lock();
        last.take_if(|it| it.at.elapsed() > ASKS_WITHIN && self.remembered.settle(Duration::ZERO));
        last.as_ref().filter(|it| !it.repeated.contains(&header.pid))?;
        drop(last);
        (self.hooks.may_remember() && can_be_called_off(header) && !is_own_thread(header.pid as i32))
            .then_some(())?;
        self.old_names.lock().as_mut()?.repeated.insert(header.pid);
        self.repeat_after(header, &|| {
            self.remembered.settle(CALL_WAITS);
            self.remembered.begins_anew(header.pid);
        })
    }
}

/// Whether a request is of a call with a path that has done nothing so far, and fails with the request.
fn can_be_called_off(header: &InHeader) -> bool {
    let call = || call_of_asker(header.pid as i32).map(|(number, _)| number);
    match header.opcode {
        op::LOOKUP | op::CREATE | op::TMPFILE | op::MKDIR | op::MKNOD | op::SYMLINK | op::LINK => {}
        op::UNLINK | op::RMDIR | op::RENAME | op::RENAME2 => {}
        op::GETXATTR | op::LISTXATTR | op::SETXATTR | op::REMOVEXATTR => {
            return call().is_some_and(|number| restart::ATTRIBUTES_BY_PATH.contains(&number));
        }
        _ if ends_a_path(header) => {}
        _ => return false,
    }
    call().is_some_and(restart::ends_with_its_path)
}

/// Whether the kernel may hold a folder for a request of this kind. getdents(2) asks for the attributes of its folder.
fn is_about_names(opcode: u32) -> bool {
    !matches!(
        opcode,
        op::READ | op::WRITE | op::OPEN | op::GETATTR_AHEAD | op::RELEASE | op::SEMAPHORE | op::POLL
    )
}
