//! Finds the handles of home's open files that the descriptors of guests refer to.
//!
//! The home file system tells a handle by an ioctl(2) on a copy of the descriptor. That takes its time, and
//! so does closing the copy of a file that is written, as the kernel asks home then. So a thread looks at the
//! guests' files while they still run, and closes the copies when nobody waits for it. The thread has a
//! descriptor table of its own, so that this process can be killed all the while ([`apart`]).
//!
//! A copy keeps its file open: a program that was written cannot be run, and a lock of flock(2) stays. So the copies of
//! descriptors that a guest has closed meanwhile are closed before each exec and each lock, and soon in any case.

use anyhow::Context;
use checkpoint::image::{FileKind, FilesImage};
use linux::fd::{pidfd_getfd, pidfd_open};
use linux::{file_identity, kcmp, private_fds};
use nix::errno::Errno;
use nix::unistd::{Whence, gettid, lseek};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

/// How often the copies are compared with the descriptors of guests that run, for the sake of processes at home.
const COMPARE_EVERY: Duration = Duration::from_millis(10);

/// The pause is at least this many times as long as the last comparison.
const PAUSES: u32 = 20;

enum Question {
    /// Look at what a process has open while it runs.
    Look(i32, Sender<()>),
    /// Tell the handles behind these descriptors of a frozen process.
    Name(i32, Vec<i32>, Sender<Result<Vec<Option<u64>>, Errno>>),
    /// Close the copies of descriptors that the guests have closed.
    CloseStale(Sender<()>),
    /// Close all copies: the guests run on, or are gone.
    LetGo,
}

/// The thread that finds handles, once it was started.
#[derive(Debug, Default)]
pub struct Handles {
    thread: Mutex<Option<Sender<Question>>>,
    /// The number of questions whose copies may still be open.
    open: Arc<AtomicUsize>,
}

impl Handles {
    /// Begins to look at what running guests have open. The receiver that is returned closes when that is done.
    pub fn look(&self, guests: impl Iterator<Item = i32>) -> Receiver<()> {
        let (tell, told) = channel();
        for pid in guests {
            // If there is no thread, the files are looked at in the freeze, and the error says why.
            let _ = self.ask(Question::Look(pid, tell.clone()));
        }
        told
    }

    /// Replaces files of the home file system, in the table of a frozen guest, by home's handles.
    pub fn name(&self, pid: i32, table: &mut FilesImage) -> anyhow::Result<()> {
        for (fd, file) in table.first_fds().iter().zip(&mut table.files) {
            // A file that was opened with O_PATH answers no ioctl(2). Its place is known without.
            if let (Some(fd), FileKind::Path { .. }) = (fd, &file.kind)
                && let Some(handle) =
                    homefs::client::place_of(pid, *fd).context("looking for a file of home's")?
            {
                file.kind = FileKind::Foreign { handle };
            }
        }
        self.name_open(pid, table)
    }

    /// Like [`Handles::name`], but for files of `O_PATH`. The table may be that of this process.
    pub fn name_open(&self, pid: i32, table: &mut FilesImage) -> anyhow::Result<()> {
        let files = table.first_fds().into_iter().zip(&mut table.files);
        let is_named = |kind: &FileKind| matches!(kind, FileKind::Regular { .. } | FileKind::Directory);
        let (fds, files): (Vec<i32>, Vec<_>) =
            files.filter_map(|(fd, file)| Some((fd?, file)).filter(|(_, file)| is_named(&file.kind))).unzip();
        if fds.is_empty() {
            return Ok(());
        }
        let (tell, told) = channel();
        self.ask(Question::Name(pid, fds, tell)).context("looking at the guest's files")?;
        let handles = told.recv().context("who looks at the guest's files has ended")?;
        for (file, handle) in files.into_iter().zip(handles.context("looking at the guest's files")?) {
            if let Some(handle) = handle {
                file.kind = FileKind::Foreign { handle };
            }
        }
        Ok(())
    }

    /// Drops all copies: they are of no use any more.
    pub fn let_go(&self) {
        self.tell(Question::LetGo);
    }

    /// Whether there may be any copy.
    pub fn has_copies(&self) -> bool {
        self.open.load(Ordering::Acquire) > 0
    }

    /// Closes the copies of descriptors that the guests have closed, and waits for that.
    pub fn close_stale(&self) {
        if self.has_copies() {
            let (tell, told) = channel();
            self.tell(Question::CloseStale(tell));
            let _closed = told.recv();
        }
    }

    /// Gives the thread an order, if there is one. A thread that has ended has no copies.
    fn tell(&self, order: Question) {
        self.thread.lock().as_ref().inspect(|thread| _ = thread.send(order));
    }

