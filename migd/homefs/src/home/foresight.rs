//! Answers that a host gets before its guests ask (`host/foresight.rs`).
//!
//! Each answer is the one that the guest's own request would get, with the guest's rights, and is sent only under a lease
//! (`leases.rs`). Small files are opened and read too if the guest opens files. Their times of last access do not change.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::ffi::CString;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::{Arc, PoisonError};

use linux::dirents;
use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2, readlinkat};
use nix::unistd::{Whence, lseek};

use super::devices::Found;
use super::large_folders::LargeFolder;
use super::leases::{Ticket, VALID_AT};
use super::nodes::{Key, Node};
use super::{Call, attributes, directories, listings, names, opens_ahead};
use crate::abi::{
    Answer, COVERED, Dirent, ENTRY, NAME_SECONDS, NOTIFY_FORESEEN, ROOT_ID, Reader, Reply, fopen, op,
};
use crate::foresight::{EXACT, FOR_ALL, MOST_PATHS, Part, Record, Wish};

/// Most files in one notice.
pub const MOST: u32 = 128;
/// Most folders that are told of because a guest has walked those beside them.
const MOST_SIBLINGS: usize = 32;
/// Contents that a notice has for each file that was asked for, on average, bytes.
pub const BYTES_FOR_A_FILE: usize = 4 << 10;
/// Longest list of names that is sent, bytes.
pub const LONGEST_LIST: usize = 32 << 10;
/// Longest list where a position counts entries, and so means another one after a change. It fits into one READDIR.
const SHORT_LIST: usize = 4 << 10;
/// Largest folder whose files are told of in the guest's order, bytes. That is some 100,000 files.
const LONGEST_SORTED: usize = 4 << 20;
/// Longest extended attribute that is sent, bytes.
pub const LONGEST_ATTRIBUTE: usize = 256;

/// Records about one file or folder, and the handle that they give to the host.
struct Answers {
    records: Reply,
    handle: Option<u64>,
}

/// A file that has been looked up for the host.
struct Neighbour {
    /// `None`: the guest looks the name up by itself.
    name: Option<Vec<u8>>,
    node: u64,
    found: Found,
    answers: Answers,
}

/// A notice in the making.
struct Notice {
    folder: Arc<Node>,
    ticket: Ticket,
    /// The ticket for the names of regular files.
    of_files: Ticket,
    part: Part,
    /// The whole list of names, and its flags.
    list: Option<(Reply, u64)>,
    /// The LOOKUP of a name that nothing has.
    missing: Option<Vec<u8>>,
    own: Answers,
    neighbours: Vec<Neighbour>,
    /// The length of their records.
    bytes: usize,
    /// The number of files that could not be leased. They have taken time too.
    failures: usize,
}

/// The outcome of a notice.
pub struct Told {
    /// The folders among the names, in their order.
    pub folders: Vec<u64>,
    pub names: usize,
    pub bytes: usize,
    /// The folder has no further files.
    pub is_whole: bool,
}

/// Tells of the files in a folder. `cause`: see [`Part`]. `asked` is the body of that request.
pub(super) fn of_folder(call: &mut Call<'_>, wish: &Wish, cause: u32, asked: &[u8]) -> Answer<Told> {
    let mut notice = Notice::begin(call, wish.folder, cause)?;
    if matches!(cause, op::LOOKUP | op::OPEN) && notice.add_next_files(call, wish, asked).is_some() {
        return Ok(notice.send(call));
    }
    let opens = wish.asks(op::OPENDIR).filter(|_| wish.position == 0 && !notice.ticket.is_of_busy_folder());
    let longest = if opens.is_some() { LONGEST_LIST } else { SHORT_LIST };
    let (list, is_whole) = read_list(call, &notice.folder, wish.position, longest)?;
    let fits = |entry: Dirent<'_>| matches!(entry.name, b"." | b"..") || notice.add(call, wish, entry);
    if Dirent::all(list.body()).all(fits) && is_whole {
        notice.part.next = 0;
    }
    if let Some(question) = opens {
        if is_whole {
            notice.add_list(call, list);
        }
        if cause == Part::FURTHER {
            notice.add_open(call, question);
        }
    }
    Ok(notice.send(call))
}

