//! The host shepherd's handle of a sandbox.

use super::children::{children_of, find_child};
use super::files::have_names;
use super::protocol::{Command, Member, Report};
use crate::time_for;
use checkpoint::image::objects::ObjectKey;
use checkpoint::image::{FileKind, FilesImage, OpenFile, ProcessImage};
use homefs::HostView;
use linux::control_groups::{self, LimitedGroup};
use linux::proc::status::CredsImage;
use linux::proc::status::Owner;
use linux::{ptrace, wait};
use std::collections::{HashMap, VecDeque};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, io};
use wire::folders::Folders;
use wire::local;
use wire::sandbox::{Blocks, ProcessIds, SandboxEvent, Setup};

/// How long making the sandbox may take: its mounts ask home a few things.
const START_LIMIT: Duration = Duration::from_secs(30);

/// How long starting the leader may take: each of its files is opened at home.
const SPAWN_LIMIT: Duration = Duration::from_mins(1);

/// How long the sandbox may take to end before it is killed, and then as long again to be gone.
const END_LIMIT: Duration = Duration::from_secs(3);

/// Events that may wait while a command is answered.
const MAX_WAITING: usize = 1024;

/// Why a sandbox could not be made or used. After any of these errors the guest, if there was one, is to be
/// given up: drop the sandbox.
#[derive(Debug, thiserror::Error)]
pub enum SandboxError {
    /// guest-init could not be started.
    #[error("cannot start guest-init")]
    Start(#[source] io::Error),
    /// guest-init cannot be talked to.
    #[error("cannot talk to guest-init")]
    Talk(#[source] io::Error),
    /// guest-init cannot do what was asked for, with the reason.
    #[error("{0}")]
    Refused(String),
    #[error("cannot change the members of the control group with the guests' limits")]
    Group(#[source] io::Error),
    /// guest-init has ended.
    #[error("guest-init has ended")]
    Ended,
    /// guest-init has sent a message that has no place here.
    #[error("guest-init answered out of turn")]
    OutOfTurn,
    /// A process that should be there is not.
    #[error("the process that guest-init has made (PID {0} inside) is not to be found in /proc")]
    NoProcess(i32),
}

/// A sandbox and its PID 1. Dropping it ends everything in it.
///
/// Start it from the thread that lives longest and traces the guest: guest-init dies with the
/// *thread* that started it (`PR_SET_PDEATHSIG`, prctl(2)), and at the end traced threads are
/// reaped by their tracer only.
pub struct Sandbox {
    child: Child,
    socket: UnixStream,
    init: i32,
    helper: i32,
    guests: Vec<i32>,
    /// PIDs of the guests in the sandbox, each with that of its parent.
    known: Vec<(i32, i32)>,
    waiting: VecDeque<SandboxEvent>,
    gone: bool,
    writes_back: bool,
    /// PIDs of the guests' ancestors in the sandbox, outermost first.
    ancestors: Vec<i32>,
    /// Other processes in the sandbox that this thread traces.
    traced: Vec<i32>,
    /// Serves the files that are opened in the sandbox.
    view: Option<Arc<HostView>>,
    /// Holds the guests, and no other process of the sandbox, to their limits.
    group: LimitedGroup,
}

impl Sandbox {
    /// Begins to make a sandbox, as far as that is possible without knowing whose it will be: `exe` is the `migd` program,
    /// `device` is `/dev/fuse`. Returns at once. Nothing can be done with the sandbox before [`Sandbox::settle`].
    pub fn begin(exe: &Path, device: OwnedFd) -> Result<Sandbox, SandboxError> {
        let (socket, theirs) = UnixStream::pair().map_err(SandboxError::Start)?;
        let child = std::process::Command::new(exe)
            .arg0("migd")
            .args(["shepherd", "guest-init"])
            .stdin(Stdio::from(OwnedFd::from(theirs)))
            .stdout(Stdio::from(device))
            .spawn()
            .map_err(SandboxError::Start)?;
        Ok(Sandbox {
            child,
            socket,
            init: 0,
            helper: 1,
            guests: Vec::new(),
            known: Vec::new(),
            waiting: VecDeque::new(),
            gone: false,
            writes_back: false,
            ancestors: Vec::new(),
            traced: Vec::new(),
            view: None,
            group: LimitedGroup::default(),
        })
    }

    /// Finishes a sandbox for these guests. The other end of its device must be served already.
    pub fn settle(&mut self, setup: &Setup) -> Result<(), SandboxError> {
        self.ancestors = setup.ancestors.iter().map(|ids| ids.pid).collect();
        self.helper = setup.helper();
        match self.command(&Command::Setup(setup.clone())) {
            // guest-init has told why it has ended.
            Ok(()) | Err(SandboxError::Ended) => {}
            Err(error) => return Err(error),
        }
        let mut is_ready = false;
        while !is_ready || self.init == 0 {
            match self.answer(START_LIMIT)? {
                Report::Init(pid) => self.init = pid,
                report => is_ready = report.done().map(|()| true)?,
            }
        }
        Ok(())
    }

    /// Puts this node's mounts of shared folders into a sandbox that has no guests yet.
    pub fn mount_folders(
        &mut self,
        folders: &Folders,
        user: CredsImage,
        mounts: &[OwnedFd],
    ) -> Result<(), SandboxError> {
        self.command(&Command::Folders(folders.0.iter().map(|folder| folder.path.clone()).collect(), user))?;
        local::send_files(&self.socket, &Vec::from_iter(mounts.iter().map(AsFd::as_fd)))
            .map_err(SandboxError::Talk)?;
        self.answer(START_LIMIT)?.done()
    }

    /// Whether the sandbox could take other guests. PID 1 cannot make processes once it has a second thread.
    pub fn is_plain(&self) -> bool {
        !self.writes_back && !self.gone && self.traced.is_empty() && self.helper == 1
    }

    /// Ends all processes but PID 1. [`Sandbox::settle`] may follow.
    pub fn vacate(&mut self) -> Result<(), SandboxError> {
        (self.guests, self.known, self.waiting) = Default::default();
        self.command(&Command::Vacate)
    }

    /// Makes a sandbox in one go.
    pub fn start(exe: &Path, device: OwnedFd, setup: &Setup) -> Result<Sandbox, SandboxError> {
        let mut sandbox = Sandbox::begin(exe, device)?;
        sandbox.settle(setup)?;
        Ok(sandbox)
    }

    /// Sets the view that serves the sandbox's files. It is told when many are to be opened.
    pub fn set_view(&mut self, view: Arc<HostView>) {
        self.view = Some(view);
    }

    /// Sets the control group that each guest enters before it gets its memory.
    pub fn set_group(&mut self, group: LimitedGroup) {
        self.group = group;
    }

    /// Gives a command by which `such` files of these tables are opened.
    fn opening<'a>(
        &mut self,
        files: impl Iterator<Item = &'a FilesImage>,
        such: fn(&OpenFile) -> bool,
        command: &Command,
        limit: Duration,
    ) -> Result<Report, SandboxError> {
        let files: Vec<&FilesImage> = files.collect();
        // A few regular files are opened by their names, not by handles.
        let by_names = have_names(files.iter().copied());
        let handle = |file: &OpenFile| match (&file.kind, file.stat.2 & libc::S_IFMT) {
            (FileKind::Foreign { handle }, libc::S_IFIFO) => Some(*handle),
            (FileKind::Foreign { handle }, libc::S_IFREG) if !by_names => Some(*handle),
            _ => None,
        };
        let wanted = files.iter().flat_map(|files| &files.files).filter(|file| such(file));
        let mut handles: Vec<u64> = wanted.filter_map(handle).collect();
        // Several guests may have the same file.
        handles.sort_unstable();
        handles.dedup();
        self.view.iter().for_each(|view| view.expect_openings(&handles));
        let opened = self.ask(command, limit);
        self.view.iter().try_for_each(|view| view.have_opened()).map_err(SandboxError::Talk)?;
        opened
    }

    /// PID of guest-init, the parent of the sandbox's PID 1.
    pub fn process(&self) -> i32 {
        self.child.id() as i32
    }

    /// PID of the sandbox's PID 1 as the caller sees it.
    pub fn init(&self) -> i32 {
        self.init
    }

    /// See [`Setup::helper`].
    pub fn helper(&self) -> i32 {
        self.helper
    }

    /// Starts processes (parents come before their children) that [`Sandbox::spawn`] later gives the rest
    /// of what they have. Returns their PIDs as the caller sees them.
    pub fn expect(&mut self, announced: &[ProcessIds]) -> Result<Vec<i32>, SandboxError> {
        self.ask(&Command::Expect(announced.to_vec()), SPAWN_LIMIT)?.done()?;
        self.find(announced.iter().map(|ids| (ids.pid, ids.ppid)))
    }

    /// Notes that another task has taken the place of one that was expected. The PIDs are those that the caller sees.
    pub fn replace_guest(&mut self, old: i32, new: i32) {
        self.guests.iter_mut().filter(|guest| **guest == old).for_each(|guest| *guest = new);
    }

    /// Finds processes by their PIDs in the sandbox and those of their parents, which come first.
    fn find(&mut self, wanted: impl Iterator<Item = (i32, i32)>) -> Result<Vec<i32>, SandboxError> {
        let wanted: Vec<(i32, i32)> = wanted.collect();
        if wanted == self.known {
            return Ok(self.guests.clone());
        }
        let mut known: HashMap<i32, i32> = HashMap::new();
        self.guests.clear();
        let (line, mut children) = (self.line(), HashMap::new());
        for &(pid, ppid) in &wanted {
            let parents = known.get(&ppid).map_or(&line[..], std::slice::from_ref);
            let of =
                |&parent: &i32| children.entry(parent).or_insert_with(|| children_of(parent)).remove(&pid);
            let guest = parents.iter().rev().find_map(of);
            let guest = guest.ok_or(SandboxError::NoProcess(pid))?;
            self.group.take(guest).map_err(SandboxError::Group)?;
            known.insert(pid, guest);
            self.guests.push(guest);
        }
        self.known = wanted;
        Ok(self.guests.clone())
    }

    /// PID 1 and the guests' ancestors, each a child of the one before it, as the caller sees them.
    fn line(&self) -> Vec<i32> {
        let mut line = vec![self.init];
        for &pid in &self.ancestors {
            line.extend(line.last().and_then(|&parent| find_child(parent, pid)));
        }
        line
    }

    /// Gives the sandbox the names that home has by now.
    pub fn rename(&mut self, host: Vec<u8>, domain: Vec<u8>) -> Result<(), SandboxError> {
        self.command(&Command::Rename { host, domain })
    }

    /// Gives pseudo-terminals beside the controlling one their names in `/dev`, in the place of those of earlier guests.
    pub fn name_terminals(&mut self, terminals: Vec<(PathBuf, u64)>) -> Result<(), SandboxError> {
        self.command(&Command::Terminals(terminals))
    }

    /// Gives the sandbox numbers that home has reserved.
    pub fn add_pids(&mut self, blocks: Blocks) -> Result<(), SandboxError> {
        self.command(&Command::Pids(blocks))
    }

    /// Gives the first guest the parent that it has at home by now.
    pub fn replace_parent(&mut self, pid: i32) -> Result<(), SandboxError> {
        self.command(&Command::ReplaceParent { pid })
    }

    /// Starts the guests' leaders (parents come before their children) with their PIDs and their descriptors.
    /// The leaders run nothing yet. Returns their PIDs as the caller sees them.
    pub fn spawn(&mut self, images: &[ProcessImage]) -> Result<Vec<i32>, SandboxError> {
        let command = Command::Spawn(images.iter().map(Member::of).collect());
        let tables = images.iter().map(|image| &image.files);
        self.opening(tables, |_| true, &command, SPAWN_LIMIT + time_for(images.len()))?.done()?;
        self.find(images.iter().map(|image| (image.pid, image.ppid)))
    }

    /// Gives the sandbox files from which the guests' descriptors and mappings are to be made, before
    /// [`Sandbox::spawn`]. Returns the numbers under which its PID 1 has them.
    pub fn give(&mut self, files: &[(ObjectKey, BorrowedFd<'_>)]) -> Result<Vec<i32>, SandboxError> {
        if files.is_empty() {
            return Ok(Vec::new());
        }
        self.command(&Command::Objects(files.iter().map(|(key, _)| *key).collect()))?;
        let files: Vec<BorrowedFd<'_>> = files.iter().map(|(_, file)| *file).collect();
        local::send_files(&self.socket, &files).map_err(SandboxError::Talk)?;
        let numbers = self.answer(SPAWN_LIMIT)?.numbers()?;
        if numbers.len() == files.len() { Ok(numbers) } else { Err(SandboxError::OutOfTurn) }
    }

    /// Has PID 1 keep copies of descriptors of a task until [`Sandbox::let_go`], and returns its numbers of them. `inside`: the
    /// task's PID in the sandbox.
    pub fn keep(&mut self, inside: i32, fds: Vec<i32>) -> Result<Vec<i32>, SandboxError> {
        self.ask(&Command::Keep { pid: inside, fds }, SPAWN_LIMIT)?.numbers()
    }

    /// Has PID 1 close the files that it has opened or was given: the guests have what they need of them.
    pub fn let_go(&mut self) -> Result<(), SandboxError> {
        self.command(&Command::LetGo)
    }

    /// Begins to write back mapped files: the guests are built and write into some, which home is to see soon.
    pub fn write_back(&mut self) -> Result<(), SandboxError> {
        if std::mem::replace(&mut self.writes_back, true) {
            return Ok(());
        }
        self.command(&Command::WriteBack)
    }

    /// Makes a process a guest that is a child of PID 1, but was not made by it. Takes its PID in the sandbox,
    /// and as the caller sees it.
    pub fn adopt(&mut self, inside: i32, pid: i32) -> Result<(), SandboxError> {
        if !self.guests.contains(&pid) {
            (self.guests, self.known) = (vec![pid], vec![(inside, 0)]);
        }
        self.command(&Command::Adopt { pid: inside })
    }

    /// Has PID 1 open the files of such a guest, until [`Sandbox::let_go`]. Returns PID 1's number of each
    /// file that [`super::files_to_open`] gives.
    pub fn open(&mut self, files: &FilesImage, owner: Owner) -> Result<Vec<i32>, SandboxError> {
        let command = Command::Open(files.clone(), owner);
        self.opening(std::iter::once(files), |_| true, &command, SPAWN_LIMIT)?.numbers()
    }

    /// Has PID 1 open the files that the expected processes have in common, until [`Sandbox::let_go`].
    pub fn share(&mut self, images: &[ProcessImage]) -> Result<(), SandboxError> {
        let command = Command::Share(images.iter().map(Member::of).collect());
        self.opening(images.iter().map(|image| &image.files), |file| file.shared != 0, &command, SPAWN_LIMIT)?
            .done()
    }

    /// Like [`Sandbox::open`], for the process with this index among those that share files. The numbers count until
    /// the next call.
    pub fn open_of(&mut self, who: usize, files: &FilesImage) -> Result<Vec<i32>, SandboxError> {
        self.opening(std::iter::once(files), |file| file.shared == 0, &Command::OpenOf(who), SPAWN_LIMIT)?
            .numbers()
    }

    /// Takes another process that this thread traces: its PID as the caller sees it, and in the sandbox. Guests
    /// do not find the process in `/proc`, and it is reaped when the sandbox ends.
    pub fn reaps(&mut self, pid: i32, inside: i32) -> Result<(), SandboxError> {
        self.traced.push(pid);
        control_groups::uncount(pid).map_err(SandboxError::Group)?;
        self.command(&Command::Hide { pid: inside })
    }

    /// A descriptor that becomes readable when something has happened. Ask [`Sandbox::next_event`] until
    /// it has no more before waiting.
    pub fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }

    /// The next event, if there is one. None comes after [`SandboxEvent::Gone`].
    pub fn next_event(&mut self) -> Result<Option<SandboxEvent>, SandboxError> {
        if let Some(event) = self.waiting.pop_front() {
            return Ok(Some(event));
        }
        if self.gone
            || !local::wait_readable(&self.socket, Some(Duration::ZERO)).map_err(SandboxError::Talk)?
        {
            return Ok(None);
        }
        match local::receive(&self.socket, None).map_err(SandboxError::Talk)? {
            None => {
                self.gone = true;
                Ok(Some(SandboxEvent::Gone))
            }
            Some(Report::Event(event)) => Ok(Some(event)),
            Some(Report::Error(text)) => Err(SandboxError::Refused(text)),
            Some(_) => Err(SandboxError::OutOfTurn),
        }
    }

    /// Sends a guest a signal, as kill(2) of PID 1 would. `pid`: its PID in the sandbox.
    pub fn kill(&mut self, pid: i32, signal: i32) -> Result<(), SandboxError> {
        self.command(&Command::Kill { pid, signal })
    }

    /// Begins to end everything in the sandbox by force. Dropping the sandbox waits for that.
    pub fn end_by_force(&self) {
        // The PID cannot have been given to another process: guest-init waits for it.
        if self.init > 0 {
            let _ = wait::kill(self.init, libc::SIGKILL);
        }
    }

    fn command(&mut self, command: &Command) -> Result<(), SandboxError> {
        local::send(&self.socket, command).map_err(|error| match error.kind() {
            io::ErrorKind::BrokenPipe => SandboxError::Ended,
            _ => SandboxError::Talk(error),
        })
    }

    fn ask(&mut self, command: &Command, limit: Duration) -> Result<Report, SandboxError> {
        self.command(command)?;
        self.answer(limit)
    }

    /// Waits for the answer to a command. Events that come before it are kept.
    fn answer(&mut self, limit: Duration) -> Result<Report, SandboxError> {
        let deadline = Instant::now() + limit;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let report: Report = local::receive(&self.socket, Some(left))
                .map_err(SandboxError::Talk)?
                .ok_or(SandboxError::Ended)?;
            match report {
                Report::Event(event) if self.waiting.len() < MAX_WAITING => self.waiting.push_back(event),
                Report::Event(_) => return Err(SandboxError::OutOfTurn),
                Report::Error(text) => return Err(SandboxError::Refused(text)),
                report => return Ok(report),
            }
        }
    }

    /// Waits for the end of guest-init; `false`: it has not ended. A guest whose tracer is this
    /// thread ends only when its threads are reaped here (ptrace(2), "Death under ptrace").
    fn wait_end(&mut self, limit: Duration) -> bool {
        let deadline = Instant::now() + limit;
        while Instant::now() < deadline {
            if !matches!(self.child.try_wait(), Ok(None)) {
                return true;
            }
            self.reap_traced();
            std::thread::sleep(Duration::from_millis(1));
        }
        false
    }

    fn reap_traced(&self) {
        // Processes that were forked in the sandbox are frozen too, and PID 1 cannot end before their tracer has seen them
        // die.
        let forked =
            if self.init > 0 { checkpoint::inspect::tree::descendants(self.init) } else { Vec::new() };
        for guest in self.guests.iter().chain(&self.traced).chain(&forked) {
            let Ok(tasks) = fs::read_dir(format!("/proc/{guest}/task")) else { continue };
            for tid in tasks.filter_map(|task| task.ok()?.file_name().to_str()?.parse().ok()) {
                // ECHILD: the thread is not traced by this one, or is not dead.
                let _ = ptrace::wait(tid, false);
            }
        }
    }
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        if !matches!(self.child.try_wait(), Ok(None)) {
            return;
        }
        self.end_by_force();
        if self.init > 0 && self.wait_end(END_LIMIT) {
            return;
        }
        let _ = self.child.kill();
        if !self.wait_end(END_LIMIT) {
            tracing::error!(pid = self.child.id(), "guest-init does not end; it is left behind");
        }
    }
}

impl Report {
    fn done(self) -> Result<(), SandboxError> {
        if self == Report::Done { Ok(()) } else { Err(SandboxError::OutOfTurn) }
    }

    fn numbers(self) -> Result<Vec<i32>, SandboxError> {
        if let Report::Open(numbers) = self { Ok(numbers) } else { Err(SandboxError::OutOfTurn) }
    }
}
