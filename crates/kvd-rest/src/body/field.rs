//! Types of individual body fields. `key` and `value` hold raw bytes (only UTF-8 in JSON), while `key_b64` and
//! `value_b64` hold base64.

use std::borrow::Cow;
use std::fmt;
use std::marker::PhantomData;

use base64::Engine as _;
use base64::display::Base64Display;
use base64::engine::general_purpose::{STANDARD, STANDARD_PAD_INDIFFERENT, URL_SAFE_PAD_INDIFFERENT};
use kvd_types::{ContentType, Etag, Revision, Ttl};
use serde::de::value::MapAccessDeserializer;
use serde::de::{Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::Format;
use crate::etag::write_etag;
use crate::ttl;

/// Unencoded bytes: a string in JSON, or a byte string in CBOR, where text strings are also accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Plain<'a> {
    Text(Cow<'a, str>),
    Bytes(Cow<'a, [u8]>),
}

/// Bytes that are serialized as base64.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Base64<'a>(Cow<'a, [u8]>);

/// The plain and base64 fields of a byte string. Exactly one should be present.
pub(super) type Pair<'a> = (Option<Plain<'a>>, Option<Base64<'a>>);

/// Puts `bytes` in the plain field if `format` can represent them and `forced` is false, and in the base64 field
/// otherwise.
#[inline]
pub(super) fn pair(bytes: &[u8], format: Format, forced: bool) -> Pair<'_> {
    let plain = match format {
        _ if forced => None,
        Format::Cbor => Some(Plain::Bytes(Cow::Borrowed(bytes))),
        Format::Json => std::str::from_utf8(bytes).ok().map(|text| Plain::Text(Cow::Borrowed(text))),
    };
    match plain {
        Some(plain) => (Some(plain), None),
        None => (None, Some(Base64::new(bytes))),
    }
}

/// Returns the bytes of whichever field is present, plain or base64. Returns `None` if both or neither are present.
pub(super) fn unpair((plain, base64): Pair<'_>) -> Option<Cow<'_, [u8]>> {
    match (plain, base64) {
        (Some(plain), None) => Some(plain.into_bytes()),
        (None, Some(base64)) => Some(base64.into_bytes()),
        _ => None,
    }
}

impl<'a> Plain<'a> {
    pub(super) fn into_bytes(self) -> Cow<'a, [u8]> {
        match self {
            Plain::Text(Cow::Borrowed(text)) => Cow::Borrowed(text.as_bytes()),
            Plain::Text(Cow::Owned(text)) => Cow::Owned(text.into_bytes()),
            Plain::Bytes(bytes) => bytes,
        }
    }
}

impl Serialize for Plain<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Plain::Text(text) => serializer.serialize_str(text),
            Plain::Bytes(bytes) => serializer.serialize_bytes(bytes),
        }
    }
}

impl<'de: 'a, 'a> Deserialize<'de> for Plain<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Either;
        impl<'de> Visitor<'de> for Either {
            type Value = Plain<'de>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a string")
            }

            fn visit_borrowed_str<E: Error>(self, text: &'de str) -> Result<Self::Value, E> {
                Ok(Plain::Text(Cow::Borrowed(text)))
            }

            fn visit_str<E: Error>(self, text: &str) -> Result<Self::Value, E> {
                Ok(Plain::Text(Cow::Owned(text.to_owned())))
            }

            fn visit_borrowed_bytes<E: Error>(self, bytes: &'de [u8]) -> Result<Self::Value, E> {
                Ok(Plain::Bytes(Cow::Borrowed(bytes)))
            }
        }

        deserializer.deserialize_any(Either)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum PlainOrNumber<'a> {
    Plain(Plain<'a>),
    Number(i64),
}

impl<'a> PlainOrNumber<'a> {
    pub(super) fn plain(self) -> Option<Plain<'a>> {
        match self {
            PlainOrNumber::Plain(plain) => Some(plain),
            PlainOrNumber::Number(_) => None,
        }
    }
}

