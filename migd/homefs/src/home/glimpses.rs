//! Makes [glimpses](crate::glimpse), with the guest's rights.
//!
//! A guest may use the records in any order. It must not see a new mark that work is done, and then the old length of the result. So home looks at
//! each name a second time: if none has changed, all were true in one moment.

use std::ffi::{CStr, CString};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use linux::statx::{self, Statx};
use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use nix::unistd::{Whence, lseek};

use super::devices::Found;
use super::foresight::{LONGEST_ATTRIBUTE, LONGEST_LIST, read_list, read_names};
use super::nodes::{Key, Node};
use super::{Call, Done, attributes, names, places};
use crate::abi::{Answer, Dirent, ROOT_ID, Reader, Reply, op};
use crate::foresight::Record;
use crate::glimpse::{Head, MOST, WITH_GLIMPSES, Wanted, steps_of};

/// The time after which no further name is looked at that the guest may not need. Each may take a way to the server.
const GUESSES_WITHIN: Duration = Duration::from_millis(2);

/// The attributes that show any change of a file.
type Version = (u64, u64, [u32; 4], [(i64, u32); 2]);

fn version(st: &Statx) -> Version {
    let times = [st.stx_mtime, st.stx_ctime].map(|time| (time.tv_sec, time.tv_nsec));
    (st.stx_ino, st.stx_size, [st.stx_mode.into(), st.stx_nlink, st.stx_uid, st.stx_gid], times)
}

/// A name that was looked at.
struct Look {
    folder: Arc<Node>,
    /// Empty for the folder itself.
    name: CString,
    /// `None`: nothing has the name.
    version: Option<Version>,
}

impl Look {
    fn still_holds(&self) -> bool {
        let flags = libc::AT_SYMLINK_NOFOLLOW | libc::AT_NO_AUTOMOUNT | libc::AT_EMPTY_PATH;
        self.folder.fd().is_ok_and(|folder| {
            match statx::statx(folder.as_fd(), &self.name, flags, statx::MASK) {
                Ok(now) => self.version == Some(version(&now)),
                Err(error) => self.version.is_none() && error.raw_os_error() == Some(libc::ENOENT),
            }
        })
    }
}

/// A glimpse in the making.
pub(super) struct Glimpse {
    wanted: Wanted,
    /// The node of the request, and its mount. Another mount may hang, so the glimpse stays within this one.
    node: Arc<Node>,
    mount: u64,
    /// The name of the guest's LOOKUP, if the host wants more than to learn that glimpses are to be had.
    name: Option<CString>,
    /// [`Shared::said`](super::Shared::said) before the first look.
    said: u64,
    records: Reply,
    looks: Vec<Look>,
}

impl Glimpse {
    /// To be called before a request is done. `None`: the request gets no glimpse.
    pub fn begin(call: &mut Call<'_>, wanted: Option<Wanted>, mut body: Reader<'_>) -> Option<Glimpse> {
        let (shared, header) = (call.shared, call.header);
        (wanted.is_some() || header.opcode == op::LOOKUP).then_some(())?;
        // Some names in the root mean something else on a host.
        let node =
            shared.nodes.get(header.nodeid).ok().filter(|node| node.id != ROOT_ID && node.view == 0)?;
        node.device.filter(|device| device.cached && !device.changes_only_here)?;
        if call.connection.wire.version() < WITH_GLIMPSES || places::is_led(shared, call.connection, &header)
        {
            return None;
        }
        let mut glimpse = Glimpse {
            name: names::c_name(&mut body).ok().filter(|_| wanted.is_some() && header.opcode == op::LOOKUP),
            wanted: wanted.unwrap_or_default(),
            mount: shared.nodes.key(node.id)?.mount,
            node,
            said: shared.said.load(Ordering::SeqCst),
            records: Reply::empty(),
            looks: Vec::new(),
        };
        // The contents that come with an open file have to be of the same moment.
        if header.opcode == op::OPEN {
            glimpse.guess(call);
            call.thread.reply.clear();
        }
        Some(glimpse)
    }

