use super::*;
use crate::live::SharedMemory;
use crate::tracee::{Memory, Tracee};
use linux::userfaultfd::Filling;
use nix::poll::{PollFd, PollFlags, poll};
use std::os::fd::AsFd;
use std::process::{Child, Command};

#[test]
fn ranges_that_touch_are_one() {
    assert_eq!(merged(vec![(5, 7), (1, 3), (3, 4), (6, 9), (1, 2)]), [(1, 4), (5, 9)]);
    assert!(merged(Vec::new()).is_empty());
}

#[test]
fn mappings_seen_in_two_states_are_told_in_one() {
    let text = b"1000-4000 rw-p 0 00:00 0 \n2000-3000 r--p 0 00:00 0 \n3000-6000 r--p 0 00:00 0 \n";
    let vmas = without_overlaps(proc::maps::parse(text));
    let ranges: Vec<(u64, u64)> = vmas.iter().map(|vma| (vma.start, vma.end)).collect();
    assert_eq!(ranges, [(0x1000, 0x4000), (0x4000, 0x6000)]);
}

/// A program that sleeps. The tests change its memory from outside.
struct Sleeper(Child);

impl Sleeper {
    /// Returns `None` if written pages cannot be tracked on this machine.
    fn start() -> Option<Sleeper> {
        if !nix::unistd::geteuid().is_root() || !can_track() {
            skips::skip_this("needs root, and a kernel that tells which pages were written");
            return None;
        }
        Some(Sleeper::asleep())
    }

    /// Starts the program, and waits until it has made all its mappings.
    fn asleep() -> Sleeper {
        let sleeper = Sleeper(Command::new("sleep").arg("1000").spawn().expect("starts"));
        let sleeps = || proc::waits_in(sleeper.pid(), &[libc::SYS_nanosleep, libc::SYS_clock_nanosleep]);
        patience::until("the program to sleep", sleeps);
        sleeper
    }

    fn pid(&self) -> i32 {
        self.0.id() as i32
    }

    /// Freezes the process, and acts in it.
    fn inside<T>(&self, act: impl FnOnce(&mut Tracee) -> T) -> T {
        let mut tracee = Tracee::freeze(self.pid()).expect("stands");
        tracee.install_stub(&[]).expect("a stub");
        let done = act(&mut tracee);
        tracee.thaw().expect("goes on");
        done
    }

    /// Maps fresh memory at an address, or anywhere if `at` is 0.
    fn map(&self, at: u64, pages: u64) -> u64 {
        let fixed = if at == 0 { 0 } else { libc::MAP_FIXED };
        self.map_with(at, pages, libc::MAP_PRIVATE | fixed)
    }

    fn map_with(&self, at: u64, pages: u64, flags: i32) -> u64 {
        let flags = (flags | libc::MAP_ANONYMOUS) as u64;
        let args = [at, pages * PAGE, (libc::PROT_READ | libc::PROT_WRITE) as u64, flags, u64::MAX, 0];
        self.inside(|tracee| tracee.must(0, "mmap", libc::SYS_mmap, args).expect("mapped") as u64)
    }

    fn write(&self, at: u64, pages: u64, byte: u8) {
        let bytes = vec![byte; (pages * PAGE) as usize];
        self.inside(|tracee| tracee.write_mem(at, &bytes).expect("written"));
    }

    /// Writes a page of zeros from outside. `meanwhile` runs when the kernel has taken hold of the page, and has not filled it.
    fn clear_slowly(&self, at: u64, meanwhile: impl FnOnce()) {
        // Memory of this size is mapped anew, so its pages are missing.
        let zeros = vec![0u8; 64 << 20];
        let page = &zeros[(32 << 20) + zeros.as_ptr().align_offset(PAGE as usize)..][..PAGE as usize];
        let uffd = userfaultfd::make(userfaultfd::FAULTS_FLAGS).expect("a userfaultfd");
        let missing = Filling::with(uffd.try_clone().expect("a copy")).expect("set up");
        let (start, end) = (page.as_ptr() as u64, page.as_ptr() as u64 + PAGE);
        missing.register(start, end).expect("registered");
        std::thread::scope(|scope| {
            scope.spawn(|| linux::process_vm::write(self.pid(), at, page).expect("written"));
            // A panic closes both descriptors, which lets the writer go on.
            let (uffd, missing) = (uffd, missing);
            assert_eq!(poll(&mut [PollFd::new(uffd.as_fd(), PollFlags::POLLIN)], 60_000u16), Ok(1));
            meanwhile();
            missing.release(start, end);
        });
    }

