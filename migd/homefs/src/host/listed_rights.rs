//! Rights to a folder in which guests make and remove files all the time, such as `/tmp` or that of a database.
//!
//! Each new name ends the answers about such a folder. But its list of names (`listings.rs`) lasts until somebody takes a right
//! away, and so does home's yes to an access(2) or an open of the folder.

use foldhash::HashMap;

use super::answers::Question;
use crate::abi::{InHeader, Reader, op};

/// Most questions about one folder.
const MOST: usize = 8;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Right {
    /// Home's answer counts only if the list is older than the question.
    Asked,
    Given,
    /// The last open was for fsync(2). Any other open waits, as its answer brings the folder's attributes and files.
    Synced,
}

/// The rights to listed folders, by their nodes.
#[derive(Default)]
pub struct ListedRights(HashMap<u64, Vec<(Question, Right)>>);

/// The question that stands for a request's right. Home has to hear of a guest that enters a folder.
fn question_of(header: &InHeader, body: &[u8]) -> Option<Question> {
    match header.opcode {
        op::ACCESS if Reader(body).u32().ok()? & libc::W_OK as u32 != 0 => Question::of(header, body),
        op::OPENDIR | op::FSYNCDIR => {
            Some(Question::new(op::OPENDIR, header.nodeid, (header.uid, header.gid), &[]))
        }
        _ => None,
    }
}

impl ListedRights {
    /// Notes a request about a listed folder. Returns whether it need not wait for home.
    pub fn asks(&mut self, header: &InHeader, body: &[u8]) -> bool {
        let Some(question) = question_of(header, body) else { return false };
        let rights = self.0.entry(header.nodeid).or_default();
        let has_room = rights.len() < MOST;
        match (header.opcode, rights.iter_mut().find(|(known, _)| *known == question)) {
            (op::ACCESS, Some((_, right))) => return *right == Right::Given,
            (op::OPENDIR, Some((_, right @ Right::Synced))) => {
                *right = Right::Given;
                return true;
            }
            (op::FSYNCDIR, Some((_, right @ Right::Given))) => *right = Right::Synced,
            (op::ACCESS | op::OPENDIR, None) if has_room => rights.push((question, Right::Asked)),
            _ => {}
        }
        false
    }

    /// Notes that home has said yes.
    pub fn give(&mut self, folder: u64, question: &Question) {
        let question = if question.is(op::OPENDIR) { &question.with_any_flags() } else { question };
        let rights = self.0.get_mut(&folder).into_iter().flatten();
        rights.filter(|(known, _)| known == question).for_each(|(_, right)| *right = Right::Given);
    }

    /// Forgets a folder whose list has ended.
    pub fn forget(&mut self, folder: u64) {
        self.0.remove(&folder);
    }
}
