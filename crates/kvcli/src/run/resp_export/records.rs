//! Decodes an NDJSON export, one record at a time. An unknown field or type is an error, because ignoring it would lose data.

use std::io::BufRead as _;

use anyhow::{Context as _, Result, ensure};
use kvd_rest::body::Format;
use kvd_rest::import::items_at_end;
use serde::Deserialize;

use crate::input::Record;

/// The newest version of the export format that this module can read.
const VERSION_MAX: u64 = 2;

/// An incremental decoder that checks the header and the trailer of an export.
#[derive(Default)]
pub(super) struct Decoder {
    /// The received part of the current line.
    line: Vec<u8>,
    /// The number of complete lines.
    lines: u64,
    /// The number of keys whose last record has been decoded.
    keys: u64,
    /// The number of keys according to the trailer, once it has arrived.
    declared_keys: Option<u64>,
}

impl Decoder {
    /// Consumes `input` up to the end of the current line. Returns the key's record that this completes, if any.
    pub(super) fn read(&mut self, input: &mut &[u8]) -> Result<Option<Record>> {
        input.read_until(b'\n', &mut self.line)?;
        if !self.line.ends_with(b"\n") {
            return Ok(None);
        }

        self.lines += 1;
        let record = self.decode_line().with_context(|| format!("line {}", self.lines));
        self.line.clear();
        record
    }

    fn decode_line(&mut self) -> Result<Option<Record>> {
        if self.lines == 1 {
            let HeaderWire { kvd_export: version } = serde_json::from_slice(&self.line)?;
            ensure!(version <= VERSION_MAX, "expected format version {VERSION_MAX} or older, found {version}");
            return Ok(None);
        }

        ensure!(self.declared_keys.is_none(), "unexpected data after the last record");
        let Some(record) = Record::decode(&self.line)? else {
            self.declared_keys = items_at_end(Format::Json, &self.line);
            return Ok(None);
        };

        self.keys += u64::from(record.is_last());
        Ok(Some(record))
    }

    /// Returns the number of keys, or an error if the export is incomplete.
    pub(super) fn finish(self) -> Result<u64> {
        let declared_keys = self.declared_keys.context("the last record is missing")?;
        ensure!(declared_keys == self.keys, "expected {declared_keys} keys, found {}", self.keys);
        Ok(self.keys)
    }
}

#[derive(Deserialize)]
struct HeaderWire {
    kvd_export: u64,
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::Index;
    use proptest::test_runner::RngSeed;

    use super::*;

    const EXPORT: &str = concat!(
        "{\"kvd_export\":2}\n",
        r#"{"db":1,"key_b64":"/w==","value":"1","content_type":"text/plain","expires_at_ms":5}"#,
        "\n",
        r#"{"key":"z","type":"zset","members":[{"value":"a","score":"-inf"},{"value":"b","score":0.1}]}"#,
        "\n",
        r#"{"key":"s","type":"stream","more":true,"members":[{"id":"1-1","fields":[{"field":"f","value":"v"}]}]}"#,
        "\n",
        r#"{"key":"s","type":"stream","part":1,"members":[],"state":[{"record":"group","group":"g","id":"1-1"}]}"#,
        "\n{\"end\":true,\"items\":3}\n",
    );

    /// Decodes an export that arrives in pieces of `piece_bytes`, and returns its number of keys.
    fn decode(export: &[u8], piece_bytes: usize) -> Result<u64> {
        let mut decoder = Decoder::default();
        for mut piece in export.chunks(piece_bytes) {
            while !piece.is_empty() {
                decoder.read(&mut piece)?;
            }
        }
        decoder.finish()
    }

    #[test]
    fn data_that_would_be_lost_is_an_error() {
        for (from, to, message) in [
            ("\"kvd_export\":2", "\"kvd_export\":3", "line 1: expected format version 2 or older, found 3"),
            ("content_type", "colour", "line 2: unknown field `colour`"),
            ("zset", "vector", "line 3: `type` must be hash, set, list, zset or stream"),
            ("\"record\":\"group\"", "\"record\":\"producer\"", "line 5: unknown variant `producer`"),
            ("\"items\":3", "\"items\":4", "expected 4 keys, found 3"),
        ] {
            let error = decode(EXPORT.replace(from, to).as_bytes(), usize::MAX).unwrap_err();
            assert!(format!("{error:#}").starts_with(message), "{error:#}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn damage_never_changes_the_number_of_keys(position: Index, byte: u8, piece_bytes in 1..200usize) {
            let mut export = EXPORT.as_bytes().to_vec();
            let position = position.index(export.len());
            prop_assert_eq!(decode(&export, piece_bytes).ok(), Some(3));
            prop_assert!(decode(&export[..position], piece_bytes).is_err());

            export[position] = byte;
            prop_assert!(matches!(decode(&export, piece_bytes), Ok(3) | Err(_)));
        }
    }
}