/// Tells of the next folders in `above` whose names sort behind this one.
pub(super) fn of_siblings(call: &mut Call<'_>, above: u64, name: &[u8]) -> Answer<Told> {
    let mut notice = Notice::begin(call, above, Part::SINGLE)?;
    let (list, true) = read_list(call, &notice.folder, 0, LONGEST_LIST)? else { return Err(Errno::E2BIG) };
    let later = Dirent::all(list.body())
        .filter(|entry| entry.kind == libc::DT_DIR && entry.name > name && !entry.name.starts_with(b"."));
    let mut names: BinaryHeap<_> = later.map(|entry| Reverse(entry.name)).collect();
    for Reverse(name) in std::iter::from_fn(|| names.pop()).take(MOST_SIBLINGS) {
        notice.neighbours.extend(look_at(call, &notice, name, &Wish::default()));
    }
    Ok(notice.send(call))
}

/// Tells of the file that a guest is about to look up, or of the folder's names if it is missing. Returns the file's node, of
/// which one look-up is to be forgotten after the guest's, if the `cause` is [`Part::SINGLE`].
pub(super) fn of_name(call: &mut Call<'_>, wish: &Wish, name: &[u8], cause: u32) -> Answer<Option<u64>> {
    let mut notice = Notice::begin(call, wish.folder, cause)?;
    match look_at(call, &notice, name, wish) {
        Ok(one) => {
            let target = target_beside(call, &one)
                .filter(|_| wish.folder != ROOT_ID)
                .and_then(|name| look_at(call, &notice, &name, wish).ok());
            notice.neighbours.push(Neighbour { name: one.name.filter(|_| cause != Part::SINGLE), ..one });
            notice.neighbours.extend(target);
        }
        Err(Errno::ENOENT)
            if wish.folder != ROOT_ID && (wish.asks(op::READDIR).is_some() || cause == Part::TRAIL) =>
        {
            notice.missing = (cause == Part::TRAIL).then(|| [name, b"\0"].concat());
            // A folder's size is about that of its list.
            let is_small = nix::sys::stat::fstat(notice.folder.fd()?)?.st_size <= LONGEST_LIST as i64 / 2;
            if is_small && let (list, true) = read_list(call, &notice.folder, 0, LONGEST_LIST)? {
                notice.add_list(call, list);
            }
        }
        Err(errno) => return Err(errno),
    }
    let node = notice.neighbours.first().map(|one| one.node);
    notice.send(call);
    Ok(node)
}

/// The name to which a link leads, if that is in the link's own folder.
fn target_beside(call: &Call<'_>, link: &Neighbour) -> Option<Vec<u8>> {
    let link = call.shared.nodes.get(link.node).ok().filter(|node| node.kind == libc::S_IFLNK)?;
    let target = readlinkat(link.fd().ok()?, "").ok()?.into_encoded_bytes();
    (!target.contains(&b'/') && !matches!(&target[..], b"." | b"..")).then_some(target)
}

/// Tells of the files with the wish's paths, and of the folders on the way.
pub(super) fn of_paths(call: &mut Call<'_>, wish: &Wish) {
    let paths = wish.paths.split(|&byte| byte == 0).filter_map(|path| path.strip_prefix(b"/"));
    let mut left = vec![(ROOT_ID, paths.take(MOST_PATHS).collect::<Vec<_>>())];
    while let Some((folder, paths)) = left.pop() {
        let Ok(mut notice) = Notice::begin(call, folder, Part::PATHS) else { continue };
        let mut names = BTreeMap::<&[u8], Vec<&[u8]>>::new();
        for mut parts in paths.iter().map(|path| path.splitn(2, |&byte| byte == b'/')) {
            names.entry(parts.next().unwrap_or_default()).or_default().extend(parts.next());
        }
        for (name, below) in names {
            let is_special = matches!(name, b"." | b"..") || folder == ROOT_ID && COVERED.contains(&name);
            if !is_special && let Ok(one) = look_at(call, &notice, name, wish) {
                left.extend((!below.is_empty()).then_some((one.node, below)));
                notice.neighbours.push(one);
            }
        }
        notice.send(call);
    }
}

/// Reads names from a position on, until they take more than `longest` bytes. Returns too whether they are the last ones.
pub(super) fn read_list(
    call: &mut Call<'_>,
    folder: &Node,
    position: u64,
    longest: usize,
) -> Answer<(Reply, bool)> {
    call.assume()?;
    let file = call.shared.reopen(folder.fd()?, OFlag::O_RDONLY | OFlag::O_DIRECTORY)?;
    lseek(&file, position as i64, Whence::SeekSet)?;
    read_names(file.as_fd(), longest)
}

