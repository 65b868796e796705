//! Table-driven tests of how each Redis command is translated into store commands, and of the errors for invalid
//! arguments.

use bytes::Bytes;
use kvd_redis::reply::ReplyFormat;
use kvd_redis::{Action, ClientCondition, ClientFilter, ClientType, Plan};
use kvd_types::{
    ANY_COLLECTION, ANY_STRING, Command, Condition, Database, Databases, Delete, ExpiryCondition, Key, Modify, Rule,
    Set, Transfer, Ttl,
};

use crate::support::{data, expect_error, requests};

fn key(text: &str) -> Key<'static> {
    Key::new(text.as_bytes().to_vec()).unwrap()
}

fn set(name: &str, value: &str) -> Set<'static> {
    Set::new(key(name), Bytes::copy_from_slice(value.as_bytes()))
}

fn get(name: &str) -> Command<'static> {
    Command::Get { key: key(name) }
}

fn peek(name: &str) -> Command<'static> {
    Command::Peek { key: key(name) }
}

fn modify(rule: Rule) -> Command<'static> {
    Command::Modify(Modify { key: key("k"), rule, condition: Condition::Always })
}

fn expire(ttl: Ttl, only: ExpiryCondition) -> Command<'static> {
    modify(Rule::Expire { ttl, only })
}

fn deletes(names: &[&str]) -> Command<'static> {
    let deletes = names.iter().map(|name| Delete::new(key(name))).collect();
    Command::MultiDelete { deletes, require_all: false }
}

fn transfer(from: &str, to: &str, replace: bool, keep: bool) -> Command<'static> {
    Command::Transfer(Transfer { from: key(from), to: key(to), replace, keep })
}

fn gets(names: &[&str]) -> Command<'static> {
    Command::MultiGet { keys: names.iter().map(|name| key(name)).collect(), require_all: false }
}

#[test]
fn values_are_read_and_written() {
    let with = |ttl, condition| Command::Set(Set { ttl, condition, ..set("k", "v") });
    let bytes = Bytes::from_static(b"v");

    for (line, command, format) in [
        ("GET k", get("k"), ReplyFormat::Value),
        ("get _", get(""), ReplyFormat::Value),
        ("STRLEN k", get("k"), ReplyFormat::Length),
        ("GETRANGE k -3 -1", get("k"), ReplyFormat::Range { start: -3, end: -1 }),
        ("SUBSTR k 0 1", get("k"), ReplyFormat::Range { start: 0, end: 1 }),
        ("MGET a b a", gets(&["a", "b", "a"]), ReplyFormat::Values),
        ("SET k v", with(Ttl::Default, Condition::Always), ReplyFormat::Set),
        ("SET k v NX", with(Ttl::Default, Condition::Absent), ReplyFormat::Set),
        ("SET k v xx KEEPTTL", with(Ttl::Keep, Condition::Exists), ReplyFormat::Set),
        ("SET k v IFEQ w", with(Ttl::Default, Condition::Value(Bytes::from_static(b"w"))), ReplyFormat::Set),
        ("SET k v EX 10 NX", with(Ttl::Ms(10_000), Condition::Absent), ReplyFormat::Set),
        ("SET k v PX 10", with(Ttl::Ms(10), Condition::Always), ReplyFormat::Set),
        ("SET k v EXAT 1", with(Ttl::At(1_000), Condition::Always), ReplyFormat::Set),
        ("SET k v PXAT 1", with(Ttl::At(1), Condition::Always), ReplyFormat::Set),
        ("SETNX k v", with(Ttl::Default, Condition::Absent), ReplyFormat::SetIfAbsent),
        ("SETEX k 10 v", with(Ttl::Ms(10_000), Condition::Always), ReplyFormat::Set),
        ("PSETEX k 10 v", with(Ttl::Ms(10), Condition::Always), ReplyFormat::Set),
        ("APPEND k v", modify(Rule::Append { bytes: bytes.clone() }), ReplyFormat::Length),
        ("SETRANGE k 5 v", modify(Rule::SetRange { offset: 5, bytes }), ReplyFormat::Length),
        ("INCR k", modify(Rule::Increment { by: 1 }), ReplyFormat::Integer),
        ("DECR k", modify(Rule::Increment { by: -1 }), ReplyFormat::Integer),
        ("INCRBY k -7", modify(Rule::Increment { by: -7 }), ReplyFormat::Integer),
        ("DECRBY k 7", modify(Rule::Increment { by: -7 }), ReplyFormat::Integer),
        ("INCRBYFLOAT k 1.5e3", modify(Rule::IncrementDecimal { by: "1.5e3".into() }), ReplyFormat::Float),
    ] {
        assert_eq!(data(line), Ok((vec![command], format)), "{line}");
    }
}