impl Serialize for PlainOrNumber<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            PlainOrNumber::Plain(plain) => plain.serialize(serializer),
            PlainOrNumber::Number(number) => serializer.serialize_i64(*number),
        }
    }
}

impl<'de: 'a, 'a> Deserialize<'de> for PlainOrNumber<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Any;
        impl<'de> Visitor<'de> for Any {
            type Value = PlainOrNumber<'de>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a string or a number")
            }

            fn visit_i64<E: Error>(self, number: i64) -> Result<Self::Value, E> {
                Ok(PlainOrNumber::Number(number))
            }

            fn visit_u64<E: Error>(self, number: u64) -> Result<Self::Value, E> {
                i64::try_from(number).map(PlainOrNumber::Number).map_err(E::custom)
            }

            fn visit_borrowed_str<E: Error>(self, text: &'de str) -> Result<Self::Value, E> {
                Ok(PlainOrNumber::Plain(Plain::Text(Cow::Borrowed(text))))
            }

            fn visit_str<E: Error>(self, text: &str) -> Result<Self::Value, E> {
                Ok(PlainOrNumber::Plain(Plain::Text(Cow::Owned(text.to_owned()))))
            }

            fn visit_borrowed_bytes<E: Error>(self, bytes: &'de [u8]) -> Result<Self::Value, E> {
                Ok(PlainOrNumber::Plain(Plain::Bytes(Cow::Borrowed(bytes))))
            }
        }

        deserializer.deserialize_any(Any)
    }
}

impl<'a> Base64<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Base64<'a> {
        Base64(Cow::Borrowed(bytes))
    }

    pub(crate) fn into_bytes(self) -> Cow<'a, [u8]> {
        self.0
    }
}

impl Serialize for Base64<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&Base64Display::new(&self.0, &STANDARD))
    }
}

impl<'de> Deserialize<'de> for Base64<'_> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        parsed(deserializer, "base64 text", |text| {
            // Accept the standard or the URL-safe alphabet, but not a mix. Padding is optional.
            let url_safe = text.bytes().any(|byte| matches!(byte, b'-' | b'_'));
            let engine = if url_safe { &URL_SAFE_PAD_INDIFFERENT } else { &STANDARD_PAD_INDIFFERENT };
            engine.decode(text).map(|bytes| Base64(Cow::Owned(bytes))).map_err(|why| format!("invalid base64: {why}"))
        })
    }
}

/// An entity tag. It is written without the quotes that it has in HTTP headers, and read with or without them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EtagText(pub(super) Etag);

impl Serialize for EtagText {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut text = Vec::with_capacity(32);
        write_etag(self.0, &mut text);
        serializer.serialize_str(str::from_utf8(&text).expect("an entity tag is ASCII"))
    }
}

impl<'de> Deserialize<'de> for EtagText {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        parsed(deserializer, "an entity tag", |text| {
            if text.starts_with("W/") {
                return Err("a weak entity tag never matches; remove its W/ prefix");
            }
            let unquoted = text.strip_prefix('"').and_then(|text| text.strip_suffix('"')).unwrap_or(text);
            unquoted.parse().map(EtagText).map_err(|()| "expected an entity tag such as e1b2c3d4-42")
        })
    }
}

/// Serializes a revision as a plain number.
#[derive(Serialize, Deserialize)]
#[serde(remote = "Revision")]
pub(super) struct RevisionDef(u64);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct MediaType(Option<ContentType>);

impl MediaType {
    pub(super) fn new(content_type: &Option<ContentType>) -> MediaType {
        MediaType(content_type.clone())
    }

    pub(super) fn as_str(&self) -> &str {
        self.0.as_ref().map_or(ContentType::DEFAULT, ContentType::as_str)
    }

    /// Returns the content type to store, or `None` for the default.
    pub(super) fn stored(self) -> Option<ContentType> {
        self.0
    }
}