/// [`read_list`] for a folder that is open.
pub(super) fn read_names(folder: BorrowedFd<'_>, longest: usize) -> Answer<(Reply, bool)> {
    let (mut list, mut batch) = (Reply::empty(), [0; 8 << 10]);
    while list.body_len() <= longest {
        let got = dirents::read(folder, &mut batch).map_err(|_| Errno::EIO)?;
        if got == 0 {
            return Ok((list, true));
        }
        let mut rest = Reader(&batch[..got]);
        std::iter::from_fn(|| directories::entry(&mut rest)).for_each(|entry| entry.put(&mut list));
    }
    Ok((list, false))
}

/// Looks a name up, and answers the wish's questions about its file.
fn look_at(call: &mut Call<'_>, notice: &Notice, name: &[u8], wish: &Wish) -> Answer<Neighbour> {
    let (folder, is_busy) = (&notice.folder, notice.ticket.is_of_busy_folder());
    let (shared, connection) = (call.shared, call.connection);
    call.assume()?;
    // Another file system may hang, and a walker has not asked for it.
    let within = if wish.paths.is_empty() { ResolveFlag::RESOLVE_NO_XDEV } else { ResolveFlag::empty() };
    let how = OpenHow::new().flags(OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC);
    let file = openat2(folder.fd()?, name, how.resolve(within))?;
    let first = shared.devices.find(file.as_fd())?;
    let key = Key::of(&first, 0);
    let known = shared.nodes.number(&key);
    if notice.part.cause == Part::TRAIL && known.is_some() && wish.asks(op::OPEN).is_none() {
        return Err(Errno::EEXIST);
    }
    // The host knows a delegated file, and an open would recall it.
    if is_busy && known.is_some_and(|node| shared.leases.with_delegations(|all| all.has(node))) {
        return Err(Errno::EBUSY);
    }
    let open = match wish.paths.is_empty() {
        true if wish.count == 0 && known.is_none() => opens_ahead::open_picked,
        true if wish.asks(op::READ).is_some() => opens_ahead::open_medium_ahead,
        true => opens_ahead::open_ahead,
        false => opens_ahead::open_to_map,
    };
    let node = shared.nodes.get(names::enter(shared, connection, file, 0, &first)?)?;
    if node.kind == libc::S_IFDIR {
        node.place.learn(folder.id, name);
    }
    // Attributes count only if they were read after the watch began.
    let (watched, found) = match node.kind {
        // Another name of a link may be in a folder that is not watched.
        libc::S_IFLNK if first.st.stx_nlink == 1 => (folder.id, Ok(first)),
        _ => (
            node.id,
            shared
                .leases
                .ticket(shared, &node)
                .ok_or(Errno::EBUSY)
                .and_then(|_| shared.devices.find(node.fd()?.as_fd())),
        ),
    };
    let found = found.inspect_err(|_| shared.nodes.forget(connection.id, node.id, 1))?;
    let mut answers = Answers { records: Reply::empty(), handle: None };
    for (opcode, question) in &wish.questions {
        call.thread.reply.clear();
        let done = match *opcode {
            op::GETXATTR => attributes::getxattr(call, &node, Reader(question)),
            op::LISTXATTR => attributes::listxattr(call, &node, Reader(question)),
            // Home has to see who enters a folder.
            op::ACCESS if node.kind == libc::S_IFREG => attributes::mask_in(Reader(question))
                .and_then(|mask| attributes::check_access(call, &node, mask)),
            op::OPEN
                if node.id != call.header.nodeid && answers.handle.is_none() && shared.has_descriptors() =>
            {
                let flags = Reader(question).u32().ok();
                answers.handle = flags.and_then(|flags| open(call, &node, &found, flags));
                answers.handle.map(drop).ok_or(Errno::EBUSY)
            }
            _ => continue,
        };
        let record = Record { watched, ..Record::of(*opcode, node.id, question, call.thread.reply.body()) };
        match done {
            Ok(()) if *opcode == op::OPEN || record.answer.len() <= LONGEST_ATTRIBUTE => {
                record.put(&mut answers.records)
            }
            Err(errno) if errno == Errno::ENODATA || (*opcode, errno) == (op::ACCESS, Errno::EACCES) => {
                Record { error: -(errno as i32), ..record }.put(&mut answers.records)
            }
            _ => {}
        }
    }
    call.thread.reply.clear();
    attributes::put_stat(&mut call.thread.reply, &found);
    let is_opened = if answers.handle.is_some() { &[1][..] } else { &[] };
    Record { watched, ..Record::of(op::GETATTR, node.id, is_opened, call.thread.reply.body()) }
        .put(&mut answers.records);
    if node.kind == libc::S_IFLNK
        && wish.paths.is_empty()
        && let Ok(target) = node.fd().and_then(|link| readlinkat(link, ""))
    {
        Record { watched, ..Record::of(op::READLINK, node.id, &[], target.as_encoded_bytes()) }
            .put(&mut answers.records);
    }
    Ok(Neighbour { name: Some(name.to_vec()), node: node.id, found, answers })
}

