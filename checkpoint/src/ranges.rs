//! Sets of address ranges.

use std::collections::BTreeMap;

/// Ranges that do not touch each other, by their starts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Ranges(BTreeMap<u64, u64>);

impl Ranges {
    /// Adds a range. Ranges that overlap or touch it become one with it.
    pub fn add(&mut self, start: u64, end: u64) {
        if start >= end {
            return;
        }
        let (mut from, mut to) = (start, end);
        let touching: Vec<u64> =
            self.0.range(..=end).rev().take_while(|&(_, &until)| until >= start).map(|(&at, _)| at).collect();
        for at in touching {
            let until = self.0.remove(&at).unwrap_or(at);
            (from, to) = (from.min(at), to.max(until));
        }
        self.0.insert(from, to);
    }

    /// All ranges, in rising order.
    pub fn iter(&self) -> impl Iterator<Item = (u64, u64)> {
        self.0.iter().map(|(&start, &end)| (start, end))
    }

    /// Whether the set is empty.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The parts of a range that are in the set, in rising order.
    pub fn parts(&self, start: u64, end: u64) -> impl Iterator<Item = (u64, u64)> {
        let first = self.0.range(..=start).next_back().map_or(start, |(&from, _)| from);
        let touched = self.0.range(first..end.max(start)).filter(move |&(_, &to)| to > start && start < end);
        touched.map(move |(&from, &to)| (from.max(start), to.min(end)))
    }

    /// Takes a range out of the set. Gives the parts of it that were in the set.
    pub fn remove(&mut self, start: u64, end: u64) -> Vec<(u64, u64)> {
        if start >= end {
            return Vec::new();
        }
        let mut out = Vec::new();
        let first = self.0.range(..=start).next_back().map_or(start, |(&from, _)| from);
        let touched: Vec<(u64, u64)> =
            self.0.range(first..end).map(|(&from, &to)| (from, to)).filter(|&(_, to)| to > start).collect();
        for (from, to) in touched {
            self.0.remove(&from);
            if from < start {
                self.0.insert(from, start);
            }
            if to > end {
                self.0.insert(end, to);
            }
            out.push((from.max(start), to.min(end)));
        }
        out
    }
}

impl IntoIterator for Ranges {
    type Item = (u64, u64);
    type IntoIter = std::collections::btree_map::IntoIter<u64, u64>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

impl Extend<(u64, u64)> for Ranges {
    fn extend<T: IntoIterator<Item = (u64, u64)>>(&mut self, ranges: T) {
        ranges.into_iter().for_each(|(start, end)| self.add(start, end));
    }
}

impl FromIterator<(u64, u64)> for Ranges {
    fn from_iter<T: IntoIterator<Item = (u64, u64)>>(ranges: T) -> Ranges {
        let mut out = Ranges::default();
        out.extend(ranges);
        out
    }
}

/// The parts of a range that are outside of `others`, which are in rising order.
pub fn without(range: (u64, u64), others: &[(u64, u64)]) -> Vec<(u64, u64)> {
    let (mut at, end) = range;
    let mut out = Vec::new();
    let first = others.partition_point(|other| other.1 <= at);
    for &(from, to) in others[first..].iter().take_while(|other| other.0 < end) {
        if from > at {
            out.push((at, from));
        }
        at = at.max(to);
    }
    if at < end {
        out.push((at, end));
    }
    out
}

/// Ranges to unmap: all that is mapped outside of `stays`, with the gaps between, as each munmap(2) may have to
/// interrupt other CPUs. All ranges are in rising order.
pub(crate) fn to_unmap(mapped: impl Iterator<Item = (u64, u64)>, stays: &[(u64, u64)]) -> Vec<(u64, u64)> {
    let mut out: Vec<(u64, u64)> = Vec::new();
    for (start, end) in mapped {
        for (from, to) in without((start, end), stays) {
            let stands_between = |last: &(u64, u64)| {
                let next = stays.partition_point(|range| range.1 <= last.1);
                stays.get(next).is_some_and(|range| range.0 < from)
            };
            match out.last_mut() {
                Some(last) if !stands_between(last) => last.1 = to,
                _ => out.push((from, to)),
            }
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    #[test]
    fn what_is_left_of_a_range() {
        assert_eq!(without((2, 20), &[(0, 3), (5, 7), (7, 8), (30, 40)]), [(3, 5), (8, 20)]);
        assert_eq!(without((2, 20), &[(0, 40)]), []);
        assert_eq!(without((2, 20), &[]), [(2, 20)]);
    }

    #[test]
    fn what_is_unmapped_leaves_out_what_stays() {
        let mapped = [(1, 4), (6, 9), (12, 20), (30, 31), (40, 41)];
        let of = |stays: &[(u64, u64)]| to_unmap(mapped.into_iter(), stays);
        assert_eq!(of(&[]), [(1, 41)]);
        assert_eq!(of(&[(2, 3), (14, 15), (32, 35)]), [(1, 2), (3, 14), (15, 31), (40, 41)]);
        assert_eq!(of(&[(1, 9), (12, 20)]), [(30, 41)]);
        assert_eq!(of(&[(30, 31)]), [(1, 20), (40, 41)]);
        assert_eq!(of(&[(0, 50)]), []);
    }

    proptest! {
        #[test]
        fn like_a_set_of_numbers(steps in proptest::collection::vec((any::<bool>(), 0u64..40, 0u64..12), 0..40)) {
            let (mut ranges, mut set) = (Ranges::default(), BTreeSet::new());
            for (add, start, len) in steps {
                let end = start + len;
                if add {
                    ranges.add(start, end);
                    set.extend(start..end);
                } else {
                    let parts: Vec<(u64, u64)> = ranges.parts(start, end).collect();
                    prop_assert_eq!(&parts, &ranges.clone().remove(start, end));
                    let out: Vec<u64> = ranges.remove(start, end).into_iter().flat_map(|(a, b)| a..b).collect();
                    let wanted: Vec<u64> = (start..end).filter(|at| set.contains(at)).collect();
                    prop_assert_eq!(out, wanted);
                    set.retain(|at| !(start..end).contains(at));
                }
                let all: Vec<(u64, u64)> = ranges.clone().into_iter().collect();
                prop_assert!(all.array_windows().all(|[one, next]| one.1 < next.0));
                let inside: Vec<u64> = all.into_iter().flat_map(|(a, b)| a..b).collect();
                prop_assert_eq!(inside, set.iter().copied().collect::<Vec<u64>>());
            }
        }
    }
}
