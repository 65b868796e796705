//! What command lines mean, and which are refused: flags that people type, and those that exclude each other.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;

use clap::CommandFactory as _;
use clap::error::ErrorKind;

use super::*;
use crate::words::{Form, Word};

/// A command line without quotes.
fn parse(line: &str) -> Result<Cli, clap::Error> {
    Cli::try_parse_from(std::iter::once("kvcli").chain(line.split(' ')))
}

#[test]
fn the_flags_do_not_contradict_each_other() {
    Cli::command().debug_assert();
}

#[test]
fn words_keep_the_order_in_which_they_were_typed() {
    let line = "set a=1 -k -k --value --value --json b=2 -f c=3 -F d=- -- -e=5";
    let Command::Set(set) = parse(line).unwrap().command else { panic!("not a set") };
    let words: Vec<_> =
        set.pairs.words.0.iter().map(|word| (word.form, std::str::from_utf8(&word.text).unwrap())).collect();
    let expected = [
        (Form::Pairs, "a=1"),
        (Form::Key, "-k"),
        (Form::Value, "--value"),
        (Form::Pairs, "b=2"),
        (Form::Pair, "c=3"),
        (Form::PairFile, "d=-"),
        (Form::Pairs, "-e=5"),
    ];
    assert_eq!(words, expected);
}

#[test]
fn a_lone_dash_is_a_word_and_words_are_any_bytes() {
    let Command::Set(set) = parse("put key -").unwrap().command else { panic!("not a set") };
    assert_eq!(set.pairs.words.0[1], Word { form: Form::Pairs, text: b"-".to_vec() });
    let line = [&b"kvcli"[..], b"get", b"a\xff", b"-k", b"\xfe"].map(|word| OsString::from_vec(word.to_vec()));
    let Command::Get(keys) = Cli::try_parse_from(line).unwrap().command else { panic!("not a get") };
    let texts: Vec<_> = keys.keys.words.0.iter().map(|word| &word.text[..]).collect();
    assert_eq!(texts, [b"a\xff".as_slice(), b"\xfe"]);
}

#[test]
fn commands_have_the_names_that_people_type() {
    for alias in ["put a=1", "del a", "rm a", "ls", "metrics"] {
        assert!(parse(alias).is_ok(), "{alias}");
    }
}

#[test]
fn what_is_not_built_yet_is_unknown() {
    assert_eq!(parse("ping --cacert f").unwrap_err().kind(), ErrorKind::UnknownArgument);
}

#[test]
fn numbers_below_zero_are_no_flags() {
    let Command::Incr(incr) = parse("incr n -5 --json").unwrap().command else { panic!("not an incr") };
    let texts: Vec<_> = incr.words.0.iter().map(|word| (word.form, &word.text[..])).collect();
    assert_eq!(texts, [(Form::KeyBy, &b"n"[..]), (Form::KeyBy, b"-5")]);
    assert!(parse("incr n -x").is_err());
    // So that what is said of it is how to write it.
    let Command::Set(set) = parse("set n -100").unwrap().command else { panic!("not a set") };
    assert_eq!(set.pairs.words.0[1].text, b"-100");
}

#[test]
fn a_revision_is_refused_in_our_own_words() {
    for line in ["set a=1 --if-revision x", "get a --rev -1", "watch --from 1.5", "rollback a --to e1b2c3d4-41"] {
        let error = parse(line).unwrap_err().to_string();
        assert!(error.contains("a revision is a whole number") || error.contains("unexpected argument"), "{error}");
        assert!(!error.contains("invalid digit"), "{error}");
    }
}

#[test]
fn a_time_to_live_is_checked_where_it_is_typed() {
    let error = parse("set a=1 --ttl 30").unwrap_err().to_string();
    assert!(error.contains("'30'") && error.contains("ms s m h d"), "{error}");
    let Command::Set(set) = parse("set a=1 --ttl 30s").unwrap().command else { panic!("not a set") };
    assert_eq!(set.pairs.ttl, Some(kvd_types::Ttl::Ms(30_000)));
}

#[test]
fn flags_that_exclude_each_other_are_refused_together() {
    for line in [
        "set a=1 --if-absent --if-exists",
        "set a=1 --get --dry-run",
        "get a --json -o raw",
        "list -0 --json",
        "list -0 -o tsv",
        "get a --prefix b",
        "get --prefix b --rev 1",
        "delete a --prefix b",
        "delete --all --prefix b",
        "delete --prefix b --require",
    ] {
        let error = parse(line).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ArgumentConflict, "{line}");
    }
    for line in ["set --format tsv", "set a=1 --no-header", "get -0 a", "rollback k"] {
        let error = parse(line).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::MissingRequiredArgument, "{line}");
    }
}