impl Serialize for MediaType {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

impl<'de> Deserialize<'de> for MediaType {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        parsed(deserializer, "a content type", |text| match text {
            ContentType::DEFAULT => Ok(MediaType(None)),
            _ => ContentType::new(text.as_bytes()).map(|content_type| MediaType(Some(content_type))),
        })
    }
}

/// An error for a command that cannot be sent as a batch. Examples are lists, history commands, an absolute expiry in a
/// transaction, and conditions that only headers can express (several entity tags, or `If-None-Match` with tags).
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this command cannot be sent as a batch")]
pub struct NoBatchForm;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TtlText(pub(super) Ttl);

impl TtlText {
    /// Converts a TTL to its body field. Returns `None` for the store's default TTL, which is requested by omitting the
    /// field.
    pub(super) fn of(ttl: Ttl) -> Result<Option<TtlText>, NoBatchForm> {
        match ttl {
            Ttl::Default => Ok(None),
            Ttl::At(_) => Err(NoBatchForm),
            Ttl::None | Ttl::Keep | Ttl::Ms(_) => Ok(Some(TtlText(ttl))),
        }
    }
}

impl Serialize for TtlText {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&ttl::to_text(self.0).expect("`of` accepts only TTLs with a text form"))
    }
}

impl<'de> Deserialize<'de> for TtlText {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        parsed(deserializer, "a time to live, such as \"30s\"", |text| ttl::parse(text).map(TtlText))
    }
}

/// A flag that can only be `true`. To turn it off, a request omits the field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct True;

impl Serialize for True {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bool(true)
    }
}

impl<'de> Deserialize<'de> for True {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if bool::deserialize(deserializer)? {
            Ok(True)
        } else {
            Err(D::Error::custom(
                "expected true; omit the field \
             instead of setting it to false",
            ))
        }
    }
}

/// Deserializes an optional field, rejecting an explicit `null` unless `T` accepts it.
pub(super) fn present<'de, D: Deserializer<'de>, T: Deserialize<'de>>(deserializer: D) -> Result<Option<T>, D::Error> {
    T::deserialize(deserializer).map(Some)
}

/// Like [`present`], but for a field that holds a map.
pub(super) fn present_object<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<Option<T>, D::Error> {
    Object::deserialize(deserializer).map(|Object(value)| Some(value))
}

/// A struct that must be encoded as a map. Derived `Deserialize` implementations would also accept an array.
#[derive(Serialize)]
#[serde(transparent)]
pub(super) struct Object<T>(pub(super) T);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Object<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Fields<T>(PhantomData<T>);
        impl<'de, T: Deserialize<'de>> Visitor<'de> for Fields<T> {
            type Value = Object<T>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a map")
            }

            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Self::Value, A::Error> {
                T::deserialize(MapAccessDeserializer::new(map)).map(Object)
            }
        }

        deserializer.deserialize_map(Fields(PhantomData))
    }
}

/// Deserializes the `value` field of a request. In CBOR it must be a byte string, not a text string.
pub(super) fn present_value<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Plain<'de>>, D::Error> {
    if deserializer.is_human_readable() {
        return present(deserializer);
    }
    <&[u8]>::deserialize(deserializer).map(|bytes| Some(Plain::Bytes(Cow::Borrowed(bytes))))
}

/// Deserializes a string and converts it with `parse`.
pub(super) fn parsed<'de, D: Deserializer<'de>, T, E: fmt::Display>(
    deserializer: D,
    expected: &'static str,
    parse: impl FnOnce(&str) -> Result<T, E>,
) -> Result<T, D::Error> {
    struct Text<F> {
        expected: &'static str,
        parse: F,
    }
    impl<T, E: fmt::Display, F: FnOnce(&str) -> Result<T, E>> Visitor<'_> for Text<F> {
        type Value = T;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str(self.expected)
        }

        fn visit_str<G: Error>(self, text: &str) -> Result<T, G> {
            (self.parse)(text).map_err(G::custom)
        }
    }

    deserializer.deserialize_str(Text { expected, parse })
}
