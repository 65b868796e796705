//! Golden tests for the wire format of calls between nodes, which rolling upgrades depend on. `golden.txt` lists the
//! messages.
//!
//! Each message must decode to the listed value and encode to the same bytes again. Comparing the value detects two
//! fields or variants that have exchanged their numbers. It uses `Debug`, so the fields can stay private.

use std::collections::BTreeMap;
use std::fmt::Debug;

use minicbor::{Decode, Encode};

use super::codec::{forwarded, gets, resp_batch};
use super::map::Report;
use super::rpc::{Group, Kind, Rpc, RpcOutcome, WirePrincipal, encode_request};
use super::{
    changes, commits, confirmation, cross_partition, import, node_rpcs, page, records, subtransactions, tickets,
    transactions,
};

/// One message of `golden.txt`.
struct Case {
    label: &'static str,
    bytes: Vec<u8>,
    value: &'static str,
}

/// A function that checks that a golden message decodes and encodes correctly as one particular type.
type Check = fn(&Case) -> Result<(), String>;

/// The types that belong to a [`Kind`].
struct Types {
    kind: Kind,
    request: Check,
    response: Check,
}

fn types(kind: Kind) -> Types {
    fn of<W: Rpc<Response: Debug> + Debug>() -> Types {
        Types { kind: W::KIND, request: check::<W>, response: check::<W::Response> }
    }

    match kind {
        Kind::Report => of::<node_rpcs::NextReport>(),
        Kind::IsMember => of::<node_rpcs::IsMember>(),
        Kind::CatchUp => of::<node_rpcs::CatchUp>(),
        Kind::Figures => of::<node_rpcs::Figures>(),
        Kind::NewSnapshot => of::<node_rpcs::NewSnapshot>(),
        Kind::Step => of::<cross_partition::steps::Step>(),
        Kind::InPart => of::<subtransactions::SubtransactionRequest>(),
        Kind::RespUnit => of::<resp_batch::RespBatch>(),
        Kind::RespScripts => of::<resp_batch::ScriptCommand>(),
        Kind::RespChanges => of::<changes::NextChanges>(),
        Kind::AwaitTurn => of::<tickets::AwaitTurn>(),
        Kind::Forwarded => of::<forwarded::Forwarded>(),
        Kind::Page => of::<page::Page>(),
        Kind::Bind => of::<transactions::Bind>(),
        Kind::End => of::<transactions::EndTransaction>(),
        Kind::GetAccess => of::<super::access::GetAccess>(),
        Kind::SetAccess => of::<super::access::SetAccess>(),
        Kind::Sets => of::<import::Sets>(),
        Kind::OpenExport => of::<records::OpenExport>(),
        Kind::Records => of::<records::Records>(),
        Kind::HoldExport => of::<records::KeepAlive>(),
        Kind::Newest => of::<commits::Newest>(),
        Kind::Commits => of::<commits::Commits>(),
        Kind::ReportTerms => of::<confirmation::ReportTerms>(),
        Kind::ForwardedGets => of::<gets::ForwardedGets>(),
    }
}

/// Returns every RPC kind by trying all wire tags, so that a new kind cannot be left out of the tests.
fn kinds() -> impl Iterator<Item = Kind> {
    (0..=u16::MAX).filter_map(|number| minicbor::decode(&minicbor::to_vec(number).unwrap()).ok())
}

fn from_hex(text: &str) -> Vec<u8> {
    let digits = text.replace(' ', "");
    (0..digits.len()).step_by(2).map(|at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap()).collect()
}

fn cases() -> Vec<Case> {
    let lines = include_str!("golden.txt").lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let lines: Vec<_> = lines.collect();
    let case = |pair: &[&'static str]| {
        let (label, hex) = pair[0].split_once(": ").unwrap();
        Case { label, bytes: from_hex(hex), value: pair[1].trim_start() }
    };
    lines.chunks(2).map(case).collect()
}

/// Compares a text with a pattern in which one `*` may stand for any text.
fn is_match(pattern: &str, text: &str) -> bool {
    match pattern.split_once('*') {
        Some((start, end)) => text.strip_prefix(start).is_some_and(|rest| rest.ends_with(end)),
        None => pattern == text,
    }
}

fn check<T: Encode<()> + for<'b> Decode<'b, ()> + Debug>(case: &Case) -> Result<(), String> {
    let value: T = minicbor::decode(&case.bytes).map_err(|error| format!("does not decode: {error}"))?;
    let bytes = minicbor::to_vec(&value).unwrap();
    if bytes == case.bytes && is_match(case.value, &format!("{value:?}")) {
        return Ok(());
    }
    let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    Err(format!("decodes to {value:?}\n  encodes to {hex}"))
}

#[test]
fn message_encoding_is_stable() {
    let mut checks = BTreeMap::from([
        ("Group".to_owned(), check::<Group> as Check),
        ("Outcome".to_owned(), check::<RpcOutcome<u64>> as Check),
        ("Who".to_owned(), check::<WirePrincipal> as Check),
    ]);
    for kind in kinds() {
        let Types { request, response, .. } = types(kind);
        checks.insert(format!("{kind:?} kind"), check::<Kind>);
        checks.insert(format!("{kind:?} request"), request);
        checks.insert(format!("{kind:?} response"), response);
    }

    let cases = cases();
    let mut failures = Vec::new();
    for label in checks.keys().filter(|label| cases.iter().all(|case| case.label != label.as_str())) {
        failures.push(format!("{label}: add a message with this label to golden.txt"));
    }
    for case in &cases {
        let result = checks.get(case.label).map_or_else(|| Err("has no type".to_owned()), |check| check(case));
        failures.extend(result.err().map(|error| format!("{}: {}\n  {error}", case.label, case.value)));
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn every_type_is_sent_with_its_own_kind() {
    for kind in kinds() {
        assert_eq!(types(kind).kind, kind);
    }
}

#[test]
fn request_starts_with_kind_and_group() {
    assert_eq!(encode_request(Group::Partition(9), None, &node_rpcs::IsMember(7)), from_hex("82 01 82018109 8107"));
    assert_eq!(
        encode_request(Group::Partition(9), Some(5), &node_rpcs::IsMember(7)),
        from_hex("83 01 82018109 05 8107")
    );
}

/// A node of 0.6 still sends field 2. Delete this test in 0.8.
#[test]
fn an_unused_field_of_a_report_is_skipped() {
    let report: Report = minicbor::decode(&from_hex("85 01 f5 82616802 a0 80")).unwrap();
    assert_eq!(report, Report { version: 1, is_ready: true, endpoints: Some(Vec::new()), ..Report::default() });
}