    /// To be called when the request is done, and before its answer is sent.
    pub fn finish(mut self, call: &mut Call<'_>, done: Answer<Done>) {
        if matches!(done, Ok(Done::Unanswered)) {
            return;
        }
        let (shared, opcode) = (call.shared, call.header.opcode);
        let answer = std::mem::replace(&mut call.thread.reply, Reply::empty());
        let number = Reader(answer.body()).u64().ok();
        let (goes_on, mut steps) =
            (matches!((opcode, done), (_, Ok(Done::Reply)) | (op::LOOKUP, Err(Errno::ENOENT))), 0);
        if goes_on && let Some(name) = self.name.take() {
            self.follow(call, name, number);
            steps = self.looks.len() as u32;
        } else if goes_on && opcode == op::OPENDIR {
            number.and_then(|handle| self.show_folder(call, handle).ok());
        }
        let is_sole = self.looks.len() <= 1 && self.wanted.questions.is_empty() && opcode == op::LOOKUP;
        // Records that are newer than the request's own answer need a look that stands for that answer.
        let has_guessed = opcode != op::OPEN && !self.looks.is_empty() && self.guess(call);
        call.thread.reply = answer;
        let holds = goes_on
            && (is_sole && !has_guessed || call.assume().is_ok() && self.looks.iter().all(Look::still_holds));
        if opcode == op::OPENDIR {
            shared.moves.settle();
        }
        shared.leases.between_words(|| {
            let is_fresh = holds && shared.said.load(Ordering::SeqCst) == self.said;
            let mut notice =
                Head { unique: call.header.unique, token: self.wanted.token, steps, is_fresh }.notice();
            notice.bytes(self.records.body());
            call.connection
                .send_by(|wire| wire.send_soon(notice.finish_notification(crate::abi::NOTIFY_GLIMPSE)));
        });
    }

    /// Goes along the guest's path, whose first name has led to the node `found`. The host's kernel follows links itself.
    fn follow(&mut self, call: &mut Call<'_>, mut name: CString, found: Option<u64>) -> Option<()> {
        let (shared, mut way) = (call.shared, vec![Arc::clone(&self.node)]);
        let Some(found) = found else {
            self.note_missing(&way[0], &name);
            return None;
        };
        let node = self.within(call, found)?;
        let found = shared.devices.find(node.fd().ok()?.as_fd()).ok().filter(is_plain)?;
        self.note_found(call, (&way[0], &name), node.id, &found);
        way.push(node);
        for step in steps_of(&std::mem::take(&mut self.wanted.rest)).take(MOST) {
            let folder = way.last().filter(|node| node.kind == libc::S_IFDIR)?;
            if step == b".." {
                way.pop();
            } else {
                name = checked(step)?;
                way.push(self.look_up(call, folder, &name)?);
            }
        }
        let [.., folder, file] = &way[..] else { return None };
        self.ask(call, file);
        let count = self.wanted.list.filter(|_| file.kind != libc::S_IFDIR && is_small(folder))?;
        let (list, _) = read_list(call, folder, 0, LONGEST_LIST).ok()?;
        Record::of(op::READDIR, folder.id, &[], list.body()).put(&mut self.records);
        // A program that has not read the list mostly goes by names, as git and make do.
        let mut later: Vec<&[u8]> =
            Dirent::all(list.body()).map(|entry| entry.name).filter(|it| *it > name.as_bytes()).collect();
        later.sort();
        self.wanted
            .files
            .extend(later.into_iter().take(count as usize).map(|name| (folder.id, name.to_vec())));
        Some(())
    }

    /// Adds the attributes and the list of the folder that the guest has opened.
    fn show_folder(&mut self, call: &mut Call<'_>, handle: u64) -> Answer<()> {
        let (folder, handle) = (Arc::clone(&self.node), call.shared.handles.get(handle)?);
        let found = call.shared.devices.find(handle.file.as_fd())?;
        self.note_attributes(call, (&folder, c""), folder.id, &found);
        let Some(count) = self.wanted.list.filter(|_| call.is_opened && is_small(&folder)) else {
            return Ok(());
        };
        let read = read_names(handle.file.as_fd(), LONGEST_LIST);
        lseek(&handle.file, 0, Whence::SeekSet)?;
        if let (list, true) = read? {
            Record::of(op::READDIR, folder.id, &handle.id.to_le_bytes(), list.body()).put(&mut self.records);
            let names = Dirent::all(list.body()).filter(|entry| !matches!(entry.name, b"." | b".."));
            self.wanted
                .files
                .extend(names.take(count as usize).map(|entry| (folder.id, entry.name.to_vec())));
        }
        Ok(())
    }

    /// Looks at the names that the guests may want next. Returns whether there were any.
    fn guess(&mut self, call: &mut Call<'_>) -> bool {
        let (ways, files) = (std::mem::take(&mut self.wanted.ways), std::mem::take(&mut self.wanted.files));
        let (begun, before) = (Instant::now(), self.looks.len());
        for (index, (folder, name)) in ways.iter().chain(files.iter().take(MOST)).enumerate() {
            if begun.elapsed() > GUESSES_WITHIN {
                break;
            }
            if !self.looks[..before].iter().any(|it| it.folder.id == *folder && it.name.as_bytes() == name)
                && let (Some(folder), Some(name)) = (self.within(call, *folder), checked(name))
                && let Some(file) = self.look_up(call, &folder, &name)
                && index >= ways.len()
            {
                self.ask(call, &file);
            }
        }
        self.looks.len() > before
    }

