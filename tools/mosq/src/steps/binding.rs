//! Which of a step's GPUs on a node each of its ranks sees: Slurm's `--gpu-bind`.

use std::str::FromStr;

/// The longest list of a binding, with its repetitions.
const MOST_ITEMS: usize = 4096;

/// A rule that gives GPUs to the ranks of a node. Its indices count the step's GPUs there from 0.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Binding {
    /// Each rank sees all.
    All,
    /// So many consecutive ranks share a GPU.
    Shared(u32),
    /// Each rank has so many.
    PerRank(u32),
    /// The ranks take these sets in turn.
    Listed(Vec<Vec<u32>>),
}

/// Why a binding cannot be read or applied.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BindingError {
    #[error("it is none, closest, single:RANKS, per_task:GPUS, map_gpu:0,1*2 or mask_gpu:0x3,0xc")]
    Syntax,
    #[error("its list has more than {MOST_ITEMS} items")]
    TooLong,
    #[error(
        "--gpu-bind needs {needed} GPUs on a node where the step has {present}; ask for more, or change the binding"
    )]
    TooFewGpus { needed: u64, present: usize },
}

fn positive(text: &str) -> Result<u32, BindingError> {
    text.parse().ok().filter(|count| *count > 0).ok_or(BindingError::Syntax)
}

/// Reads `ITEM[*COUNT],…`.
fn list(text: &str, read: fn(&str) -> Option<Vec<u32>>) -> Result<Binding, BindingError> {
    let mut sets = Vec::new();
    for item in text.split(',') {
        let (item, count) = item.split_once('*').unwrap_or((item, "1"));
        let length = sets.len() + positive(count)? as usize;
        if length > MOST_ITEMS {
            return Err(BindingError::TooLong);
        }
        sets.resize(length, read(item).ok_or(BindingError::Syntax)?);
    }
    Ok(Binding::Listed(sets))
}

fn index(text: &str) -> Option<Vec<u32>> {
    let index = text.strip_prefix("0x").map_or_else(|| text.parse(), |hex| u32::from_str_radix(hex, 16));
    Some(vec![index.ok()?])
}

fn mask(text: &str) -> Option<Vec<u32>> {
    let mask = u128::from_str_radix(text.strip_prefix("0x").unwrap_or(text), 16).ok().filter(|it| *it > 0)?;
    Some((0..u128::BITS).filter(|bit| mask >> bit & 1 == 1).collect())
}

impl FromStr for Binding {
    type Err = BindingError;

    fn from_str(text: &str) -> Result<Binding, BindingError> {
        let text = text.strip_prefix("verbose,").unwrap_or(text);
        match text.split_once(':') {
            // Ranks are not bound to cores, so all GPUs are equally close to them.
            None if ["none", "closest", "verbose"].contains(&text) => Ok(Binding::All),
            Some(("single", ranks)) => positive(ranks).map(Binding::Shared),
            Some(("per_task", gpus)) => positive(gpus).map(Binding::PerRank),
            Some(("map_gpu", items)) => list(items, index),
            Some(("mask_gpu", items)) => list(items, mask),
            _ => Err(BindingError::Syntax),
        }
    }
}

impl Binding {
    /// Those of the step's `gpus` on a node that the `local`th rank there sees.
    pub fn select(&self, gpus: &[u32], local: usize) -> Result<Vec<u32>, BindingError> {
        let require = |needed: u64| match needed <= gpus.len() as u64 {
            true => Ok(()),
            false => Err(BindingError::TooFewGpus { needed, present: gpus.len() }),
        };
        match self {
            Binding::All => Ok(gpus.into()),
            Binding::Shared(ranks) => require(1).map(|()| vec![gpus[local / *ranks as usize % gpus.len()]]),
            Binding::PerRank(count) => {
                require((local as u64 + 1) * u64::from(*count))?;
                Ok(gpus[local * *count as usize..][..*count as usize].into())
            }
            Binding::Listed(sets) => {
                let gpu = |index: &u32| require(u64::from(*index) + 1).map(|()| gpus[*index as usize]);
                sets[local % sets.len()].iter().map(gpu).collect()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn bound(text: &str, ranks: usize) -> Result<Vec<Vec<u32>>, BindingError> {
        let binding: Binding = text.parse()?;
        (0..ranks).map(|local| binding.select(&[4, 5, 6, 7], local)).collect()
    }

    #[test]
    fn each_rule_deals_the_gpus_of_the_step() {
        for (text, ranks, wanted) in [
            ("verbose,closest", 1, "[[4, 5, 6, 7]]"),
            ("single:2", 3, "[[4], [4], [5]]"),
            ("single:1", 5, "[[4], [5], [6], [7], [4]]"),
            ("per_task:2", 2, "[[4, 5], [6, 7]]"),
            ("map_gpu:3*2,0x1", 4, "[[7], [7], [5], [7]]"),
            ("mask_gpu:0x3,c", 2, "[[4, 5], [6, 7]]"),
        ] {
            assert_eq!(format!("{:?}", bound(text, ranks).expect(text)), wanted);
        }
    }

    #[test]
    fn a_rule_that_cannot_be_followed_is_refused() {
        for text in ["", "near", "single:0", "map_gpu:", "map_gpu:1*0", "mask_gpu:0"] {
            assert_eq!(bound(text, 1), Err(BindingError::Syntax), "{text}");
        }
        assert_eq!(bound("map_gpu:0*4000000000", 1), Err(BindingError::TooLong));
        assert_eq!(bound("map_gpu:4", 1), Err(BindingError::TooFewGpus { needed: 5, present: 4 }));
        assert_eq!(bound("per_task:2", 3), Err(BindingError::TooFewGpus { needed: 6, present: 4 }));
    }

    proptest! {
        #![proptest_config(crate::seeded())]
        #[test]
        fn a_rank_gets_some_of_the_steps_gpus_or_an_error(text in "(single|per_task|map_gpu|mask_gpu):[0-3x*,f]{1,6}") {
            for gpus in bound(&text, 4).unwrap_or_default() {
                prop_assert!(!gpus.is_empty() && gpus.iter().all(|gpu| (4..8).contains(gpu)));
            }
        }
    }
}