    /// Asks a question for which copies are made.
    fn ask(&self, question: Question) -> std::io::Result<()> {
        let mut thread = self.thread.lock();
        let thread = match &mut *thread {
            Some(thread) => thread,
            none => {
                let ((ask, asked), open) = (channel(), Arc::clone(&self.open));
                linux::threads::spawn("handles", move || answer_all(&asked, &open))?;
                none.insert(ask)
            }
        };
        self.open.fetch_add(1, Ordering::AcqRel);
        thread.send(question).map_err(|_| std::io::Error::other("it has ended"))
    }
}

fn answer_all(questions: &Receiver<Question>, open: &AtomicUsize) {
    private_fds::enter();
    // There is no end of the pause unless guests run whose descriptors were copied.
    let (mut known, mut answered, mut pause) = (Known::default(), 0, Duration::MAX);
    loop {
        match questions.recv_timeout(pause) {
            Ok(Question::Look(pid, _is_done)) => {
                known.look(pid);
                (answered, pause) = (answered + 1, COMPARE_EVERY);
            }
            Ok(Question::Name(pid, fds, tell)) => {
                // If the move was given up, nobody listens.
                let _ = tell.send(known.name(pid, &fds));
                (answered, pause) = (answered + 1, Duration::MAX);
            }
            Ok(Question::CloseStale(_is_done)) => known.close_stale(),
            Ok(Question::LetGo) => {
                known.0.clear();
                open.fetch_sub(answered, Ordering::AcqRel);
                (answered, pause) = (0, Duration::MAX);
            }
            Err(RecvTimeoutError::Timeout) => {
                let begun = Instant::now();
                known.close_stale();
                pause = COMPARE_EVERY.max(begun.elapsed() * PAUSES);
            }
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

/// Whether a descriptor of a process refers to the same open file as a copy of the calling thread's.
fn is_copy_of(copy: &OwnedFd, pid: i32, fd: i32) -> bool {
    kcmp::same_file(gettid().as_raw(), copy.as_raw_fd(), pid, fd) == Ok(true)
}

/// Copies of descriptors with their handles, by number and process. Relatives share the copy of an inherited descriptor.
#[derive(Default)]
struct Known(BTreeMap<(i32, i32), (Rc<OwnedFd>, u64)>);

impl Known {
    fn look(&mut self, pid: i32) {
        let (Ok(at_home), Ok(pidfd)) = (homefs::device_of(pid), pidfd_open(pid)) else { return };
        for fd in linux::proc::fds(pid) {
            if self.still(pid, fd).is_some() {
                continue;
            }
            let found = file_identity::of(Path::new(&format!("/proc/{pid}/fd/{fd}")));
            if !found.is_ok_and(|found| found.dev == at_home) {
                continue;
            }
            // The descriptor may have been closed meanwhile.
            let Ok(copy) = pidfd_getfd(pidfd.as_fd(), fd) else { continue };
            // A copy of a stream would keep it open at home after the guest has closed it, and somebody may
            // wait for its end.
            if lseek(&copy, 0, Whence::SeekCur).is_err() {
                continue;
            }
            if let Ok(handle) = homefs::handle_of(copy.as_fd()) {
                self.0.insert((fd, pid), (Rc::new(copy), handle));
            }
        }
    }

    fn name(&mut self, pid: i32, fds: &[i32]) -> Result<Vec<Option<u64>>, Errno> {
        let pidfd = pidfd_open(pid)?;
        let one = |&fd: &i32| {
            if let Some(handle) = self.still(pid, fd) {
                return Ok(Some(handle));
            }
            let copy = pidfd_getfd(pidfd.as_fd(), fd)?;
            let handle = homefs::handle_of(copy.as_fd()).ok();
            // The copy is closed later, outside the freeze.
            self.0.extend(handle.map(|handle| ((fd, pid), (Rc::new(copy), handle))));
            Ok(handle)
        };
        fds.iter().map(one).collect()
    }

    /// The handle that was found before, if the descriptor refers to the same open file as then, or as the next older process' does.
    fn still(&mut self, pid: i32, fd: i32) -> Option<u64> {
        let (_, (copy, handle)) = self.0.range((fd, 0)..=(fd, pid)).next_back()?;
        let (copy, handle) = is_copy_of(copy, pid, fd).then(|| (Rc::clone(copy), *handle))?;
        self.0.insert((fd, pid), (copy, handle));
        Some(handle)
    }

    fn close_stale(&mut self) {
        self.0.retain(|&(fd, pid), (copy, _)| is_copy_of(copy, pid, fd));
    }
}
