//! The open files and working directories of a job, as home's shepherd hands them over and takes them back.

use super::handles::{Handle, HandleKind, Kind, Position};
use super::nodes::Key;
use super::ops::token_dir;
use super::{HomeView, Shared};
use crate::proto::paths::token_path;
use crate::proto::{OF_NODE, semaphore};
use crate::server::streams;
use linux::semaphore::Semaphore;
use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::sys::stat::Mode;
use nix::unistd::{Whence, lseek};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::sync::Arc;

/// The connection under which home's own shepherd has handles open.
const KEEPER: u64 = u64::MAX;

/// A guard that keeps all handles as long as it lives; see [`HomeView::hold`].
#[must_use = "handles are held only as long as this lives"]
pub struct HandleHold {
    shared: Arc<Shared>,
}

impl Drop for HandleHold {
    fn drop(&mut self) {
        self.shared.handles.unhold();
    }
}

impl HomeView {
    /// Hands an open file of the deputy over: opening [`HomeView::handle_path`] on the host then
    /// opens this very description. Open it there as root, since the guest's user may own a
    /// descriptor of a file he could not open, and with the description's own flags.
    ///
    /// The handle ends, and with it this descriptor, when its last open on a host has ended.
    pub fn add_handle(&self, file: OwnedFd, kind: HandleKind) -> io::Result<u64> {
        let found = self.shared.devices.find(file.as_fd())?;
        let position = || lseek(&file, 0, Whence::SeekCur);
        let kind = match (kind, found.kind()) {
            (HandleKind::Stream, _) => Kind::Stream(streams::Stream::of(&file, &found)),
            (HandleKind::Directory, libc::S_IFDIR) => Kind::Directory(position().ok().into()),
            (HandleKind::Place, libc::S_IFDIR) => Kind::Directory(Default::default()),
            (HandleKind::Regular { shared_position: true }, libc::S_IFREG) => {
                Kind::Regular(Position::Shared(position()?.into()))
            }
            (HandleKind::Place, _) | (HandleKind::Regular { .. }, libc::S_IFREG) => {
                Kind::Regular(Position::Given)
            }
            (kind, found) => {
                let what = format!("descriptor is not of the kind {kind:?} (type {found:o})");
                return Err(io::Error::new(io::ErrorKind::InvalidInput, what));
            }
        };
        Ok(self.shared.handles.add(None, |id| Handle::of_deputy(id, file, kind, found.device))?.id)
    }

    /// Hands over a semaphore that is open for reading and writing, and gives the path by which a host maps it.
    pub fn add_semaphore(&self, file: OwnedFd) -> io::Result<PathBuf> {
        // The mark must end with the handle, whose own open file goes to a process that comes home.
        let kind = Kind::Semaphore(Semaphore::map(self.shared.reopen(&file, OFlag::O_RDWR)?)?);
        let handle = self.shared.handles.add(None, |id| Handle::new(id, file, kind, None))?;
        Ok(self.shared.in_token_dir(&format!("{}{}", semaphore::PREFIX, handle.id)))
    }

    /// Whether guests have semaphores that have stayed here.
    pub fn has_semaphores(&self) -> bool {
        self.shared.handles.any(|handle| matches!(handle.kind, Kind::Semaphore(_)))
    }

    /// Sends through a socket without waiting, for the guest `owner` that says it has this user and group.
    pub fn send(
        &self,
        socket: BorrowedFd<'_>,
        data: &[u8],
        owner: i32,
        person: (u32, u32),
    ) -> Result<usize, Errno> {
        streams::send(&self.shared, socket, data, owner, person)
    }

    /// Notes whether the shepherd may have taken signals from its deputies that it has not passed on.
    pub fn may_hold_signals(&self, may: bool) {
        self.shared.streams.signals.set_held(may);
    }

    /// Like [`HomeView::add_handle`], but the file does not stay open: its process still runs here, and may close it. A host can
    /// open the handle, and use it after [`HomeView::fill_handle`].
    pub fn add_empty_handle(&self, file: OwnedFd, kind: HandleKind) -> io::Result<u64> {
        let place = self.shared.reopen(&file, OFlag::O_PATH)?;
        let handle = self.add_handle(file, kind)?;
        self.fill_handle(handle, place.as_fd()).map(|()| handle)
    }