    /// A node that is on the mount of this glimpse.
    fn within(&self, call: &Call<'_>, node: u64) -> Option<Arc<Node>> {
        call.shared.nodes.key(node).filter(|key| key.mount == self.mount && key.view == 0)?;
        call.shared.nodes.get(node).ok()
    }

    /// Adds the answers about a name. `None`: it is missing, or left to the guest's own request.
    fn look_up(&mut self, call: &mut Call<'_>, folder: &Arc<Node>, name: &CStr) -> Option<Arc<Node>> {
        let shared = call.shared;
        call.assume().ok()?;
        let how = OpenHow::new().flags(OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC);
        let file = openat2(folder.fd().ok()?, name, how.resolve(ResolveFlag::RESOLVE_NO_XDEV));
        if file.as_ref().err() == Some(&Errno::ENOENT) {
            self.note_missing(folder, name);
        }
        let file = file.ok()?;
        let found = shared.devices.find(file.as_fd()).ok().filter(is_plain)?;
        let is_folder = found.kind() == libc::S_IFDIR;
        // Home has to know whether the host's kernel has seen a folder's new place (`moved.rs`).
        let known = || shared.nodes.get(shared.nodes.number(&Key::of(&found, 0))?).ok();
        if is_folder && known().is_some_and(|node| !node.place.is(folder.id, name.to_bytes())) {
            return None;
        }
        let node = names::enter(shared, call.connection, file, 0, &found)
            .and_then(|id| shared.nodes.get(id))
            .ok()?;
        if is_folder {
            node.place.learn(folder.id, name.to_bytes());
        }
        self.note_found(call, (folder, name), node.id, &found);
        Some(node)
    }

    fn note_missing(&mut self, folder: &Arc<Node>, name: &CStr) {
        Record { error: -libc::ENOENT, ..Record::of(op::LOOKUP, folder.id, name.to_bytes_with_nul(), &[]) }
            .put(&mut self.records);
        self.looks.push(Look { folder: Arc::clone(folder), name: name.into(), version: None });
    }

    fn note_found(
        &mut self,
        call: &mut Call<'_>,
        (folder, name): (&Arc<Node>, &CStr),
        node: u64,
        found: &Found,
    ) {
        call.thread.reply.clear();
        names::put_entry(&mut call.thread.reply, node, found);
        Record::of(op::LOOKUP, folder.id, name.to_bytes_with_nul(), call.thread.reply.body())
            .put(&mut self.records);
        self.note_attributes(call, (folder, name), node, found);
    }

    fn note_attributes(
        &mut self,
        call: &mut Call<'_>,
        (folder, name): (&Arc<Node>, &CStr),
        node: u64,
        found: &Found,
    ) {
        call.thread.reply.clear();
        attributes::put_stat(&mut call.thread.reply, found);
        Record::of(op::GETATTR, node, &[], call.thread.reply.body()).put(&mut self.records);
        self.looks.push(Look {
            folder: Arc::clone(folder),
            name: name.into(),
            version: Some(version(&found.st)),
        });
    }

    /// Adds the answers to the host's questions about a file.
    fn ask(&mut self, call: &mut Call<'_>, file: &Node) {
        for (opcode, question) in &self.wanted.questions {
            call.thread.reply.clear();
            let done = match *opcode {
                op::GETXATTR => attributes::getxattr(call, file, Reader(question)),
                op::LISTXATTR => attributes::listxattr(call, file, Reader(question)),
                _ => continue,
            };
            let record = Record::of(*opcode, file.id, question, call.thread.reply.body());
            match done {
                Ok(()) if record.answer.len() <= LONGEST_ATTRIBUTE => record.put(&mut self.records),
                Err(errno @ (Errno::ENODATA | Errno::EOPNOTSUPP)) => {
                    Record { error: -(errno as i32), ..record }.put(&mut self.records)
                }
                _ => {}
            }
        }
    }
}

/// A name of one entry of a folder. `None`: it might lead out of the folder.
fn checked(name: &[u8]) -> Option<CString> {
    CString::new(name).ok().filter(|name| Reader(name.as_bytes_with_nul()).name().is_ok())
}

fn is_plain(found: &Found) -> bool {
    matches!(found.kind(), libc::S_IFDIR | libc::S_IFREG | libc::S_IFLNK) && !found.is_trigger()
}

/// Whether a folder's list is worth a try. Its size is about that of its list.
fn is_small(folder: &Node) -> bool {
    let found = folder.fd().ok().and_then(|it| statx::statx_fd(it.as_fd(), libc::AT_STATX_DONT_SYNC).ok());
    found.is_some_and(|found| found.stx_size <= LONGEST_LIST as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_name_of_a_host_leads_out_of_its_folder() {
        assert!(
            ["..", ".", "", "/etc", "a/..", "a\0b"].iter().all(|name| checked(name.as_bytes()).is_none())
        );
        assert_eq!(checked(b"..."), Some(c"...".into()));
    }
}
