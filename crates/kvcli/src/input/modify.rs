//! Parses the arguments of `incr`, `append` and `expire`, which take one key and one operand.

use kvd_client::Key;
use kvd_rest::ttl;
use kvd_types::Ttl;

use super::{Files, base64, key, name};
use crate::escape::{EscapeStyle as Escapes, unescape};
use crate::exit::Failure;
use crate::syntax;
use crate::words::{ArgKind, Word};

/// Returns the key and the increment of `incr`.
pub(crate) fn increment(words: &[Word]) -> Result<(Key<'static>, i64), Failure> {
    let (key, rest) = key_and_more(words)?;
    match rest[..] {
        [] => Ok((key, 1)),
        [by] => Ok((key, integer(&by.text)?)),
        _ => Err(Failure::usage("incr takes one key and one number").hint("use kvcli incr KEY, or kvcli incr KEY -5")),
    }
}

/// Parses a canonical integer. Like the server, rejects forms such as `+5` and `05`.
fn integer(text: &[u8]) -> Result<i64, Failure> {
    let number = std::str::from_utf8(text).ok().and_then(|text| text.parse::<i64>().ok());
    number.filter(|number| number.to_string().as_bytes() == text).ok_or_else(|| {
        Failure::usage(format!("expected an integer, found `{}`", name(text))).hint(format!(
            "use an integer from {} to {}, such as 5 or -5",
            i64::MIN,
            i64::MAX
        ))
    })
}

/// Returns the key and the bytes to append.
pub(crate) fn append(words: &[Word], files: &mut Files) -> Result<(Key<'static>, Vec<u8>), Failure> {
    let (key, rest) = key_and_more(words)?;
    let [word] = rest[..] else {
        let values = if rest.is_empty() { "none" } else { "several" };
        return Err(Failure::usage(format!("expected one value to append, found {values}")).hint(
            "use kvcli append KEY VALUE, and quote a value that contains spaces; to read the value from \
                 standard input, pass - as VALUE",
        ));
    };

    Ok((key, value(word, files)?))
}

/// Returns the bytes that a value argument stands for.
pub(super) fn value(word: &Word, files: &mut Files) -> Result<Vec<u8>, Failure> {
    Ok(match word.form {
        ArgKind::Value => word.text.clone(),
        ArgKind::ValueB64 => base64(&word.text)?,
        ArgKind::ValueFile => files.read(&word.text)?,
        _ if word.text == b"-" => files.read(b"-")?,
        _ => unescape(&word.text, Escapes::Argument).map_err(|reason| {
            Failure::usage(format!("`{}`: {reason}", name(&word.text))).hint("use --value VALUE to keep backslashes")
        })?,
    })
}

/// Returns the key and the TTL of `expire`, in milliseconds.
pub(crate) fn expiry(words: &[Word]) -> Result<(Key<'static>, u64), Failure> {
    let (key, rest) = key_and_more(words)?;
    let [word] = rest[..] else {
        return Err(Failure::usage("expire takes one key and one duration").hint("use kvcli expire KEY 30s"));
    };
    Ok((key, duration(word)?))
}

/// Returns the TTL of `expire --prefix`, in milliseconds.
pub(crate) fn prefix_expiry(words: &[Word]) -> Result<u64, Failure> {
    let [word] = words else {
        return Err(Failure::usage("expire with --prefix or --all takes one duration, and no key")
            .hint("use kvcli expire --prefix PREFIX 30s"));
    };
    duration(word)
}

fn duration(word: &Word) -> Result<u64, Failure> {
    match std::str::from_utf8(&word.text).ok().map(ttl::parse) {
        Some(Ok(Ttl::Ms(ms))) => Ok(ms),
        Some(Ok(_)) => Err(Failure::usage(format!("expected a duration, found `{}`", name(&word.text)))
            .hint("to remove the expiry, use kvcli persist KEY")),
        _ => Err(Failure::usage(format!("expected a duration, found `{}`", name(&word.text)))
            .hint("use a positive integer followed by ms, s, m, h or d, such as 30s")),
    }
}

