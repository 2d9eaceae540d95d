//! Sorts short lists without code for each of them.
//!
//! Each use of `sort_by_key` adds some 5 kB to a command, and all commands together must stay below 40 MB.

use std::cmp::Ordering;

/// See the module.
pub trait Sorting<T> {
    /// Sorts like [`slice::sort_by_key`]: items with equal keys keep their order.
    fn order_by<K: Ord>(&mut self, key: impl Fn(&T) -> K);
}

impl<T> Sorting<T> for [T] {
    fn order_by<K: Ord>(&mut self, key: impl Fn(&T) -> K) {
        let keys: Vec<K> = self.iter().map(key).collect();
        arrange(keys.len(), &|a, b| keys[a].cmp(&keys[b]), &mut |a, b| self.swap(a, b));
    }
}

fn arrange(count: usize, compare: &dyn Fn(usize, usize) -> Ordering, swap: &mut dyn FnMut(usize, usize)) {
    let mut sources: Vec<usize> = (0..count).collect();
    sources.sort_by(|&a, &b| compare(a, b));
    // Each cycle of the permutation is followed once.
    for start in 0..count {
        let mut place = start;
        while sources[place] != start {
            let source = std::mem::replace(&mut sources[place], place);
            if source == place {
                break;
            }
            swap(place, source);
            place = source;
        }
        sources[place] = place;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_short_lists_are_sorted_as_by_the_standard_library() {
        for length in 0..=6 {
            for digits in 0..4usize.pow(length) {
                let mut ours: Vec<_> = (0..length).map(|place| (digits >> (2 * place) & 3, place)).collect();
                let mut wanted = ours.clone();
                wanted.sort_by_key(|(key, _)| *key);
                ours.order_by(|(key, _)| *key);
                assert_eq!(ours, wanted);
            }
        }
    }
}