    /// Whether madvise(2) succeeded.
    fn advise(&self, at: u64, advice: u64) -> bool {
        let args = [at, PAGE, advice, 0, 0, 0];
        self.inside(|tracee| tracee.must(0, "madvise", libc::SYS_madvise, args).is_ok())
    }
}

impl Drop for Sleeper {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

fn nothing(_: Change<'_>) -> Result<(), LiveError> {
    Ok(())
}

#[test]
fn hot_pages_that_are_not_carried_are_not_read() {
    let Some(sleeper) = Sleeper::start() else { return };
    let mut tracker = Tracker::start(sleeper.pid()).expect("tracks");
    tracker.round(nothing).expect("a round");
    let vmas = proc::maps::parse(&proc::read(sleeper.pid(), "maps").expect("mappings"));
    let clocks = vmas.iter().find(|vma| vma.backing == Backing::Vvar).expect("[vvar]").start;
    let mut later = DeferredPages::default();
    later.keep(vec![clocks]);
    // The page is there once the process has read it.
    let args = [clocks, 0, 0, 0, 0, 0];
    sleeper.inside(|tracee| tracee.syscall(0, libc::SYS_access, args).map(drop).expect("called"));
    let _frozen = Tracee::freeze(sleeper.pid()).expect("stands");
    tracker.last_but(Some(&mut later), nothing).expect("a last look");
}

/// Whether the last look gives this page.
fn comes_last(tracker: &mut Tracker, at: u64) -> bool {
    let mut comes = false;
    let note = |change: Change<'_>| {
        comes |= match change {
            Change::Data { addr, bytes } => (addr..addr + bytes.len() as u64).contains(&at),
            Change::Zero { addr, len } => (addr..addr + len).contains(&at),
            _ => false,
        };
        Ok::<(), LiveError>(())
    };
    tracker.last(note).expect("a look");
    comes
}

#[test]
fn a_page_that_is_armed_in_the_middle_of_a_write_stays_dirty() {
    let Some(sleeper) = Sleeper::start() else { return };
    let at = sleeper.map(0, 1);
    let mut tracker = Tracker::start(sleeper.pid()).expect("tracks");
    for is_noted in [true, false] {
        sleeper.write(at, 1, 1);
        sleeper.clear_slowly(at, || drop(tracker.round(nothing).expect("a round")));
        if !is_noted {
            // The page table alone misses the write.
            tracker.unsettled.clear();
        }
        assert_eq!(comes_last(&mut tracker, at), is_noted);
    }
}

/// A write from outside stands for that of a device.
#[test]
fn a_page_that_an_asynchronous_read_may_fill_comes_again_in_the_freeze() {
    let Some(sleeper) = Sleeper::start() else { return };
    let at = sleeper.map(0, 1);
    sleeper.inside(|tracee| {
        tracee.must(0, "io_setup", libc::SYS_io_setup, [1, at, 0, 0, 0, 0]).expect("a context")
    });
    let mut tracker = Tracker::start(sleeper.pid()).expect("tracks");
    for _ in 0..2 {
        sleeper.clear_slowly(at, || {
            for _ in 0..2 {
                tracker.round(nothing).expect("a round");
                tracker.unsettled.clear();
            }
        });
        assert!(comes_last(&mut tracker, at));
        tracker.round(nothing).expect("a round");
        assert!(!comes_last(&mut tracker, at), "the next checkpoint has only new changes");
    }
}

#[test]
fn a_shared_page_that_is_armed_in_the_middle_of_a_write_stays_dirty() {
    let Some(sleeper) = Sleeper::start() else { return };
    let start = sleeper.map_with(0, 128, libc::MAP_SHARED);
    sleeper.write(start, 128, 1);
    let (mut tracker, mut memory) = (Tracker::start(sleeper.pid()).expect("tracks"), SharedMemory::default());
    let mut round = || {
        tracker.round(nothing).expect("a round");
        memory.look(&mut [&mut tracker], None).expect("a look").remove(0).dirty
    };
    round();
    sleeper.clear_slowly(start + 5 * PAGE, || drop((round(), round())));
    assert_eq!(round().parts(5 * PAGE, 6 * PAGE).count(), 1);
}

const MADV_GUARD_INSTALL: u64 = 102;

