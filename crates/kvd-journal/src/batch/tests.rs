//! Tests that batches round-trip, also when searched by key, and that malformed input is an error.

use kvd_types::Database;
use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::EffectCursor;

fn key() -> impl Strategy<Value = Key<'static>> {
    (vec(any::<u8>(), 0..40), database()).prop_map(|(bytes, database)| Key::new(bytes).unwrap().in_database(database))
}

fn database() -> impl Strategy<Value = Database> {
    prop_oneof![Just(0), 0u8..16].prop_map(|number| Database::new(number).unwrap())
}

/// Generates values, some of them large enough to be shared instead of copied.
fn value() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        9 => vec(any::<u8>(), 0..300),
        1 => any::<u8>().prop_map(|byte| vec![byte; COPIED_BYTES_MIN]),
    ]
}

pub(crate) fn effect() -> impl Strategy<Value = Effect<'static>> {
    let content_type = prop_oneof![
        Just(None),
        Just(Some(ContentType::new(b"text/plain").unwrap())),
        Just(Some(ContentType::new(&[b'x'; 255]).unwrap())),
    ];
    let put =
        (key(), value(), content_type, any::<Option<u64>>()).prop_map(|(key, value, content_type, expires_at_ms)| {
            Effect::Put { key, value: value.into(), content_type, expires_at_ms }
        });

    let reason = prop_oneof![Just(Reason::Asked), Just(Reason::Expired), Just(Reason::Evicted)];
    let delete = (key(), reason).prop_map(|(key, reason)| Effect::Delete { key, reason });
    prop_oneof![4 => put, 2 => delete, 1 => database().prop_map(Effect::Clear)]
}

#[test]
fn small_commits_share_a_buffer_and_large_ones_do_not_grow_it() {
    let mut buffer = EncodeBuffer::default();
    let mut encode = |value_bytes| {
        let value = vec![7; value_bytes].into();
        let put = Effect::Put { key: Key::new(vec![1; 16]).unwrap(), value, content_type: None, expires_at_ms: None };
        let encoded = Encoded::within(&mut buffer, None, [&put]).unwrap();
        (encoded, buffer.0.capacity())
    };

    for value_bytes in [0, 1, 8, 16, 64, 100] {
        let commits: Vec<Encoded> = (0..10_000).map(|_| encode(value_bytes).0).collect();
        let bytes: usize = commits.iter().map(|commit| commit.bytes.len()).sum();
        let follows = |pair: &[Encoded]| pair[0].bytes.as_ptr_range().end == pair[1].bytes.as_ptr();
        let pieces = 1 + commits.windows(2).filter(|pair| !follows(pair)).count();
        assert!(pieces <= bytes / SPACE_BYTES + 2, "{pieces} for {bytes} bytes, values of {value_bytes}");
    }

    let large_commit =
        vec![
            Effect::Put { key: Key::empty(), value: vec![7; 10_000].into(), content_type: None, expires_at_ms: None };
            100
        ];
    assert!(Encoded::within(&mut buffer, None, &large_commit).unwrap().bytes.len() > 1_000_000);
    assert!(buffer.0.capacity() <= SPACE_BYTES, "{}", buffer.0.capacity());
}

#[test]
fn a_database_above_15_is_an_error() {
    let error = decode_effect(Values::Copied, &mut &[CLEAR, 0, 0, 16][..]).unwrap_err();
    assert!(error.contains("above 15"), "{error}");
}

proptest! {
    #[test]
    fn batches_round_trip(
        batches in vec((any::<u64>(), any::<Option<u64>>(), vec(effect(), 0..5)), 0..4),
    ) {
        let mut bytes = Vec::new();
        for (revision, time_ms, effects) in &batches {
            let mut encoded = Encoded::at(*time_ms, effects).unwrap();
            encoded.stamp(Revision(*revision));
            for part in encoded.parts() {
                bytes.extend_from_slice(part);
            }
        }

        let whole = Bytes::from(bytes);
        for values in [Values::Copied, Values::Shared(&whole)] {
            let mut from = &whole[..];
            for (revision, time_ms, effects) in &batches {
                let batch = RawBatch::next(&mut from).unwrap().unwrap();
                prop_assert_eq!(batch.stamp, Stamp { revision: Revision(*revision), time_ms: *time_ms });
                prop_assert_eq!(batch.has_clear(), matches!(effects.first(), Some(Effect::Clear(_))));
                let found: Result<Vec<_>, _> = batch.effects(values).map(|found| found.map(|(_, effect)| effect)).collect();
                prop_assert_eq!(&found.unwrap(), effects);
            }
            prop_assert!(RawBatch::next(&mut from).unwrap().is_none());
        }
    }

    #[test]
    fn size_estimate_is_a_tight_upper_bound(
        time_ms in any::<Option<u64>>(),
        effects in vec(effect(), 0..5),
    ) {
        let empty = if time_ms.is_some() { BatchSize::EMPTY.timed() } else { BatchSize::EMPTY };
        let size = effects.iter().fold(empty, |size, effect| match effect {
            Effect::Put { key, value, content_type, .. } => {
                size.put(key.len(), value.len(), content_type.as_ref().map_or(0, |text| text.as_bytes().len()))
            }
            Effect::Delete { key, .. } => size.delete(key.len()),
            Effect::Clear(_) => size.clear(),
            Effect::Patch { .. } | Effect::Delta { .. } => unreachable!("these tests write only whole strings"),
        });

        let encoded = Encoded::at(time_ms, &effects).unwrap();
        let expiries_bytes = 8 * effects.len();
        prop_assert!((encoded.len()..=encoded.len() + expiries_bytes).contains(&size.bytes()));
        prop_assert_eq!(encoded.count(), effects.len());
        prop_assert_eq!(encoded.effects(), effects);
    }

    #[test]
    fn effects_are_found_by_key_from_any_position(
        effects in vec(effect(), 0..6),
        wanted in any::<u8>(),
    ) {
        let encoded = Encoded::new(&effects).unwrap();
        let is_wanted = |key: &[u8]| key.len() as u8 % 3 == wanted % 3;
        let expected = effects.into_iter().filter(|effect| match effect {
            Effect::Put { key, .. } | Effect::Delete { key, .. } => is_wanted(key.as_bytes()),
            Effect::Clear(_) => true,
            Effect::Patch { .. } | Effect::Delta { .. } => unreachable!("these tests write only whole strings"),
        });

        let mut cursor = EffectCursor::default();
        for effect in expected {
            let mut saved_cursor = cursor;
            let found = encoded.next_effect(&mut cursor, is_wanted);
            prop_assert_eq!(found.as_ref(), Some(&effect));
            // Resuming from a saved position finds the same effect.
            prop_assert_eq!(encoded.next_effect(&mut saved_cursor, is_wanted), found);
        }
        prop_assert_eq!(encoded.next_effect(&mut cursor, is_wanted), None);
    }

    #[test]
    fn arbitrary_bytes_never_panic(bytes in vec(any::<u8>(), 0..100)) {
        if let Ok(Some(batch)) = RawBatch::next(&mut &bytes[..]) {
            batch.has_clear();
            for effect in batch.effects(Values::Copied) {
                drop(effect);
            }
        }
    }

    #[test]
    fn truncated_batch_is_an_error(effects in vec(effect(), 1..4), cut in any::<prop::sample::Index>()) {
        let encoded = Encoded::new(&effects).unwrap();
        let len = 1 + cut.index(encoded.len() - 1);
        let bytes: Vec<u8> = encoded.parts().flatten().copied().collect();
        prop_assert!(RawBatch::next(&mut &bytes[..len]).is_err());
    }
}
