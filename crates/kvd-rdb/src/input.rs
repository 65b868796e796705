//! Decodes the primitives of RDB: lengths, strings and LZF compression.

use crate::{Result, damaged};

/// The most that LZF can expand its input: a back-reference of 3 bytes copies up to 264.
const LZF_RATIO_MAX: usize = 88;

/// A source of RDB data.
pub trait Input: Sized {
    /// Reads `length` bytes. A corrupt length must not cause a larger allocation than the available data needs.
    fn bytes(&mut self, length: u64) -> Result<Vec<u8>>;

    fn array<const N: usize>(&mut self) -> Result<[u8; N]>;

    /// Announces an allocation of about `bytes`. An error stops the reader.
    fn reserve(&mut self, _bytes: usize) -> Result<()> {
        Ok(())
    }

    /// Announces that a compressed string expands to `bytes`. An error stops the reader.
    fn expand(&mut self, bytes: usize) -> Result<()> {
        self.reserve(bytes)
    }

    fn byte(&mut self) -> Result<u8> {
        self.array().map(|[byte]| byte)
    }

    /// Reads a number in the encoding of lengths.
    fn number(&mut self) -> Result<u64> {
        match length(self)? {
            Length::Of(number) => Ok(number),
            Length::Coded(_) => Err(damaged("expected a number, found an encoded string")),
        }
    }

    /// Reads a string in any encoding.
    fn text(&mut self) -> Result<Vec<u8>> {
        let number = match length(self)? {
            Length::Of(length) => return self.bytes(length),
            Length::Coded(0) => i8::from_le_bytes(self.array()?).into(),
            Length::Coded(1) => i16::from_le_bytes(self.array()?).into(),
            Length::Coded(2) => i32::from_le_bytes(self.array()?),
            Length::Coded(3) => return compressed(self),
            Length::Coded(_) => return Err(damaged("unknown string encoding")),
        };
        Ok(number.to_string().into_bytes())
    }
}

enum Length {
    Of(u64),
    /// The ID of the special encoding (integer or LZF) of the string that follows.
    Coded(u8),
}

fn length(input: &mut impl Input) -> Result<Length> {
    let first = input.byte()?;
    let low = first & 0x3f;
    Ok(match first >> 6 {
        0 => Length::Of(low.into()),
        1 => Length::Of(u16::from_be_bytes([low, input.byte()?]).into()),
        2 if low == 0 => Length::Of(u32::from_be_bytes(input.array()?).into()),
        2 if low == 1 => Length::Of(u64::from_be_bytes(input.array()?)),
        3 => Length::Coded(low),
        _ => return Err(damaged("invalid length encoding")),
    })
}

fn compressed(input: &mut impl Input) -> Result<Vec<u8>> {
    let corrupt = || damaged("corrupt compressed string");
    let packed_length = input.number()?;
    let length = input.number()?;
    let packed = input.bytes(packed_length)?;

    let length_max = packed.len().saturating_mul(LZF_RATIO_MAX);
    let length = usize::try_from(length).ok().filter(|length| *length <= length_max).ok_or_else(corrupt)?;
    input.expand(length)?;
    decompress_lzf(&packed, length).ok_or_else(corrupt)
}

/// Decompresses LZF data. Returns `None` if it is invalid or does not expand to `length` bytes.
fn decompress_lzf(mut packed: &[u8], length: usize) -> Option<Vec<u8>> {
    let mut bytes: Vec<u8> = Vec::with_capacity(length);

    while let Some(control) = packed.split_off_first().copied().map(usize::from) {
        let room = length - bytes.len();
        if control < 32 {
            bytes.extend_from_slice(packed.split_off(..=control).filter(|literal| literal.len() <= room)?);
            continue;
        }

        let mut take = || packed.split_off_first().copied().map(usize::from);
        let run = match control >> 5 {
            7 => 9 + take()?,
            run => 2 + run,
        };
        let begin = bytes.len().checked_sub(((control & 0x1f) << 8 | take()?) + 1).filter(|_| run <= room)?;

        // A back-reference may overlap its own output, which then repeats.
        let end = bytes.len() + run;
        while bytes.len() < end {
            bytes.extend_from_within(begin..bytes.len().min(begin + end - bytes.len()));
        }
    }
    (bytes.len() == length).then_some(bytes)
}
