//! Lets getrusage(3) and times(3) go on where they were, in a task that has used less.
//!
//! A shell's `time` subtracts two answers of these functions, and prints garbage if the second is the smaller one. No
//! interface sets the kernel's counters, and the vDSO has neither function. A seccomp filter could answer on a host
//! only. So the process gets its own copies of up to three pages of its GNU
//! C library. Both functions lead to [code](crate::patches::cpu_usage) in the unused rest of the library's last page of code.
//!
//! The addition is part of the process' memory, and travels with it. Each move adds what the old task had counted, and
//! takes off what the new one has. The time that a child has used elsewhere is added when the child has been waited for.

mod library;

use crate::bytes::{u32_at, u64_at};
use crate::image::ProcessImage;
use crate::patches::cpu_usage::{CODE, CODE_AT, ENTRY, FUNCTIONS, MAGIC, NUMBERS, TABLE};
use crate::tracee::Tracee;
use library::Library;
use linux::proc::status::Stat;

/// One tick of times(2), µs. A process that has used less stays as it is: no shell shows the difference.
const TICK_US: u64 = 10_000;
/// Most children whose time is added when they have been waited for.
const MOST_CHILDREN: usize = 64;
const ENDBR64: [u8; 4] = [0xf3, 0x0f, 0x1e, 0xfa];
/// Length of `jmp rel32`, and of `mov eax, NUMBER`, which it replaces.
const JUMP_LEN: u64 = 5;

/// User and system time of a process, then those of the children that it has waited for, µs.
pub type Usage = [u64; 4];

/// The times that are added to the kernel's.
#[derive(Debug, Default, PartialEq, Eq)]
struct UsageOffsets {
    generation: u32,
    usage: Usage,
    /// User and system time that a child and its descendants have used in other tasks, by its PID, ms.
    children: Vec<(i32, [u32; 2])>,
}

/// A process of a family that has moved.
struct Moved<'a> {
    image: &'a ProcessImage,
    /// The kernel's counters for its new task.
    here: Usage,
}

/// Lets the times of rebuilt processes go on from those in their images. Parents come first. Where that is impossible,
/// the functions show what the task has used.
pub fn go_on<'a>(family: impl Iterator<Item = (&'a Tracee, &'a ProcessImage)>) {
    let (tracees, all): (Vec<&Tracee>, Vec<Moved<'_>>) =
        family.map(|(tracee, image)| (tracee, Moved { image, here: counted(tracee.process()) })).unzip();
    for (tracee, one) in tracees.into_iter().zip(&all) {
        if add_to(tracee, one, &all).is_none() {
            tracing::debug!(pid = one.image.pid, "its getrusage and times begin anew");
        }
    }
}

/// The kernel's counters for a process, rounded down.
fn counted(pid: i32) -> Usage {
    let stat = Stat::read(pid).ok();
    [14, 15, 16, 17].map(|field| stat.as_ref().and_then(|stat| stat.number(field)).unwrap_or(0) * TICK_US)
}

fn add_to(tracee: &Tracee, one: &Moved<'_>, all: &[Moved<'_>]) -> Option<()> {
    let image = one.image;
    if image.shares.memory != 0 {
        return None;
    }
    let library = Library::find(tracee, &image.mm.vmas)?;
    let at = library.room.start;
    let room = usize::try_from(library.room.end.checked_sub(at)?).ok()?;
    let most = (room.checked_sub(TABLE + 4)? / ENTRY).min(MOST_CHILDREN);
    let mut bytes = vec![0; TABLE + most * ENTRY + 4];
    tracee.read_mem(at, &mut bytes).ok()?;
    let is_there = bytes.starts_with(MAGIC);
    let mut added = if is_there { UsageOffsets::read(&bytes, image.pid) } else { UsageOffsets::default() };
    added.follow(one, all, most);
    if !is_there
        && added.children.is_empty()
        && added.usage.into_iter().fold(0, u64::saturating_add) < TICK_US
    {
        return Some(());
    }
    let jumps = if is_there { Vec::new() } else { link(&library, &mut bytes)? };
    added.write(&mut bytes, image.pid);
    tracee.write_mem(at, &bytes).ok()?;
    jumps.into_iter().try_for_each(|(from, jump)| tracee.write_mem(from, &jump).ok())
}