impl Notice {
    fn begin(call: &Call<'_>, folder: u64, cause: u32) -> Answer<Notice> {
        // Some names in the root mean something else on a host.
        let node = call
            .shared
            .nodes
            .get(folder)
            .ok()
            .filter(|_| folder != ROOT_ID || matches!(cause, Part::PATHS | Part::TRAIL))
            .ok_or(Errno::EPERM)?;
        // A look at a folder's new name would pass for the host's.
        call.shared.moves.settle();
        let (shared, is_for_files) =
            (call.shared, matches!(cause, op::LOOKUP | op::OPEN | op::GETXATTR | op::LISTXATTR));
        let whole = shared.leases.ticket(shared, &node);
        let is_busy = match whole {
            Some(_) => {
                (is_for_files || matches!(cause, op::OPENDIR | Part::FURTHER))
                    && shared.leases.expects_changes()
            }
            None => is_for_files,
        };
        let of_busy = is_busy.then(|| shared.leases.ticket_of_busy(shared, &node)).flatten();
        let ticket = whole.or(of_busy).ok_or(Errno::EBUSY)?;
        Ok(Notice {
            ticket,
            of_files: of_busy.unwrap_or(ticket),
            folder: node,
            part: Part { user: (call.header.uid, call.header.gid), folder, next: 0, files: 0, cause },
            list: None,
            missing: None,
            own: Answers { records: Reply::empty(), handle: None },
            neighbours: Vec::new(),
            bytes: 0,
            failures: 0,
        })
    }

    /// Adds the answers about an entry of the folder. `false`: the notice is full.
    fn add(&mut self, call: &mut Call<'_>, wish: &Wish, entry: Dirent<'_>) -> bool {
        let count = wish.count.min(MOST) as usize;
        if self.neighbours.len() + self.failures >= count || self.bytes >= count * BYTES_FOR_A_FILE {
            return false;
        }
        let wants_files = || wish.questions.iter().any(|(opcode, _)| *opcode != op::OPENDIR);
        let is_wanted = match entry.kind {
            libc::DT_REG => wants_files(),
            _ if self.ticket.is_of_busy_folder() => false,
            libc::DT_LNK => wants_files(),
            kind => kind == libc::DT_DIR,
        };
        if is_wanted && let Ok(one) = look_at(call, self, entry.name, wish) {
            self.bytes += one.answers.records.body_len();
            self.neighbours.push(one);
        } else {
            self.failures += usize::from(is_wanted);
        }
        self.part.files += u32::from(entry.kind == libc::DT_REG);
        self.part.next = entry.next;
        true
    }

    /// Adds the file that the guest looks up or opens, and those that follow it in the guest's order. `None`: the folder is too
    /// large for that.
    fn add_next_files(&mut self, call: &mut Call<'_>, wish: &Wish, asked: &[u8]) -> Option<()> {
        let shared = call.shared;
        let stat = |node: &Node| nix::sys::stat::fstat(node.fd().ok()?).ok();
        // A folder's size is about that of its list.
        (stat(&self.folder)?.st_size as usize <= LONGEST_SORTED).then_some(())?;
        let (name, inode) = match call.header.opcode {
            op::LOOKUP => (Reader(asked).name().ok(), None),
            _ => (None, Some(stat(&*shared.nodes.get(call.header.nodeid).ok()?)?.st_ino)),
        };
        let all = || shared.large_folders.lock().unwrap_or_else(PoisonError::into_inner);
        let key = (self.folder.id, shared.leases.watch_of(self.of_files.number()));
        let known = all().take(key);
        let mut folder = known.or_else(|| {
            let (list, _) = read_list(call, &self.folder, 0, 4 * LONGEST_SORTED).ok()?;
            Some(LargeFolder::new(key, list.body().to_vec()))
        })?;
        folder.was_told(&wish.questions, wish.position);
        let is_asked = |entry: &Dirent<'_>| Some(entry.name) == name || Some(entry.inode) == inode;
        let is_through = folder.go_on(&wish.questions, is_asked, &mut |entry| self.add(call, wish, entry));
        // The host only has to know whether files are left.
        self.part.next = u64::from(!is_through);
        if !is_through {
            all().put(folder);
        }
        Some(())
    }

