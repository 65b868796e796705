//! Classifies keys by their names: `app:user:7` and `app:user:ann` belong to one family, and `app:session:7` to
//! another.

use std::hash::{DefaultHasher, Hash, Hasher};

use kvd_types::Key;

/// The database and the fixed words of a key, as a hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Family(u64);

impl Family {
    /// The family of all clears.
    pub(super) const CLEAR: Family = Family(0);

    /// The family of deletions whose keys have no recognizable kind.
    pub(super) const MIXED: Family = Family(1);

    /// Returns the family of a key. The last segment of the key, and every segment with a digit, count as IDs.
    pub(super) fn of(key: &Key<'_>) -> Family {
        let name = key.as_bytes();
        // In `user:ann@example.com`, the other punctuation is a part of the ID.
        let separators: &[u8] = if name.contains(&b':') || name.contains(&b'/') { b":/" } else { b".-_|#" };
        let mut segments = name.split(|byte| separators.contains(byte));
        let last = segments.next_back().unwrap_or_default();

        let mut hasher = DefaultHasher::new();
        key.database().index().hash(&mut hasher);
        for word in segments.clone().filter(|segment| !segment.iter().any(u8::is_ascii_digit)) {
            word.hash(&mut hasher);
        }
        if segments.count() < 2 {
            numbered_word(last).hash(&mut hasher);
        }
        Family(hasher.finish())
    }
}

/// Returns the word of a segment such as `user7` or `user-7`. A hexadecimal ID has no word.
fn numbered_word(segment: &[u8]) -> Option<&[u8]> {
    let (word, rest) = segment.split_at(segment.iter().position(|byte| !byte.is_ascii_lowercase())?);
    let number = rest.strip_prefix(b"-").or(rest.strip_prefix(b"_")).unwrap_or(rest);

    let is_word = word.len() >= 3 && !word.iter().all(u8::is_ascii_hexdigit);
    (is_word && number.iter().all(u8::is_ascii_digit)).then_some(word)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_that_differ_only_in_their_ids_share_a_family() {
        let families = [
            &["app:user:7", "app:user:ann", "app:user:bob7", "app:user:ann@example.com", "app:user:7:profile"][..],
            &["app:session:7", "app:session:0af3-77"],
            &["app:v2:cart:7", "app:v3:cart:8"],
            &["app:user7", "app:user-8"],
            &["app:session7"],
            &["app:7", "app:abc7", "app:ann"],
            &["job_7", "job.8"],
            &["7", "ann", "0af3"],
        ];
        let family = |name: &str| Family::of(&Key::new(name.as_bytes().to_vec()).unwrap());

        for (index, names) in families.iter().enumerate() {
            for (other_index, others) in families.iter().enumerate() {
                for name in *names {
                    assert_eq!(family(name) == family(others[0]), index == other_index, "{name} and {}", others[0]);
                }
            }
        }
    }
}
