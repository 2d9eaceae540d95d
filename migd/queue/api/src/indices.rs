//! Sets of the indices of an array.

use crate::MAX_ARRAY;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::fmt;
use std::str::FromStr;

/// A set of indices, written as `1-9:2,20`. Its memory grows with its gaps, and not with its size.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Indices {
    /// Each run ends before the next one begins.
    runs: VecDeque<Run>,
    count: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Run {
    first: u32,
    last: u32,
    step: u32,
}

impl Run {
    fn of(index: u32) -> Run {
        Run { first: index, last: index, step: 1 }
    }

    fn count(self) -> u64 {
        u64::from((self.last - self.first) / self.step) + 1
    }

    fn has(self, index: u32) -> bool {
        (self.first..=self.last).contains(&index) && (index - self.first).is_multiple_of(self.step)
    }

    fn indices(self) -> impl Iterator<Item = u32> {
        (self.first..=self.last).step_by(self.step as usize)
    }

    /// The parts below and above an index within the run's bounds.
    fn around(self, index: u32) -> [Option<Run>; 2] {
        let at_most = |limit: u32| limit - (limit - self.first) % self.step;
        [
            (index > self.first).then(|| Run { last: at_most(index - 1), ..self }),
            (index < self.last).then(|| Run { first: at_most(index) + self.step, ..self }),
        ]
    }
}

impl Indices {
    /// The number of indices.
    pub fn len(&self) -> u64 {
        self.count
    }

    /// Whether there is none.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// The indices, rising.
    pub fn iter(&self) -> impl Iterator<Item = u32> + '_ {
        self.runs.iter().flat_map(|run| run.indices())
    }

    /// The first index, the last one, and the step with which they begin.
    pub fn bounds(&self) -> Option<(u32, u32, u32)> {
        let (front, back) = (self.runs.front()?, self.runs.back()?);
        Some((front.first, back.last, front.step))
    }

    fn place_of(&self, index: u32) -> usize {
        self.runs.partition_point(|run| run.last < index)
    }

    /// Whether the set has this index.
    pub fn contains(&self, index: u32) -> bool {
        self.runs.get(self.place_of(index)).is_some_and(|run| run.has(index))
    }

    /// Takes an index out. Returns whether it was there.
    pub fn remove(&mut self, index: u32) -> bool {
        let at = self.place_of(index);
        let Some(run) = self.contains(index).then(|| self.runs.remove(at)).flatten() else { return false };
        run.around(index).into_iter().flatten().rev().for_each(|part| self.runs.insert(at, part));
        self.count -= 1;
        true
    }

    /// Adds an index.
    pub fn insert(&mut self, index: u32) {
        if self.contains(index) {
            return;
        }
        self.count += 1;
        let at = self.place_of(index);
        if let Some(run) = self.runs.get(at).copied().filter(|run| run.first < index) {
            let [below, above] = run.around(index);
            self.runs.remove(at);
            [above, Some(Run::of(index)), below]
                .into_iter()
                .flatten()
                .for_each(|part| self.runs.insert(at, part));
        } else if let Some(before) =
            at.checked_sub(1).map(|at| &mut self.runs[at]).filter(|run| index - run.last == run.step)
        {
            before.last = index;
        } else {
            self.runs.insert(at, Run::of(index));
        }
    }
}

impl FromIterator<u32> for Indices {
    fn from_iter<T: IntoIterator<Item = u32>>(indices: T) -> Indices {
        let (mut sorted, mut set) = (Vec::from_iter(indices), Indices::default());
        sorted.sort_unstable();
        sorted.into_iter().for_each(|index| set.insert(index));
        set
    }
}

impl FromStr for Indices {
    type Err = String;

    fn from_str(text: &str) -> Result<Indices, String> {
        let run = |part: &str| {
            let (range, step) = part.split_once(':').unwrap_or((part, "1"));
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            let [first, last, step] = [first, last, step].map(|number| number.trim().parse::<u32>().ok());
            let (first, step) = (first?, step.filter(|step| *step > 0)?);
            Some(Run { first, last: first + last?.checked_sub(first)? / step * step, step })
        };
        let runs: Option<Vec<Run>> = text.split_terminator(',').map(run).collect();
        let mut runs =
            runs.ok_or("indices are numbers and rising ranges, such as 1-200, 0-90:10 or 1,5,9")?;
        let count = runs.iter().map(|run| run.count()).sum();
        if count > MAX_ARRAY {
            return Err(format!("that is {count} indices, and an array has {MAX_ARRAY} at most"));
        }
        runs.sort_by_key(|run| run.first);
        let are_apart = runs.iter().zip(runs.iter().skip(1)).all(|(one, next)| one.last < next.first);
        Ok(if are_apart {
            Indices { runs: runs.into(), count }
        } else {
            runs.into_iter().flat_map(Run::indices).collect()
        })
    }
}

impl fmt::Display for Indices {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.runs.iter().enumerate().try_for_each(|(at, &Run { first, last, step })| {
            let comma = if at == 0 { "" } else { "," };
            match step {
                _ if first == last => write!(out, "{comma}{first}"),
                1 => write!(out, "{comma}{first}-{last}"),
                _ => write!(out, "{comma}{first}-{last}:{step}"),
            }
        })
    }
}

impl TryFrom<String> for Indices {
    type Error = String;

    fn try_from(text: String) -> Result<Indices, String> {
        text.parse()
    }
}

impl From<Indices> for String {
    fn from(indices: Indices) -> String {
        indices.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    #[test]
    fn lists_are_read_in_any_order_and_wrong_ones_are_refused() {
        for (text, wanted) in [("2-11:2", "2-10:2"), ("5, 1-3,2", "1-3,5"), ("4294967295", "4294967295")] {
            assert_eq!(text.parse::<Indices>().expect("read").to_string(), wanted);
        }
        for text in ["3-1", "1-5:0", "x", "1,,2", "-1", "0-4294967295"] {
            assert!(text.parse::<Indices>().is_err(), "{text}");
        }
    }

    proptest! {
        #[test]
        fn it_is_a_set(step in 1..5u32, changes in prop::collection::vec((any::<bool>(), 0..40u32), 0..60)) {
            let mut indices: Indices = format!("3-30:{step}").parse().expect("read");
            let mut model = BTreeSet::from_iter(indices.iter());
            for (is_added, index) in changes {
                if is_added {
                    indices.insert(index);
                    model.insert(index);
                } else {
                    prop_assert_eq!(indices.remove(index), model.remove(&index));
                }
                let again: Indices = indices.to_string().parse().expect("read again");
                prop_assert!(indices.iter().eq(model.iter().copied()) && again.iter().eq(indices.iter()));
                prop_assert_eq!(indices.len(), model.len() as u64);
            }
        }
    }
}
