//! Computes the longest common subsequence of two values for the LCS command. Ties are broken in the same way as in
//! Redis.

use kvd_resp::encode::Output;

/// The maximum size of the dynamic programming table, in bytes.
pub const TABLE_BYTES_MAX: usize = 64 << 20;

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

/// Returns the size in bytes of the table needed to compare two values, or `None` if it exceeds the limit.
pub fn table_bytes(a: &[u8], b: &[u8]) -> Option<usize> {
    if a.is_empty() || b.is_empty() {
        return Some(0);
    }
    let bytes = (a.len() + 1).checked_mul(b.len() + 1)?.checked_mul(size_of::<u32>())?;
    Some(bytes).filter(|bytes| *bytes <= TABLE_BYTES_MAX)
}

/// Computes the longest common subsequence, allocating the amount of memory that [`table_bytes`] returns.
pub fn compare(a: &[u8], b: &[u8]) -> Common {
    if a.is_empty() || b.is_empty() {
        return Common { text: Vec::new(), pieces: Vec::new() };
    }

    let width = b.len() + 1;
    // The entry at (row, column) is the LCS length of `a[..row]` and `b[..column]`.
    let mut table = vec![0_u32; (a.len() + 1) * width];
    for (row, byte) in a.iter().enumerate() {
        let (above, below) = table[row * width..].split_at_mut(width);
        for (column, other) in b.iter().enumerate() {
            below[column + 1] = if byte == other { above[column] + 1 } else { above[column + 1].max(below[column]) };
        }
    }

    // Trace the subsequence back from the end of both values.
    let mut text = Vec::new();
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
        } else if table[(row - 1) * width + column] > table[row * width + column - 1] {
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
