//! Sorts the sockets that stay at home ([`staying`]) by the way in which a guest uses them.

use crate::error::MoveError;
use crate::resources::files::home::held_by_others;
use api::Blocker;
use checkpoint::image::{FileKind, FilesImage};
use checkpoint::inspect::parallel;
use checkpoint::inspect::sockets::{self, staying};
use linux::fd::{copy_of, pidfd_getfd, pidfd_open};
use net::forwarded::can_serve;
use net::mirror::Ends;
use net::mirror::home::can_be_mirrored;
use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::AsFd;

/// Sockets by their inode numbers.
#[derive(Default)]
pub struct Staying {
    /// The guests get [mirrors](net::mirror) of these.
    pub mirrored: BTreeSet<u64>,
    /// The mirrored sockets of TCP.
    pub connections: Vec<staying::Staying>,
    /// Home makes [each call](net::forwarded) on these. A pump would read ahead what another holder of the socket may be waiting for.
    pub forwarded: BTreeSet<u64>,
    /// Some of the latter lead out of the job by TCP or UDP.
    pub forwards_to_others: bool,
}

impl Staying {
    /// Looks at the tables of processes that move together. `with_common`: see [`staying::among`]. `expected`: the
    /// connections that could be mirrored a moment ago, by their inode numbers. They get another look later.
    pub fn of(
        has_checkpoints: bool,
        tables: &[(i32, &FilesImage)],
        relatives: &[i32],
        with_common: bool,
        expected: &BTreeMap<u64, Ends>,
    ) -> Result<Staying, MoveError> {
        let leads_out = |ino| expected.get(&ino).is_some_and(Ends::leads_out);
        let internet = staying::of_internet(tables, relatives, has_checkpoints, leads_out);
        let mut left = staying::among(tables, with_common);
        left.extend(internet.iter().map(|one| one.ino));
        let shared = held_by_others(tables, |file, _| {
            matches!(file.kind, FileKind::Socket { .. }) && left.contains(&file.stat.1)
        });
        let shared: BTreeSet<u64> =
            shared.into_iter().map(|(who, index)| tables[who].1.files[index as usize].stat.1).collect();
        let mut sorted = Staying::default();
        for &(pid, files) in tables {
            let mut own = sockets::of_table(files);
            own.retain(|(ino, ..)| left.remove(ino));
            // A process that runs may have ended, or closed a socket.
            let Some(Ok(pidfd)) = (!own.is_empty()).then(|| pidfd_open(pid)) else { continue };
            let look = |(ino, fd, _)| {
                if expected.contains_key(&ino) && !shared.contains(&ino) && !has_checkpoints {
                    return Some((true, true));
                }
                let copy = pidfd_getfd(pidfd.as_fd(), fd).ok()?;
                // Programs know a service manager's stream by its inode number (`JOURNAL_STREAM`), which a mirror does not have.
                let is_standard = fd <= libc::STDERR_FILENO && !sockets::is_internet(copy.as_fd());
                // No checkpoint could have a mirror.
                let gets_mirror = !shared.contains(&ino)
                    && !is_standard
                    && !has_checkpoints
                    && can_be_mirrored(copy.as_fd());
                Some((gets_mirror, gets_mirror || can_serve(copy.as_fd())))
            };
            for (&(ino, fd, what), found) in own.iter().zip(parallel::over(&own, look)) {
                let Some((gets_mirror, can_stay)) = found else { continue };
                if gets_mirror {
                    sorted.mirrored.insert(ino);
                } else if can_stay {
                    sorted.forwarded.insert(ino);
                } else {
                    let what = format!(
                        "fd {fd}: {what}, which another process has too, with SO_RCVLOWAT or SO_LINGER"
                    );
                    return Err(MoveError::Blocked(vec![Blocker { kind: "fd".into(), what }]));
                }
            }
        }
        sorted.connections =
            internet.iter().filter(|one| sorted.mirrored.contains(&one.ino)).copied().collect();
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
        match connections
            .iter()
            .any(is_odd)
            .then(|| Staying::of(false, tables, relatives, true, &BTreeMap::new()))
        {
            Some(Err(MoveError::Blocked(blockers))) => blockers,
            _ => Vec::new(),
        }
    }

    pub fn has(&self, ino: u64) -> bool {
        self.mirrored.contains(&ino) || self.forwarded.contains(&ino)
    }
}
