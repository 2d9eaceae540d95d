//! Directories that are renamed or removed at home while guests have them open or work in them.
//!
//! A host's kernel keeps a directory where a guest has last found it, and answers `..` and getcwd(2) from that. So home
//! watches the directories that guests hold, with those above them, and has the host look at the new place when one of
//! them moves. Until the host has looked, home holds back answers by which a guest could learn of the move another way
//! ([`Moves::settle`]).

use super::leases::new_inotify;
use super::places::{self, Confirmed, Place};
use super::{Shared, number};
use crate::proto::ToHost;
use crate::proto::fuse::{Answer, Reader};
use crate::proto::paths::{Goal, removed_path};
use parking_lot::{Condvar, Mutex};
use std::collections::VecDeque;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use foldhash::{HashMap, HashSet};
use linux::inotify;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::eventfd::{EfdFlags, EventFd};

/// Number of last entered directories that are watched: one of them may still be a working directory.
const ENTERED: usize = 16;
/// Most open directories that are watched.
const OPEN: usize = 256;
/// Pause between two looks at the directories, unless one of them has moved, ms.
const PAUSE_MS: u16 = 50;
/// How long a directory that is in its place is not looked at again, unless something has happened to one. A walker holds a
/// hundred of them.
const IN_PLACE_FOR: Duration = Duration::from_secs(1);
/// Longest wait until hosts have looked. They look by requests of their own, which may have to wait for one of the
/// guest's.
const SETTLED_WITHIN: Duration = Duration::from_millis(100);

/// The directories that guests hold.
#[derive(Default)]
struct Held {
    /// Nodes by the handles that are open.
    open: HashMap<u64, u64>,
    entered: VecDeque<u64>,
    /// A host's kernel has dropped the name of one.
    has_lost_name: bool,
}

/// Moves that hosts do not know of.
#[derive(Default)]
struct Behind {
    /// The thread still has to look at all directories.
    looks: bool,
    /// Number of notices to hosts that have not looked since.
    told: usize,
}

/// Watches the directories that guests hold, and tells hosts when one of them moves.
pub struct Moves {
    held: Mutex<Held>,
    behind: Mutex<Behind>,
    caught_up: Condvar,
    /// Becomes readable when a directory has moved.
    moves: OnceLock<Watch>,
    changed: EventFd,
    started: AtomicBool,
    closed: AtomicBool,
}

