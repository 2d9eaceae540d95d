//! Builds the descriptor table of an image that stands alone, in the process that will be filled.
//!
//! A file whose other end is elsewhere (a terminal, a pipe to another process) is replaced by a standard stream of the
//! restoring program, as its own child would have it.

use super::cleanup::Cleanup;
use super::descriptors::files::{flags_to_open, open_removed_place, set_position};
use super::descriptors::numbers::{arrange, copy};
use super::descriptors::pipes::Pipes;
use super::descriptors::terminals::{self, Terminals};
use super::memory::objects::Objects;
use super::sockets::Sockets;
use super::{RestoreError, make_local};
use crate::holder::Held;
use crate::image::streams::{self, is_stream};
use crate::image::{FdImage, FileKind, FilesImage, OpenFile, ProcessImage};
use crate::inspect::objects::is_object;
use crate::inspect::owners::referred;
use linux::fd;
use nix::fcntl::{FcntlArg, OFlag, fcntl, open};
use nix::sys::stat::Mode;
use std::collections::BTreeMap;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

/// Highest descriptor number of an image.
const MAX_FD: i32 = 1 << 20;

/// Fails if a table is not consistent.
pub fn check(files: &FilesImage) -> Result<(), RestoreError> {
    let rising = files.fds.array_windows().all(|[one, next]| one.fd < next.fd);
    let there = |fd: &FdImage| (0..=MAX_FD).contains(&fd.fd) && (fd.file as usize) < files.files.len();
    if !rising || !files.fds.iter().all(there) {
        return Err(RestoreError::inconsistent("its table of descriptors"));
    }
    Ok(())
}

/// Makes this process' table that of the image. Only `keep`, which the table must not have, stays open too.
///
/// `given`: files that were made before, by their place in the image ([`make_shared`]). `no_input`: the standard input
/// is `/dev/null` where it would be this program's own.
pub fn build(
    files: &FilesImage,
    given: &BTreeMap<usize, i32>,
    no_input: bool,
    keep: i32,
) -> Result<(), RestoreError> {
    let opened = Opened::of(files, given, no_input)?;
    // `arrange` closes them.
    std::mem::forget(opened.own);
    arrange(files, &|fd| opened.sources.get(&fd.fd).copied(), keep)
}

/// The open files of a table, in this process. Dropped, those that were opened for it are closed.
pub struct Opened {
    /// This process' descriptors, by their numbers in the table. The table's process makes the others later.
    pub sources: BTreeMap<i32, i32>,
    own: Vec<OwnedFd>,
}

impl Opened {
    /// Opens the files. The arguments are those of [`build`].
    pub fn of(
        files: &FilesImage,
        given: &BTreeMap<usize, i32>,
        no_input: bool,
    ) -> Result<Opened, RestoreError> {
        let mut own = Vec::from(own_streams(no_input)?);
        let streams = [0, 1, 2].map(|stream| own[stream].as_raw_fd());
        let mut sources = BTreeMap::new();
        for (index, (file, fds)) in files.files.iter().zip(files.by_file()).enumerate() {
            let numbers = || fds.iter().map(|fd| fd.fd);
            // A copy of a standard stream is the same as that stream.
            let stream = numbers().filter(|&number| number <= 2).max();
            let made = match (given.get(&index), stream.or(numbers().max())) {
                (None, Some(number)) => open_one(file, number, &streams, &mut own)?,
                (given, _) => given.copied(),
            };
            let source = |number| match streams::source(file, number) {
                Some(stream) if number <= 2 => Some(streams[stream]),
                _ => made,
            };
            sources.extend(numbers().filter_map(|number| Some((number, source(number)?))));
        }
        Ok(Opened { sources, own })
    }
}

/// Whether a file refers to another process. The file is given to its owner when that process is there
/// ([`super::family::cross_process`]).
pub(super) fn is_late(file: &OpenFile) -> bool {
    referred(file) != 0
}

fn own_streams(no_input: bool) -> Result<[OwnedFd; 3], RestoreError> {
    // A container may have no /dev/null. A pipe without a writer has nothing to read either.
    let null = open("/dev/null", OFlag::O_RDWR | OFlag::O_CLOEXEC, Mode::empty())
        .or_else(|_| nix::unistd::pipe2(OFlag::O_CLOEXEC).map(|(reader, _)| reader))
        .map_err(|errno| RestoreError::file("opening /dev/null", errno))?;
    let (input, output, errors) = (std::io::stdin(), std::io::stdout(), std::io::stderr());
    // A closed stream becomes `/dev/null`: there is nothing to write to, and nothing to read from.
    let copy_or_null = |fd: BorrowedFd<'_>| copy(fd).or_else(|_| copy(null.as_fd())).map(fd::own);
    let input = copy_or_null(if no_input { null.as_fd() } else { input.as_fd() })?;
    Ok([input, copy_or_null(output.as_fd())?, copy_or_null(errors.as_fd())?])
}

/// Opens one file of the table, and adds a new descriptor to `all`. `None`: the file is made later, or elsewhere.
fn open_one(
    file: &OpenFile,
    number: i32,
    own: &[i32; 3],
    all: &mut Vec<OwnedFd>,
) -> Result<Option<i32>, RestoreError> {
    let opened = match &file.kind {
        FileKind::Pipe { internal: true }
        | FileKind::Socket { .. }
        | FileKind::PtyMaster { .. }
        | FileKind::PtySlave { .. } => return Ok(None),
        _ if is_late(file) => return Ok(None),
        kind if is_stream(file) => match (streams::source(file, number).map(|stream| own[stream]), kind) {
            (own, FileKind::Tty) if number > 2 => match terminal(file, number) {
                Ok(terminal) => terminal,
                Err(error) => return own.map(Some).ok_or(error),
            },
            (Some(own), _) => return Ok(Some(own)),
            (None, _) => return Err(RestoreError::Unfit(format!("fd {number} is a pipe to a process"))),
        },
        _ => make_local(file)?,
    };
    Ok(Some(all.push_mut(fd::own(copy(opened.as_fd())?)).as_raw_fd()))
}

