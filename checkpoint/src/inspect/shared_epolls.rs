//! Prepares the epolls of processes that move. The kernel knows a target by its file and the number under which it was
//! added, so it has to be added again by a process that has both the epoll and the file under that number.

use crate::image::{EpollTarget, FileKind, ProcessImage};
use std::collections::BTreeSet;

fn is_at_hand(target: &EpollTarget) -> bool {
    target.at == (0, target.fd)
}

/// Each epoll of a process: the number by which it is shared, or 0, and its targets. All sharers list them in one order.
fn epolls(image: &ProcessImage) -> impl Iterator<Item = (u32, &[EpollTarget])> {
    image.files.files.iter().filter_map(|file| match &file.kind {
        FileKind::Epoll { targets } => Some((file.shared, targets.as_slice())),
        _ => None,
    })
}

/// Whether processes have an epoll in common.
pub fn any(images: &[ProcessImage]) -> bool {
    images.iter().flat_map(epolls).any(|(shared, _)| shared != 0)
}

/// Describes a target of `image` that none of the processes can add.
pub fn lost_target(image: &ProcessImage, images: &[ProcessImage]) -> Option<String> {
    let sharer_has = |shared: u32, place: usize| {
        let mut same = images.iter().flat_map(epolls).filter(|other| shared != 0 && other.0 == shared);
        same.any(|(_, targets)| targets.get(place).is_some_and(is_at_hand))
    };
    let (_, lost) = epolls(image).find_map(|(shared, targets)| {
        targets.iter().enumerate().find(|(place, target)| !is_at_hand(target) && !sharer_has(shared, *place))
    })?;
    Some(format!("an epoll that watches a file which was closed as fd {}", lost.fd))
}

/// Gives each target of a shared epoll to the first process that can add it.
pub fn divide(images: &mut [ProcessImage]) {
    let mut given = BTreeSet::new();
    for file in images.iter_mut().flat_map(|image| &mut image.files.files).filter(|file| file.shared != 0) {
        let FileKind::Epoll { targets } = &file.kind else { continue };
        let own = targets.iter().enumerate();
        let own = own.filter(|(place, target)| is_at_hand(target) && given.insert((file.shared, *place)));
        file.kind = FileKind::SharedEpoll { targets: own.map(|(_, target)| *target).collect() };
    }
}
