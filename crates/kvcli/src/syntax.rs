//! Parses comma-separated arguments such as `key1=val,key2=123`: splits at unescaped commas and at the first `=`, then
//! decodes the escapes.

use crate::escape::{BadEscape, EscapeStyle, unescape};

/// An invalid comma-separated argument.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SyntaxError {
    #[error("`{argument}` has an empty item next to a comma")]
    EmptyPiece { argument: String },
    #[error("expected a key, found an empty argument")]
    EmptyArgument,
    #[error("`{piece}` has no key before the =")]
    EmptyKey { piece: String },
    #[error("expected KEY=VALUE, found `{piece}`")]
    NoEquals { piece: String },
    #[error("`{argument}` contains more than one key")]
    MoreThanOne { argument: String },
    #[error("`{piece}`: {reason}")]
    BadEscape { piece: String, reason: BadEscape },
}

impl SyntaxError {
    /// Returns a hint on how to fix the argument.
    pub(crate) fn hint(&self) -> &str {
        match self {
            SyntaxError::EmptyPiece { .. } => {
                "quote the pair and write \\, for a literal comma, or use -f KEY=VALUE; for the empty key, use -k ''"
            }
            SyntaxError::EmptyArgument => "for the empty key, use -k ''",
            SyntaxError::EmptyKey { .. } => "for the empty key, use -k '' --value VALUE",
            SyntaxError::NoEquals { .. } => {
                "write KEY=VALUE with \\, for a comma inside the value, or use -f KEY=VALUE, which keeps commas"
            }
            SyntaxError::MoreThanOne { .. } => "write \\, for a comma inside a key",
            SyntaxError::BadEscape { .. } => "use -k KEY or -f KEY=VALUE to keep backslashes",
        }
    }
}

/// Parses a list of keys such as `key1,key2`.
pub(crate) fn keys(argument: &[u8]) -> Result<Vec<Vec<u8>>, SyntaxError> {
    pieces(argument)?.into_iter().map(|piece| plain(piece, piece)).collect()
}

/// Parses an argument that must be a single key or prefix.
pub(crate) fn key(argument: &[u8]) -> Result<Vec<u8>, SyntaxError> {
    match pieces(argument)?[..] {
        [piece] => plain(piece, piece),
        _ => Err(SyntaxError::MoreThanOne { argument: quoted(argument) }),
    }
}

/// A key and its value.
pub(crate) type Pair = (Vec<u8>, Vec<u8>);

/// Parses a list of pairs such as `key1=val,key2=123`.
pub(crate) fn pairs(argument: &[u8]) -> Result<Vec<Pair>, SyntaxError> {
    pieces(argument)?.into_iter().map(pair).collect()
}

/// A key and its value, with their escapes.
pub(crate) type TypedPair<'a> = (&'a [u8], &'a [u8]);

/// Splits a list of pairs, without decoding their escapes.
pub(crate) fn typed_pairs(argument: &[u8]) -> Result<Vec<TypedPair<'_>>, SyntaxError> {
    let pieces = pieces(argument)?.into_iter();
    Ok(pieces.filter_map(|piece| unescaped(piece, b'=').map(|at| (&piece[..at], &piece[at + 1..]))).collect())
}

/// The backslashes that an argument may have without `--escapes`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Backslashes {
    None,
    /// Those of `\,` and `\=`.
    BeforeSeparators,
}

/// Returns the first backslash that is not allowed, with the character after it.
pub(crate) fn unexpected_backslash(argument: &[u8], allowed: Backslashes) -> Option<String> {
    let text = String::from_utf8_lossy(argument);
    let is_allowed = |rest: &&str| allowed == Backslashes::BeforeSeparators && rest[1..].starts_with([',', '=']);
    let rest = text.match_indices('\\').map(|(at, _)| &text[at..]).find(|rest| !is_allowed(rest))?;
    Some(rest.chars().take(2).filter(|letter| !letter.is_control()).collect())
}

/// Returns whether `argument` has no unescaped comma or `=`.
pub(crate) fn is_key_alone(argument: &[u8]) -> bool {
    unescaped(argument, b',').is_none() && unescaped(argument, b'=').is_none()
}

/// Returns the text after the last unescaped comma, for tab completion.
pub(crate) fn last_piece(argument: &[u8]) -> &[u8] {
    let mut rest = argument;
    while let Some(comma) = unescaped(rest, b',') {
        rest = &rest[comma + 1..];
    }
    rest
}

fn pair(piece: &[u8]) -> Result<Pair, SyntaxError> {
    match unescaped(piece, b'=') {
        None => Err(SyntaxError::NoEquals { piece: quoted(piece) }),
        Some(0) => Err(SyntaxError::EmptyKey { piece: quoted(piece) }),
        Some(at) => Ok((plain(&piece[..at], piece)?, plain(&piece[at + 1..], piece)?)),
    }
}

/// Decodes the escapes in `text`. `piece` is the enclosing item, for the error message.
fn plain(text: &[u8], piece: &[u8]) -> Result<Vec<u8>, SyntaxError> {
    unescape(text, EscapeStyle::Argument).map_err(|reason| SyntaxError::BadEscape { piece: quoted(piece), reason })
}