    /// Gives a handle another open file description, which must be of the same file and have the handle's flags.
    pub fn fill_handle(&self, handle: u64, file: BorrowedFd<'_>) -> io::Result<()> {
        Ok(linux::fd::redirect(&self.shared.handles.get(handle)?.file, file)?)
    }

    /// Keeps a handle although no host has it open, until [`HomeView::let_close`].
    pub fn keep_open(&self, handle: u64) {
        // A handle that has ended needs no keeping.
        let _ = self.shared.handles.open(KEEPER, handle);
    }

    /// Undoes one [`HomeView::keep_open`]. Returns whether the handle has ended.
    pub fn let_close(&self, handle: u64) -> bool {
        self.shared.handles.release(KEEPER, handle);
        self.shared.handles.get(handle).is_err()
    }

    /// Gives new handles numbers above this one, which another view has given out.
    pub fn number_handles_above(&self, handle: u64) {
        self.shared.handles.number_above(handle);
    }

    /// The path of a handle in the guest's file system.
    pub fn handle_path(&self, handle: u64) -> PathBuf {
        token_path(&self.shared.token, handle)
    }

    /// A descriptor of a handle's open file description, also of one the guest has opened itself.
    pub fn handle_file(&self, handle: u64) -> Option<OwnedFd> {
        if handle & OF_NODE != 0 {
            let node = self.shared.nodes.get(handle & !OF_NODE).ok()?;
            return self.shared.reopen(node.fd().ok()?, OFlag::O_PATH).ok();
        }
        self.shared.handles.get(handle).ok()?.file.try_clone().ok()
    }

    /// The kind of a handle's file. `None`: there is no such handle.
    pub fn kind_of(&self, handle: u64) -> Option<HandleKind> {
        if handle & OF_NODE != 0 {
            return Some(HandleKind::Place);
        }
        let handle = self.shared.handles.get(handle).ok()?;
        Some(match &handle.kind {
            _ if handle.flags().contains(OFlag::O_PATH) => HandleKind::Place,
            Kind::Regular(at) => HandleKind::Regular { shared_position: matches!(at, Position::Shared(_)) },
            Kind::Directory(_) => HandleKind::Directory,
            Kind::Stream(_) => HandleKind::Stream,
            Kind::Semaphore(_) => return None,
        })
    }

    /// Notes that a deputy has the file of this handle open as well, and is to hear when the guests have closed it.
    /// `false`: they have.
    pub fn shared_with_deputy(&self, handle: u64) -> bool {
        self.shared.handles.shared_with_deputy(handle)
    }

