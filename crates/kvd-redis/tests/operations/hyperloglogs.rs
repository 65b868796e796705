//! Examples of the commands on HyperLogLogs.

use crate::reply::{Protocol, Reply};
use crate::store::Store;
use crate::{Target, words};

fn stored_bytes(store: &mut Store) -> usize {
    store.call(&words("GET h")).strings()[0].len()
}

/// The counts and sizes are those of Redis 7.4.
#[test]
fn counts_equal_those_of_redis_in_both_encodings() {
    let mut store = Store::new(Protocol::Resp3, None);
    for (elements, count, bytes) in [(3, 3, 27), (100, 100, 287), (1000, 994, 1870), (20000, 19902, 12304)] {
        let elements: Vec<_> = (0..elements).map(|number| format!("element-{number}")).collect();
        store.expect(&[(&format!("PFADD h {}", elements.join(" ")), ":1"), ("PFADD h element-0", ":0")]);
        assert_eq!(store.call(&words("PFCOUNT h")), Reply::Integer(count));
        assert_eq!(stored_bytes(&mut store), bytes);
    }
}

#[test]
fn damaged_strings_are_rejected() {
    let sparse = |runs: &[u8]| [b"HYLL\x01\0\0\0\0\0\0\0\0\0\0\x80", runs].concat();
    let corrupted = "-INVALIDOBJ Corrupted HLL object detected";
    let invalid = "-WRONGTYPE Key is not a valid HyperLogLog string value.";

    for (string, error) in [
        (sparse(b""), corrupted),
        (sparse(b"\x7f"), corrupted),
        (sparse(b"\x7f\xfe"), corrupted),
        (sparse(b"\x7f\xfe\x83"), corrupted),
        (sparse(&b"\x7f\xff".repeat(1_000)), corrupted),
        (b"HYLL".to_vec(), invalid),
        ([&b"HYLL"[..], &[0; 100]].concat(), invalid),
    ] {
        let mut store = Store::new(Protocol::Resp3, None);
        store.call(&vec![b"SET".to_vec(), b"h".to_vec(), string]);
        store.expect(&[("PFADD h a", error), ("PFCOUNT h", error), ("PFMERGE other h", error)]);
    }
}

#[test]
fn a_change_marks_the_count_of_a_dense_string_as_stale() {
    let mut store = Store::new(Protocol::Resp3, None);
    let empty_with_count = [&b"HYLL"[..], &[0; 12_300]].concat();
    store.call(&vec![b"SET".to_vec(), b"h".to_vec(), empty_with_count]);

    for count in 1..50 {
        store.expect(&[(&format!("PFADD h element-{count}"), ":1"), ("PFCOUNT h", &format!(":{count}"))]);
        assert_eq!(store.call(&words("GET h")).strings()[0][..16], *b"HYLL\0\0\0\0\0\0\0\0\0\0\0\x80");
    }
}
