//! Gives each GPU a number that it keeps while others fail and return.

use linux::gpus::{Gpu, GpuFault};
use std::collections::{BTreeMap, BTreeSet};

/// Takes in what the drivers report now, in their order. An error stands for a physical GPU that cannot be identified.
pub fn update(known: &mut BTreeMap<u32, Gpu>, scan: Vec<Result<Gpu, GpuFault>>) {
    let is_same = |one: &Gpu, other: &Gpu| (&one.uuid, &one.files) == (&other.uuid, &other.files);
    let found = || scan.iter().flatten();
    // The first file is that of the physical GPU. If that now appears as something else, its MIG instances were changed.
    let is_replaced = |old: &Gpu| {
        found().any(|new| new.files.first() == old.files.first()) && !found().any(|new| is_same(old, new))
    };
    known.retain(|_, old| !old.files.is_empty() && !is_replaced(old));

    let fault = scan.iter().find_map(|it| it.as_ref().err().copied()).unwrap_or(GpuFault::Missing);
    let mut absent_cards = BTreeSet::new();
    for old in known.values_mut().filter(|old| !found().any(|new| is_same(old, new))) {
        *old = Gpu { memory: None, busy_percent: None, fault: Some(fault), ..std::mem::take(old) };
        absent_cards.insert(old.files[0]);
    }
    for item in scan {
        let gpu = match item {
            Ok(gpu) => gpu,
            // It is one of those that are known by name.
            Err(_) if absent_cards.pop_first().is_some() => continue,
            Err(fault) => Gpu { fault: Some(fault), ..Gpu::default() },
        };
        let own = known.iter().find(|(_, old)| !old.files.is_empty() && is_same(old, &gpu));
        let free = || (0..).find(|number| !known.contains_key(number)).unwrap_or_default();
        known.insert(own.map_or_else(free, |(number, _)| *number), gpu);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use linux::gpus::nvidia_proc::card_file;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    fn gpu(uuid: &str, card: u32) -> Gpu {
        Gpu { uuid: uuid.into(), files: vec![card_file(card)], ..Gpu::default() }
    }

    fn uuids(known: &BTreeMap<u32, Gpu>) -> Vec<(u32, &str)> {
        known.iter().map(|(number, gpu)| (*number, gpu.uuid.as_str())).collect()
    }

    #[test]
    fn a_gpu_that_is_lost_from_the_beginning_keeps_its_place() {
        let mut known = BTreeMap::new();
        for _ in 0..2 {
            update(&mut known, vec![Err(GpuFault::Lost), Ok(gpu("b", 1))]);
            assert_eq!((uuids(&known), known[&0].fault), (vec![(0, ""), (1, "b")], Some(GpuFault::Lost)));
        }
        update(&mut known, vec![Ok(gpu("a", 0)), Ok(gpu("b", 1))]);
        assert_eq!(uuids(&known), [(0, "a"), (1, "b")]);
    }

    #[test]
    fn mig_instances_replace_their_gpu() {
        let mut known = BTreeMap::new();
        update(&mut known, vec![Ok(gpu("a", 0)), Ok(gpu("b", 1))]);
        update(&mut known, vec![Ok(gpu("a1", 0)), Ok(gpu("a2", 0)), Ok(gpu("b", 1))]);
        assert_eq!(uuids(&known), [(0, "a1"), (1, "b"), (2, "a2")]);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]
        /// In each scan a GPU is well (0), lost (1) or not listed (2).
        #[test]
        fn numbers_never_change_and_exactly_the_absent_gpus_have_faults(scans in prop::collection::vec([0..3u8, 0..3, 0..3, 0..3], 1..9)) {
            let (mut known, names) = (BTreeMap::new(), ["a", "b", "c", "d"]);
            for states in [[0; 4]].into_iter().chain(scans) {
                let listed = (0..).zip(names).zip(states).filter(|(_, state)| *state < 2);
                let scan = listed.map(|((card, name), state)| if state == 0 { Ok(gpu(name, card)) } else { Err(GpuFault::Lost) });
                update(&mut known, scan.collect());
                prop_assert_eq!(uuids(&known), Vec::from_iter((0..).zip(names)));
                prop_assert!(known.values().zip(states).all(|(gpu, state)| gpu.fault.is_some() == (state > 0)));
            }
        }
    }
}