#[test]
fn shared_memory_with_a_guard_page_is_not_complete() {
    let Some(sleeper) = Sleeper::start() else { return };
    let start = sleeper.map_with(0, 128, libc::MAP_SHARED);
    sleeper.write(start, 128, 1);
    let (mut tracker, mut memory) = (Tracker::start(sleeper.pid()).expect("tracks"), SharedMemory::default());
    for _ in 0..2 {
        tracker.round(nothing).expect("a round");
        memory.look(&mut [&mut tracker], None).expect("a look");
    }
    let mut complete = || {
        tracker.last(nothing).expect("a look");
        memory.look(&mut [&mut tracker], Some(&[sleeper.pid()])).expect("a look");
        tracker.complete_mappings().to_vec()
    };
    sleeper.write(start, 1, 2);
    let before = complete();
    if linux::kernel::version() < (6, 15) {
        return skips::skip_this("shared memory has guard pages since Linux 6.15");
    }
    // The kernel restarts this call for as long as the page is armed, and the write above has disarmed it.
    assert!(sleeper.advise(start, MADV_GUARD_INSTALL));
    assert_eq!((before, complete()), (vec![(start, start + 128 * PAGE)], vec![]));
}

/// Guard pages are found in tracked memory too, for which the kernel is asked in another way.
#[test]
fn guards_are_found_in_tracked_memory() {
    let Some(sleeper) = Sleeper::start() else { return };
    let start = sleeper.map(0, 64);
    sleeper.write(start, 32, 1);
    let guard = |page: u64| sleeper.advise(start + page * PAGE, MADV_GUARD_INSTALL);
    // Linux has guard pages since 6.13.
    if guard(3) {
        let mut tracker = Tracker::start(sleeper.pid()).expect("tracks");
        tracker.round(nothing).expect("a round");
        tracker.round(nothing).expect("a round");
        // The first page was armed, and the second never existed.
        assert!(guard(20) && guard(40));
        let mut scanner = open_scanner(sleeper.pid()).expect("a scanner");
        let of = |page: u64| (start + page * PAGE, start + (page + 1) * PAGE);
        let large = [(start, start + 64 * PAGE)];
        for found in [scanner.guards(std::iter::empty(), &[]), scanner.guards(large.into_iter(), &[])] {
            let mut found = found.expect("scanned");
            found.retain(|range| range.0 >= start && range.1 <= start + 64 * PAGE);
            assert_eq!(found, [of(3), of(20), of(40)]);
        }
        // The last look finds guard pages along the way.
        let [mappings, mut guards] = tracker.last(nothing).expect("a look").guarded;
        assert!(mappings.iter().any(|&(from, to)| from <= start && start < to));
        guards.retain(|range| range.0 >= start && range.1 <= start + 64 * PAGE);
        assert_eq!(guards, [of(3), of(20), of(40)]);
        tracker.stop();
    }
}

/// A range that has to be given again is partly tracked, and partly not any more.
#[test]
fn what_is_beside_a_new_mapping_is_told_again() {
    let Some(sleeper) = Sleeper::start() else { return };
    let first = sleeper.map(0, 4);
    sleeper.write(first, 4, 1);
    let mut tracker = Tracker::start(sleeper.pid()).expect("tracks");
    tracker.round(nothing).expect("a round");
    sleeper.write(first, 1, 2);
    sleeper.map(first + 2 * PAGE, 2);
    tracker.unsettled.push((first, first + 4 * PAGE));
    let mut told = Vec::new();
    let round = tracker.round(|change| {
        if let Change::Data { addr, bytes } = change {
            told.extend((addr..).step_by(PAGE as usize).zip(bytes.chunks(PAGE as usize).map(|page| page[0])));
        }
        Ok::<(), LiveError>(())
    });
    round.expect("a round");
    tracker.stop();
    assert!(told.contains(&(first, 2)), "{told:x?}, and not {first:x}");
}

