//! What REST has beside the usual in a store with partitions: a revision for each partition, cursors and ids of events that
//! hold a place in each, and the refusal of what needs one partition. Knows nothing of nodes, or of where a key is.

use std::collections::BTreeMap;
use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Response, Uri};
use kvd_types::{Key, Partitions, Revision};

use super::body::{Format, Message, encode};
use super::code::{BAD_HEADER, BAD_QUERY, CROSS_PARTITION};
use super::problem::{ItemProblem, Problem};
use super::query::{self, Query, bad_cursor, digits};
use super::response::Answer;

/// `revisions` of an answer that is a stream: `0=17, 1=5`.
const KVD_REVISIONS: HeaderName = HeaderName::from_static("kvd-revisions");

/// How keys come to be in one partition.
const ONE_TAG: &str = "keys with the same {tag} are in the same partition, as {user7}:name and {user7}:mail";

/// The revision of each partition that has taken part in an answer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Revisions(pub BTreeMap<u16, Revision>);

impl Revisions {
    /// What an answer has as its `revision`.
    pub fn highest(&self) -> Revision {
        self.0.values().copied().max().unwrap_or_default()
    }

    /// Says them in the head of a stream.
    ///
    /// # Panics
    /// Never: numbers are a header's value.
    pub fn add_to(&self, headers: &mut HeaderMap) {
        let pairs: Vec<_> = self.0.iter().map(|(partition, revision)| format!("{partition}={revision}")).collect();
        headers.insert(KVD_REVISIONS, HeaderValue::try_from(pairs.join(", ")).expect("numbers are ASCII"));
    }
}

impl Answer {
    /// An answer from several partitions: `message`, with the field `revisions`. That is no field of the messages' types,
    /// because programs construct and match those.
    pub fn merged(&self, revisions: &Revisions, message: &impl Message) -> Response<Bytes> {
        let with_body = Answer { head: false, ..self.clone() }.message(revisions.highest(), message);
        let numbers: BTreeMap<_, _> = revisions.0.iter().map(|(one, revision)| (one.to_string(), revision.0)).collect();
        let (name, numbers) = (encode(self.format, &"revisions"), encode(self.format, &numbers));
        self.finish(with_body.map(|body| {
            let mut body = Vec::from(body);
            match self.format {
                Format::Json => {
                    // Its last brace comes after the field.
                    body.pop();
                    body.extend([b",", &name[..], b":", &numbers, b"}"].concat());
                }
                Format::Cbor => {
                    // The first byte of a map counts up to 23 fields (RFC 8949, section 3), and no message has half as many.
                    body[0] += 1;
                    body.extend([name, numbers].concat());
                }
            }
            body.into()
        }))
    }
}

impl Problem {
    /// 422: what has to be done in one partition names keys of two.
    pub fn cross_partition(keys: [(Key<'static>, u16); 2]) -> Problem {
        let item = |(key, partition)| ItemProblem {
            key: Some(key),
            detail: Some(format!("in partition {partition}")),
            ..ItemProblem::default()
        };
        let detail = format!(
            "a write of many keys, or a transaction, needs all its keys in one partition; nothing was done. Send them \
             one by one or as an import, or give them one tag: {ONE_TAG}"
        );
        Problem::new(CROSS_PARTITION, detail).with_errors(keys.map(item).into())
    }

    /// 422: a list in a transaction would read all partitions.
    pub fn list_across_partitions() -> Problem {
        let detail =
            format!("a transaction reads one partition, so a list needs a read-only one, and a tag: {ONE_TAG}");
        Problem::new(CROSS_PARTITION, detail)
    }

    /// 400: `read` is a revision, and several partitions are read.
    pub fn read_across_partitions() -> Problem {
        let detail = format!(
            "each partition counts its own revisions, so `read` can be a revision only where one partition is read: {ONE_TAG}"
        );
        Problem::new(BAD_QUERY, detail)
    }

    /// 400: `from` is a revision, and several partitions are watched.
    pub fn from_across_partitions() -> Problem {
        let detail = "each partition counts its own revisions, so `from` needs `key`, or a prefix with a {tag}. A watch of all \
                      partitions begins now, at from=1, or after the event whose `id` it sends as Last-Event-ID";
        Problem::new(BAD_QUERY, detail)
    }
}

/// Where a list goes on.
///
/// # Shape
/// The partition, if any; `~` and `after` in base64url, if any; a dot before each of `rests`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListCursor {
    /// Of a list that goes partition by partition; none of a sorted one.
    pub partition: Option<u16>,
    /// What the page before has ended with; none at the beginning of a partition.
    pub after: Option<Key<'static>>,
    /// For each partition that is read, the number of the names that it keeps. They only save a walk.
    pub rests: Vec<Option<u64>>,
}

impl ListCursor {
    /// The cursor of a request, if it has one.
    ///
    /// # Errors
    /// 400 when it is not one of such a list.
    pub fn of_request(
        uri: &Uri,
        headers: &HeaderMap,
        partitions: Partitions,
        is_sorted: bool,
    ) -> Result<Option<ListCursor>, Problem> {
        let Some(text) = Query::parse(query::of_request(uri, headers)?)?.take("cursor") else { return Ok(None) };
        let fits = |cursor: &ListCursor| match cursor.partition {
            Some(partition) => !is_sorted && partition < partitions.count(),
            None => is_sorted && cursor.after.is_some(),
        };
        str::from_utf8(&text).ok().and_then(ListCursor::parse).filter(fits).map(Some).ok_or_else(bad_cursor)
    }

