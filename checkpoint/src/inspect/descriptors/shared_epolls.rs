//! Prepares the epolls of processes that move. The kernel knows a target by its file and the number under which it was
//! added, so it is added again by a process that has both the epoll and the file under that number, if there is one.

use crate::image::{EpollTarget, FileKind, ProcessImage};
use std::collections::BTreeSet;

/// Whether the epoll's process has the target under the number by which it was added.
pub(crate) fn is_at_hand(target: &EpollTarget) -> bool {
    target.at == (0, target.fd)
}

/// Each epoll of a process: the number by which it is shared, or 0, and its targets. All sharers list them in one order.
fn epolls(image: &ProcessImage) -> impl Iterator<Item = (u32, &[EpollTarget])> {
    image.files.files.iter().filter_map(|file| match &file.kind {
        FileKind::Epoll { targets } => Some((file.shared, targets.as_slice())),
        _ => None,
    })
}

/// Whether any process has the target at this place of a shared epoll at hand.
fn sharer_has(images: &[ProcessImage], shared: u32, place: usize) -> bool {
    let mut same = images.iter().flat_map(epolls).filter(|other| shared != 0 && other.0 == shared);
    same.any(|(_, targets)| targets.get(place).is_some_and(is_at_hand))
}

/// Describes a target of `image` that cannot be added. The node adds those that no process has at hand, and a signalfd
/// would then wait for the signals of its shepherd.
pub fn lost_target(image: &ProcessImage, images: &[ProcessImage]) -> Option<String> {
    let kind = |(pid, fd): (i32, i32)| {
        let files = &images.iter().find(|other| other.pid == pid).unwrap_or(image).files;
        Some(&files.files.get(files.fds.iter().find(|it| it.fd == fd)?.file as usize)?.kind)
    };
    let (_, lost) = epolls(image).find_map(|(shared, targets)| {
        let is_closed =
            |(place, target): &(usize, &_)| !is_at_hand(target) && !sharer_has(images, shared, *place);
        let mut closed = targets.iter().enumerate().filter(is_closed);
        closed.find(|(_, target)| matches!(kind(target.at), Some(FileKind::SignalFd { .. })))
    })?;
    Some(format!("an epoll that watches a file which was closed as fd {}", lost.fd))
}

/// Gives each target of a shared epoll to the first process that has it at hand, or else to the first one.
pub fn divide(images: &mut [ProcessImage]) {
    let (mut at_hand, mut given) = (BTreeSet::new(), BTreeSet::new());
    for (shared, targets) in images.iter().flat_map(epolls).filter(|(shared, _)| *shared != 0) {
        at_hand.extend(
            (0..targets.len()).filter(|&place| is_at_hand(&targets[place])).map(|place| (shared, place)),
        );
    }
    for file in images.iter_mut().flat_map(|image| &mut image.files.files).filter(|file| file.shared != 0) {
        let FileKind::Epoll { targets } = &file.kind else { continue };
        let own = targets.iter().enumerate();
        let own = own.filter(|(place, target)| {
            let key = (file.shared, *place);
            (is_at_hand(target) || !at_hand.contains(&key)) && given.insert(key)
        });
        file.kind = FileKind::SharedEpoll { targets: own.map(|(_, target)| *target).collect() };
    }
}
