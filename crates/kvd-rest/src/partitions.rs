//! REST extensions for a store with partitions: per-partition revisions, list cursors and event IDs, and errors for
//! cross-partition requests.

use std::collections::BTreeMap;
use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::{HeaderMap, HeaderName, HeaderValue};
use kvd_types::{Command, Epoch, Error, Key, Now, Partitions, Reply, Revision, Transfer};

use super::body::{
    Format, GetItem, Message, MultiDeleteAnswer, MultiGetAnswer, MultiSetAnswer, OpResult, SetItem, TransactionAnswer,
    encode,
};
use super::code::{BAD_HEADER, BAD_QUERY, CONFLICT, CROSS_PARTITION};
use super::headers::{Header, Headers};
use super::problem::{ItemProblem, Problem};
use super::query::{Query, bad_cursor, digits};
use super::response::{Response, ResponseBuilder, StoreContext};
use super::watch::WatchPosition;

/// The header that carries per-partition revisions in a streaming response, such as `0=17, 1=5`.
/// The header with the revision of each partition.
pub const KVD_REVISIONS: HeaderName = HeaderName::from_static("kvd-revisions");

/// A hint that explains how hash tags place keys in the same partition.
const ONE_TAG: &str = "keys with the same {tag} are in the same partition, for example {user7}:name and {user7}:mail";

/// The revision of each partition that contributed to a response.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Revisions(pub BTreeMap<u16, Revision>);

impl Revisions {
    /// Returns the highest revision, which a response reports as `revision`.
    pub fn highest(&self) -> Revision {
        self.0.values().copied().max().unwrap_or_default()
    }

    /// Adds the `Kvd-Revisions` header to a streaming response.
    pub fn add_to(&self, headers: &mut HeaderMap) {
        let pairs: Vec<_> = self.0.iter().map(|(partition, revision)| format!("{partition}={revision}")).collect();
        headers.insert(KVD_REVISIONS, HeaderValue::try_from(pairs.join(", ")).expect("numbers are ASCII"));
    }
}

/// The context needed to build the response to a cross-partition command.
pub struct CrossPartitionContext<'a> {
    /// The time at which the command was evaluated.
    pub now: Now,
    /// The revisions of all partitions involved.
    pub revisions: &'a Revisions,
    /// Returns the epoch of a key's partition and the revision of the command's commit there. The revision is 0 if
    /// there was no commit or it is unknown.
    pub locate: &'a dyn Fn(&Key<'_>) -> (Epoch, Revision),
}

impl ResponseBuilder {
    /// Like [`respond`](ResponseBuilder::respond), but for a cross-partition batch or transaction. Each ETag belongs to its
    /// key's partition.
    pub fn respond_cross_partition(
        &self,
        CrossPartitionContext { now, revisions, locate }: &CrossPartitionContext<'_>,
        command: &Command<'_>,
        result: Result<Reply, Error>,
    ) -> Result<Response, Problem> {
        let revision = revisions.highest();
        let store = |key: &Key<'_>| StoreContext { epoch: locate(key).0, now: *now };
        let reply = result.map_err(|error| {
            let problem = self.command_error(command, error);
            let mut errors = problem.errors().to_vec();
            for ItemProblem { key, have, .. } in &mut errors {
                if let Some(Some(have)) = have
                    && let Some(key) = key
                {
                    have.epoch = locate(key).0;
                }
            }
            problem.with_errors(errors)
        })?;

        Ok(match (reply, command) {
            (Reply::MultiGot { entries, .. }, Command::MultiGet { keys, .. }) => {
                self.check_strings(command, &entries)?;
                let items = keys.iter().zip(entries).map(|(key, entry)| GetItem::new(store(key), key, entry));
                self.merged(revisions, &MultiGetAnswer { revision, items: items.collect() })
            }
            (Reply::MultiSet { created, replaced, .. }, Command::MultiSet { sets }) => {
                let keys = sets.iter().map(|set| &set.key);
                let items =
                    keys.map(|key| SetItem { key: key.borrow(), etag: store(key).etag(locate(key).1) }).collect();
                self.merged(
                    revisions,
                    &MultiSetAnswer { revision, created: created as u64, replaced: replaced as u64, items },
                )
            }
            (Reply::MultiDeleted { deleted, missing, .. }, _) => self
                .merged(revisions, &MultiDeleteAnswer { revision, deleted: deleted as u64, missing: missing as u64 }),
            (Reply::Transferred { outcome, .. }, Command::Transfer(Transfer { to, .. })) => {
                self.transferred(store(to), to, locate(to).1, outcome)?
            }
            (Reply::Transaction { failed_checks, replies, .. }, Command::Transaction(transaction)) => {
                let results = transaction.branch(failed_checks.is_empty()).iter().zip(replies);
                let results =
                    results.map(|(command, reply)| OpResult::new(store(command.single_key()?), command, reply.ok()?));
                let results = results.collect::<Option<_>>().ok_or_else(Problem::internal)?;
                let failed_checks = failed_checks.iter().map(|failure| failure.index as u64).collect();
                self.merged(revisions, &TransactionAnswer { revision, failed_checks, results })
            }
            _ => return Err(Problem::internal()),
        })
    }

