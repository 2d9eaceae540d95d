//! A copy of a process' memory, as a target would have it.

use checkpoint::image::Vma;
use checkpoint::inspect::mappings;
use checkpoint::live::mapping_kind::{Kind, can_come_late, huge_starts, kind};
use checkpoint::live::{Change, DeferredPages, LiveError, Round, Tracker};
use checkpoint::tracee::{Memory, Tracee};
use linux::pagemap_scan::{IS_FILE, Scanner};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;

const PAGE: u64 = 4096;

/// A copy of pages, by address. A page that is not in it is fresh memory, or the file's.
#[derive(Default)]
pub struct Model {
    pages: BTreeMap<u64, Vec<u8>>,
}

impl Model {
    fn apply(&mut self, change: Change<'_>) {
        match change {
            Change::Anew => self.pages.clear(),
            Change::Mappings(vmas) => {
                let mut gaps = vec![0];
                gaps.extend(vmas.iter().flat_map(|vma| [vma.start, vma.end]));
                gaps.push(u64::MAX);
                gaps.as_chunks::<2>()
                    .0
                    .iter()
                    .filter(|gap| gap[0] < gap[1])
                    .for_each(|gap| self.drop_range(gap[0], gap[1]));
            }
            Change::Replaced { addr, len } | Change::Gone { addr, len } => self.drop_range(addr, addr + len),
            Change::Data { addr, bytes } => {
                assert!(!bytes.is_empty() && bytes.len() % PAGE as usize == 0 && bytes.len() <= 1 << 20);
                for (at, page) in
                    (addr..).step_by(PAGE as usize).zip(bytes.as_chunks::<{ PAGE as usize }>().0)
                {
                    self.pages.insert(at, page.to_vec());
                }
            }
            Change::Zero { addr, len } => {
                for at in (addr..addr + len).step_by(PAGE as usize) {
                    self.pages.insert(at, vec![0; PAGE as usize]);
                }
            }
            Change::Common { .. } => panic!("no parent was named"),
        }
    }

    fn drop_range(&mut self, start: u64, end: u64) {
        let gone: Vec<u64> = self.pages.range(start..end).map(|(&at, _)| at).collect();
        gone.iter().for_each(|at| drop(self.pages.remove(at)));
    }

    /// A receiver of changes, which applies each to this copy.
    pub fn receiver<E>(&mut self) -> impl FnMut(Change<'_>) -> Result<(), E> {
        |change| {
            self.apply(change);
            Ok(())
        }
    }

    pub fn round(&mut self, tracker: &mut Tracker) -> Result<Round, LiveError> {
        tracker.round(self.receiver())
    }

    /// A round that leaves pages behind.
    pub fn round_but(
        &mut self,
        tracker: &mut Tracker,
        later: &mut DeferredPages,
    ) -> Result<Round, LiveError> {
        tracker.round_but(Some(later), self.receiver())
    }

    /// Takes the last changes from a frozen process, and compares every byte that it has.
    pub fn compare_frozen(&mut self, tracker: &mut Tracker) -> Result<Round, LiveError> {
        let frozen = Tracee::freeze(tracker.pid())?;
        let last = tracker.last(self.receiver::<LiveError>());
        let compared = last.map(|round| (round, self.wrong_pages(&frozen)));
        frozen.thaw().expect("goes on");
        let (round, wrong) = compared?;
        assert!(wrong.is_empty(), "{} pages are wrong: {:?}", wrong.len(), &wrong[..wrong.len().min(20)]);
        Ok(round)
    }

