//! The function libraries in the body of `/v1/functions` and in the header of an export.

use std::collections::BTreeSet;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::field::Base64;

/// A set of function libraries.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Libraries {
    /// The source code of each library, as FUNCTION LOAD takes it. Its first line has the library's name.
    #[serde(rename = "sources_b64", serialize_with = "encode", deserialize_with = "decode")]
    pub sources: BTreeSet<Vec<u8>>,
}

impl Libraries {
    /// Returns whether the set has no library.
    pub fn is_empty(&self) -> bool {
        self.sources.is_empty()
    }
}

impl FromIterator<Vec<u8>> for Libraries {
    fn from_iter<I: IntoIterator<Item = Vec<u8>>>(sources: I) -> Libraries {
        Libraries { sources: sources.into_iter().collect() }
    }
}

fn encode<S: Serializer>(sources: &BTreeSet<Vec<u8>>, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(sources.iter().map(|source| Base64::new(source)))
}

fn decode<'de, D: Deserializer<'de>>(deserializer: D) -> Result<BTreeSet<Vec<u8>>, D::Error> {
    let sources = Vec::<Base64<'_>>::deserialize(deserializer)?;
    Ok(sources.into_iter().map(|source| source.into_bytes().into_owned()).collect())
}
