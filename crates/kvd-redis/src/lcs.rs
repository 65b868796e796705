//! Computes the longest common subsequence of two values for the LCS command. Ties are broken in the same way as in
//! Redis.

use bytes::Bytes;
use kvd_resp::encode::Output;
use kvd_types::Entry;

use crate::reply;

/// The maximum size of the dynamic programming table, in bytes.
pub const TABLE_BYTES_MAX: usize = 64 << 20;

pub const TOO_LARGE: &str = "ERR Insufficient memory, transient memory for LCS exceeds 64 MiB";

/// The options of the LCS command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lcs {
    /// LEN: return only the length.
    pub length: bool,
    /// IDX: return the positions of the matches instead of their text.
    pub with_indexes: bool,
    /// MINMATCHLEN: the minimum length of a reported match.
    pub piece_bytes_min: usize,
    /// WITHMATCHLEN: also return the length of each match.
    pub piece_lengths: bool,
}

/// The longest common subsequence of two values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Common {
    text: Vec<u8>,
    /// The contiguous matches, from last to first.
    pieces: Vec<Piece>,
}

/// A contiguous run of bytes that occurs in both values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Piece {
    /// The start offset in each of the two values.
    begins: [usize; 2],
    len: usize,
}

/// Returns the values of the two keys that LCS has read. A missing key counts as an empty string.
pub fn strings(entries: Vec<Option<Entry>>) -> Result<[Bytes; 2], &'static str> {
    let mut strings = [Bytes::new(), Bytes::new()];
    for (string, entry) in strings.iter_mut().zip(entries) {
        *string =
            reply::string(entry).map_err(|_| "ERR The specified keys must contain string values")?.unwrap_or_default();
    }
    Ok(strings)
}

/// Returns a bound on the bytes of the table needed to compare two values, or `None` if it exceeds the limit.
pub fn table_bytes(a: &[u8], b: &[u8]) -> Option<usize> {
    if a.is_empty() || b.is_empty() {
        return Some(0);
    }
    let bytes = (a.len() + 1).checked_mul(b.len() + 1)?.checked_mul(size_of::<u32>())?;
    Some(bytes).filter(|bytes| *bytes <= TABLE_BYTES_MAX)
}

/// The dynamic programming table in its bit-parallel form, which computes 64 columns in one step.
struct Table {
    /// For each prefix of `a`, one bit for each byte of `b`. The bit is clear if that byte makes the subsequence longer.
    rows: Vec<u64>,
    row_words: usize,
}

impl Table {
    fn new(a: &[u8], b: &[u8]) -> Table {
        let row_words = b.len().div_ceil(64);

        // Each distinct byte of `a` gets a row that marks its positions in `b`. All other bytes share the first row.
        let mut starts = [0; 256];
        let mut end = row_words;
        for byte in a {
            if starts[usize::from(*byte)] == 0 {
                starts[usize::from(*byte)] = end;
                end += row_words;
            }
        }
        let mut positions = vec![0_u64; end];
        for (column, byte) in b.iter().enumerate() {
            positions[starts[usize::from(*byte)] + column / 64] |= 1 << (column % 64);
        }

        let mut rows = vec![u64::MAX; (a.len() + 1) * row_words];
        for (row, byte) in a.iter().enumerate() {
            let (above, below) = rows[row * row_words..].split_at_mut(row_words);
            let mut carry = false;
            for ((above, below), matches) in above.iter().zip(below).zip(&positions[starts[usize::from(*byte)]..]) {
                let sum;
                (sum, carry) = above.carrying_add(above & matches, carry);
                *below = sum | above & !matches;
            }
        }
        Table { rows, row_words }
    }

    /// Returns whether `a[..row]` has a longer common subsequence with `b[..column]` than with `b[..column - 1]`.
    fn grows_at(&self, row: usize, column: usize) -> bool {
        self.rows[row * self.row_words + (column - 1) / 64] >> ((column - 1) % 64) & 1 == 0
    }
}

/// Computes the longest common subsequence, allocating at most about the amount of memory that [`table_bytes`] returns.
pub fn compare(a: &[u8], b: &[u8]) -> Common {
    if a.is_empty() || b.is_empty() {
        return Common { text: Vec::new(), pieces: Vec::new() };
    }

    let table = Table::new(a, b);

    // Trace the subsequence back from the end of both values.
    let mut text = Vec::with_capacity(a.len().min(b.len()));
    let mut pieces: Vec<Piece> = Vec::new();
    let mut row = a.len();
    let mut column = b.len();
    while row > 0 && column > 0 {
        if a[row - 1] == b[column - 1] {
            row -= 1;
            column -= 1;
            text.push(a[row]);
            match pieces.last_mut() {
                Some(piece) if piece.begins == [row + 1, column + 1] => {
                    *piece = Piece { begins: [row, column], len: piece.len + 1 };
                }
                _ => pieces.push(Piece { begins: [row, column], len: 1 }),
            }
        } else if table.grows_at(row, column) {
            row -= 1;
        } else {
            column -= 1;
        }
    }

    text.reverse();
    Common { text, pieces }
}

impl Lcs {
    /// Writes the LCS reply in the form that the options select.
    pub fn write_reply(&self, output: &mut Output, common: &Common) {
        if self.length {
            return output.count(common.text.len());
        }
        if !self.with_indexes {
            return output.bulk(&common.text);
        }

        let matches: Vec<_> = common.pieces.iter().filter(|piece| piece.len >= self.piece_bytes_min).collect();
        output.map(2);
        output.bulk(b"matches");
        output.array(matches.len());
        for Piece { begins, len } in matches {
            output.array(2 + usize::from(self.piece_lengths));
            for begin in begins {
                output.array(2);
                output.count(*begin);
                output.count(begin + len - 1);
            }
            if self.piece_lengths {
                output.count(*len);
            }
        }

        output.bulk(b"len");
        output.count(common.text.len());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_agrees_with_the_plain_recurrence() {
        let mut rng = fastrand::Rng::with_seed(1);
        for symbols in 1..40 {
            let [a, b] = [rng.usize(1..100), rng.usize(1..200)]
                .map(|len| (0..len).map(|_| rng.u8(..symbols)).collect::<Vec<_>>());
            let table = Table::new(&a, &b);

            let mut lengths = vec![0; b.len() + 1];
            for row in 1..=a.len() {
                let above = lengths.clone();
                for column in 1..=b.len() {
                    let diagonal = above[column - 1] + usize::from(a[row - 1] == b[column - 1]);
                    lengths[column] = diagonal.max(above[column]).max(lengths[column - 1]);
                    assert_eq!(table.grows_at(row, column), lengths[column] > lengths[column - 1]);
                }
            }
        }
    }

    #[test]
    fn table_size_is_limited() {
        let large = vec![b'a'; TABLE_BYTES_MAX / size_of::<u32>() / 2];
        assert_eq!(table_bytes(&large[1..], b"a"), Some(TABLE_BYTES_MAX));
        assert_eq!(compare(&large[1..], b"a").text, b"a");
        assert_eq!(
            [table_bytes(&large, b"a"), table_bytes(&large, &large), table_bytes(&large, b"")],
            [None, None, Some(0)]
        );
        assert_eq!(compare(&large, b"").text, b"");
    }
}