    fn parse(text: &str) -> Option<ListCursor> {
        let mut parts = text.split('.');
        let place = parts.next()?;
        let (partition, after) = match place.split_once('~') {
            Some((partition, after)) => (partition, Some(Key::new(URL_SAFE_NO_PAD.decode(after).ok()?).ok()?)),
            None => (place, None),
        };
        let partition = if partition.is_empty() { None } else { Some(digits(partition.as_bytes())?) };
        let rest = |text: &str| if text.is_empty() { Some(None) } else { digits(text.as_bytes()).map(Some) };
        Some(ListCursor { partition, after, rests: parts.map(rest).collect::<Option<_>>()? })
    }
}

impl fmt::Display for ListCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.partition.iter().try_for_each(|partition| write!(f, "{partition}"))?;
        self.after.iter().try_for_each(|after| write!(f, "~{}", URL_SAFE_NO_PAD.encode(after)))?;
        self.rests.iter().try_for_each(|rest| match rest {
            Some(rest) => write!(f, ".{rest}"),
            None => f.write_str("."),
        })
    }
}

/// The `id` of an event: the newest commit that a watch has seen in each of its partitions.
///
/// # Shape
/// The revisions in the order of the partitions, with a dash between two. So that of one partition is a revision, as without
/// partitions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventId(pub Vec<Revision>);

impl EventId {
    /// `Last-Event-ID` of a watch of so many partitions, if the request has it.
    ///
    /// # Errors
    /// 400 when it is not one of such a watch.
    pub fn of_request(headers: &HeaderMap, partitions: usize) -> Result<Option<EventId>, Problem> {
        let mut values = headers.get_all("last-event-id").iter();
        let Some(value) = values.next() else { return Ok(None) };
        let seen = value.as_bytes().split(|byte| *byte == b'-').map(|text| digits(text).map(Revision));
        match seen.collect::<Option<Vec<_>>>() {
            Some(seen) if seen.len() == partitions && values.next().is_none() => Ok(Some(EventId(seen))),
            _ => {
                let detail = format!(
                    "Last-Event-ID is the `id` of an event of this stream: a revision for each partition that is watched, here \
                     {partitions}, with a dash between two"
                );
                Err(Problem::new(BAD_HEADER, detail))
            }
        }
    }
}

impl fmt::Display for EventId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut dashes = std::iter::once("").chain(std::iter::repeat("-"));
        self.0.iter().try_for_each(|revision| write!(f, "{}{revision}", dashes.next().unwrap_or_default()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rest::body::DeletePrefixAnswer;

    #[test]
    fn a_cursor_is_read_as_it_was_written_and_by_its_own_sort_of_list_alone() {
        let (partitions, after) = (Partitions::new(4).unwrap(), Some(Key::new(&b"a.~\xff"[..]).unwrap()));
        let read = |text: &str, is_sorted| {
            let uri = format!("/v1/keys?cursor={text}").parse().unwrap();
            ListCursor::of_request(&uri, &HeaderMap::new(), partitions, is_sorted)
        };
        for cursor in [
            ListCursor { partition: None, after: after.clone(), rests: vec![Some(7), None, Some(0), None] },
            ListCursor { partition: None, after: Some(Key::empty()), rests: vec![] },
            ListCursor { partition: Some(3), after, rests: vec![Some(12)] },
            ListCursor { partition: Some(0), after: None, rests: vec![] },
        ] {
            let (text, is_sorted) = (cursor.to_string(), cursor.partition.is_none());
            assert_eq!(read(&text, is_sorted), Ok(Some(cursor)));
            assert_eq!(read(&text, !is_sorted), Err(bad_cursor()));
        }
        for text in ["", "4", "x", "1~!", "1.x"] {
            assert_eq!([read(text, false), read(text, true)], [Err(bad_cursor()), Err(bad_cursor())], "{text}");
        }
    }

    #[test]
    fn a_merged_answer_has_revisions_and_is_read_as_before() {
        let revisions = Revisions([(0, Revision(9)), (12, Revision(300))].into());
        let message = DeletePrefixAnswer { deleted: 2, revision: revisions.highest() };
        for format in [Format::Json, Format::Cbor] {
            let body = Answer { format, ..Answer::default() }.merged(&revisions, &message).into_body();
            assert_eq!(DeletePrefixAnswer::decode(format, &body).unwrap(), message);
            let all: serde_json::Value = match format {
                Format::Json => serde_json::from_slice(&body).unwrap(),
                Format::Cbor => minicbor_serde::from_slice(&body).unwrap(),
            };
            assert_eq!(all, serde_json::json!({"deleted": 2, "revision": 300, "revisions": {"0": 9, "12": 300}}));
        }
    }
}