/// Opens this program's terminal, for a file that is a terminal beside the standard streams.
fn terminal(file: &OpenFile, number: i32) -> Result<OwnedFd, RestoreError> {
    let flags = file.flags as i32 & (libc::O_ACCMODE | libc::O_NONBLOCK);
    let flags = OFlag::from_bits_retain(flags) | OFlag::O_CLOEXEC | OFlag::O_NOCTTY;
    open("/dev/tty", flags, Mode::empty()).map_err(|errno| {
        RestoreError::file(format!("fd {number} is a terminal, and there is none to give it"), errno)
    })
}

/// Files that were made before the processes that inherit them.
pub struct SharedFiles {
    /// For each process of the image: the descriptor numbers here, by the files' places in its table.
    pub given: Vec<BTreeMap<usize, i32>>,
    /// Pseudo-terminals, which control sessions.
    pub terminals: Terminals,
    /// Names of sockets that were not there before.
    pub names: Cleanup,
    /// The holder that has kept the TCP sockets open. It is to be told when the processes run.
    pub held: Option<Held>,
    /// The descriptors of this program. Dropped, they are closed here.
    _own: Vec<OwnedFd>,
}

/// Makes files that several processes of the image have (open file descriptions, the two ends of pipes), and all other
/// pipes and sockets within it, filled with what was in them. `empty`: the PIDs that tasks have already.
pub fn make_shared(
    images: &[ProcessImage],
    objects: &Objects,
    empty: &std::collections::BTreeSet<i32>,
) -> Result<SharedFiles, RestoreError> {
    let terminals = Terminals::make(images)?;
    let sockets = Sockets::make(images, empty.clone())?;
    let pipes = Pipes::make(images.iter().map(|image| (&image.files, image.creds.owner())))?;
    let mut makers = FileSources { sockets, terminals: &terminals, pipes, objects };
    let mut given = vec![BTreeMap::new(); images.len()];
    let mut known: BTreeMap<u32, i32> = BTreeMap::new();
    let mut own = Vec::new();
    type Target<'a> = Option<&'a [u8]>;
    let mut make = |file: &OpenFile, also_alone, target: Target<'_>| -> Result<Option<i32>, RestoreError> {
        if let Some(&number) = known.get(&file.shared).filter(|_| file.shared != 0) {
            return Ok(Some(number));
        }
        let made = match target {
            Some(target) => Some(copy(open_removed_place(file, Some(target))?.as_fd())?),
            None => makers.make(file, also_alone)?,
        };
        let Some(number) = made else { return Ok(None) };
        own.push(fd::own(number));
        if file.shared != 0 {
            known.insert(file.shared, number);
        }
        Ok(Some(number))
    };
    for (who, image) in images.iter().enumerate() {
        for (index, file) in image.files.files.iter().enumerate() {
            let target = image.supplement.links.iter().find(|link| link.0 as usize == index);
            if let Some(number) = make(file, false, target.map(|link| link.1.as_slice()))? {
                given[who].insert(index, number);
            }
        }
    }
    let in_flight = images.first().map_or(&[][..], |root| &root.files.in_flight);
    let in_flight: Result<Vec<Option<i32>>, RestoreError> =
        in_flight.iter().map(|file| make(file, true, None)).collect();
    let (names, held) = makers.sockets.finish(&in_flight?)?;
    terminals.finish(images)?;
    Ok(SharedFiles { given, terminals, names, held, _own: own })
}

/// Sources of open file descriptions.
struct FileSources<'a> {
    sockets: Sockets<'a>,
    terminals: &'a Terminals,
    pipes: Pipes,
    objects: &'a Objects,
}

impl FileSources<'_> {
    /// Makes an open file description. `None`: the process that has the file makes it. `must`: it must be made here.
    fn make(&mut self, file: &OpenFile, must: bool) -> Result<Option<i32>, RestoreError> {
        let with_flags = |made: Option<BorrowedFd<'_>>, what: &str| {
            let made = made.ok_or_else(|| RestoreError::Unfit(format!("the image lacks {what}")))?;
            let flags = OFlag::from_bits_retain(file.flags as i32 & libc::O_NONBLOCK);
            fcntl(made, FcntlArg::F_SETFL(flags))
                .map_err(|errno| RestoreError::file(format!("setting {what}'s flags"), errno))?;
            copy(made)
        };
        Ok(Some(match &file.kind {
            FileKind::Pipe { internal: true } => copy(self.pipes.open(file)?.as_fd())?,
            FileKind::PtyMaster { index } => with_flags(self.terminals.master(*index), "a terminal")?,
            FileKind::PtySlave { index } => {
                copy(self.terminals.slave(*index, file.flags as i32, &file.link)?.as_fd())?
            }
            FileKind::Socket { .. } => with_flags(self.sockets.get(file.stat.1), "a socket")?,
            _ if is_late(file) => return Ok(None),
            _ if is_object(file) => {
                let opened = self.objects.open(file, flags_to_open(file))?;
                set_position(file, &opened)
                    .map_err(|errno| RestoreError::file("setting a position", errno))?;
                copy(opened.as_fd())?
            }
            FileKind::Tty if !is_stream(file) => copy(terminals::hung_up(file)?.as_fd())?,
            _ if (must || file.shared != 0) && !is_stream(file) => copy(make_local(file)?.as_fd())?,
            _ => return Ok(None),
        }))
    }
}
