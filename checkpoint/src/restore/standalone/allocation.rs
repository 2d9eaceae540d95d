//! Fits an image to what the restoring program was given: its CPUs and its control groups. A batch system gives each
//! instalment of a job others.

use crate::image::ProcessImage;
use crate::restore::tasks::process_settings::group;
use nix::unistd::{AccessFlags, access};
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::Path;

/// Changes the images where they name CPUs or control groups that are not theirs any more.
pub(super) fn fit(images: &mut [ProcessImage], own_groups: bool) {
    if let Ok(given) = linux::sched::affinity(0) {
        let threads = images.iter_mut().flat_map(|image| &mut image.threads);
        fit_cpus(threads.map(|thread| &mut thread.affinity).collect(), &given);
    }
    let ours = std::fs::read("/proc/self/cgroup").unwrap_or_default();
    for image in images.iter_mut().filter(|image| image.traits.cgroups != ours) {
        fit_control_files(image, &ours, own_groups);
        if own_groups { image.traits.cgroups.clone_from(&ours) } else { keep_limits(image, &ours) }
    }
}

fn controllers(line: &[u8]) -> Option<&[u8]> {
    line.split(|&byte| byte == b':').nth(1)
}

/// Leaves a process in the groups of the command that restores it, where its old ones would free it from a limit.
fn keep_limits(image: &mut ProcessImage, ours: &[u8]) {
    let mounts = std::fs::read("/proc/self/mountinfo").unwrap_or_default();
    let kept = |line: &[u8]| {
        let old = group(line, &mounts)
            .filter(|old| access(&old.join("cgroup.procs"), AccessFlags::W_OK).is_ok())?;
        let now = ours.split(|&byte| byte == b'\n').find(|now| controllers(now) == controllers(line))?;
        group(now, &mounts)?
            .ancestors()
            .take_while(|above| !old.starts_with(above))
            .any(has_limit)
            .then_some(now)
    };
    let lines = image.traits.cgroups.split(|&byte| byte == b'\n').map(|line| kept(line).unwrap_or(line));
    image.traits.cgroups = lines.collect::<Vec<_>>().join(&b'\n');
}

/// Whether a control group limits CPU time or memory. No limit is `max`, -1, or a number close to 2^63.
fn has_limit(group: &Path) -> bool {
    let limit =
        |name| std::fs::read_to_string(group.join(name)).ok()?.split_whitespace().next()?.parse::<u64>().ok();
    let names = ["cpu.max", "cpu.cfs_quota_us", "memory.max", "memory.limit_in_bytes"];
    names.into_iter().filter_map(limit).any(|limit| limit < 1 << 62)
}

fn cpus(mask: &[u8]) -> impl Iterator<Item = usize> {
    (0..mask.len() * 8).filter(|cpu| mask[cpu / 8] >> (cpu % 8) & 1 == 1)
}

/// Leaves masks alone that all lie within the given CPUs. Otherwise the job's n-th CPU becomes the n-th given one, so
/// that threads which were bound apart stay apart, and a thread that had all of the job's CPUs gets all.
fn fit_cpus(masks: Vec<&mut Vec<u8>>, given_mask: &[u8]) {
    let given: Vec<usize> = cpus(given_mask).collect();
    let distinct: BTreeSet<&[u8]> = masks.iter().map(|mask| mask.as_slice()).collect();
    let had: BTreeSet<usize> = distinct.into_iter().flat_map(cpus).collect();
    if had.iter().all(|cpu| given.contains(cpu)) {
        return;
    }
    for mask in masks {
        let own: Vec<usize> = cpus(mask).collect();
        *mask = given_mask.to_vec();
        if (1..had.len()).contains(&own.len()) {
            mask.fill(0);
            for cpu in own.iter().map(|cpu| given[had.range(..cpu).count() % given.len()]) {
                mask[cpu / 8] |= 1 << (cpu % 8);
            }
        }
    }
}

/// Runtimes keep the file with the limit of their control group open. A process that cannot return to its group gets
/// the file of that name from its new group or the nearest one above, and an empty one if no limit of the kind exists.
fn fit_control_files(image: &mut ProcessImage, ours: &[u8], own_groups: bool) {
    let mounts = std::fs::read("/proc/self/mountinfo").unwrap_or_default();
    for line in image.traits.cgroups.split(|&byte| byte == b'\n') {
        let now = ours.split(|&byte| byte == b'\n').find(|now| controllers(now) == controllers(line));
        let Some(old) = group(line, &mounts) else { continue };
        if now == Some(line) || !own_groups && access(&old.join("cgroup.procs"), AccessFlags::W_OK).is_ok() {
            continue;
        }
        let new = now.and_then(|now| group(now, &mounts)).unwrap_or_default();
        for file in &mut image.files.files {
            let path = Path::new(OsStr::from_bytes(&file.link));
            let Some(name) = path.file_name().filter(|_| path.parent() == Some(&old)) else { continue };
            let groups = new.ancestors().take_while(|above| above.join("cgroup.procs").exists());
            let found = groups.map(|above| above.join(name)).find(|path| path.exists());
            file.link = found.unwrap_or_else(|| "/dev/null".into()).into_os_string().into_vec();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fitted(masks: &[u8], given: u8) -> Vec<u8> {
        let mut masks: Vec<Vec<u8>> = masks.iter().map(|&mask| vec![mask]).collect();
        fit_cpus(masks.iter_mut().collect(), &[given]);
        masks.concat()
    }

    #[test]
    fn threads_stay_within_the_given_cpus_and_apart() {
        assert_eq!(fitted(&[0b01, 0b11], 0b1111), [0b01, 0b11]);
        assert_eq!(fitted(&[0b01, 0b01], 0b1100), [0b1100, 0b1100]);
        assert_eq!(fitted(&[0b01, 0b10, 0b11], 0b1100), [0b0100, 0b1000, 0b1100]);
        assert_eq!(fitted(&[0b001, 0b010, 0b100], 0b11000), [0b01000, 0b10000, 0b01000]);
    }
}
