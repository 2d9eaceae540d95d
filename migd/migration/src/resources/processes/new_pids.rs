//! Reserves the numbers of the threads and processes that guests make. A task cannot come home while its number is in use there,
//! and programs name files after their PIDs. So the numbers keep clear of home's tasks, and of other jobs that are away.
//!
//! A job has blocks of numbers, as locks on the bytes of a file that all shepherds of this home share. The file's contents say
//! where the next block begins, so blocks go round as the kernel's counter does. That counter is moved past each block.

use linux::namespaces::PidNamespace;
use nix::fcntl::{FcntlArg, fcntl};
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::time::{Duration, Instant};

/// The first block of a stay has this part of all numbers, and each further one twice as many as the last, up to the second part.
const PARTS: (i32, i32) = (4096, 32);

/// Least and greatest size of a block.
const LEAST: i32 = 256;

const MOST: i32 = 16_384;

/// Home's counter stays this part of all numbers away from the next block: more than it takes between two looks.
const AHEAD: i32 = 32;
/// How often the counter of a job's own PID namespace is looked at.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// The numbers that a job has reserved.
#[derive(Default)]
pub struct NewPids {
    shared: Option<File>,
    /// The same file, by which the job's own locks are seen too.
    all: Option<File>,
    blocks: Vec<Range<i32>>,
    /// When the counter was last looked at.
    looked: Option<Instant>,
}

fn flock(kind: i32, block: &Range<i32>) -> libc::flock {
    let (l_start, l_len) = (block.start.into(), block.len() as i64);
    libc::flock { l_type: kind as i16, l_whence: libc::SEEK_SET as i16, l_start, l_len, l_pid: 0 }
}

impl NewPids {
    pub fn new(shared: &Path) -> NewPids {
        let open =
            || File::options().read(true).write(true).create(true).truncate(false).mode(0o600).open(shared);
        NewPids { shared: open().ok(), all: open().ok(), ..NewPids::default() }
    }

    /// Reserves the first block of a stay on a host.
    pub fn first(&mut self, pid_max: i32, numbers: &PidNamespace) -> Range<i32> {
        self.reserve(pid_max / PARTS.0, pid_max, numbers.last().unwrap_or(0), numbers)
    }

    /// Reserves a further block.
    pub fn further(&mut self, pid_max: i32, numbers: &PidNamespace) -> Range<i32> {
        let size = self.blocks.last().map_or(0, |block| 2 * block.len() as i32);
        self.reserve(size.min(pid_max / PARTS.1), pid_max, numbers.last().unwrap_or(0), numbers)
    }

    /// Reserves up to `size` numbers. `counter`: the number that home has given out last.
    fn reserve(&mut self, size: i32, pid_max: i32, counter: i32, numbers: &PidNamespace) -> Range<i32> {
        let mut cursor = [0; 4];
        self.shared.iter().for_each(|file| _ = file.read_at(&mut cursor, 0));
        // The kernel keeps the lowest numbers for the boot, and a sandbox has its memory holder at the top.
        let all = 300..pid_max - 1;
        let size = size.clamp(LEAST, MOST).min(all.len() as i32);
        let is_far = |pid: i32| (pid - counter + pid_max / 8).rem_euclid(pid_max) > pid_max / 4;
        // Few jobs use more than their first numbers, which should differ from round to round.
        let start = i32::from_ne_bytes(cursor).clamp(all.start, all.end) + rand::random_range(0..16);
        let (mut first, mut passed, mut found) = (start, 0, None);
        while found.is_none() && passed < pid_max {
            let wanted = first..(first + size).min(all.end);
            let taken = self.taken(&wanted);
            let free = wanted.start..taken.as_ref().map_or(wanted.end, |taken| taken.start);
            let end = free.clone().find(|&pid| !is_far(pid) || numbers.is_in_use(pid)).unwrap_or(free.end);
            found = Some(first..end).filter(|block| {
                block.len() as i32 >= LEAST && self.taken(block).is_none() && self.set(libc::F_WRLCK, block)
            });
            let step = if is_far(end) { 1 } else { pid_max / 64 };
            let next = taken.filter(|_| end == free.end).map_or(end.max(first) + step, |taken| taken.end);
            passed += next - first;
            first = if next < all.end { next } else { all.start };
        }
        let block = found.unwrap_or_else(|| {
            tracing::warn!(
                "no PIDs are left to reserve, so a job may have to wait for one: raise kernel.pid_max"
            );
            let first = rand::random_range(all.start..=all.end - size);
            first..first + size
        });
        self.shared.iter().for_each(|file| _ = file.write_at(&block.end.to_ne_bytes(), 0));
        self.blocks.push(block.clone());
        block
    }