    fn add_list(&mut self, call: &mut Call<'_>, list: Reply) {
        if list.body_len() > SHORT_LIST && !self.folder.device.is_some_and(|device| device.tells_changes) {
            return;
        }
        // This look also shows that the user may look names up.
        let Ok(()) = call.assume() else { return };
        let lettered = Dirent::all(list.body()).find(|entry| entry.name.iter().any(u8::is_ascii_alphabetic));
        let name = CString::new(lettered.map_or(&b"a"[..], |entry| entry.name));
        let is_exact = name.is_ok_and(|name| listings::folds_case(&self.folder, &name) == Ok(false));
        self.list = Some((list, if is_exact { EXACT } else { 0 }));
    }

    fn add_open(&mut self, call: &mut Call<'_>, question: &[u8]) {
        if let Ok(handle) =
            Reader(question).u32().and_then(|flags| directories::open_anew(call, &self.folder, flags))
        {
            call.shared.moves.open_ahead(call.shared, handle.id, self.folder.id);
            let answer = [handle.id, fopen::CACHE_DIR.into()].map(u64::to_le_bytes);
            Record::of(op::OPENDIR, self.folder.id, question, answer.as_flattened())
                .put(&mut self.own.records);
            self.own.handle = Some(handle.id);
        }
    }

    /// Sends what has not changed meanwhile, and gives the rest up.
    fn send(self, call: &mut Call<'_>) -> Told {
        let (shared, connection, folder) = (call.shared, call.connection, self.folder.id);
        let mut notice = self.part.notice();
        shared.moves.settle();
        let mut lease = shared.leases.of_folder(shared, self.ticket);
        let holds = lease.holds();
        let ticket_of =
            |one: &Neighbour| if one.found.kind() == libc::S_IFREG { self.of_files } else { self.ticket };
        let (right, changed): (Vec<_>, Vec<_>) = self.neighbours.into_iter().partition(|one| {
            lease.extend_to(
                ticket_of(one),
                one.node,
                one.found.kind(),
                one.name.as_deref().unwrap_or_default(),
            )
        });
        // A guest may use each record as soon as the host has read it, so those that it needs first come last.
        for one in &right {
            notice.bytes(one.answers.records.body());
            if let Some(name) = &one.name {
                let entry = &mut call.thread.reply;
                entry.clear();
                names::put_plain_entry(
                    entry,
                    one.node,
                    &one.found,
                    if lease.lets_in && !ticket_of(one).is_of_busy_folder() { NAME_SECONDS } else { 0 },
                );
                Record {
                    watched: ticket_of(one).number(),
                    ..Record::of(op::LOOKUP, folder, &[name, &b"\0"[..]].concat(), entry.body())
                }
                .put(&mut notice);
            }
        }
        if let Some(question) = self.missing.filter(|_| holds) {
            let mut entry = Reply::empty();
            entry.bytes(&[0; ENTRY]);
            entry.put_u64_at(VALID_AT, if lease.lets_in { NAME_SECONDS } else { 0 });
            Record::of(op::LOOKUP, folder, &question, entry.body()).put(&mut notice);
        }
        if let Some((list, flags)) = self.list.filter(|_| holds) {
            let flags = flags | if lease.lets_in { FOR_ALL } else { 0 };
            Record::of(op::READDIR, folder, &[], &[&flags.to_le_bytes(), list.body()].concat())
                .put(&mut notice);
        }
        if holds {
            notice.bytes(self.own.records.body());
        }
        connection.send_by(|wire| wire.send_soon(notice.finish_notification(NOTIFY_FORESEEN)));
        drop(lease);
        let handles = changed.iter().filter_map(|one| one.answers.handle);
        handles.chain(self.own.handle.filter(|_| !holds)).for_each(|handle| shared.close(connection, handle));
        changed
            .iter()
            .filter(|one| one.name.is_some())
            .for_each(|one| shared.nodes.forget(connection.id, one.node, 1));
        let folders =
            right.iter().filter(|one| one.found.kind() == libc::S_IFDIR).map(|one| one.node).collect();
        Told { folders, names: right.len(), bytes: notice.body_len(), is_whole: self.part.next == 0 }
    }
}
