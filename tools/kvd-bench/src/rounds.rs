//! The method of every timed comparison: alternating rounds, medians, and ratios within a round, in which changes in
//! the machine's speed cancel out.
//!
//! `kvd-trials` compiles this file too, so it must not use other modules of this crate.

/// Calls `measure(round, side)` for every side in each round. Returns each side's results, in the order of the rounds.
///
/// The order of the sides rotates, so that no side is always first.
pub(crate) fn alternate<S, T>(
    rounds: usize,
    sides: &[S],
    mut measure: impl FnMut(usize, &S) -> anyhow::Result<T>,
) -> anyhow::Result<Vec<Vec<T>>> {
    let mut results: Vec<Vec<T>> = sides.iter().map(|_| Vec::new()).collect();
    for round in 0..rounds {
        for turn in 0..sides.len() {
            let index = (round + turn) % sides.len();
            results[index].push(measure(round, &sides[index])?);
        }
    }
    Ok(results)
}

/// Returns the median, or NaN if there are no values.
pub(crate) fn median(values: impl IntoIterator<Item = f64>) -> f64 {
    let mut sorted = Vec::from_iter(values);
    sorted.sort_by(f64::total_cmp);

    let middle = sorted.len() / 2;
    match sorted.len() {
        0 => f64::NAN,
        length if length % 2 == 1 => sorted[middle],
        _ => (sorted[middle - 1] + sorted[middle]) / 2.0,
    }
}

/// Divides one side's metric by the other side's, round by round.
pub(crate) fn ratios<T>(numerators: &[T], denominators: &[T], metric: impl Fn(&T) -> f64) -> Vec<f64> {
    let pairs = numerators.iter().zip(denominators);
    pairs.map(|(numerator, denominator)| metric(numerator) / metric(denominator)).collect()
}

/// Formats the median of the rounds' ratios, or a tie and its range if the rounds disagree about the winner.
pub(crate) fn format_ratio(ratios: &[f64]) -> String {
    let lowest = ratios.iter().copied().fold(f64::NAN, f64::min);
    let highest = ratios.iter().copied().fold(f64::NAN, f64::max);

    if (lowest..=highest).contains(&1.0) {
        format!("tie ({lowest:.2} to {highest:.2})")
    } else {
        format!("{:.2}", median(ratios.iter().copied()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn order_rotates_and_results_stay_with_their_side() {
        let mut order = String::new();
        let results = alternate(2, &['a', 'b', 'c'], |round, side| {
            order.push(*side);
            Ok(format!("{side}{round}"))
        });

        assert_eq!(order, "abcbca");
        assert_eq!(results.unwrap(), [["a0", "a1"], ["b0", "b1"], ["c0", "c1"]]);
    }

    #[test]
    fn median_is_the_middle_value_or_the_mean_of_two() {
        assert_eq!(median([3.0, 1.0, 2.0]), 2.0);
        assert_eq!(median([4.0, 1.0, 2.0, 3.0]), 2.5);
        assert!(median([]).is_nan());
    }

    #[test]
    fn slow_round_does_not_affect_the_ratios() {
        assert_eq!(ratios(&[200, 600, 204], &[100, 300, 102], |time| f64::from(*time)), [2.0; 3]);
    }

    #[test]
    fn only_rounds_that_disagree_are_a_tie() {
        assert_eq!(format_ratio(&[1.2, 0.9, 1.3]), "tie (0.90 to 1.30)");
        assert_eq!(format_ratio(&[1.2, 1.1, 1.6]), "1.20");
    }
}
