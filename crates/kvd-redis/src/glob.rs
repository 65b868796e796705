//! Matches Redis glob patterns, as used by KEYS and SCAN. Path glob crates are unsuitable, because they treat slashes
//! specially and expect text, whereas keys are arbitrary bytes.

/// Returns whether `pattern` matches all of `text`, in O(pattern length * text length) time.
///
/// `*` matches any sequence of bytes, `?` matches one byte, `[a-c]` and `[^a-c]` match one byte in or outside a set,
/// and a backslash escapes the next byte.
pub fn matches(pattern: &[u8], text: &[u8]) -> bool {
    matches_while(pattern, text, || true).expect("the match is never cancelled")
}

/// Matches a glob with support for cancellation. Calls `should_continue` at the start and before each backtracking
/// step, and returns `None` if it returns `false`.
pub fn matches_while(pattern: &[u8], text: &[u8], should_continue: impl Fn() -> bool) -> Option<bool> {
    if !should_continue() {
        return None;
    }

    let mut pattern_at = 0;
    let mut text_at = 0;
    // The backtracking point after the last `*`. On a mismatch, the star consumes one more byte and matching resumes
    // there.
    let mut star = None;
    loop {
        if pattern.get(pattern_at) == Some(&b'*') {
            star = Some((pattern_at + 1, text_at));
            pattern_at += 1;
            continue;
        }

        let is_end = pattern_at == pattern.len();
        match text.get(text_at) {
            None => return Some(is_end),
            Some(byte) => match (!is_end).then(|| match_element(&pattern[pattern_at..], *byte)) {
                Some((len, true)) => {
                    pattern_at += len;
                    text_at += 1;
                }
                _ => {
                    let Some((after_star, consumed)) = star else { return Some(false) };
                    if !should_continue() {
                        return None;
                    }
                    star = Some((after_star, consumed + 1));
                    pattern_at = after_star;
                    text_at = consumed + 1;
                }
            },
        }
    }
}

/// Returns the length of the pattern's first element and whether that element matches `byte`.
fn match_element(pattern: &[u8], byte: u8) -> (usize, bool) {
    match pattern {
        [b'?', ..] => (1, true),
        [b'\\', literal, ..] => (2, *literal == byte),
        [b'[', set @ ..] => {
            let (len, is_in) = in_set(set, byte);
            (1 + len, is_in)
        }
        [literal, ..] => (1, *literal == byte),
        [] => (0, false),
    }
}

/// Returns the length of the character class that follows a `[` and whether it matches `byte`. An unclosed class
/// extends to the end of the pattern.
fn in_set(set: &[u8], byte: u8) -> (usize, bool) {
    let is_negated = set.first() == Some(&b'^');
    let mut at = usize::from(is_negated);
    let mut is_in = false;

    while at < set.len() {
        match &set[at..] {
            [b']', ..] => {
                at += 1;
                break;
            }
            [b'\\', literal, ..] => {
                is_in |= *literal == byte;
                at += 2;
            }
            [from, b'-', to, ..] => {
                is_in |= (*from.min(to)..=*from.max(to)).contains(&byte);
                at += 3;
            }
            [literal, ..] => {
                is_in |= *literal == byte;
                at += 1;
            }
            [] => break,
        }
    }
    (at, is_in != is_negated)
}

/// Returns the literal prefix that every match of `pattern` starts with.
pub fn literal_prefix(pattern: &[u8]) -> &[u8] {
    let end = pattern.iter().position(|byte| matches!(byte, b'*' | b'?' | b'[' | b'\\'));
    &pattern[..end.unwrap_or(pattern.len())]
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn patterns_match_as_in_redis() {
        for (pattern, text, expected) in [
            ("*", "", true),
            ("**", "a", true),
            ("", "", true),
            ("", "a", false),
            ("h?llo", "hello", true),
            ("h?llo", "hllo", false),
            ("h*llo", "heeeello", true),
            ("h*o*o", "hello world o", true),
            ("h*x", "hello", false),
            ("h[ae]llo", "hallo", true),
            ("h[ae]llo", "hillo", false),
            ("h[^e]llo", "hallo", true),
            ("h[^e]llo", "hello", false),
            ("h[a-c]llo", "hbllo", true),
            ("h[c-a]llo", "hbllo", true),
            ("h[a-c]llo", "hdllo", false),
            (r"h\*llo", "h*llo", true),
            (r"h\*llo", "hello", false),
            (r"[\]a]", "]", true),
            ("[abc", "c", true),
            ("[]", "a", false),
            ("[^]", "a", true),
            ("a/*", "a/b/c", true),
            (r"a\", r"a\", true),
            ("user:*:name", "user:1:name", true),
            ("*a*b*c", "xxaxxbxxc", true),
        ] {
            assert_eq!(matches(pattern.as_bytes(), text.as_bytes()), expected, "{pattern} {text}");
        }

        assert!(matches(b"\xff?\x00", b"\xff\xfe\x00"));
    }

    #[test]
    fn many_stars_do_not_cause_exponential_time() {
        let pattern = b"a*".repeat(5_000);
        let text = b"a".repeat(10_000);
        assert!(!matches(&[pattern, b"b".to_vec()].concat(), &text));
    }

    #[test]
    fn long_match_can_be_cancelled() {
        let pattern = [&b"*"[..], &b"a".repeat(5_000), b"b"].concat();
        let text = b"a".repeat(10_000);

        for calls_max in [0, 1, 10] {
            let calls = Cell::new(0);
            let should_continue = || calls.replace(calls.get() + 1) < calls_max;
            assert_eq!(matches_while(&pattern, &text, should_continue), None);
            assert_eq!(calls.get(), calls_max + 1);
        }

        assert_eq!(matches_while(b"a*", b"ab", || true), Some(true));
    }

    #[test]
    fn literal_prefix_stops_at_first_special_byte() {
        for (pattern, prefix) in [("user:*", "user:"), ("*", ""), ("a[b]", "a"), (r"a\*", "a"), ("abc", "abc")] {
            assert_eq!(literal_prefix(pattern.as_bytes()), prefix.as_bytes());
        }
    }
}