#[test]
fn commands_that_return_the_previous_value_read_then_write() {
    let previous = |then| Ok((vec![get("k"), then], ReplyFormat::Previous));
    // The writes must leave a collection alone.
    let condition = || Condition::NoneOf(vec![ANY_COLLECTION]);
    assert_eq!(data("GETSET k v"), previous(Command::Set(Set { condition: condition(), ..set("k", "v") })));
    assert_eq!(data("GETDEL k"), previous(Command::Delete(Delete { key: key("k"), condition: condition() })));

    let xx = Set { condition: Condition::AnyOf(vec![ANY_STRING]), ..set("k", "v") };
    assert_eq!(data("SET k v GET XX"), previous(Command::Set(xx)));
    let nx = Set { condition: Condition::Absent, ttl: Ttl::Ms(5), ..set("k", "v") };
    assert_eq!(data("SET k v GET PX 5 NX"), previous(Command::Set(nx)));

    assert_eq!(data("GETEX k"), Ok((vec![get("k")], ReplyFormat::Value)));
    for (line, ttl) in [("GETEX k PERSIST", Ttl::None), ("GETEX k EX 2", Ttl::Ms(2_000))] {
        let rule = Rule::Expire { ttl, only: ExpiryCondition::Always };
        assert_eq!(data(line), previous(Command::Modify(Modify { key: key("k"), rule, condition: condition() })));
    }
}

#[test]
fn mset_is_one_command_and_keeps_the_last_duplicate() {
    let sets = |condition: Condition| {
        let sets = [("b", "2"), ("a", "3")];
        let sets = sets.map(|(name, value)| Set { condition: condition.clone(), ..set(name, value) });
        Command::MultiSet { sets: sets.into() }
    };

    assert_eq!(data("MSET a 1 b 2 a 3"), Ok((vec![sets(Condition::Always)], ReplyFormat::Ok)));
    assert_eq!(data("MSETNX a 1 b 2 a 3"), Ok((vec![sets(Condition::Absent)], ReplyFormat::SetIfAbsent)));
}

#[test]
fn keys_are_counted_moved_and_removed() {
    for (line, commands, format) in [
        ("DEL a", vec![Command::Delete(Delete::new(key("a")))], ReplyFormat::Count),
        ("DEL a b a", vec![deletes(&["a", "b", "a"])], ReplyFormat::Count),
        ("UNLINK a b", vec![deletes(&["a", "b"])], ReplyFormat::Count),
        ("EXISTS a", vec![get("a")], ReplyFormat::Count),
        ("EXISTS a a", vec![gets(&["a", "a"])], ReplyFormat::Count),
        ("TOUCH a", vec![get("a")], ReplyFormat::Count),
        ("TOUCH a b", vec![get("a"), get("b")], ReplyFormat::Found { keys: 2 }),
        ("TYPE a", vec![peek("a")], ReplyFormat::Type),
        ("OBJECT ENCODING a", vec![peek("a")], ReplyFormat::Encoding),
        ("object idletime a", vec![peek("a")], ReplyFormat::IdleTime),
        ("OBJECT REFCOUNT a", vec![peek("a")], ReplyFormat::ReferenceCount),
        ("OBJECT FREQ a", vec![peek("a")], ReplyFormat::Frequency),
        ("RENAME a b", vec![transfer("a", "b", true, false)], ReplyFormat::Renamed),
        ("RENAME a a", vec![peek("a")], ReplyFormat::Renamed),
        ("RENAMENX a b", vec![transfer("a", "b", false, false)], ReplyFormat::RenamedIfAbsent),
        ("COPY a b", vec![transfer("a", "b", false, true)], ReplyFormat::Copied),
        ("COPY a b DB 0 REPLACE", vec![transfer("a", "b", true, true)], ReplyFormat::Copied),
        ("FLUSHALL", vec![Command::ClearDatabases(Databases::ALL)], ReplyFormat::Ok),
        ("FLUSHDB ASYNC", vec![Command::ClearDatabases(Database::ZERO.into())], ReplyFormat::Ok),
    ] {
        assert_eq!(data(line), Ok((commands, format)), "{line}");
    }
}

