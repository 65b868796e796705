//! Tests of command-line parsing: argument order, aliases and conflicting flags.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;

use clap::CommandFactory as _;
use clap::error::ErrorKind;

use super::*;
use crate::words::{ArgKind, Word};

/// Parses a command line by splitting it at spaces.
fn parse(line: &str) -> Result<Cli, clap::Error> {
    Cli::try_parse_from(std::iter::once("kvcli").chain(line.split(' ')))
}

#[test]
fn clap_definition_is_valid() {
    Cli::command().debug_assert();
}

#[test]
fn argument_order_is_preserved() {
    let line = "set a=1 -k -k --value --value --json b=2 -f c=3 -F d=- -- -e=5";
    let Command::Set(set) = parse(line).unwrap().command else { panic!("not a set") };
    let words: Vec<_> =
        set.pairs.words.0.iter().map(|word| (word.form, std::str::from_utf8(&word.text).unwrap())).collect();
    let expected = [
        (ArgKind::Pairs, "a=1"),
        (ArgKind::Key, "-k"),
        (ArgKind::Value, "--value"),
        (ArgKind::Pairs, "b=2"),
        (ArgKind::Pair, "c=3"),
        (ArgKind::PairFile, "d=-"),
        (ArgKind::Pairs, "-e=5"),
    ];
    assert_eq!(words, expected);
}

#[test]
fn lone_dash_and_non_utf8_arguments_are_accepted() {
    let Command::Set(set) = parse("put key -").unwrap().command else { panic!("not a set") };
    assert_eq!(set.pairs.words.0[1], Word { form: ArgKind::Pairs, text: b"-".to_vec() });

    let line = [&b"kvcli"[..], b"get", b"a\xff", b"-k", b"\xfe"].map(|word| OsString::from_vec(word.to_vec()));
    let Command::Get(keys) = Cli::try_parse_from(line).unwrap().command else { panic!("not a get") };
    let texts: Vec<_> = keys.keys.words.0.iter().map(|word| &word.text[..]).collect();
    assert_eq!(texts, [b"a\xff".as_slice(), b"\xfe"]);
}

#[test]
fn command_aliases_are_accepted() {
    for alias in ["put a=1", "del a", "rm a", "ls", "metrics"] {
        assert!(parse(alias).is_ok(), "{alias}");
    }
}

#[test]
fn unknown_flag_is_rejected() {
    assert_eq!(parse("ping --colour f").unwrap_err().kind(), ErrorKind::UnknownArgument);
}

#[test]
fn negative_numbers_are_not_flags() {
    let Command::Incr(incr) = parse("incr n -5 --json").unwrap().command else { panic!("not an incr") };
    let texts: Vec<_> = incr.words.0.iter().map(|word| (word.form, &word.text[..])).collect();
    assert_eq!(texts, [(ArgKind::KeyBy, &b"n"[..]), (ArgKind::KeyBy, b"-5")]);
    assert!(parse("incr n -x").is_err());

    // `set` also accepts a negative number here, so that its error can suggest the KEY=VALUE form.
    let Command::Set(set) = parse("set n -100").unwrap().command else { panic!("not a set") };
    assert_eq!(set.pairs.words.0[1].text, b"-100");
}

#[test]
fn invalid_revision_has_a_custom_error() {
    for line in ["set a=1 --if-revision x", "get a --rev -1", "watch --from 1.5", "rollback a --to e1b2c3d4-41"] {
        let error = parse(line).unwrap_err().to_string();
        assert!(error.contains("expected a revision number") || error.contains("unexpected argument"), "{error}");
        assert!(!error.contains("invalid digit"), "{error}");
    }
}

#[test]
fn ttl_is_validated_during_parsing() {
    let error = parse("set a=1 --ttl 30").unwrap_err().to_string();
    assert!(error.contains("'30'") && error.contains("ms, s, m, h or d"), "{error}");
    let Command::Set(set) = parse("set a=1 --ttl 30s").unwrap().command else { panic!("not a set") };
    assert_eq!(set.pairs.ttl, Some(kvd_types::Ttl::Ms(30_000)));
}

#[test]
fn conflicting_flags_are_rejected() {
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
