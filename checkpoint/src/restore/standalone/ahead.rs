//! Restores processes that come from another machine, and whose memory is placed while they still run there.

use super::super::family::ahead::Tasks;
use super::super::prefill::Prefill;
use super::{Numbers, Restored, Standalone};
use crate::image::stream::StreamReader;
use crate::image::{FilesImage, ProcessImage};
use crate::restore::{RestoreError, shell, table};
use crate::tracee::{Tracee, cpu_usage};
use linux::time_namespace::{ForChildren, Offsets, clocks_ns};
use nix::unistd::setsid;
use std::collections::BTreeMap;
use std::io::Read;

/// Tasks, and the memory that was placed in them by their PIDs.
pub type Placed = (Tasks, BTreeMap<i32, Prefill>);

/// Makes the task of the root, which leads a session. Its clocks that count from boot go on from `clocks`, ns. This program must
/// have one thread, and be the first process of a PID namespace: the task ends with it.
pub fn make_root(pid: i32, clocks: (u64, u64)) -> Result<Tasks, RestoreError> {
    let own = Offsets::of(std::process::id() as i32)
        .map_err(|source| RestoreError::file("reading timens_offsets", source))?;
    let (here, none) = (clocks_ns(), FilesImage::default());
    let offset = |was: u64, here: u64, own: i64| (was as i64).saturating_sub(here as i64).saturating_add(own);
    let for_children = ForChildren::make(Offsets {
        monotonic_ns: offset(clocks.0, here.0, own.monotonic_ns),
        boottime_ns: offset(clocks.1, here.1, own.boottime_ns),
    });
    let for_children = for_children.map_err(|errno| RestoreError::file("making a time namespace", errno))?;
    let root = shell::spawn(pid, &none, |keep| {
        setsid().map_err(|errno| RestoreError::file("making a session", errno))?;
        table::build(&none, &BTreeMap::new(), true, keep)
    })?;
    drop(for_children);
    Tasks::of(Tracee::freeze(root)?)
}

/// Like [`super::rebuild`], in the tasks that were made ahead as far as they fit. This program must have one thread again.
/// `renumbered`: the files that the processes know by other numbers.
pub fn rebuild<R: Read>(
    images: &mut [ProcessImage],
    stream: &mut StreamReader<R>,
    (mut tasks, prefills): Placed,
    renumbered: &Numbers,
) -> Result<Restored, RestoreError> {
    let root = tasks.made()[0].0;
    if images.first().is_none_or(|first| (first.pid, first.sid) != (root, root)) {
        return Err(RestoreError::Unfit("its first process does not lead a session".into()));
    }
    images.iter().try_for_each(crate::restore::check::check_image)?;
    tasks.fit(images)?;
    let how = Standalone { no_input: true, own_groups: true, ..Standalone::default() };
    let restored = super::rebuild_in(images, stream, (how, None), Some((tasks, prefills)), renumbered)?;
    cpu_usage::go_on(restored.tracees.iter().zip(&*images));
    Ok(restored)
}