#[test]
fn expiry_commands_are_parsed() {
    use ExpiryCondition::{Absent, Always, Earlier, Later, Present, PresentAndEarlier};

    for (line, ttl, only) in [
        ("EXPIRE k 10", Ttl::Ms(10_000), Always),
        ("EXPIRE k -1", Ttl::At(0), Always),
        ("EXPIRE k 0", Ttl::At(0), Always),
        ("PEXPIRE k 10 NX", Ttl::Ms(10), Absent),
        ("EXPIREAT k 10 XX", Ttl::At(10_000), Present),
        ("EXPIREAT k -10", Ttl::At(0), Always),
        ("PEXPIREAT k 10 GT", Ttl::At(10), Later),
        ("EXPIRE k 10 XX GT", Ttl::Ms(10_000), Later),
        ("EXPIRE k 10 lt", Ttl::Ms(10_000), Earlier),
        ("EXPIRE k 10 LT XX", Ttl::Ms(10_000), PresentAndEarlier),
        ("PERSIST k", Ttl::None, Present),
    ] {
        assert_eq!(data(line), Ok((vec![expire(ttl, only)], ReplyFormat::Changed)), "{line}");
    }

    for (line, in_seconds, is_absolute) in
        [("TTL k", true, false), ("PTTL k", false, false), ("EXPIRETIME k", true, true), ("PEXPIRETIME k", false, true)]
    {
        assert_eq!(data(line), Ok((vec![peek("k")], ReplyFormat::Expiry { in_seconds, is_absolute })), "{line}");
    }
}

