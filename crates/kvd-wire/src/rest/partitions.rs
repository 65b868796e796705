//! What REST has beside the usual in a store with partitions: a revision for each partition, cursors and ids of events that
//! hold a place in each, and the refusal of what needs one partition. Knows nothing of nodes, or of where a key is.

use std::collections::BTreeMap;
use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Response, Uri};
use kvd_types::{Command, Epoch, Error, Key, Now, Partitions, Reply, Revision};

use super::body::{
    Format, GetItem, Message, MultiDeleteAnswer, MultiGetAnswer, MultiSetAnswer, OpResult, SetItem, TransactionAnswer,
    encode,
};
use super::code::{BAD_HEADER, BAD_QUERY, CONFLICT, CROSS_PARTITION};
use super::problem::{ItemProblem, Problem};
use super::query::{self, Query, bad_cursor, digits};
use super::response::{Answer, Store};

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

/// What an answer must know of a command whose keys are in several partitions.
pub struct Across<'a> {
    /// The time by which it was judged.
    pub now: Now,
    /// Of all those partitions.
    pub revisions: &'a Revisions,
    /// The epoch of a key's partition, and the revision of the command's commit there: 0 if there is none, or it is not known.
    pub place: &'a dyn Fn(&Key<'_>) -> (Epoch, Revision),
}

impl Answer {
    /// As [`respond`](Answer::respond), for a batch or a transaction. Each ETag is of its key's partition.
    ///
    /// # Errors
    /// The command was refused.
    pub fn respond_across(
        &self,
        Across { now, revisions, place }: &Across<'_>,
        command: &Command<'_>,
        result: Result<Reply, Error>,
    ) -> Result<Response<Bytes>, Problem> {
        let (revision, store) = (revisions.highest(), |key: &Key<'_>| Store { epoch: place(key).0, now: *now });
        let reply = result.map_err(|error| {
            let problem = self.refuse(command, error);
            let mut errors = problem.errors().to_vec();
            for ItemProblem { key, have, .. } in &mut errors {
                have.iter_mut().flatten().zip(key).for_each(|(have, key)| have.epoch = place(key).0);
            }
            problem.with_errors(errors)
        })?;
        Ok(match (reply, command) {
            (Reply::MultiGot { entries, .. }, Command::MultiGet { keys, .. }) => {
                let items = keys.iter().zip(entries).map(|(key, entry)| GetItem::new(store(key), key, entry));
                self.merged(revisions, &MultiGetAnswer { revision, items: items.collect() })
            }
            (Reply::MultiSet { created, replaced, .. }, Command::MultiSet { sets }) => {
                let keys = sets.iter().map(|set| &set.key);
                let items =
                    keys.map(|key| SetItem { key: key.borrow(), etag: store(key).etag(place(key).1) }).collect();
                self.merged(
                    revisions,
                    &MultiSetAnswer { revision, created: created as u64, replaced: replaced as u64, items },
                )
            }
            (Reply::MultiDeleted { deleted, missing, .. }, _) => self
                .merged(revisions, &MultiDeleteAnswer { revision, deleted: deleted as u64, missing: missing as u64 }),
            (Reply::Transaction { failed_checks, replies, .. }, Command::Transaction(asked)) => {
                let results = asked.branch(failed_checks.is_empty()).iter().zip(replies);
                let results =
                    results.map(|(command, reply)| OpResult::new(store(command.single_key()?), command, reply.ok()?));
                let results = results.collect::<Option<_>>().ok_or_else(Problem::internal)?;
                let failed_checks = failed_checks.iter().map(|failure| failure.index as u64).collect();
                self.merged(revisions, &TransactionAnswer { revision, failed_checks, results })
            }
            _ => return Err(Problem::internal()),
        })
    }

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
    /// 422: a read-only transaction names keys of two partitions.
    pub fn cross_partition(keys: [(Key<'static>, u16); 2]) -> Problem {
        let item = |(key, partition)| ItemProblem {
            key: Some(key),
            detail: Some(format!("in partition {partition}")),
            ..ItemProblem::default()
        };
        let detail = format!(
            "a read-only transaction reads one partition. Get all keys in one request, begin a read-write transaction, or give \
             the keys one tag: {ONE_TAG}"
        );
        Problem::new(CROSS_PARTITION, detail).with_errors(keys.map(item).into())
    }

    /// 409: a request across partitions has not got its keys in time.
    pub fn keys_held() -> Problem {
        let detail = "other requests have held some of these keys for 10 s; nothing was changed. Try again. If that fails too, \
                      look in `kvcli status` for a partition without a leader";
        Problem::new(CONFLICT, detail)
    }

    /// 503: the answer to the decision of a write across partitions was lost.
    pub fn decision_unknown() -> Problem {
        Problem::outcome_unknown().with_detail(
            "a leader has failed while this write was decided: it may or may not have happened, but never in part. Read one of \
             its keys to see which, or send it again under a condition",
        )
    }

    /// 422: a replica runs a version without writes across partitions.
    pub fn older_node() -> Problem {
        let detail = "this needs several partitions at one moment, which works once every node runs a kvd that can do it; \
                      nothing was changed. Upgrade and start all nodes, or remove those that are gone";
        Problem::new(CROSS_PARTITION, detail)
    }

    /// 422: a list in a transaction would read all partitions.
    pub fn list_across_partitions() -> Problem {
        let detail = format!("a list in a transaction needs a read-only one, and a prefix with a tag: {ONE_TAG}");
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
