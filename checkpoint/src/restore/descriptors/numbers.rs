//! Gives the open files of this process the descriptor numbers of an image.
//!
//! A table may use the highest numbers that the limit allows, as valgrind's does, or most of all numbers. So files are opened
//! wherever there is room, and make way when their numbers are wanted.

use crate::image::{FdImage, FilesImage};
use crate::restore::RestoreError;
use linux::close_range::{close_range, place};
use linux::fd;
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use std::collections::BTreeSet;
use std::os::fd::{AsRawFd, BorrowedFd, IntoRawFd, OwnedFd};

/// The first number behind the standard streams.
const FIRST: i32 = 3;

fn too_many(errno: Errno) -> RestoreError {
    RestoreError::file("making a descriptor (is `ulimit -Hn` too low?)", errno)
}

/// Copies a descriptor. From here on the copy is only a number, as its owner will be another program.
pub fn copy(file: BorrowedFd<'_>) -> Result<i32, RestoreError> {
    fcntl(file, FcntlArg::F_DUPFD_CLOEXEC(FIRST)).map_err(too_many)
}

/// The numbers that a table does not have, in rising order.
pub fn unused(files: &FilesImage) -> impl Iterator<Item = i32> + use<> {
    let used: BTreeSet<i32> = files.fds.iter().map(|fd| fd.fd).collect();
    (FIRST..).filter(move |number| !used.contains(number))
}

/// Moves a descriptor to a number that a table does not have.
pub fn set_aside(file: OwnedFd, files: &FilesImage) -> Result<OwnedFd, RestoreError> {
    for number in unused(files) {
        let moved = fd::own(fcntl(&file, FcntlArg::F_DUPFD_CLOEXEC(number)).map_err(too_many)?);
        if moved.as_raw_fd() == number {
            return Ok(moved);
        }
    }
    Err(too_many(Errno::EMFILE))
}

/// Makes the table of this process. `source` gives the present number of a descriptor's file, unless that is made later. Nothing
/// else stays open but `keep`, which was [set aside](set_aside).
pub fn arrange(
    files: &FilesImage,
    source: &dyn Fn(&FdImage) -> Option<i32>,
    keep: i32,
) -> Result<(), RestoreError> {
    let mut waiting = Waiting::default();
    for fd in &files.fds {
        source(fd).into_iter().for_each(|number| waiting.at(number).push(*fd));
    }
    let mut left: Vec<i32> = (0..waiting.0.len().max(keep as usize + 1) as i32).collect();
    left.retain(|&number| number == keep || !waiting.at(number).is_empty());
    close_all_but(&left)
        .map_err(|errno| RestoreError::file("closing what the process does not have", errno))?;
    while let Some(number) = left.pop() {
        let wanted = std::mem::take(waiting.at(number));
        if wanted.is_empty() {
            continue;
        }
        let file = fd::own(number);
        for &FdImage { fd: to, cloexec, .. } in wanted.iter().filter(|fd| fd.fd != number) {
            if let Some(others) =
                waiting.0.get_mut(to as usize).map(std::mem::take).filter(|it| !it.is_empty())
            {
                let aside = fd::copy(to).map_err(too_many)?.into_raw_fd();
                *waiting.at(aside) = others;
                left.push(aside);
            }
            place(number, to, cloexec).map_err(|errno| {
                RestoreError::file(format!("placing descriptor {to} (is `ulimit -Hn` too low?)"), errno)
            })?;
        }
        if let Some(own) = wanted.iter().find(|fd| fd.fd == number) {
            let flags = if own.cloexec { FdFlag::FD_CLOEXEC } else { FdFlag::empty() };
            fcntl(&file, FcntlArg::F_SETFD(flags))
                .map_err(|errno| RestoreError::file("setting close-on-exec", errno))?;
            std::mem::forget(file);
        }
    }
    Ok(())
}

/// The descriptors that are yet to be made, by the present numbers of their files.
#[derive(Default)]
struct Waiting(Vec<Vec<FdImage>>);

impl Waiting {
    fn at(&mut self, number: i32) -> &mut Vec<FdImage> {
        self.0.resize(self.0.len().max(number as usize + 1), Vec::new());
        &mut self.0[number as usize]
    }
}

/// Closes every descriptor but these, which are in rising order.
fn close_all_but(numbers: &[i32]) -> Result<(), Errno> {
    let mut from = 0;
    for number in numbers.iter().map(|&number| number as u32) {
        if number > from {
            close_range(from, number - 1)?;
        }
        from = number + 1;
    }
    close_range(from, u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::fs::File;
    use std::io::{Seek, SeekFrom};

    proptest! {
        /// Each open file is known by its position.
        #[test]
        fn files_come_to_their_numbers(table in proptest::collection::btree_map(0..20i32, (0..12u32, any::<bool>()), 0..18)) {
            let fds = table.into_iter().map(|(fd, (file, cloexec))| FdImage { fd, cloexec, file }).collect();
            let files = FilesImage { fds, ..FilesImage::default() };
            let found = std::thread::scope(|scope| scope.spawn(|| arranged(&files)).join()).expect("arranged");
            prop_assert_eq!(found, files.fds);
        }
    }

    /// Arranges the files in a table of the calling thread's own, and reads that.
    fn arranged(files: &FilesImage) -> Vec<FdImage> {
        linux::private_fds::enter();
        let open = |position| {
            let mut file = File::open("/proc/self/exe").expect("opened");
            file.seek(SeekFrom::Start(position)).map(|_| file).expect("a position")
        };
        let made: Vec<i32> = (0..12).map(|position| open(position).into_raw_fd()).collect();
        let keep = set_aside(open(0).into(), files).expect("a number");
        arrange(files, &|fd| Some(made[fd.file as usize]), keep.as_raw_fd()).expect("arranged");
        drop(keep);
        let read = |fd| {
            let mut file = fd::copy(fd).ok().map(|_| File::from(fd::own(fd)))?;
            Some(FdImage {
                fd,
                cloexec: fcntl(&file, FcntlArg::F_GETFD) == Ok(1),
                file: file.stream_position().ok()? as u32,
            })
        };
        (0..40).filter_map(read).collect()
    }
}
