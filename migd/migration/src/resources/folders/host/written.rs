//! Closes the files that frozen guests have open for writing, if their target has the same kernel.
//!
//! The copies here end a moment after the guests run there, and a program that they have just written would give `ETXTBSY` until then.

use super::OnHost;
use checkpoint::deputy::pass_directly;
use checkpoint::dump::tree::FrozenTree;
use checkpoint::image::{FdImage, OpenFile, ProcessImage};
use checkpoint::tracee::Call;
use machine::shared_folder::Sharing;
use nix::fcntl::{OFlag, open};
use nix::sys::stat::Mode;
use nix::unistd::{Whence, lseek};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

/// An open file description that was closed.
struct Description {
    place: OwnedFd,
    file: OpenFile,
    /// Its descriptors, each with the index of its process.
    fds: Vec<(usize, FdImage)>,
}

/// The files that have to be opened again if the move fails.
#[derive(Default)]
pub struct ClosedFiles(Vec<Description>);

impl OnHost {
    /// Notes each file in `closed` before it closes it. The images have been sent.
    pub fn close_written(
        &self,
        tree: &mut FrozenTree,
        images: &[ProcessImage],
        closed: &mut ClosedFiles,
    ) -> anyhow::Result<()> {
        // A descriptor in flight would keep the old description, and its position.
        let Some(folders) = self.used().filter(|_| images[0].files.in_flight.is_empty()) else {
            return Ok(());
        };
        let twins = self.twins.lock();
        let is_in_way = |file: &OpenFile| {
            folders.of(&file.link).is_some_and(|folder| folder.sharing == Sharing::Kernel)
                && file.stat.2 & libc::S_IFMT == libc::S_IFREG
                && file.flags as i32 & libc::O_ACCMODE != libc::O_RDONLY
                && !twins.watches((file.stat.0, file.stat.1))
        };
        for (who, (tracee, image)) in tree.tracees_mut().zip(images).enumerate() {
            let mut calls = Vec::new();
            for (file, fds) in image.files.files.iter().zip(image.files.by_file()) {
                let Some(first) = fds.first().filter(|_| is_in_way(file)) else { continue };
                let known =
                    closed.0.iter().position(|known| file.shared != 0 && known.file.shared == file.shared);
                if known.is_none() {
                    let link = format!("/proc/{}/fd/{}", tracee.pid(), first.fd);
                    let place = open(link.as_str(), OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty())?;
                    closed.0.push(Description { place, file: file.clone(), fds: Vec::new() });
                }
                let at = known.unwrap_or(closed.0.len() - 1);
                closed.0[at].fds.extend(fds.iter().map(|fd| (who, *fd)));
                let close = |fd: &FdImage| {
                    Call::may("closing a file", libc::SYS_close, [fd.fd as u64, 0, 0, 0, 0, 0])
                };
                calls.extend(fds.iter().map(close));
            }
            if !calls.is_empty() {
                tracee.must_all(0, &calls)?;
            }
        }
        Ok(())
    }
}

impl ClosedFiles {
    /// Gives the guests their files back. After an error they must not run on.
    pub fn open_again(self, tree: &mut FrozenTree) -> anyhow::Result<()> {
        let mut tracees: Vec<_> = tree.tracees_mut().collect();
        for Description { place, file, fds } in self.0 {
            let flags =
                OFlag::from_bits_retain(file.flags as i32 & super::super::REOPENED) | OFlag::O_CLOEXEC;
            let opened = open(format!("/proc/self/fd/{}", place.as_raw_fd()).as_str(), flags, Mode::empty())?;
            lseek(&opened, file.pos as i64, Whence::SeekSet)?;
            for (who, fd) in fds {
                let passed = pass_directly(tracees[who], (fd.fd, opened.as_fd(), fd.cloexec));
                // A guest that was killed needs no files.
                passed.or_else(|error| tracees[who].check_alive().map_or(Ok(()), |()| Err(error)))?;
            }
        }
        Ok(())
    }
}
