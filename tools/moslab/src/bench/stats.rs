//! Medians and ratios.

use std::borrow::Borrow;

/// The median: the middle value, or the mean of the two in the middle; `None` without values.
pub fn median(values: impl IntoIterator<Item: Borrow<f64>>) -> Option<f64> {
    let mut sorted: Vec<f64> =
        values.into_iter().map(|value| *value.borrow()).filter(|value| value.is_finite()).collect();
    sorted.sort_by(f64::total_cmp);
    let half = sorted.len() / 2;
    match sorted.len() {
        0 => None,
        n if n % 2 == 1 => Some(sorted[half]),
        _ => Some((sorted[half - 1] + sorted[half]) / 2.0),
    }
}

/// The largest value; `None` without values.
pub fn worst(values: impl IntoIterator<Item: Borrow<f64>>) -> Option<f64> {
    values.into_iter().map(|value| *value.borrow()).filter(|value| value.is_finite()).max_by(f64::total_cmp)
}

/// `value` ÷ `by`; `None` if there is nothing to divide by.
pub fn ratio(value: f64, by: f64) -> Option<f64> {
    let ratio = value / by;
    (by > 0.0 && ratio.is_finite()).then_some(ratio)
}

/// The mean; `None` without values.
pub fn mean(values: impl IntoIterator<Item: Borrow<f64>>) -> Option<f64> {
    let (sum, count) =
        values.into_iter().fold((0.0, 0.0), |(sum, count), value| (sum + *value.borrow(), count + 1.0));
    ratio(sum, count)
}

/// Growth of a time with memory, ms a GiB, between the smallest and the largest size. The points are `(MiB, ms)`.
pub fn growth_per_gib(points: &[(u64, f64)]) -> Option<f64> {
    let small = points.iter().min_by_key(|(mib, _)| *mib)?;
    let large = points.iter().max_by_key(|(mib, _)| *mib)?;
    ratio(large.1 - small.1, (large.0 - small.0) as f64 / 1024.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn medians() {
        assert_eq!(median([0.0; 0]), None);
        assert_eq!(median([9.0, 1.0, 5.0]), Some(5.0));
        assert_eq!(median([9.0, 1.0, 5.0, 7.0, f64::NAN]), Some(6.0));
        assert_eq!(worst([1.0, 3.0, 2.0]), Some(3.0));
    }

    #[test]
    fn ratios() {
        assert_eq!(ratio(6.0, 3.0), Some(2.0));
        assert_eq!(ratio(6.0, 0.0), None);
        assert_eq!(ratio(0.0, 0.0), None);
        assert_eq!(mean([1.0, 3.0]), Some(2.0));
        assert_eq!(mean([0.0; 0]), None);
    }

    #[test]
    fn growth_is_between_the_ends() {
        assert_eq!(growth_per_gib(&[(1024, 7.0), (4096, 11.0), (2048, 90.0)]), Some(4.0 / 3.0));
        assert_eq!(growth_per_gib(&[(1024, 11.0), (2048, 7.0)]), Some(-4.0));
        assert_eq!(growth_per_gib(&[(1024, 7.0)]), None);
        assert_eq!(growth_per_gib(&[]), None);
    }
}
