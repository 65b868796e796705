//! Examples of the commands on sorted sets.

use std::time::Duration;

use kvd_types::Wait;

use crate::Target;
use crate::reply::Protocol;
use crate::store::Store;

fn store() -> Store {
    Store::new(Protocol::Resp3, Some(1_000))
}

#[test]
fn members_are_ordered_by_score_and_then_by_name() {
    store().expect(&[
        ("ZADD z 2 b 1 c 2 a inf d -0 e", ":5"),
        ("ZRANGE z 0 -1", "[e c a b d]"),
        ("ZRANGE z +inf (1 BYSCORE REV LIMIT 1 2 WITHSCORES", "[[b ,2] [a ,2]]"),
        ("ZREVRANK z a WITHSCORE", "[:2 ,2]"),
        ("ZCOUNT z (-0 (inf", ":3"),
        ("ZSCORE z e", ",0"),
        ("ZREMRANGEBYSCORE z -inf 2", ":4"),
        ("ZPOPMAX z", "[d ,inf]"),
        ("TYPE z", "+none"),
    ]);
}

#[test]
fn names_can_be_searched_if_scores_increase_with_them() {
    store().expect(&[("ZADD z 1 a 2 b 2 c 3 d", ":4"), ("ZRANGEBYLEX z (a [c", "[b c]"), ("ZLEXCOUNT z [bb +", ":2")]);
}

#[test]
fn a_source_can_be_a_set_or_the_destination() {
    store().expect(&[
        ("ZADD z 1 a inf b", ":2"),
        ("SADD s a c", ":2"),
        ("ZUNIONSTORE z 2 z s WEIGHTS 0 3", ":3"),
        ("ZRANGE z 0 -1 WITHSCORES", "[[b ,0] [a ,3] [c ,3]]"),
        ("ZINTERSTORE s 2 z missing", ":0"),
        ("TYPE s", "+none"),
    ]);
}

#[test]
fn requests_that_fail_or_change_nothing_do_not_write() {
    let mut store = store();
    store.expect(&[
        ("ZADD z inf a", ":1"),
        ("ZADD z 1 b x c", "-ERR value is not a valid float"),
        ("ZINCRBY z -inf a", "-ERR resulting score is not a number (NaN)"),
        ("ZADD z CH inf a", ":0"),
        ("ZADD other XX 1 a", ":0"),
        ("ZPOPMIN z 0", "[]"),
    ]);
    assert_eq!((store.changes, store.take_events()), (1, vec!["z zadd".to_owned()]));
}

#[test]
fn a_blocking_pop_waits_only_if_all_keys_are_missing() {
    let mut store = store();
    store.expect(&[("BZPOPMIN y z 1.5", "nil")]);
    assert_eq!(store.wait, Some(Wait { timeout: Some(Duration::from_millis(1_500)), ..Wait::default() }));

    store.expect(&[("ZADD z 1 a 2 b", ":2"), ("BZMPOP 0 2 y z MAX COUNT 5", "[z [[b ,2] [a ,1]]]")]);
    assert_eq!(store.wait, None);
}

#[test]
fn only_commands_that_visit_many_members_are_long() {
    let mut store = store();
    for number in 0..300 {
        store.run(&format!("ZADD z {number} m{number}"));
    }

    for (line, is_long) in [
        ("ZCOUNT z -inf +inf", false),
        ("ZRANGEBYSCORE z -inf +inf LIMIT 290 5", false),
        ("ZINTERCARD 2 z z LIMIT 3", false),
        ("ZRANGE z 0 -1", true),
        ("ZUNION 1 z", true),
        ("ZDIFF 2 z z", true),
        ("ZPOPMIN z 100", true),
        ("ZREMRANGEBYRANK z 0 -2", true),
    ] {
        store.long_operations = 0;
        store.run(line);
        assert_eq!(store.long_operations, usize::from(is_long), "{line}");
    }
}

#[test]
fn zscan_can_omit_the_scores() {
    store().expect(&[
        ("ZADD z 1 a", ":1"),
        ("ZSCAN z 0 NOSCORES", "[0 [a]]"),
        ("HSET h f v", ":1"),
        ("HSCAN h 0 NOSCORES", "-ERR syntax error"),
    ]);
}