/// Splits an argument at its unescaped commas.
pub(crate) fn pieces(argument: &[u8]) -> Result<Vec<&[u8]>, SyntaxError> {
    if argument.is_empty() {
        return Err(SyntaxError::EmptyArgument);
    }

    let mut pieces = Vec::new();
    let mut rest = argument;
    while let Some(comma) = unescaped(rest, b',') {
        pieces.push(&rest[..comma]);
        rest = &rest[comma + 1..];
    }
    pieces.push(rest);

    if pieces.iter().any(|piece| piece.is_empty()) {
        return Err(SyntaxError::EmptyPiece { argument: quoted(argument) });
    }
    Ok(pieces)
}

/// Truncates an argument for use in an error message.
fn quoted(text: &[u8]) -> String {
    const CHARS_MAX: usize = 60;
    let text = String::from_utf8_lossy(text);
    match text.char_indices().nth(CHARS_MAX) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text.into_owned(),
    }
}

/// Returns the position of the first unescaped `wanted` byte.
pub(crate) fn unescaped(text: &[u8], wanted: u8) -> Option<usize> {
    let mut escaped = false;
    text.iter().position(|byte| {
        let found = *byte == wanted && !escaped;
        escaped = *byte == b'\\' && !escaped;
        found
    })
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn text(bytes: &[u8]) -> String {
        String::from_utf8(bytes.to_vec()).unwrap()
    }

    #[test]
    fn arguments_are_split_at_unescaped_commas() {
        for (argument, expected) in [
            ("key1,key2,key3", &["key1", "key2", "key3"][..]),
            ("a", &["a"]),
            ("a=b", &["a=b"]),
            (r"a\=b", &["a=b"]),
            (r"a\,b,c", &["a,b", "c"]),
            (r"a\\,b", &["a\\", "b"]),
            (r"a\\\,b", &["a\\,b"]),
            (r"\x2c,\x5c\x2c", &[",", "\\,"]),
            (r"line\none\ttab", &["line\none\ttab"]),
            (" a , b ", &[" a ", " b "]),
            ("a/b,//,..,%2F,#", &["a/b", "//", "..", "%2F", "#"]),
        ] {
            assert_eq!(keys(argument.as_bytes()).unwrap().iter().map(|key| text(key)).collect::<Vec<_>>(), expected);
        }
    }

    #[test]
    fn pairs_are_split_at_the_first_equals_sign() {
        for (argument, expected) in [
            ("key1=val,key2=123,key3=xyz", &[("key1", "val"), ("key2", "123"), ("key3", "xyz")][..]),
            ("a=", &[("a", "")]),
            ("a=,b=", &[("a", ""), ("b", "")]),
            ("a=b=c", &[("a", "b=c")]),
            (r"a\=b=c", &[("a=b", "c")]),
            (r"a\\=b", &[("a\\", "b")]),
            (r"a=1\,2,b=-5", &[("a", "1,2"), ("b", "-5")]),
            ("a==", &[("a", "=")]),
            ("a=@file", &[("a", "@file")]),
        ] {
            let found = pairs(argument.as_bytes()).unwrap();
            let found: Vec<_> = found.iter().map(|(key, value)| (text(key), text(value))).collect();
            let found: Vec<_> = found.iter().map(|(key, value)| (key.as_str(), value.as_str())).collect();
            assert_eq!(found, expected, "{argument}");
        }
    }

    #[test]
    fn syntax_errors_quote_the_invalid_item() {
        for (argument, message) in [
            ("", "expected a key, found an empty argument"),
            ("a=1,,b=2", "`a=1,,b=2` has an empty item next to a comma"),
            ("a=1,", "`a=1,` has an empty item next to a comma"),
            (",", "`,` has an empty item next to a comma"),
            ("=v", "`=v` has no key before the ="),
            ("a=1,=v", "`=v` has no key before the ="),
            ("a=hello, world", "expected KEY=VALUE, found ` world`"),
            ("a", "expected KEY=VALUE, found `a`"),
            (r"a\=b", r"expected KEY=VALUE, found `a\=b`"),
            (r"a=\x0", r"`a=\x0`: \x needs two hexadecimal digits"),
            ("a=\\", r"`a=\`: trailing backslash; write \\ for a literal backslash"),
        ] {
            assert_eq!(pairs(argument.as_bytes()).unwrap_err().to_string(), message);
        }

        assert_eq!(
            pairs(&[b'x'; 100]).unwrap_err().to_string(),
            format!("expected KEY=VALUE, found `{}...`", "x".repeat(60))
        );
        assert_eq!(key(b"a,b").unwrap_err().to_string(), "`a,b` contains more than one key");
    }

    /// Escapes only the separators and backslashes in `bytes`.
    fn written(bytes: &[u8]) -> Vec<u8> {
        bytes.iter().flat_map(|byte| if b",=\\".contains(byte) { vec![b'\\', *byte] } else { vec![*byte] }).collect()
    }

    proptest! {
        #[test]
        fn any_keys_can_be_written(expected in vec(vec(any::<u8>(), 1..20), 1..5)) {
            let argument = expected.iter().map(|key| written(key)).collect::<Vec<_>>().join(&b',');
            prop_assert_eq!(keys(&argument).unwrap(), expected);
        }

        #[test]
        fn any_pairs_can_be_written(expected in vec((vec(any::<u8>(), 1..20), any::<Vec<u8>>()), 1..5)) {
            let pieces = expected.iter().map(|(key, value)| [written(key), written(value)].join(&b'='));
            prop_assert_eq!(pairs(&pieces.collect::<Vec<_>>().join(&b',')).unwrap(), expected);
        }

        #[test]
        fn parsing_never_panics(argument: Vec<u8>) {
            let _ = (keys(&argument), pairs(&argument), key(&argument), is_key_alone(&argument));
        }
    }
}
