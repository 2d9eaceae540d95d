//! Decodes the flags of mappings without `smaps`, for which the kernel would walk the page tables of each mapping.
//!
//! The numbers of the flags differ from kernel to kernel. This program learns them from its own mappings, of which it
//! reads both forms: the same word always makes the same text (`show_smap_vma_flags`, fs/proc/task_mmu.c). A process
//! with an unknown word is read the long way, and its words are learned if it still runs.

use crate::bpf;
use crate::bpf::mappings::{self, Mapping};
use crate::mapping::{Backing, Vma};
use crate::proc::maps;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::sync::Once;

/// The flags and the protection key that `smaps` shows for a mapping with a certain word.
#[derive(Debug, Clone, PartialEq, Eq)]
struct DecodedFlags {
    text: Vec<u8>,
    pkey: u8,
}

type FlagTable = BTreeMap<u64, DecodedFlags>;

/// The words that are known so far.
static KNOWN: Mutex<FlagTable> = Mutex::new(FlagTable::new());
static OURS: Once = Once::new();

/// Learns what the words mean, if the kernel's structures can be looked at.
pub fn prepare() {
    if bpf::prepare() {
        drop(known());
    }
}

/// The known words. At first, they are learned from this process' own mappings.
fn known() -> MutexGuard<'static, FlagTable> {
    OURS.call_once(|| {
        let samples = [mappings::Samples::map(), mappings::Samples::map()];
        // If the kernel cannot track memory, no process has mappings that are tracked.
        let tracked = samples[1].track();
        learn(std::process::id() as i32);
        drop((tracked, samples));
    });
    KNOWN.lock()
}

/// Adds the flags to the mappings of a process, which come from `maps`. The process may have more mappings since then.
/// Returns `false` if some flags are unknown. Then the mappings must not be used.
pub fn complete(tid: i32, vmas: &mut [Vma]) -> bool {
    let Some(all) = mappings::look(tid) else { return false };
    let known = known();
    let mut all = all.iter();
    vmas.iter_mut().filter(|vma| vma.backing != Backing::Vsyscall).all(|vma| {
        let mapping = all.find(|mapping| mapping.start >= vma.start);
        let mapping = mapping.filter(|mapping| (mapping.start, mapping.end) == (vma.start, vma.end));
        let Some(meaning) = mapping.and_then(|mapping| known.get(&mapping.flags)) else { return false };
        maps::apply_flags(vma, &meaning.text);
        vma.pkey = meaning.pkey;
        // If the protection differs, it was changed between the two looks.
        maps::protection(&meaning.text) == (vma.prot, vma.shared)
    })
}

/// Adds the flags as far as they are known. The mappings of the process may change meanwhile. New words are learned
/// from its `smaps`, so that they are known when the process is frozen.
pub fn hint(tid: i32, vmas: &mut [Vma]) {
    let words = words_by_place(mappings::look(tid).unwrap_or_default());
    let is_new = |known: &FlagTable| words.values().any(|word| !known.contains_key(word));
    if is_new(&known()) {
        learn(tid);
    }
    let known = known();
    for vma in vmas {
        if let Some(meaning) = word_of(&words, vma).and_then(|word| known.get(word)) {
            maps::apply_flags(vma, &meaning.text);
            vma.pkey = meaning.pkey;
        }
    }
}

/// The word of a mapping, which may have grown or shrunk at one end, as heaps and stacks do.
fn word_of<'a>(words: &'a BTreeMap<(u64, u64), u64>, vma: &Vma) -> Option<&'a u64> {
    let by_start = words.range((vma.start, 0)..=(vma.start, u64::MAX)).next();
    let by_end = || words.range(..(vma.end, 0)).next_back().filter(|((_, end), _)| *end == vma.end);
    by_start.or_else(by_end).map(|(_, word)| word)
}

/// Words by the range of their mapping.
fn words_by_place(all: Vec<Mapping>) -> BTreeMap<(u64, u64), u64> {
    all.into_iter().map(|one| ((one.start, one.end), one.flags)).collect()
}

/// Learns what the words of a process' mappings mean. Only mappings that stay the same meanwhile count.
fn learn(pid: i32) {
    let (before, smaps, after) = (mappings::look(pid), crate::proc::read(pid, "smaps"), mappings::look(pid));
    let (Some(before), Ok(smaps), Some(after)) = (before, smaps, after) else { return };
    let (before, after) = (words_by_place(before), words_by_place(after));
    let mut known = KNOWN.lock();
    for (start, end, text, pkey) in maps::texts_of_flags(&smaps) {
        // The flags do not show the size of huge pages.
        let has_huge_pages = text.split(|&byte| byte == b' ').any(|flag| flag == b"ht");
        let word = before.get(&(start, end)).filter(|word| after.get(&(start, end)) == Some(word));
        if let (Some(&word), false) = (word, has_huge_pages) {
            known.insert(word, DecodedFlags { text: text.to_vec(), pkey });
        }
    }
}

/// Runs `work`. If the programs pay for this process, another thread meanwhile loads them, and learns what the flags of
/// mappings mean. That thread ends before this function returns. Code that needs the results earlier waits for them.
pub fn prepare_beside<T>(pid: i32, work: impl FnOnce() -> T) -> T {
    if crate::bpf::is_prepared() || crate::proc::thread_count(pid) < crate::bpf::threads::MANY {
        return work();
    }
    std::thread::scope(|scope| {
        scope.spawn(prepare);
        work()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mapping_that_has_grown_keeps_its_word() {
        let words = BTreeMap::from([((0x1000, 0x4000), 1), ((0x7000, 0xa000), 2)]);
        let vmas =
            maps::parse(b"1000-2000 rw-p 0 00:00 0 \n5000-6000 rw-p 0 00:00 0 \n9000-a000 rw-p 0 00:00 0 \n");
        assert_eq!(
            vmas.iter().map(|vma| word_of(&words, vma)).collect::<Vec<_>>(),
            [Some(&1), None, Some(&2)]
        );
    }

    #[test]
    fn what_is_not_known_is_told() {
        crate::bpf::prepare();
        assert!(!complete(i32::MAX, &mut []));
    }
}
