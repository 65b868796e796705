//! Examples of the commands on hashes, in particular of field expiry, which the random tests cannot time.

use crate::Target;
use crate::reply::Protocol;
use crate::store::Store;

/// Returns a store in which the field `old` of `h` has just expired, but is not removed yet.
fn with_expired_field() -> Store {
    let mut store = Store::new(Protocol::Resp3, Some(1_000));
    store.expect(&[("HSET h old 5 kept 1", ":2"), ("HPEXPIRE h 500 FIELDS 1 old", "[:1]")]);

    store.now_ms = Some(1_499);
    store.expect(&[("HPTTL h FIELDS 1 old", "[:1]"), ("HTTL h FIELDS 1 old", "[:1]"), ("HLEN h", ":2")]);

    store.now_ms = Some(1_500);
    store.take_events();
    store
}

#[test]
fn an_expired_field_is_missing() {
    let mut store = with_expired_field();
    let changes = store.changes;

    store.expect(&[
        ("HGET h old", "nil"),
        ("HMGET h old kept", "[nil 1]"),
        ("HEXISTS h old", ":0"),
        ("HSTRLEN h old", ":0"),
        ("HLEN h", ":1"),
        ("HGETALL h", "{kept 1}"),
        ("HSCAN h 0", "[0 [kept 1]]"),
        ("HRANDFIELD h 5", "[kept]"),
        ("HRANDFIELD h -4", "[kept kept kept kept]"),
        ("HTTL h FIELDS 2 old kept", "[:-2 :-1]"),
        ("HPERSIST h FIELDS 1 old", "[:-2]"),
        ("HEXPIRE h 10 FIELDS 1 old", "[:-2]"),
        ("HGETEX h PERSIST FIELDS 1 old", "[nil]"),
        ("HSETEX h FXX FIELDS 1 old 1", ":0"),
        ("HDEL h old", ":0"),
    ]);
    assert_eq!(store.changes, changes);
}

#[test]
fn a_write_to_an_expired_field_creates_it_without_expiry() {
    for (write, reply, value) in [
        ("HSET h old 5", ":1", "5"),
        ("HSETNX h old 7", ":1", "7"),
        ("HINCRBY h old 5", ":5", "5"),
        ("HINCRBYFLOAT h old 0.5", "0.5", "0.5"),
        ("HSETEX h FNX KEEPTTL FIELDS 1 old 7", ":1", "7"),
    ] {
        with_expired_field().expect(&[(write, reply), ("HGET h old", value), ("HTTL h FIELDS 1 old", "[:-1]")]);
    }
}

#[test]
fn a_hash_is_missing_once_no_unexpired_field_remains() {
    with_expired_field().expect(&[("HDEL h kept", ":1"), ("TYPE h", "+none")]);

    let mut store = with_expired_field();
    store.expect(&[("HPEXPIRE h 1 FIELDS 1 kept", "[:1]")]);
    store.now_ms = Some(1_501);
    store.expect(&[("HGETALL h", "{}"), ("HRANDFIELD h", "nil"), ("RPUSH h a", ":1"), ("TYPE h", "+list")]);
}

#[test]
fn random_fields_are_found_among_many_expired_ones() {
    let mut store = Store::new(Protocol::Resp3, Some(1_000));
    for number in 0..300 {
        store.expect(&[(&format!("HSETEX h PX {} FIELDS 1 f{number} v", number + 1), ":1")]);
    }

    store.now_ms = Some(1_299);
    store.expect(&[("HRANDFIELD h", "f299"), ("HRANDFIELD h -2 WITHVALUES", "[[f299 v] [f299 v]]")]);
}

#[test]
fn fields_are_read_or_set_together_with_their_expiry() {
    let mut store = Store::new(Protocol::Resp3, Some(1_000));
    store.expect(&[
        ("HSETEX h FNX EX 10 FIELDS 3 a 1 b 2 c 3", ":1"),
        ("HSETEX h FNX FIELDS 2 new 1 a 9", ":0"),
        ("HSETEX h FIELDS 1 a 4 KEEPTTL", ":1"),
        ("HSETEX h FIELDS 1 b 5", ":1"),
        ("HINCRBY h a 1", ":5"),
        ("HPEXPIRETIME h FIELDS 3 a b new", "[:11000 :-1 :-2]"),
        ("HGETEX h PXAT 20001 FIELDS 2 b new", "[5 nil]"),
        ("HGETEX h PERSIST FIELDS 1 a", "[5]"),
        ("HEXPIRETIME h FIELDS 2 a b", "[:-1 :21]"),
        ("HGETDEL h FIELDS 2 a a", "[5 nil]"),
        (
            "HGETEX h EX 1 PERSIST FIELDS 1 b",
            "-ERR Only one of EX, PX, EXAT, PXAT or PERSIST arguments can be specified",
        ),
        ("HSETEX h FIELDS 9223372036854775807 a b", "-ERR wrong number of arguments"),
        ("HGETEX h EX 0 FIELDS 2 b c", "[5 3]"),
        ("TYPE h", "+none"),
    ]);

    let events = ["hset", "hexpire", "hset", "hset", "hincrby", "hexpire", "hpersist", "hdel"];
    assert_eq!(store.take_events(), events.map(|event| format!("h {event}")));
}

#[test]
fn decimal_increments_are_exact() {
    Store::new(Protocol::Resp3, None).expect(&[
        ("HSET h a 10.5 b 0.1 c 1e308", ":3"),
        ("HINCRBYFLOAT h a 0.1", "10.6"),
        ("HINCRBYFLOAT h b 0.2", "0.3"),
        ("HINCRBYFLOAT h c 1e308", "-ERR increment would produce NaN or Infinity"),
    ]);
}

#[test]
fn writes_that_change_nothing_are_not_recorded() {
    let mut store = with_expired_field();
    store.expect(&[("HSET h kept 2", ":0"), ("HEXPIREAT h 9 FIELDS 1 kept", "[:1]")]);
    store.expect(&[("HEXPIREAT h 9 FIELDS 1 kept", "[:1]"), ("HINCRBY h kept 0", ":2")]);
    store.expect(&[("HSET h kept 2", ":0"), ("HMSET h kept 2", "+OK")]);
    // The second HSET removes the expiry.
    assert_eq!(store.take_events(), ["h hset", "h hexpire", "h hset"]);
}

#[test]
fn hsetex_can_require_that_the_key_exists_or_is_missing() {
    let mut store = Store::new(Protocol::Resp3, Some(1_000));
    store.expect(&[
        ("HSETEX h XX FIELDS 1 a 1", ":0"),
        ("TYPE h", "+none"),
        ("HSETEX h NX FIELDS 1 a 2", ":1"),
        ("HSETEX h NX FIELDS 1 b 3", ":0"),
        ("HSETEX h XX FNX FIELDS 1 a 4", ":0"),
        ("HSETEX h XX FNX FIELDS 1 b 5", ":1"),
        ("HSETEX h NX XX FIELDS 1 b 6", "-ERR Only one of XX or NX arguments can be specified"),
        ("HMGET h a b", "[2 5]"),
    ]);
}
