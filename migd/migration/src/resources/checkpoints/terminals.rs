//! Pseudo-terminals of which the guests have both sides, as `mpiexec` has one for the output of each rank.
//!
//! Bytes that have passed through one since the checkpoint cannot be taken back. So a job that starts again gets a new one, with the
//! modes and the unread bytes of the checkpoint. That is not possible for the terminal of a session.

use super::pins::Pin;
use checkpoint::dump::terminals::read_pair;
use checkpoint::image::FileKind;
use checkpoint::image::terminals::TerminalImage;
use checkpoint::restore::remake_terminal;
use checkpoint::series::HomeFiles;
use homefs::{HandleKind, HomeView};
use nix::sys::stat::stat;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::os::fd::AsFd;

#[derive(Serialize, Deserialize)]
pub struct Terminal {
    image: TerminalImage,
    /// The handle of the master, and those of the slave with their flags.
    master: u64,
    slaves: Vec<(u64, i32)>,
}

impl Terminal {
    /// Reads the terminals among the open files of frozen guests, and adds them to `files`.
    pub fn all(
        view: &HomeView,
        open: &BTreeMap<u64, Pin>,
        files: &mut HomeFiles,
    ) -> io::Result<Vec<Terminal>> {
        let is_master =
            |pin: &Pin| pin.found.kind() == libc::S_IFCHR && pin.found.device == libc::makedev(5, 2);
        let masters = open.iter().filter(|(_, pin)| is_master(pin) && pin.flags & libc::O_PATH == 0);
        let all: Vec<Terminal> =
            masters.map(|(&master, _)| Terminal::read(view, master, open)).collect::<Result<_, _>>()?;
        for Terminal { image, master, slaves } in &all {
            let index = image.index;
            let slaves = slaves.iter().map(|(handle, _)| (handle, FileKind::PtySlave { index }));
            for (handle, kind) in slaves.chain([(master, FileKind::PtyMaster { index })]) {
                files.open.get_mut(handle).into_iter().for_each(|file| file.kind.clone_from(&kind));
            }
            files.terminals.push(image.clone());
        }
        Ok(all)
    }

    fn read(view: &HomeView, master: u64, open: &BTreeMap<u64, Pin>) -> io::Result<Terminal> {
        let file = view.handle_file(master).ok_or(io::ErrorKind::NotFound)?;
        if linux::pty::session(file.as_fd()).0 > 0 {
            return Err(io::Error::other(
                "it has a session on a pseudo-terminal of its own, and is saved only at home",
            ));
        }
        let slave = stat(format!("/dev/pts/{}", linux::pty::index(file.as_fd())?).as_str())?;
        let slaves = open
            .iter()
            .filter(|(_, pin)| pin.found.id == (slave.st_dev, slave.st_ino) && pin.flags & libc::O_PATH == 0);
        let slaves: Vec<(u64, i32)> = slaves.map(|(&handle, pin)| (handle, pin.flags)).collect();
        let both_ways = slaves.iter().find(|(_, flags)| flags & libc::O_ACCMODE == libc::O_RDWR);
        let image = read_pair(file.as_fd(), both_ways.and_then(|(handle, _)| view.handle_file(*handle)))?;
        Ok(Terminal { image, master, slaves })
    }

    /// Makes the terminal anew. Returns the new handles for the old ones.
    pub fn remake(&self, view: &HomeView) -> io::Result<Vec<(u64, u64)>> {
        let (old, flags): (Vec<u64>, Vec<i32>) = self.slaves.iter().copied().unzip();
        let (master, slaves) = remake_terminal(&self.image, &flags).map_err(io::Error::other)?;
        let files = old.into_iter().zip(slaves).chain([(self.master, master)]);
        files.map(|(old, file)| Ok((old, view.add_handle(file, HandleKind::Stream)?))).collect()
    }
}
