//! Sorts the sockets that stay at home ([`staying`]) by the way in which a guest uses them.

use crate::error::MoveError;
use crate::resources::files::home::held_by_others;
use api::Blocker;
use checkpoint::image::{FileKind, FilesImage};
use checkpoint::inspect::sockets::{self, staying};
use linux::fd::copy_of;
use net::forwarded::can_serve;
use net::mirror::home::can_be_mirrored;
use std::collections::BTreeSet;
use std::os::fd::AsFd;

/// Sockets by their inode numbers.
#[derive(Default)]
pub struct Staying {
    /// The guests get [mirrors](net::mirror) of these.
    pub mirrored: BTreeSet<u64>,
    /// Home makes [each call](net::forwarded) on these. A pump would read ahead what another holder of the socket may be waiting for.
    pub forwarded: BTreeSet<u64>,
    /// Some of the latter lead out of the job by TCP or UDP.
    pub forwards_to_others: bool,
}

impl Staying {
    /// Looks at the tables of processes that move together. `with_common`: see [`staying::among`].
    pub fn of(
        has_checkpoints: bool,
        tables: &[(i32, &FilesImage)],
        relatives: &[i32],
        with_common: bool,
    ) -> Result<Staying, MoveError> {
        let internet = staying::of_internet(tables, relatives, has_checkpoints);
        let mut left = staying::among(tables, with_common);
        left.extend(internet.iter().map(|one| one.ino));
        let shared = held_by_others(tables, |file, _| {
            matches!(file.kind, FileKind::Socket { .. }) && left.contains(&file.stat.1)
        });
        let shared: BTreeSet<u64> =
            shared.into_iter().map(|(who, index)| tables[who].1.files[index as usize].stat.1).collect();
        let mut sorted = Staying::default();
        for &(pid, files) in tables {
            for (ino, fd, what) in sockets::of_table(files).into_iter().filter(|(ino, ..)| left.remove(ino)) {
                // A process that runs may have closed the socket.
                let Ok(copy) = copy_of(pid, fd) else { continue };
                // Programs know a service manager's stream by its inode number (`JOURNAL_STREAM`), which a mirror does not have.
                let is_standard = fd <= libc::STDERR_FILENO && !sockets::is_internet(copy.as_fd());
                // No checkpoint could have a mirror.
                if !shared.contains(&ino) && !is_standard && !has_checkpoints && can_be_mirrored(copy.as_fd())
                {
                    sorted.mirrored.insert(ino);
                } else if can_serve(copy.as_fd()) {
                    sorted.forwarded.insert(ino);
                } else {
                    let what = format!(
                        "fd {fd}: {what}, which another process has too, with SO_RCVLOWAT or SO_LINGER"
                    );
                    return Err(MoveError::Blocked(vec![Blocker { kind: "fd".into(), what }]));
                }
            }
        }
        sorted.forwards_to_others =
            internet.iter().any(|one| !one.is_of_job && sorted.forwarded.contains(&one.ino));
        Ok(sorted)
    }

    /// The reasons why such connections of running processes could not be used from away.
    pub fn blockers(
        tables: &[(i32, &FilesImage)],
        relatives: &[i32],
        connections: &[staying::Staying],
    ) -> Vec<Blocker> {
        // Only a slow look at all processes tells whether others have a socket too.
        let is_odd =
            |one: &staying::Staying| copy_of(one.pid, one.fd).is_ok_and(|copy| !can_serve(copy.as_fd()));
        match connections.iter().any(is_odd).then(|| Staying::of(false, tables, relatives, true)) {
            Some(Err(MoveError::Blocked(blockers))) => blockers,
            _ => Vec::new(),
        }
    }

    pub fn has(&self, ino: u64) -> bool {
        self.mirrored.contains(&ino) || self.forwarded.contains(&ino)
    }
}
