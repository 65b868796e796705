//! Recognizes commas that separate two keys or pairs, but were probably meant as part of one key or value.
//!
//! The rules apply to the text as it was typed, and the messages omit values, which may be secrets.

use super::{name, shell_quote};
use crate::syntax::{self, SyntaxError};

/// Characters that are common in queries, connection strings, headers and sentences, but rare in keys.
const RARE_IN_KEYS: &[u8] = b"?&;()<>!'\" \t\n";

/// Characters that are common in keys, but also continue an address.
const ADDRESS_PUNCTUATION: &[u8] = b":/@#%";

/// The options that follow the address in the connection strings of Redis clients for .NET.
const CONNECTION_OPTIONS: &str = "abortConnect allowAdmin asyncTimeout channelPrefix connectRetry connectTimeout \
    defaultDatabase keepAlive password serviceName ssl sslHost syncTimeout";

/// Returns a doubt if a pair in a list such as `a=1,b=2` looks like the rest of the preceding value.
pub(super) fn doubt_about_pairs(argument: &[u8]) -> Result<Option<String>, SyntaxError> {
    let pairs = syntax::typed_pairs(argument)?;

    let doubtful = pairs.array_windows().find(|[(key, value), (next_key, next_value)]| {
        // The keys of one list usually have a common style, so only new punctuation counts.
        let introduces = |set: &[u8]| next_key.iter().any(|byte| set.contains(byte) && !pairs[0].0.contains(byte));
        let is_connection_option =
            CONNECTION_OPTIONS.split(' ').any(|name| next_key.eq_ignore_ascii_case(name.as_bytes()));
        let is_option = next_key.starts_with(b"-") && !key.starts_with(b"-");
        let is_base64_padding = *next_value == b"=" || next_value.is_empty() && value.ends_with(b"=");

        // Text from a web page can have a no-break space.
        let follows_space = String::from_utf8_lossy(next_key).starts_with(char::is_whitespace);
        let has_assignment =
            syntax::unescaped(value, b'=').is_some_and(|at| value[at..].iter().any(|byte| *byte != b'='));

        introduces(RARE_IN_KEYS)
            || follows_space
            || has_assignment
            || is_address(value) && introduces(ADDRESS_PUNCTUATION)
            || is_connection_option
                && (is_address(value) || is_host(value) && !key.to_ascii_lowercase().ends_with(b"host"))
            || is_url(value) && value.contains(&b'?') && !value.contains(&b'=')
            || is_option
            || is_base64_padding
            || value.starts_with(b"data:")
            || is_unclosed(value) && !is_unclosed(&argument[pairs[0].0.len() + 1..])
    });

    Ok(doubtful.map(|[(key, _), (next_key, _)]| {
        format!(
            "a comma starts a new pair, so `{}` is a separate key, but it looks like a part of the value of `{}`; for one value, \
             write -f KEY=VALUE, which keeps commas; for separate keys, pass each pair with its own -f",
            name(next_key),
            name(key)
        )
    }))
}

/// Returns a doubt if a key in a list such as `a,b` looks like the rest of the preceding key.
pub(super) fn doubt_about_keys(argument: &[u8]) -> Result<Option<String>, SyntaxError> {
    let keys = syntax::pieces(argument)?;

    let doubtful = keys.array_windows().find(|[key, next]| {
        let continues_numbers =
            key.last().is_some_and(u8::is_ascii_digit) && !key.iter().all(u8::is_ascii_digit) && is_number(next);
        let continues_address = is_url(key) && !is_url(next);
        let continues_attributes = key.contains(&b'=') && next.contains(&b'=') && key.first() != next.first();

        next.starts_with(b" ")
            || continues_numbers
            || continues_address
            || continues_attributes
            || is_unclosed(key) && !is_unclosed(argument)
    });

    Ok(doubtful.map(|[key, next]| {
        format!(
            "a comma starts a new key, so `{}` and `{}` are separate keys, but they look like one; for one key, write -k {}; \
             for separate keys, write -k {} -k {}",
            name(key),
            name(next),
            shell_quote(argument),
            shell_quote(key),
            shell_quote(next)
        )
    }))
}

fn is_url(text: &[u8]) -> bool {
    text.windows(3).any(|window| window == b"://")
}

/// Returns whether the text is a URL, or ends like `HOST:PORT`.
fn is_address(text: &[u8]) -> bool {
    let colon = text.iter().rposition(|byte| *byte == b':');
    is_url(text) || colon.is_some_and(|colon| is_number(&text[colon + 1..]))
}

fn is_host(text: &[u8]) -> bool {
    let is_name = text.iter().all(|byte| byte.is_ascii_alphanumeric() || b".-".contains(byte));
    text == b"localhost" || is_name && text.contains(&b'.')
}

fn is_number(text: &[u8]) -> bool {
    text.iter().any(u8::is_ascii_digit) && text.iter().all(|byte| byte.is_ascii_digit() || b".-".contains(byte))
}

/// Returns whether the text has an unclosed bracket or double quote, or starts with an unclosed single quote.
fn is_unclosed(text: &[u8]) -> bool {
    let count = |set: &[u8]| text.iter().filter(|byte| set.contains(byte)).count();
    count(b"([{") > count(b")]}") || count(b"\"") % 2 == 1 || text.starts_with(b"'") && count(b"'") == 1
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn only_arguments_with_a_comma_are_doubtful(argument in r"[a1=,:/(' \\-]{0,12}") {
            for doubt in [doubt_about_pairs(argument.as_bytes()), doubt_about_keys(argument.as_bytes())] {
                prop_assert!(argument.contains(',') || !matches!(doubt, Ok(Some(_))));
            }
        }
    }
}
