//! Makes the sockets that go along with processes between nodes.

use super::{Site, Sockets};
use crate::image::{ConnectionsSupplement, FilesImage, OpenFile};
use crate::restore::RestoreError;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use std::collections::BTreeMap;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

/// The sockets of an image, filled with what was in them, by their inode numbers.
#[derive(Default)]
pub struct MovingSockets(BTreeMap<u64, OwnedFd>);

impl MovingSockets {
    /// Makes the sockets that the tables of a family tell of. `in_flight` makes the files that their messages carry.
    pub fn make<'a>(
        mut tables: impl Iterator<Item = &'a FilesImage>,
        site: Site<'_>,
        in_flight: &mut dyn FnMut(&MovingSockets) -> Result<Vec<OwnedFd>, RestoreError>,
    ) -> Result<MovingSockets, RestoreError> {
        let Some(images) = tables.next().map(|files| &files.sockets).filter(|images| !images.is_empty())
        else {
            return Ok(MovingSockets::default());
        };
        let more = ConnectionsSupplement::default();
        let sockets =
            Sockets::connected(images, &more, BTreeMap::new(), None, Some(site), Default::default())?;
        let copies = sockets.made.iter().map(|(&place, made)| Ok((images[place].ino, made.try_clone()?)));
        let copies: std::io::Result<_> = copies.collect();
        let made = copies.map(MovingSockets).map_err(|source| RestoreError::file("a socket", source))?;
        let files = in_flight(&made)?;
        sockets.finish(&files.iter().map(|file| Some(file.as_raw_fd())).collect::<Vec<_>>())?;
        Ok(made)
    }

    pub(super) fn get(&self, ino: u64) -> Option<BorrowedFd<'_>> {
        self.0.get(&ino).map(AsFd::as_fd)
    }

    /// Gives a descriptor of a socket.
    pub fn open(&self, file: &OpenFile) -> Result<OwnedFd, RestoreError> {
        let failed = |errno| RestoreError::file("a socket", errno);
        let lacks = || RestoreError::Unfit("the image lacks a socket".into());
        let socket = self.0.get(&file.stat.1).ok_or_else(lacks)?;
        let flags = OFlag::from_bits_retain(file.flags as i32 & libc::O_NONBLOCK);
        fcntl(socket, FcntlArg::F_SETFL(flags)).map_err(failed)?;
        socket.try_clone().map_err(|source| RestoreError::file("a socket", source))
    }
}