    /// Builds a response from `message` plus a `revisions` field. The field is spliced into the encoded body, because
    /// adding it to the public message types would break code that constructs or matches them.
    pub fn merged(&self, revisions: &Revisions, message: &impl Message) -> Response {
        let with_body = ResponseBuilder { head: false, ..self.clone() }.message(revisions.highest(), message);
        let numbers: BTreeMap<_, _> =
            revisions.0.iter().map(|(partition, revision)| (partition.to_string(), revision.0)).collect();
        let name = encode(self.format, &"revisions");
        let numbers = encode(self.format, &numbers);

        self.finish(with_body.map(|body| {
            let mut body = Vec::from(body);
            match self.format {
                Format::Json => {
                    // Insert the field before the closing brace.
                    body.pop();
                    body.extend([b",", &name[..], b":", &numbers, b"}"].concat());
                }
                Format::Cbor => {
                    // A map length of up to 23 is stored in the first byte (RFC 8949, section 3), and every message has
                    // far fewer fields.
                    body[0] += 1;
                    body.extend([name, numbers].concat());
                }
            }
            body.into()
        }))
    }
}

impl Problem {
    /// Returns the 422 error for a read-only transaction that reads keys in two partitions.
    pub fn cross_partition(keys: [(Key<'static>, u16); 2]) -> Problem {
        let item = |(key, partition)| ItemProblem {
            key: Some(key),
            detail: Some(format!("in partition {partition}")),
            ..ItemProblem::default()
        };
        let detail = format!(
            "a read-only transaction can read only one partition. Get all keys in one request, use a read-write \
             transaction, or give the keys the same hash tag: {ONE_TAG}"
        );
        Problem::new(CROSS_PARTITION, detail).with_errors(keys.map(item).into())
    }

    /// Returns the 409 error for a cross-partition request that timed out waiting for locks.
    pub fn keys_held() -> Problem {
        let detail = "other requests have locked some of these keys for 10 s; nothing was changed. Try again, and \
             if the error persists, check `kvcli status` for a partition without a leader";
        Problem::new(CONFLICT, detail)
    }

    /// Returns the 503 error for a cross-partition write whose commit decision is unknown.
    pub fn decision_unknown() -> Problem {
        Problem::outcome_unknown().with_detail(
            "a leader failed while this write was being committed: it may or may not have been applied, but it was \
             not applied partially. Read one of its keys to find out, or retry it with a condition",
        )
    }

    /// Returns the 422 error for a list in a transaction that would scan all partitions.
    pub fn list_across_partitions() -> Problem {
        let detail = format!(
            "listing keys in a transaction requires a read-only transaction and a prefix with a \
             hash tag: {ONE_TAG}"
        );
        Problem::new(CROSS_PARTITION, detail)
    }

    /// Returns the 400 error for a cross-partition read whose `read` parameter is a revision.
    pub fn read_across_partitions() -> Problem {
        let detail = format!(
            "each partition has its own revisions, so `read` can be a revision only if the request reads a single \
             partition: {ONE_TAG}"
        );
        Problem::new(BAD_QUERY, detail)
    }

    /// Returns the 400 error for a cross-partition watch whose `from` parameter is a single revision.
    pub fn from_across_partitions() -> Problem {
        let detail = "each partition has its own revisions, so `from` requires `key` or a prefix with a {tag}. To \
             watch all partitions, omit `from`, use from=1, or resume by sending an event's `id` as Last-Event-ID";
        Problem::new(BAD_QUERY, detail)
    }
}

/// The position at which a listing resumes.
///
/// The text form is the optional partition, then an optional `~` with `after` in base64url, then each of `rests`
/// preceded by a dot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListCursor {
    /// The current partition of an unsorted listing, or `None` for a sorted listing.
    pub partition: Option<u16>,
    /// The last key of the previous page, or `None` at the start of a partition.
    pub after: Option<Key<'static>>,
    /// The ID of each partition's cached list of remaining keys. These IDs are only hints that avoid a rescan.
    pub rests: Vec<Option<u64>>,
}

impl ListCursor {
    /// Parses the request's cursor, if it has one. Fails with 400 if the cursor is not valid for this kind of listing.
    pub fn of_request(
        query: Option<&str>,
        partitions: Partitions,
        is_sorted: bool,
    ) -> Result<Option<ListCursor>, Problem> {
        let Some(text) = Query::parse(query)?.take("cursor") else { return Ok(None) };
        let fits = |cursor: &ListCursor| match cursor.partition {
            Some(partition) => !is_sorted && partition < partitions.count(),
            None => is_sorted && cursor.after.is_some(),
        };
        str::from_utf8(&text).ok().and_then(ListCursor::parse).filter(fits).map(Some).ok_or_else(bad_cursor)
    }