impl Moves {
    /// A watch without directories, and without a thread.
    pub fn new() -> std::io::Result<Moves> {
        let changed = EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK)?;
        Ok(Moves {
            held: Mutex::default(),
            behind: Mutex::default(),
            caught_up: Condvar::new(),
            moves: OnceLock::new(),
            changed,
            started: AtomicBool::new(false),
            closed: AtomicBool::new(false),
        })
    }

    /// Adds the directory `node`, which a guest has opened as `handle`.
    pub fn open(&self, shared: &Arc<Shared>, handle: u64, node: u64) {
        let mut held = self.held.lock();
        if held.open.len() < OPEN {
            held.open.insert(handle, node);
            drop(held);
            self.attend(shared);
        }
    }

    /// Removes a directory that a guest has closed.
    pub fn close(&self, handle: u64) {
        self.held.lock().open.remove(&handle);
    }

    /// Adds the directory `node`, in which a guest may work from here on.
    pub fn enter(&self, shared: &Arc<Shared>, node: u64) {
        let is_folder = shared.nodes.get(node).is_ok_and(|node| node.kind == libc::S_IFDIR);
        let mut held = self.held.lock();
        if is_folder && held.entered.back() != Some(&node) {
            held.entered.retain(|other| *other != node);
            if held.entered.len() >= ENTERED {
                held.entered.pop_front();
            }
            held.entered.push_back(node);
            drop(held);
            self.attend(shared);
        }
    }

    /// Notes that a guest was refused the name of a directory below the node `above`. The guest's kernel then drops the
    /// name, even if another guest, or this one, works in that directory.
    pub fn refuse(&self, shared: &Arc<Shared>, above: u64, name: &[u8]) {
        let held: Vec<u64> = {
            let held = self.held.lock();
            held.entered.iter().chain(held.open.values()).copied().collect()
        };
        let nodes = held.into_iter().filter_map(|node| shared.nodes.get(node).ok());
        let mut refused = nodes.filter(|node| node.place.is(above, name)).peekable();
        if refused.peek().is_some() {
            refused.for_each(|node| node.place.forget());
            self.held.lock().has_lost_name = true;
            self.attend(shared);
        }
    }

    fn attend(&self, shared: &Arc<Shared>) {
        if !self.started.swap(true, Ordering::SeqCst) {
            let all = Arc::clone(shared);
            let follow = move || {
                if let Err(error) = all.moves.run(&all) {
                    tracing::warn!(%error, "a guest may not notice that its directory has another name");
                }
            };
            if let Err(error) = linux::threads::spawn("home-moves", follow) {
                tracing::warn!(%error, "a guest may not notice that its directory has another name");
            }
        }
        let _ = self.changed.write(1);
    }

    pub fn stop(&self) {
        self.closed.store(true, Ordering::SeqCst);
        let _ = self.changed.write(1);
    }

    /// Waits until hosts know all moves that have been made at home, but not for long.
    pub fn settle(&self) {
        let Some(moves) = self.moves.get() else { return };
        let deadline = Instant::now() + SETTLED_WITHIN;
        let mut behind = self.behind.lock();
        while behind.looks || behind.told > 0 || moves.is_readable(0) {
            if Instant::now() >= deadline {
                // A host that has not looked by now may be lost.
                behind.told = 0;
                break;
            }
            self.caught_up.wait_for(&mut behind, Duration::from_millis(1));
        }
    }

    /// Counts that a host has looked where it was told to.
    pub fn looked(&self) {
        let mut behind = self.behind.lock();
        behind.told = behind.told.saturating_sub(1);
        self.caught_up.notify_all();
    }

    fn run(&self, shared: &Shared) -> Result<(), Errno> {
        // A new thread has the ids of its maker, which may act for a guest's user.
        linux::rights::assume_own();
        let moves = Watch::new()?;
        let (moves, removals) = (self.moves.get_or_init(|| moves), Watch::new()?);
        let (mut told, mut in_place, mut since) = (HashSet::default(), HashSet::default(), Instant::now());
        while !self.closed.load(Ordering::SeqCst) {
            let _ = self.changed.read();
            let has_news = moves.take_events()
                | removals.take_events()
                | std::mem::take(&mut self.held.lock().has_lost_name);
            if has_news || in_place.is_empty() || since.elapsed() >= IN_PLACE_FOR {
                (in_place, since) = (HashSet::default(), Instant::now());
                moves.begin_anew();
                removals.begin_anew();
            }
            let (open, entered): (Vec<u64>, Vec<u64>) = {
                let held = self.held.lock();
                (held.open.values().copied().collect(), held.entered.iter().copied().collect())
            };
            told.retain(|node| open.contains(node) || entered.contains(node));
            let open = open.iter().map(|node| (*node, false));
            let (mut news, mut confirmed) = (0, Confirmed::default());
            for (node, works) in open.chain(entered.iter().map(|node| (*node, true))) {
                if in_place.contains(&(node, works)) {
                    continue;
                }
                let removals = works.then_some(&removals);
                // An error means that hosts have forgotten the directory, or that it is outside of the root: nobody has
                // to look.
                match look_at(shared, node, moves, removals, &mut told, &mut confirmed) {
                    Ok(0) => _ = in_place.insert((node, works)),
                    hosts => news += hosts.unwrap_or(0),
                }
            }
            moves.end_others();
            removals.end_others();
            let more = moves.take_events() | removals.take_events();
            *self.behind.lock() = Behind { looks: more, told: news };
            if more {
                in_place.clear();
                continue;
            }
            self.caught_up.notify_all();
            self.wait(moves, &removals);
        }
        Ok(())
    }

    /// Waits until a directory moves or is removed, or guests hold others. In the last two cases a pause follows, which
    /// a move cuts short.
    fn wait(&self, moves: &Watch, removals: &Watch) {
        let changed = self.changed.as_fd();
        let mut all =
            [moves.file.as_fd(), removals.file.as_fd(), changed].map(|fd| PollFd::new(fd, PollFlags::POLLIN));
        let _ = poll(&mut all, PollTimeout::NONE);
        // Most directories are closed again within the pause.
        if moves.is_readable(PAUSE_MS) {
            self.behind.lock().looks = true;
        }
    }
}

