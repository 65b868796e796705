//! Formats counts, sizes and latencies compactly, for the columns of `top` and `slow`.

use bytesize::ByteSize;

/// Formats a size in binary units.
pub(crate) fn bytes(bytes: u64) -> String {
    ByteSize(bytes).display().iec().to_string()
}

/// Formats microseconds with at most three significant digits.
pub(crate) fn latency(us: u64) -> String {
    match us {
        0..1_000 => format!("{us} µs"),
        1_000..999_500 => format!("{} ms", three_digits(us as f64 / 1e3)),
        _ => format!("{} s", three_digits(us as f64 / 1e6)),
    }
}

/// Formats a rate with at most three significant digits and the suffix k or M.
pub(super) fn rate(rate: f64) -> String {
    match rate {
        ..999.5 => three_digits(rate),
        ..999_500.0 => format!("{}k", three_digits(rate / 1e3)),
        _ => format!("{}M", three_digits(rate / 1e6)),
    }
}

/// Formats a number of seconds in its largest whole unit.
pub(super) fn age(seconds: u64) -> String {
    match seconds {
        0..60 => format!("{seconds}s"),
        60..3_600 => format!("{}m", seconds / 60),
        3_600..172_800 => format!("{}h", seconds / 3_600),
        _ => format!("{}d", seconds / 86_400),
    }
}

fn three_digits(number: f64) -> String {
    match number {
        ..9.995 => format!("{number:.2}").trim_end_matches('0').trim_end_matches('.').to_owned(),
        ..99.95 => format!("{number:.1}").trim_end_matches(".0").to_owned(),
        _ => format!("{number:.0}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_have_three_significant_digits() {
        let latencies = [0, 999, 1_000, 1_234, 9_999, 10_000, 100_000, 999_600, 5_020_000].map(latency);
        assert_eq!(latencies, ["0 µs", "999 µs", "1 ms", "1.23 ms", "10 ms", "10 ms", "100 ms", "1 s", "5.02 s"]);
        let rates = [0.0, 0.25, 20.0, 999.4, 999.5, 12_340.0, 2_500_000.0].map(rate);
        assert_eq!(rates, ["0", "0.25", "20", "999", "1k", "12.3k", "2.5M"]);
        assert_eq!([0, 59, 60, 7_300, 200_000].map(age), ["0s", "59s", "1m", "2h", "2d"]);
    }
}