    fn parse(text: &str) -> Option<ListCursor> {
        let mut parts = text.split('.');
        let position = parts.next()?;
        let (partition, after) = match position.split_once('~') {
            Some((partition, after)) => (partition, Some(Key::new(URL_SAFE_NO_PAD.decode(after).ok()?).ok()?)),
            None => (position, None),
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

/// The `id` of a watch event: the latest revision seen in each watched partition.
///
/// The text form is the revisions in partition order, separated by dashes. For a single partition it is a plain
/// revision, as in a store without partitions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventId(pub Vec<WatchPosition>);

impl EventId {
    /// Parses `Last-Event-ID`, if the request has it. Fails with 400 unless it has exactly `partitions` revisions.
    pub fn of_request(headers: &Headers<'_>, partitions: usize) -> Result<Option<EventId>, Problem> {
        let mut values = headers.get_all(Header::LastEventId);
        let Some(value) = values.next() else { return Ok(None) };
        let seen = value.to_str().unwrap_or_default().split('-').map(WatchPosition::parse);
        match seen.collect::<Option<Vec<_>>>() {
            Some(seen) if seen.len() == partitions && values.next().is_none() => Ok(Some(EventId(seen))),
            _ => {
                let detail = format!(
                    "Last-Event-ID must be the `id` of an event from this stream: one revision per watched \
                     partition ({partitions} in total), separated by dashes"
                );
                Err(Problem::new(BAD_HEADER, detail))
            }
        }
    }
}

impl fmt::Display for EventId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut dashes = std::iter::once("").chain(std::iter::repeat("-"));
        self.0.iter().try_for_each(|position| write!(f, "{}{position}", dashes.next().unwrap_or_default()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::body::DeletePrefixAnswer;

    #[test]
    fn cursor_round_trips_and_is_rejected_by_other_list_kind() {
        let partitions = Partitions::new(4).unwrap();
        let after = Some(Key::new(&b"a.~\xff"[..]).unwrap());
        let read =
            |text: &str, is_sorted| ListCursor::of_request(Some(&format!("cursor={text}")), partitions, is_sorted);

        for cursor in [
            ListCursor { partition: None, after: after.clone(), rests: vec![Some(7), None, Some(0), None] },
            ListCursor { partition: None, after: Some(Key::empty()), rests: vec![] },
            ListCursor { partition: Some(3), after, rests: vec![Some(12)] },
            ListCursor { partition: Some(0), after: None, rests: vec![] },
        ] {
            let text = cursor.to_string();
            let is_sorted = cursor.partition.is_none();
            assert_eq!(read(&text, is_sorted), Ok(Some(cursor)));
            assert_eq!(read(&text, !is_sorted), Err(bad_cursor()));
        }

        for text in ["", "4", "x", "1~!", "1.x"] {
            assert_eq!([read(text, false), read(text, true)], [Err(bad_cursor()), Err(bad_cursor())], "{text}");
        }
    }

    #[test]
    fn merged_response_has_revisions_and_still_decodes() {
        let revisions = Revisions([(0, Revision(9)), (12, Revision(300))].into());
        let message = DeletePrefixAnswer { deleted: 2, revision: revisions.highest() };

        for format in [Format::Json, Format::Cbor] {
            let body = ResponseBuilder { format, ..ResponseBuilder::default() }.merged(&revisions, &message).body;
            assert_eq!(DeletePrefixAnswer::decode(format, &body).unwrap(), message);

            let all: serde_json::Value = match format {
                Format::Json => serde_json::from_slice(&body).unwrap(),
                Format::Cbor => minicbor_serde::from_slice(&body).unwrap(),
            };
            assert_eq!(all, serde_json::json!({"deleted": 2, "revision": 300, "revisions": {"0": 9, "12": 300}}));
        }
    }
}
