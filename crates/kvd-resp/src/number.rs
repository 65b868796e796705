//! Parses numbers in requests with the same strict rules as Redis.

/// Parses a decimal integer. A plus sign, leading zeros and spaces are rejected.
pub fn integer(text: &[u8]) -> Option<i64> {
    let (is_negative, digits) = match text {
        [b'-', digits @ ..] => (true, digits),
        digits => (false, digits),
    };
    match digits {
        [b'0'] if !is_negative => return Some(0),
        [b'1'..=b'9', ..] if digits.len() <= 19 => {}
        _ => return None,
    }

    // 19 decimal digits cannot overflow a `u64`.
    let value = digits
        .iter()
        .try_fold(0_u64, |value, digit| digit.is_ascii_digit().then(|| value * 10 + u64::from(digit - b'0')))?;
    if is_negative { 0_i64.checked_sub_unsigned(value) } else { i64::try_from(value).ok() }
}

/// Parses a line of up to three digits, which covers most length prefixes. Returns the number and the length of the
/// line including CRLF.
#[inline]
pub(crate) fn short_line(text: &[u8]) -> Option<(i64, usize)> {
    let number = |digits: &[u8]| digits.iter().fold(0, |number, digit| number * 10 + i64::from(digit - b'0'));
    match text {
        [b'0'..=b'9', b'\r', b'\n', ..] => Some((number(&text[..1]), 3)),
        [b'1'..=b'9', b'0'..=b'9', b'\r', b'\n', ..] => Some((number(&text[..2]), 4)),
        [b'1'..=b'9', b'0'..=b'9', b'0'..=b'9', b'\r', b'\n', ..] => Some((number(&text[..3]), 5)),
        _ => None,
    }
}

/// Validates a decimal number with an optional fraction and exponent. Infinity is accepted here, and a non-finite
/// result is rejected later.
pub fn decimal(text: &[u8]) -> Option<&str> {
    let text = std::str::from_utf8(text).ok()?;
    text.parse::<f64>().is_ok_and(|number| !number.is_nan()).then_some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_canonical_integers_are_accepted() {
        for value in [0, 1, -1, 10, i64::MAX, i64::MIN, -9, 1_000_000] {
            assert_eq!(integer(value.to_string().as_bytes()), Some(value));
        }

        for text in ["", "-", "+1", "01", "-0", "-01", " 1", "1 ", "1.0", "1e3", "9223372036854775808", "a", "1a"] {
            assert_eq!(integer(text.as_bytes()), None, "{text}");
        }
        assert_eq!(integer(b"-9223372036854775809"), None);
        assert_eq!(integer(b"99999999999999999999"), None);
    }

    #[test]
    fn short_line_agrees_with_integer_parser() {
        for number in 0..1_000_i64 {
            let line = format!("{number}\r\nmore");
            assert_eq!(short_line(line.as_bytes()), Some((number, line.len() - 4)));
            assert_eq!(integer(&line.as_bytes()[..line.len() - 6]), Some(number));
            assert_eq!(short_line(&line.as_bytes()[..line.len() - 5]), None);
        }

        for line in ["1000\r\n", "01\r\n", "-1\r\n", "1\n", "\r\n", ""] {
            assert_eq!(short_line(line.as_bytes()), None, "{line:?}");
        }
    }

    #[test]
    fn decimals_are_validated() {
        for text in ["3.0e3", ".5", "-1", "5.", "inf"] {
            assert_eq!(decimal(text.as_bytes()), Some(text));
        }

        for text in ["", "nan", " 1", "1 ", "1,0", "x"] {
            assert_eq!(decimal(text.as_bytes()), None, "{text}");
        }
    }
}