    /// Gives up the block that begins with this number.
    pub fn release(&mut self, first: i32) {
        if let Some(at) = self.blocks.iter().position(|block| block.start == first) {
            let block = self.blocks.remove(at);
            self.set(libc::F_UNLCK, &block);
        }
    }

    /// Gives up all blocks, as the job's tasks are at home and hold their numbers themselves.
    pub fn release_all(&mut self) {
        for block in std::mem::take(&mut self.blocks) {
            self.set(libc::F_UNLCK, &block);
        }
    }

    /// The blocks of earlier stays, when a stay has just begun.
    pub fn earlier(&self) -> Vec<Range<i32>> {
        self.blocks[..self.blocks.len().saturating_sub(1)].to_vec()
    }

    /// Moves home's counter past the blocks of all jobs if it is about to reach one of this job's.
    pub fn keep_clear(&mut self, pid_max: i32, numbers: &PidNamespace) {
        // Each look at the counter of a job's own namespace takes one of its numbers.
        if self.blocks.is_empty()
            || !numbers.is_ours() && self.looked.is_some_and(|at| at.elapsed() < LOOK_EVERY)
        {
            return;
        }
        self.looked = Some(Instant::now());
        let is_near = |last: i32, block: &Range<i32>| {
            (block.end - 2 - last).rem_euclid(pid_max) < block.len() as i32 + pid_max / AHEAD
        };
        numbers.skip(|last| {
            let block = self.blocks.iter().find(|block| last < pid_max && is_near(last, block))?;
            let mut end = block.end;
            while let Some(taken) = self.taken(&(end..end + pid_max / AHEAD)) {
                end = taken.end;
            }
            Some(end - 1)
        });
    }

    /// A block of any job that has some of these numbers.
    fn taken(&self, numbers: &Range<i32>) -> Option<Range<i32>> {
        let mut lock = flock(libc::F_WRLCK, numbers);
        fcntl(self.all.as_ref().filter(|_| !numbers.is_empty())?, FcntlArg::F_OFD_GETLK(&mut lock)).ok()?;
        (lock.l_type != libc::F_UNLCK as i16).then(|| lock.l_start as i32..(lock.l_start + lock.l_len) as i32)
    }

    fn set(&self, kind: i32, block: &Range<i32>) -> bool {
        self.shared
            .as_ref()
            .is_none_or(|file| fcntl(file, FcntlArg::F_OFD_SETLK(&flock(kind, block))).is_ok())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_keep_clear_of_each_other_and_of_homes_counter() {
        let shared = tempfile::NamedTempFile::new().expect("a file");
        let (pid_max, counter) = (1 << 22, 1 << 20);
        let mut jobs: Vec<NewPids> = (0..20).map(|_| NewPids::new(shared.path())).collect();
        // The blocks that are given up take the others round several times.
        for turn in 0..600 {
            let job = &mut jobs[turn % 20];
            let block = job.reserve(1 << 15, pid_max, counter, &PidNamespace::default());
            assert!(
                [block.start, block.end].iter().all(|pid| (pid - counter).abs() >= pid_max / 8),
                "{block:?}"
            );
            if turn % 7 != 0 {
                job.release(block.start);
            }
        }
        let mut blocks: Vec<&Range<i32>> = jobs.iter().flat_map(|job| &job.blocks).collect();
        blocks.sort_by_key(|block| block.start);
        assert!(blocks.len() == 86 && blocks.array_windows().all(|[one, next]| one.end <= next.start));
    }
}