/// An inotify(7) instance whose watches are added anew at each look at all directories.
struct Watch {
    file: OwnedFd,
    /// Watches that were added since the last such look, and those from before.
    marks: Mutex<(HashSet<i32>, HashSet<i32>)>,
}

impl Watch {
    fn new() -> Result<Watch, Errno> {
        Ok(Watch { file: new_inotify()?, marks: Mutex::default() })
    }

    fn is_readable(&self, limit_ms: u16) -> bool {
        let mut watch = [PollFd::new(self.file.as_fd(), PollFlags::POLLIN)];
        poll(&mut watch, PollTimeout::from(limit_ms)).is_ok_and(|ready| ready > 0)
    }

    /// Takes all events, and says whether something has happened since the last time. A look at the directories shows
    /// what it was.
    fn take_events(&self) -> bool {
        let (mut events, mut has_happened) = ([0; 4096], false);
        while let Ok(got @ 1..) = nix::unistd::read(&self.file, &mut events) {
            let mut r = Reader(&events[..got]);
            while let Ok([_watch, mask, _cookie, length]) = r.parse::<[u32; 4]>()
                && r.bytes(length as usize).is_ok()
            {
                has_happened |= mask != libc::IN_IGNORED;
            }
        }
        has_happened
    }

    fn add(&self, directory: &OwnedFd, mask: u32) {
        // An error is a limit of the machine's. A move of this directory is then seen when something else happens.
        if let Ok(mark) = inotify::add(self.file.as_fd(), &number(directory).path(), mask | libc::IN_ONLYDIR)
        {
            self.marks.lock().0.insert(mark);
        }
    }

    /// Begins a look at all directories.
    fn begin_anew(&self) {
        let (new, old) = &mut *self.marks.lock();
        *old = std::mem::take(new);
    }

    /// Removes the watches that were not added again.
    fn end_others(&self) {
        let (new, old) = &mut *self.marks.lock();
        for mark in old.difference(new) {
            // The watch may have gone with its directory.
            let _ = inotify::remove(self.file.as_fd(), *mark);
        }
        old.clear();
    }
}

/// Watches a directory and those above it, and tells hosts to look there if they know another way. Gives the number of
/// hosts that were told.
fn look_at(
    shared: &Shared,
    node: u64,
    moves: &Watch,
    removals: Option<&Watch>,
    told: &mut HashSet<u64>,
    confirmed: &mut Confirmed,
) -> Answer<usize> {
    let see = |directory: &OwnedFd, up: usize| {
        moves.add(directory, libc::IN_MOVE_SELF);
        // The kernel reports the removal of a directory to watches of the directory above it.
        removals.filter(|_| up == 1).inspect(|removals| removals.add(directory, libc::IN_DELETE));
    };
    if confirmed.check(shared, places::open(shared, Goal::Node(node))?, see)? {
        return Ok(0);
    }
    let place = Place::climb(shared, places::open(shared, Goal::Node(node))?, see)?;
    let path = if place.is_removed() {
        // Hosts are told only once: another directory may soon have the name.
        if !told.insert(node) {
            return Ok(0);
        }
        // The kernel makes no event of the directory itself while it is open.
        shared.leases.recall(shared, node);
        removed_path(&shared.token, node, place.name())
    } else {
        told.remove(&node);
        shared.in_token_dir(&Goal::Node(node).name(0)).into_os_string().into_encoded_bytes()
    };
    // The host's kernel must not find the old name in its memory.
    shared.leases.tell(shared);
    Ok(shared.connections.tell(&ToHost::Look(path)))
}
