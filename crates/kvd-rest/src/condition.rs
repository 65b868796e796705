//! Parses and formats `If-Match` and `If-None-Match` (RFC 9110, section 13.1). For a write, they become a [`Condition`]
//! that the engine evaluates. For a read, they are compared here with the version that was read.

use http::header::{IF_MATCH, IF_NONE_MATCH};
use http::{HeaderName, HeaderValue};
use kvd_types::{Condition, Etag};

use super::code::BAD_HEADER;
use super::headers::FieldValue;
use super::problem::Problem;

/// Returns the header that expresses `condition` for a single key. Returns `None` if there is no condition, or if it
/// can only be sent in a batch (revision and value conditions).
pub fn to_header(condition: &Condition) -> Option<(HeaderName, HeaderValue)> {
    let any = HeaderValue::from_static("*");
    match condition {
        Condition::Exists => Some((IF_MATCH, any)),
        Condition::Absent => Some((IF_NONE_MATCH, any)),
        Condition::AnyOf(tags) => Some((IF_MATCH, quoted(tags)?)),
        Condition::NoneOf(tags) => Some((IF_NONE_MATCH, quoted(tags)?)),
        Condition::Always | Condition::Revision(_) | Condition::Value(_) | Condition::StreamUnchanged { .. } => None,
    }
}

/// Formats entity tags as a header value. Returns `None` for an empty list, which a header cannot express.
fn quoted(tags: &[Etag]) -> Option<HeaderValue> {
    let list = tags.iter().map(|tag| format!("\"{tag}\"")).collect::<Vec<_>>().join(", ");
    if list.is_empty() { None } else { Some(HeaderValue::try_from(list).expect("tags are hexadecimal digits")) }
}

/// The parsed value of `If-Match` or `If-None-Match`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct TagList {
    /// Whether the header is `*`.
    any: bool,
    /// The tags that are in kvd's format. Other tags can never match.
    tags: Vec<Etag>,
    /// Whether `If-Match` has a weak tag.
    has_dropped_weak_tag: bool,
}

impl TagList {
    /// Adds the tags of one `If-Match` line. Weak tags are dropped because they never match.
    pub(crate) fn add_strong(&mut self, value: FieldValue<'_>) -> Result<(), Problem> {
        self.add(value, false, "If-Match")
    }

    /// Adds the tags of one `If-None-Match` line, ignoring any `W/` prefix.
    pub(crate) fn add_weak(&mut self, value: FieldValue<'_>) -> Result<(), Problem> {
        self.add(value, true, "If-None-Match")
    }

    fn add(&mut self, value: FieldValue<'_>, weak_too: bool, header: &str) -> Result<(), Problem> {
        if value == "*" {
            self.any = true;
            return Ok(());
        }

        // Nearly all clients return one tag as they received it.
        if let [b'"', text @ .., b'"'] = value.as_bytes()
            && let Some(tag) = Etag::from_ascii(text)
            && self.tags.is_empty()
        {
            self.tags = vec![tag];
            return Ok(());
        }

        let tags = parse_tags(value.as_bytes()).ok_or_else(|| {
            Problem::new(BAD_HEADER, format!("{header} must be * or a list of entity tags such as \"e1b2c3d4-42\""))
        })?;
        self.tags.extend(tags.iter().filter(|(weak, _)| weak_too || !weak).filter_map(|(_, tag)| *tag));
        self.has_dropped_weak_tag |= !weak_too && tags.iter().any(|(weak, _)| *weak);
        Ok(())
    }

    pub(crate) fn has_dropped_weak_tag(&self) -> bool {
        self.has_dropped_weak_tag
    }

    /// Returns whether the list matches an existing key. `current` is `None` if the key's version has no tag yet.
    pub(crate) fn matches(&self, current: Option<Etag>) -> bool {
        self.any || current.is_some_and(|tag| self.tags.contains(&tag))
    }
}

/// Converts the conditional headers of a write to a condition.
pub(crate) fn of_write(if_match: Option<TagList>, if_none_match: Option<TagList>) -> Result<Condition, Problem> {
    match (if_match, if_none_match) {
        (None, None) => Ok(Condition::Always),
        (Some(list), None) if list.any => Ok(Condition::Exists),
        (Some(list), None) => Ok(Condition::AnyOf(list.tags)),
        (None, Some(list)) if list.any => Ok(Condition::Absent),
        (None, Some(list)) => Ok(Condition::NoneOf(list.tags)),
        (Some(_), Some(_)) => Err(Problem::new(BAD_HEADER, "a write accepts If-Match or If-None-Match, but not both")),
    }
}

/// Returns the tag of an `If-Range` header if it is a single strong tag in kvd's format. Dates never match.
pub(crate) fn if_range_tag(value: FieldValue<'_>) -> Option<Etag> {
    match parse_tags(value.as_bytes())?.as_slice() {
        [(false, tag)] => *tag,
        _ => None,
    }
}

/// Parses a comma-separated list of entity tags. Each result says whether the tag is weak, and holds the tag if it is
/// in kvd's format. Returns `None` if the list is malformed.
fn parse_tags(mut rest: &[u8]) -> Option<Vec<(bool, Option<Etag>)>> {
    let mut tags = Vec::new();
    loop {
        rest = rest.trim_ascii_start();
        match rest.split_first() {
            None => return if tags.is_empty() { None } else { Some(tags) },
            // RFC 9110, section 5.6.1: empty list elements are to be ignored.
            Some((b',', after)) => rest = after,
            Some(_) => {
                let (weak, opaque) = rest.strip_prefix(b"W/").map_or((false, rest), |opaque| (true, opaque));
                let (tag, after) = split_tag(opaque)?;
                let after = after.trim_ascii_start();
                if !matches!(after, [] | [b',', ..]) {
                    return None;
                }

                tags.push((weak, tag));
                rest = after;
            }
        }
    }
}

/// Splits `text` into its first tag and the remainder. A tag without quotes must be in kvd's format, so that an invalid
/// value such as `undefined` is reported instead of failing to match.
fn split_tag(text: &[u8]) -> Option<(Option<Etag>, &[u8])> {
    let Some(opened) = text.strip_prefix(b"\"") else {
        let end = text.iter().position(|&byte| byte == b',' || byte <= b' ').unwrap_or(text.len());
        return Some((Some(Etag::from_ascii(&text[..end])?), &text[end..]));
    };

    let end = opened.iter().position(|&byte| byte == b'"')?;
    let tag = &opened[..end];
    // A tag cannot contain spaces or control characters.
    if tag.iter().any(|&byte| byte <= b' ' || byte == 0x7f) {
        return None;
    }
    Some((Etag::from_ascii(tag), &opened[end + 1..]))
}