#[test]
fn invalid_arguments_return_redis_errors() {
    for (line, error) in [
        ("NOSUCH a b", "ERR unknown command 'NOSUCH', with args beginning with: 'a' 'b' "),
        ("NOSUCH a b c", "ERR unknown command 'NOSUCH', with args beginning with: 'a' 'b' 'c' "),
        ("GET", "ERR wrong number of arguments for 'get' command"),
        ("GET a b", "ERR wrong number of arguments for 'get' command"),
        ("MSET a", "ERR wrong number of arguments for 'mset' command"),
        ("MSET a 1 b", "ERR wrong number of arguments for 'mset' command"),
        ("CONFIG", "ERR wrong number of arguments for 'config' command"),
        ("CONFIG GET", "ERR wrong number of arguments for 'config|get' command"),
        ("CONFIG NOSUCH", "ERR unknown subcommand 'NOSUCH'. Try CONFIG HELP."),
        ("SET a 1 NX XX", "ERR syntax error"),
        ("SET a 1 NX IFEQ 2", "ERR syntax error"),
        ("SET a 1 EX", "ERR syntax error"),
        ("SET a 1 EX 1 PX 1", "ERR syntax error"),
        ("SET a 1 KEEPTTL EX 1", "ERR syntax error"),
        ("SET a 1 WHAT", "ERR syntax error"),
        ("SET a 1 EX x", "ERR value is not an integer or out of range"),
        ("SET a 1 EX 0", "ERR invalid expire time in 'set' command"),
        ("SET a 1 EX 9223372036854775807", "ERR invalid expire time in 'set' command"),
        ("SET a 1 PX 9223372036854775807", "ERR invalid expire time in 'set' command"),
        ("SETEX a 0 1", "ERR invalid expire time in 'setex' command"),
        ("PSETEX a -5 1", "ERR invalid expire time in 'psetex' command"),
        ("GETEX a EX 0", "ERR invalid expire time in 'getex' command"),
        ("GETEX a WHAT", "ERR syntax error"),
        ("GETRANGE a x 1", "ERR value is not an integer or out of range"),
        ("SETRANGE a -1 x", "ERR offset is out of range"),
        ("INCRBY a 1.5", "ERR value is not an integer or out of range"),
        ("INCRBY a 9223372036854775808", "ERR value is not an integer or out of range"),
        ("DECRBY a -9223372036854775808", "ERR decrement would overflow"),
        ("INCRBYFLOAT a x", "ERR value is not a valid float"),
        ("INCRBYFLOAT a nan", "ERR value is not a valid float"),
        ("EXPIRE a x", "ERR value is not an integer or out of range"),
        ("EXPIRE a 1 NX XX", "ERR NX and XX, GT or LT options at the same time are not compatible"),
        ("EXPIRE a 1 GT LT", "ERR GT and LT options at the same time are not compatible"),
        ("EXPIRE a 1 WHAT", "ERR Unsupported option WHAT"),
        ("EXPIRE a 9223372036854775807", "ERR invalid expire time in 'expire' command"),
        ("PEXPIRE a 9223372036854775807", "ERR invalid expire time in 'pexpire' command"),
        ("COPY a a", "ERR source and destination objects are the same"),
        ("COPY a b DB 16", "ERR DB index is out of range"),
        ("COPY a b WHAT", "ERR syntax error"),
        ("SELECT 16", "ERR DB index is out of range"),
        ("SELECT x", "ERR value is not an integer or out of range"),
        ("SCAN x", "ERR invalid cursor"),
        ("SCAN 0 COUNT 0", "ERR syntax error"),
        ("SCAN 0 COUNT x", "ERR value is not an integer or out of range"),
        ("SCAN 0 MATCH", "ERR syntax error"),
        ("HELLO 4", "NOPROTO unsupported protocol version"),
        ("HELLO x", "ERR Protocol version is not an integer or out of range"),
        ("HELLO 3 WHAT", "ERR Syntax error in HELLO option 'WHAT'"),
        ("FLUSHALL NOW", "ERR syntax error"),
        ("PING a b", "ERR wrong number of arguments for 'ping' command"),
    ] {
        assert_eq!(expect_error(line), error, "{line}");
    }

    let long = "k".repeat(65_537);
    assert_eq!(expect_error(&format!("GET {long}")), "ERR a key may have at most 65536 bytes, found 65537");
}

#[test]
fn scan_and_connection_commands_become_actions() {
    let expect_action = |line: &str, expected: Action<'_>| {
        let requests = requests(line);
        let request = requests.get(0);
        let plan = kvd_redis::find(&request).and_then(|spec| spec.plan(&request));
        assert_eq!(plan, Ok(Plan::Action(expected)), "{line}");
    };

    expect_action("PING", Action::Ping(None));
    expect_action("ping hi", Action::Ping(Some(b"hi")));
    expect_action("KEYS a*", Action::Keys(b"a*"));
    expect_action("CLIENT ID", Action::ClientId);
    let list = |condition| Action::ClientList(ClientFilter { required: vec![condition], ..ClientFilter::default() });
    expect_action("CLIENT LIST ID 2 1", list(ClientCondition::Id(vec![1, 2])));
    expect_action("CLIENT LIST TYPE replica", list(ClientCondition::Type(ClientType::Replication)));
    expect_action("CLIENT LIST TYPE normal TYPE pubsub", list(ClientCondition::Type(ClientType::Subscriber)));
    expect_action("CONFIG SET a 1 b 2", Action::ConfigSet(vec![(b"a", b"1"), (b"b", b"2")]));
    expect_action("SELECT 0", Action::Select(Database::ZERO));
    expect_action("WATCH a b", Action::Watch(vec![key("a"), key("b")]));
    expect_action("INFO", Action::Info(vec![]));
    expect_action("SHUTDOWN NOSAVE", Action::Shutdown);
}
