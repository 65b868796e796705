//! CBOR encodings of keys and byte strings for messages between nodes.

use kvd_types::{Database, Key};
use minicbor::encode::{self, Write};
use minicbor::{Decode, Decoder, Encode, Encoder, decode};

/// A key with its database.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct WireKey(pub Key<'static>);

impl<C> Encode<C> for WireKey {
    fn encode<W: Write>(&self, to: &mut Encoder<W>, _: &mut C) -> Result<(), encode::Error<W::Error>> {
        to.array(2)?.u8(self.0.database().number())?.bytes(self.0.as_bytes()).map(drop)
    }
}

impl<C> Decode<'_, C> for WireKey {
    fn decode(from: &mut Decoder<'_>, _: &mut C) -> Result<Self, decode::Error> {
        from.array()?;
        let database = Database::new(from.u8()?).ok_or_else(|| {
            decode::Error::message(
                "database number is out of \
             range",
            )
        })?;
        let key = Key::new(from.bytes()?.to_vec()).map_err(decode::Error::message)?;
        Ok(WireKey(key.in_database(database)))
    }
}

/// Encodes `Bytes` as a CBOR byte string. Use it with `#[cbor(with = "bytes")]`.
pub mod bytes {
    use ::bytes::Bytes;
    use minicbor::encode::{Error, Write};
    use minicbor::{Decoder, Encoder};

    pub fn encode<C, W: Write>(bytes: &Bytes, to: &mut Encoder<W>, _: &mut C) -> Result<(), Error<W::Error>> {
        to.bytes(bytes).map(drop)
    }

    pub fn decode<C>(from: &mut Decoder<'_>, _: &mut C) -> Result<Bytes, minicbor::decode::Error> {
        from.bytes().map(Bytes::copy_from_slice)
    }
}