    /// Calls `act` with a handle's open file description. This makes no new descriptor, except for a node. `None`:
    /// there is no such handle.
    pub fn with_file<T>(&self, handle: u64, act: impl FnOnce(BorrowedFd<'_>) -> T) -> Option<T> {
        if handle & OF_NODE != 0 {
            return self.handle_file(handle).map(|file| act(file.as_fd()));
        }
        self.shared.handles.get(handle).ok().map(|handle| act(handle.file.as_fd()))
    }

    /// Whether the guest has left an open directory at this position, and has not moved it since. The position of
    /// home's own description is right then.
    pub fn is_left_at(&self, handle: u64, position: u64) -> bool {
        let handle = self.shared.handles.get(handle);
        handle.is_ok_and(|handle| match &handle.kind {
            Kind::Directory(left_at) => *left_at.lock() == i64::try_from(position).ok(),
            _ => false,
        })
    }

    /// A descriptor of the handle with this path in the guest's file system, as mappings have it; `None` if the path is
    /// no handle's.
    pub fn file_at(&self, path: &[u8]) -> Option<OwnedFd> {
        let directory = path.strip_prefix(b"/")?.strip_prefix(self.shared.token_name.as_bytes())?;
        let handle = token_dir::named_handle(&self.shared, directory.strip_prefix(b"/")?).ok()?;
        handle.file.try_clone().ok()
    }

    /// The inode number by which hosts know a file.
    pub fn shown_inode(&self, file: BorrowedFd<'_>) -> Option<u64> {
        self.shared.devices.find(file).ok().map(|found| found.shown_inode())
    }

    /// Has hosts close a file that they keep open for later, as a lease of fcntl(2) needs it.
    pub fn recall(&self, file: BorrowedFd<'_>) {
        if let Ok(found) = self.shared.devices.find(file)
            && let Some(node) = self.shared.nodes.number(&Key::of(&found, 0))
        {
            self.shared.leases.recall(&self.shared, node);
        }
    }

    /// Whether a guest has an fcntl(2) lease.
    pub fn has_file_leases(&self) -> bool {
        self.shared.handles.regular().iter().any(|handle| linux::file_lock::is_leased(handle.file.as_fd()))
    }

    /// Opens a file only for reading that the guests have open to read it. Hosts know it by this inode number.
    pub fn file_for_reading(&self, inode: u64) -> Option<OwnedFd> {
        let handle = token_dir::handle_of_inode(&self.shared, inode)?;
        (!handle.flags().contains(OFlag::O_PATH))
            .then(|| self.shared.reopen(&handle.file, OFlag::O_RDONLY).ok())?
    }

    /// The handles of the files that guests have opened away. No process outside of the job has their descriptions.
    pub fn opened_away(&self) -> Vec<u64> {
        self.shared.handles.opened_away()
    }

    /// Replaces paths of handles in a text for people by the names that their files have at home.
    pub fn with_names(&self, text: &str) -> String {
        let directory = format!("/{}/", self.shared.token_name);
        let mut parts = text.split(directory.as_str());
        let mut out = parts.next().unwrap_or_default().to_string();
        for part in parts {
            let (name, rest) =
                part.split_at(part.find(|c: char| !c.is_ascii_alphanumeric()).unwrap_or(part.len()));
            match self.name_at_home(name) {
                Some(known) => out.push_str(&known),
                None => out.extend([directory.as_str(), name]),
            }
            out.push_str(rest);
        }
        out
    }

    fn name_at_home(&self, name: &str) -> Option<String> {
        let handle = token_dir::named_handle(&self.shared, name.as_bytes()).ok()?;
        Some(self.shared.path_of(&handle.file).ok()?.to_string_lossy().into_owned())
    }

    /// Keeps all handles as long as the guard lives: in the freeze of a move from host to host or home, in
    /// which the old place closes what the new one is still to open. A guest that runs would miss the effects of its closes.
    pub fn hold(&self) -> HandleHold {
        self.shared.handles.hold();
        HandleHold { shared: Arc::clone(&self.shared) }
    }

    /// Sets a callback that gets the number of each handed-over handle that has ended. The deputy's own descriptor may
    /// have to be closed too, or the other end of a pipe sees no end of file.
    pub fn set_on_closed(&self, call: impl Fn(u64) + Send + Sync + 'static) {
        self.shared.handles.set_on_closed(Arc::new(call));
    }

    /// The inode number under which hosts know the program of a process here.
    pub fn inode_of_program(&self, pid: i32) -> Option<u64> {
        let flags = OFlag::O_PATH | OFlag::O_CLOEXEC;
        let file = nix::fcntl::open(format!("/proc/{pid}/exe").as_str(), flags, Mode::empty()).ok()?;
        self.shown_inode(file.as_fd())
    }

    /// Ends all handles at once.
    pub fn release_all(&self) {
        self.release_unless(|_| false);
        self.shared.leases.recall_all(&self.shared);
    }

    /// Ends all handles at once, except for one that stays open on a host, and those of delegated files.
    pub fn release_but(&self, kept: Option<u64>) {
        let delegated = self.shared.connections.all().into_iter().flat_map(|it| it.delegations.handles());
        let kept: Vec<u64> = kept.iter().copied().chain(delegated).collect();
        self.release_unless(|handle| kept.contains(&handle.id));
    }

    /// Ends at once the handles whose close others may wait for, except for one that stays open on a host. The host closes
    /// the others in its own time, so they must have no locks.
    pub fn release_awaited(&self, kept: Option<u64>) {
        self.release_unless(|handle| Some(handle.id) == kept || handle.is_only_read());
    }

    fn release_unless(&self, stays: impl Fn(&Handle) -> bool) {
        self.shared.streams.cancel_waits(|_| true);
        self.shared.handles.clear_but(stays);
    }
}
