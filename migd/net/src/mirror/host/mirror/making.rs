//! Makes a socket a mirror.

use super::super::network::{Network, Pending};
use super::{Attempt, Mirror, Positions};
use crate::mirror::options;
use crate::mirror::packets::{Description, Ends, Stage};
use linux::socket;
use nix::errno::Errno;
use nix::sys::stat::fstat;
use nix::unistd::fchown;
use std::os::fd::BorrowedFd;

impl Mirror {
    pub fn connect(
        network: &Network,
        socket: BorrowedFd<'_>,
        ends: Option<Ends>,
        stage: Stage,
    ) -> Result<Mirror, Errno> {
        let inode = fstat(socket)?.st_ino;
        let mut mirror = match (ends, stage) {
            (None, _) => Mirror::new(inode, None, Some(network.connect_unix(socket)?)),
            (Some(_), Stage::Unconnected) => Mirror::new(inode, ends, None),
            (Some(ends), Stage::Connecting) => {
                let Pending { far_end, ends, next } = network.begin_to_connect(socket, ends)?;
                let mut mirror = Mirror::new(inode, Some(ends), Some(far_end));
                (mirror.attempt, mirror.positions) = (Attempt::Pending(next), Positions::after_syn(next));
                mirror
            }
            (Some(ends), Stage::Open | Stage::Shut) => {
                let (far_end, ends) = network.connect_quietly(socket, ends)?;
                Mirror::new(inode, Some(ends), Some(far_end))
            }
        };
        mirror.has_other_names |= mirror.ends != ends;
        Ok(mirror)
    }

    /// Gives the guest's socket the options and the owner of its real one.
    pub fn liken(mut self, socket: BorrowedFd<'_>, description: &Description) -> Result<Mirror, Errno> {
        let Description { ref options, owner: (user, group), stage, .. } = *description;
        options.iter().for_each(|option| self.note_option(option));
        // The buffer at home decides how much the peer may send. A small one here would stall the far end's large segments.
        let wanted = options.iter().filter(|one| !options::is(one, libc::SOL_SOCKET, libc::SO_RCVBUF));
        wanted.for_each(|option| _ = options::set(socket, option));
        if stage == Stage::Shut {
            socket::shutdown(socket, libc::SHUT_WR)?;
        }
        fchown(socket, Some(user.into()), Some(group.into())).map(|()| self)
    }
}