    /// Takes the last changes from a frozen process, except for pages that are to come late. Those are read from the
    /// frozen process afterwards. `recalls`: no pages come late after all.
    pub fn compare_late(
        &mut self,
        tracker: &mut Tracker,
        mut later: DeferredPages,
        recalls: bool,
        mut hot: impl FnMut(&[u64]) -> Vec<u64>,
    ) -> Result<usize, LiveError> {
        let frozen = Tracee::freeze(tracker.pid())?;
        let pid = frozen.pid();
        let vmas = mappings::read_quickly(pid).expect("maps");
        let each = self.receiver::<LiveError>();
        let last = if recalls {
            tracker.recall(&later);
            later = DeferredPages::default();
            tracker.last(each)
        } else {
            let mut scanner = Scanner::open(pid).expect("pagemap");
            let late = vmas.iter().filter(|vma| can_come_late(vma));
            let found =
                late.flat_map(|vma| scanner.occupied(vma.start, vma.end, true).expect("scans").to_vec());
            let pages = found.flat_map(|region| (region.start..region.end).step_by(PAGE as usize));
            later.keep(hot(&pages.collect::<Vec<u64>>()));
            tracker.last_but(Some(&mut later), each)
        };
        let late = later.of(&vmas);
        let memory = Memory::of(pid).expect("opens");
        let mut count = 0;
        for at in late.iter().flat_map(|(start, end)| (start..end).step_by(PAGE as usize)) {
            let mut real = vec![0; PAGE as usize];
            memory.read(at, &mut real).expect("reads what comes late");
            // If the copy has the page already, no late page is needed, and the copy's page stays.
            self.pages.entry(at).or_insert(real);
            count += 1;
        }
        let compared = last.map(|_| self.wrong_pages(&frozen));
        frozen.thaw().expect("goes on");
        let wrong = compared?;
        assert!(wrong.is_empty(), "{} pages are wrong: {:?}", wrong.len(), &wrong[..wrong.len().min(20)]);
        Ok(count)
    }

    /// Pages of the tracked mappings that differ from the process' own, and pages that belong to no mapping.
    pub fn wrong_pages(&self, frozen: &Tracee) -> Vec<String> {
        let pid = frozen.pid();
        // The memory is opened anew: execve(2) may have replaced the one that was opened before the freeze.
        let memory = Memory::of(pid).expect("opens");
        let text = fs::read(format!("/proc/{pid}/maps")).expect("maps");
        let vmas = mappings::read_quickly(pid).expect("maps");
        let huge = huge_starts(&text);
        let mut scanner = Scanner::open(pid).expect("pagemap");
        let mut wrong = Vec::new();
        let mut seen = BTreeSet::new();
        for vma in &vmas {
            let kind = kind(vma, huge.contains(&vma.start));
            if !matches!(kind, Kind::Anonymous | Kind::Own) {
                continue;
            }
            let file = (kind == Kind::Own)
                .then(|| File::open(format!("/proc/{pid}/map_files/{:x}-{:x}", vma.start, vma.end)).ok());
            let file = file.flatten();
            let found = scanner.occupied(vma.start, vma.end, true).expect("scans");
            let there = found.iter().flat_map(|region| (region.start..region.end).step_by(PAGE as usize));
            let mut look: BTreeSet<u64> = there.collect();
            look.extend(self.pages.range(vma.start..vma.end).map(|(&at, _)| at));
            for &at in &look {
                let categories = found.iter().find(|r| r.start <= at && at < r.end).map(|r| r.categories);
                let mut real = vec![0; PAGE as usize];
                if let Err(error) = memory.read(at, &mut real) {
                    // Pages behind the end of a file cannot be read.
                    let is_own = categories.is_some_and(|categories| categories & IS_FILE == 0);
                    if is_own || self.pages.contains_key(&at) {
                        wrong.push(format!("{at:x} cannot be read: {error}"));
                    }
                    continue;
                }
                let told = self.pages.get(&at).cloned();
                let told = told.unwrap_or_else(|| untold(vma, file.as_ref(), at));
                if told != real {
                    let whose = if self.pages.contains_key(&at) { "told" } else { "not told" };
                    wrong.push(format!("{at:x} {whose} {kind:?} categories {categories:?}"));
                }
            }
            seen.extend(look);
        }
        let besides = self.pages.keys().filter(|at| !seen.contains(at));
        wrong.extend(besides.map(|at| format!("{at:x} is of no mapping")));
        wrong
    }

    pub fn pages(&self) -> usize {
        self.pages.len()
    }
}

/// Contents that a page has if the tracker has not reported it.
fn untold(vma: &Vma, file: Option<&File>, at: u64) -> Vec<u8> {
    let mut bytes = vec![0; PAGE as usize];
    if let (Some(file), checkpoint::image::Backing::File(mapped)) = (file, &vma.backing) {
        let offset = mapped.offset + (at - vma.start);
        let mut filled = 0;
        while let Ok(n @ 1..) = file.read_at(&mut bytes[filled..], offset + filled as u64) {
            filled += n;
        }
    }
    bytes
}