/// Splits the arguments into the key and the rest. The key comes from `-k`, `--key-b64` or the first positional
/// argument.
pub(super) fn key_and_more(words: &[Word]) -> Result<(Key<'static>, Vec<&Word>), Failure> {
    let is_key = |word: &&Word| matches!(word.form, ArgKind::Key | ArgKind::KeyB64);
    let (exact, mut rest): (Vec<&Word>, Vec<&Word>) = words.iter().partition(is_key);
    let named = match exact[..] {
        [Word { form: ArgKind::KeyB64, text }] => base64(text)?,
        [word] => word.text.clone(),
        [] => {
            let positional =
                |word: &&Word| !matches!(word.form, ArgKind::Value | ArgKind::ValueFile | ArgKind::ValueB64);
            let at = rest.iter().position(positional).ok_or_else(|| {
                Failure::usage("no key given").hint(
                    "pass the key as the first argument; for the empty key, use \
                     -k ''",
                )
            })?;
            syntax::key(&rest.remove(at).text)?
        }
        _ => return Err(Failure::usage(format!("expected one key, found {}", exact.len()))),
    };
    Ok((key(named)?, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(words: &[(ArgKind, &str)]) -> Vec<Word> {
        words.iter().map(|(form, text)| Word { form: *form, text: text.as_bytes().to_vec() }).collect()
    }

    fn shown<T>(outcome: Result<(Key<'static>, T), Failure>) -> Result<(String, T), String> {
        outcome
            .map(|(key, more)| (key.as_text().unwrap().to_owned(), more))
            .map_err(|failure| failure.error.unwrap().to_string())
    }

    #[test]
    fn parses_incr_arguments() {
        let by = |text| (ArgKind::KeyBy, text);
        for (arguments, expected) in [
            (vec![by("n")], Ok(("n", 1))),
            (vec![by("n"), by("-5")], Ok(("n", -5))),
            (vec![by("9223372036854775807"), (ArgKind::Key, "a,b")], Ok(("a,b", i64::MAX))),
            (vec![(ArgKind::KeyB64, "YQ")], Ok(("a", 1))),
            (vec![by(r"a\,b"), by("2")], Ok(("a,b", 2))),
            (vec![by("n"), by("1.5")], Err("expected an integer, found `1.5`")),
            (vec![by("n"), by("+5")], Err("expected an integer, found `+5`")),
            (vec![by("n"), by("9223372036854775808")], Err("expected an integer, found `9223372036854775808`")),
            (vec![by("a,b")], Err("`a,b` contains more than one key")),
            (vec![(ArgKind::Key, "a"), (ArgKind::Key, "b")], Err("expected one key, found 2")),
            (vec![(ArgKind::Key, "a"), by("1"), by("2")], Err("incr takes one key and one number")),
            (vec![], Err("no key given")),
        ] {
            let expected = expected.map(|(key, by)| (key.to_owned(), by)).map_err(str::to_owned);
            assert_eq!(shown(increment(&words(&arguments))), expected, "{arguments:?}");
        }
    }

    #[test]
    fn parses_append_arguments() {
        let value = |text| (ArgKind::KeyValue, text);
        for (arguments, expected) in [
            (vec![value("log"), value(r"a, b\n")], Ok("a, b\n")),
            (vec![value("log"), (ArgKind::Value, r"-x\n")], Ok(r"-x\n")),
            (vec![(ArgKind::ValueB64, "YQ"), value("log")], Ok("a")),
            (vec![(ArgKind::Key, "log"), value("")], Ok("")),
            (vec![value("log"), (ArgKind::ValueFile, "/no/such/file")], Err("cannot read /no/such/file")),
            (
                vec![value("log"), value(r"\q")],
                Err(
                    r"`\q`: unknown escape \q; expected one of \, \= \\ \n \r \t \xHH; write \\ for a literal backslash",
                ),
            ),
            (vec![value("log")], Err("expected one value to append, found none")),
            (vec![(ArgKind::Key, "log"), value("a"), value("b")], Err("expected one value to append, found several")),
        ] {
            let expected = expected.map(|text| ("log".to_owned(), text.as_bytes().to_vec())).map_err(str::to_owned);
            assert_eq!(shown(append(&words(&arguments), &mut Files::default())), expected, "{arguments:?}");
        }
    }

    #[test]
    fn parses_expire_arguments() {
        let word = |text| (ArgKind::KeyDuration, text);
        for (arguments, expected) in [
            (vec![word("k"), word("30s")], Ok(30_000)),
            (vec![(ArgKind::Key, "k"), word("500ms")], Ok(500)),
            (vec![word("k"), word("30")], Err("expected a duration, found `30`")),
            (vec![word("k"), word("0s")], Err("expected a duration, found `0s`")),
            (vec![word("k"), word("none")], Err("expected a duration, found `none`")),
            (vec![word("k")], Err("expire takes one key and one duration")),
        ] {
            let expected = expected.map(|ms| ("k".to_owned(), ms)).map_err(str::to_owned);
            assert_eq!(shown(expiry(&words(&arguments))), expected, "{arguments:?}");
        }
    }
}