/// A page is left behind, is zero in the next round, and is left behind again. The target has to lose its zeros.
#[test]
fn zeros_do_not_stay_where_a_page_is_left_behind_again() {
    let Some(sleeper) = Sleeper::start() else { return };
    let at = sleeper.map(0, 1);
    let mut tracker = Tracker::start(sleeper.pid()).expect("tracks");
    let mut later = DeferredPages::default();
    let mut told = |tracker: &mut Tracker| {
        let mut told = "nothing";
        let round = tracker.round_but(Some(&mut later), |change| {
            told = match change {
                Change::Data { addr, bytes } if (addr..addr + bytes.len() as u64).contains(&at) => "data",
                Change::Zero { addr, len } if (addr..addr + len).contains(&at) => "zeros",
                Change::Gone { addr, len } if (addr..addr + len).contains(&at) => "gone",
                _ => told,
            };
            Ok::<(), LiveError>(())
        });
        round.expect("a round");
        told
    };
    sleeper.write(at, 1, 1);
    assert_eq!(told(&mut tracker), "gone");
    assert!(sleeper.advise(at, libc::MADV_DONTNEED as u64));
    // Reading the page maps the kernel's page of zeros.
    let mut byte = [1];
    Memory::of(sleeper.pid()).expect("opens").read(at, &mut byte).expect("reads");
    assert_eq!((byte, told(&mut tracker)), ([0], "zeros"));
    sleeper.write(at, 1, 2);
    assert_eq!(told(&mut tracker), "gone");
    tracker.stop();
}

/// Memory that another tracker has armed is new to a tracker that begins.
#[test]
fn what_was_armed_for_others_is_told() {
    let Some(sleeper) = Sleeper::start() else { return };
    let at = sleeper.map(0, 8);
    sleeper.write(at, 8, 1);
    let mut other = Tracker::start(sleeper.pid()).expect("tracks");
    other.round(nothing).expect("a round");
    let mut tracker = Tracker::start(sleeper.pid()).expect("tracks");
    let mut told = 0;
    let round = tracker.round(|change| {
        if let Change::Data { addr, bytes } = change {
            let range = addr.max(at)..(addr + bytes.len() as u64).min(at + 8 * PAGE);
            told += range.end.saturating_sub(range.start) / PAGE;
        }
        Ok::<(), LiveError>(())
    });
    round.expect("a round");
    other.stop();
    tracker.stop();
    assert_eq!(told, 8);
}

#[test]
fn flags_are_those_of_smaps() {
    if !linux::bpf::prepare() {
        return;
    }
    // A program that sleeps does not change its mappings.
    let sleeper = Sleeper::asleep();
    let pid = sleeper.pid();
    let look = || {
        let mut vmas = linux::proc::maps::parse(&linux::proc::read(pid, "maps").expect("maps"));
        let complete = linux::vm_flags::complete(pid, &mut vmas);
        (complete, vmas, linux::proc::maps::parse(&linux::proc::read(pid, "smaps").expect("smaps")))
    };
    let untracked = look();
    // If the kernel cannot track the process, the test looks at it untracked.
    let tracker = Tracker::start(pid).and_then(|mut tracker| {
        tracker.round(|_| Ok::<_, LiveError>(()))?;
        Ok(tracker)
    });
    let tracked = look();
    drop(tracker);
    for (complete, vmas, smaps) in [untracked, tracked] {
        assert!(complete, "an ordinary program has nothing that we have not");
        assert_eq!(vmas, smaps);
    }
}

#[test]
fn memory_is_disarmed_as_long_as_it_is_rewritten() {
    const PAGES: u64 = rewritten::BLOCK / PAGE;
    if !userfaultfd::can_track() {
        return skips::skip_this("needs a kernel that arms single pages");
    }
    let Some(sleeper) = Sleeper::start() else { return };
    let start = sleeper.map(0, 2 * PAGES).next_multiple_of(rewritten::BLOCK);
    let block = start..start + rewritten::BLOCK;
    sleeper.write(start, PAGES, 1);
    let mut tracker = Tracker::start(sleeper.pid()).expect("begins");
    tracker.round(nothing).expect("a round");
    // Pages that are written, pages that the checkpoint then gives, and pages that it leaves disarmed.
    let (all, most) = (PAGES, PAGES - 1);
    for (written, given, disarmed) in
        [(all, all, most), (all, all, most), (3, most, 0), (3, 3, 0), (all, all, 0), (500, 500, most)]
    {
        sleeper.write(start, written, 2);
        tracker.note_rewritten();
        let mut pages = 0;
        let count = |change: Change<'_>| {
            match change {
                Change::Data { addr, bytes } if block.contains(&addr) => pages += bytes.len() as u64 / PAGE,
                _ => {}
            }
            Ok::<(), LiveError>(())
        };
        tracker.round(count).expect("a round");
        tracker.disarm_rewritten();
        let dirty = tracker.dirty().into_iter().filter(|(at, _)| block.contains(at));
        assert_eq!((pages, dirty.map(|(from, to)| (to - from) / PAGE).sum()), (given, disarmed), "{written}");
    }
}