/// Puts the code into `bytes`. Returns the jumps that lead there, each with its address.
fn link(library: &Library<'_>, bytes: &mut [u8]) -> Option<Vec<(u64, Vec<u8>)>> {
    let at = library.room.start;
    let jump = |from: u64, to: u64| {
        let distance = i32::try_from(to.wrapping_sub(from + JUMP_LEN) as i64).ok()?;
        Some([&[0xe9][..], &distance.to_le_bytes()].concat())
    };
    bytes[..MAGIC.len()].copy_from_slice(MAGIC);
    bytes[CODE_AT..TABLE].copy_from_slice(&CODE);
    let mut jumps = Vec::new();
    for (name, nr, entry, back) in FUNCTIONS {
        let mut site = library.function(name)?;
        if library.read(site)? == ENDBR64 {
            site += ENDBR64.len() as u64;
        }
        // The function must begin with: mov eax, NUMBER; syscall.
        if library.read(site)? != [0xb8, nr as u8, 0, 0, 0, 0x0f, 0x05] {
            return None;
        }
        bytes[back..back + JUMP_LEN as usize].copy_from_slice(&jump(at + back as u64, site + JUMP_LEN + 2)?);
        jumps.push((site, jump(site, at + entry as u64)?));
    }
    Some(jumps)
}

impl UsageOffsets {
    /// Reads the addition. One that a process has from its parent counts for nothing.
    fn read(bytes: &[u8], pid: i32) -> UsageOffsets {
        let generation = u32_at(bytes, NUMBERS);
        if u32_at(bytes, NUMBERS + 4) as i32 != pid {
            return UsageOffsets { generation, ..UsageOffsets::default() };
        }
        let entries = bytes[TABLE..].as_chunks::<ENTRY>().0.iter();
        let children = entries.map(|entry| (u32_at(entry, 0) as i32, [u32_at(entry, 4), u32_at(entry, 8)]));
        UsageOffsets {
            generation,
            usage: std::array::from_fn(|n| u64_at(bytes, NUMBERS + 8 + 8 * n)),
            children: children.take_while(|&(pid, _)| pid != 0).collect(),
        }
    }

    fn write(&self, bytes: &mut [u8], pid: i32) {
        let numbers = [self.generation, pid as u32].map(u32::to_le_bytes).concat();
        bytes[NUMBERS..CODE_AT]
            .copy_from_slice(&[numbers, self.usage.map(u64::to_le_bytes).concat()].concat());
        bytes[TABLE..].fill(0);
        for (entry, &(pid, [user, system])) in
            bytes[TABLE..].as_chunks_mut::<ENTRY>().0.iter_mut().zip(&self.children)
        {
            entry.copy_from_slice(&[pid as u32, user, system].map(u32::to_le_bytes).concat());
        }
    }

    /// Takes in a move of the process `one`. The table has room for `most` children.
    fn follow(&mut self, one: &Moved<'_>, all: &[Moved<'_>], most: usize) {
        let image = one.image;
        self.generation = self.generation.wrapping_add(1);
        let mut before = std::mem::take(&mut self.children);
        for child in all.iter().filter(|child| child.image.ppid == image.pid) {
            let known =
                before.extract_if(.., |(pid, _)| *pid == child.image.pid).next().unwrap_or_default().1;
            let missing = missing_of(child, all);
            let ms = |n: usize| (i64::from(known[n]) + missing[n] / 1000).clamp(0, u32::MAX.into()) as u32;
            self.children.push((child.image.pid, [ms(0), ms(1)]));
        }
        let is_zombie =
            |entry: &mut (i32, [u32; 2])| image.zombies.iter().any(|zombie| zombie.pid == entry.0);
        self.children.extend(before.extract_if(.., is_zombie));
        let whole_ms = |&(_, [user, system]): &(i32, [u32; 2])| u64::from(user) + u64::from(system);
        self.children.retain(|child| whole_ms(child) * 1000 >= TICK_US);
        self.children.sort_by_key(|child| std::cmp::Reverse(whole_ms(child)));
        self.children.truncate(most);
        // The process has waited for the others.
        for (_, ms) in before {
            (0..2)
                .for_each(|n| self.usage[2 + n] = self.usage[2 + n].saturating_add(u64::from(ms[n]) * 1000));
        }
        for ((added, there), here) in self.usage.iter_mut().zip(image.supplement.usage_us).zip(one.here) {
            *added = added.saturating_add(there).saturating_sub(here);
        }
    }
}

/// User and system time that the old tasks of a process and its descendants had more than the new ones have, µs.
fn missing_of(root: &Moved<'_>, all: &[Moved<'_>]) -> [i64; 2] {
    let (mut pids, mut sum) = (Vec::new(), [0i64; 2]);
    for one in all {
        if one.image.pid == root.image.pid || pids.contains(&one.image.ppid) {
            pids.push(one.image.pid);
            for (n, (there, here)) in one.image.supplement.usage_us.into_iter().zip(one.here).enumerate() {
                sum[n % 2] = sum[n % 2].saturating_add_unsigned(there).saturating_sub_unsigned(here);
            }
        }
    }
    sum
}
