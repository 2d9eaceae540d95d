//! Threads that give one file after the other new rights, owners or times, as `chmod -R` does, and need not wait for each.
//!
//! Whether such a change succeeds depends on the caller, the mount, and the file's owner, rights and flags. The host knows these
//! of a watched file. So a change that home has made is the *precedent* for the same change of like files in the same folder. If
//! home cannot make one all the same, the thread's next change reports it.

use std::io;
use std::sync::{MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use foldhash::{HashMap, HashSet};

use super::HostView;
use super::owned::{Change, mode_and_owner};
use crate::abi::{self, ATTR, IN_HEADER, InHeader};

/// Changes in a row that wait for home. A program that changes a single file gets its error.
const MANY: u32 = 4;
/// Longest pause between two of them.
const PAUSE: Duration = Duration::from_millis(100);
/// How long a precedent counts: the mount may become read-only.
const LASTS: Duration = Duration::from_secs(1);
/// Most threads, and most precedents of a thread. Beyond them, all are forgotten.
const MOST: usize = 1024;

/// All on which the success of a change depends.
#[derive(PartialEq, Eq, Hash)]
struct Case {
    folder: u64,
    user: (u32, u32),
    change: Change,
    /// The file's mode, owner and group before.
    file: [u32; 3],
}

struct Changer {
    count: u32,
    last: Instant,
    /// The precedents, and the time before the first one.
    precedents: HashSet<Case>,
    since: Instant,
    /// The request that waits for home.
    trial: Option<(u64, Case)>,
    /// The error of a change that the thread takes for done.
    failed: Option<i32>,
}

/// The threads that change the attributes of watched files.
#[derive(Default)]
pub struct Changers(HashMap<u32, Changer>);

impl Changers {
    /// Notes a change, and says whether it is sure to succeed.
    fn is_sure(&mut self, header: &InHeader, case: Case, now: Instant) -> bool {
        if self.0.len() >= MOST {
            self.0.clear();
        }
        let precedents = HashSet::default();
        let new = Changer { count: 0, last: now, precedents, since: now, trial: None, failed: None };
        let changer = self.0.entry(header.pid).or_insert(new);
        changer.count = if now - changer.last < PAUSE { changer.count.saturating_add(1) } else { 1 };
        changer.last = now;
        if now - changer.since >= LASTS || changer.precedents.len() >= MOST || changer.count == 1 {
            changer.precedents.clear();
            changer.since = now;
        }
        let is_sure = changer.count > MANY && changer.precedents.contains(&case);
        changer.trial = (!is_sure).then_some((header.unique, case));
        is_sure
    }

    /// Notes that home has made a change, on a disk that can hardly refuse further ones.
    pub fn succeeded(&mut self, thread: u32, unique: u64) {
        let Some(Changer { trial, precedents, .. }) = self.0.get_mut(&thread) else { return };
        precedents.extend(trial.take_if(|(request, _)| *request == unique).map(|(_, case)| case));
    }

    /// Notes that home could not make a change that the thread takes for done.
    pub fn failed(&mut self, thread: u32, error: i32) {
        self.0.entry(thread).and_modify(|changer| (changer.failed, changer.count) = (Some(error), 0));
    }

    /// Takes such an error. A later thread may have the same number.
    fn take_failure(&mut self, thread: u32) -> Option<i32> {
        let changer = self.0.get_mut(&thread)?;
        changer.failed.take().filter(|_| changer.last.elapsed() < LASTS)
    }
}

impl HostView {
    pub(super) fn changers(&self) -> MutexGuard<'_, Changers> {
        self.changers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Answers a SETATTR that home will make, or tells the error of an earlier one. `None`: it has to wait for home.
    pub(super) fn change_ahead(&self, header: &InHeader, frame: &[u8]) -> Option<io::Result<()>> {
        // All threads of other PID namespaces have number 0.
        (header.pid != 0 && !self.ahead.is_behind(header.nodeid)).then_some(())?;
        let failure = self.changers().take_failure(header.pid);
        if let Some(error) = failure {
            return Some(self.write(&abi::bare_reply(header.unique, error)));
        }
        let (node, user) = (header.nodeid, (header.uid, header.gid));
        let mut attributes: [u8; ATTR] = self.answers.unguarded_attributes(node, user)?;
        let (change, file) = (Change::of(&frame[IN_HEADER..])?, mode_and_owner(&attributes));
        let [mode, owner, _] = file;
        // For others, an access control list may decide.
        let is_owners = [0, owner].contains(&header.uid);
        (is_owners && mode & libc::S_IFMT == libc::S_IFREG && change.is_plain(mode)).then_some(())?;
        let case = Case { folder: self.answers.folder_of(node)?, user, change, file };
        self.changers().is_sure(header, case, Instant::now()).then_some(())?;
        let answer = change.make(&mut attributes);
        Some(self.send_ahead(header, frame, (0, self.ahead.change(node)), &answer))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_needs_a_row_and_a_recent_precedent() {
        let (mut changers, begun) = (Changers::default(), Instant::now());
        let header = InHeader { len: 0, opcode: 0, unique: 5, nodeid: 0, uid: 0, gid: 0, pid: 7 };
        let mut is_sure = |folder, ms| {
            let case = Case { folder, user: (0, 0), change: Change::default(), file: [0; 3] };
            let is_sure = changers.is_sure(&header, case, begun + Duration::from_millis(ms));
            // The second folder is read-only.
            if folder != 2 {
                changers.succeeded(7, 5);
            }
            is_sure
        };
        assert_eq!([1, 1, 1, 1, 1, 2, 2, 3, 3].map(|it| is_sure(it, 0) as u8), [0, 0, 0, 0, 1, 0, 0, 0, 1]);
        assert_eq!((1..=24).filter(|step| !is_sure(1, step * 50)).collect::<Vec<_>>(), [20]);
        assert!(!is_sure(1, 1400));
    }
}
