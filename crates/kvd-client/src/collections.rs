//! Reads and changes the members of hashes, sets, lists, sorted sets and streams, and copies and renames keys of any type.

use std::fmt::Write as _;

use http::Method;
use kvd_rest::body::{ItemMeta, NoBatchForm, SetItem, encode_add, encode_increment, encode_remove};
use kvd_rest::collections::{Amount, End, Member, MemberPage, MembersChanged, ValueType};
use kvd_rest::query::push_key;
use kvd_rest::ttl;
use kvd_types::{Condition, Revision, Ttl};

use crate::client::named;
use crate::{Client, Error, answer, verbs};

/// Selects a page of members. The default selects the first page of the current version.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct MemberOptions {
    /// The cursor of the previous page. For a list, a sorted set or a stream, it is the number of members to skip.
    pub cursor: u64,
    /// The number of members per page, up to 10,000. A page of a hash or a set can be longer. `None` uses the server's default.
    pub limit: Option<usize>,
    /// The name of the only member to return. A list does not accept a name.
    pub name: Option<Vec<u8>>,
    /// The revision at which to read, if the server retains old versions.
    pub revision: Option<Revision>,
    /// Whether to start with the last element of a list, the highest score of a sorted set, or the newest entry of a stream.
    pub reverse: bool,
    /// The lowest score to return from a sorted set. It must not be NaN.
    pub min_score: Option<f64>,
    /// The highest score to return from a sorted set. It must not be NaN.
    pub max_score: Option<f64>,
}

/// Equality is reflexive, because a valid score is not NaN.
impl Eq for MemberOptions {}

/// The options for changing members. The default changes the key unconditionally.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ChangeOptions {
    /// The end at which to add or pop. By default, elements are added to the back of a list and popped from the front.
    pub end: Option<End>,
    /// The precondition. A condition on the value or on a revision fails with [`Error::NotExpressible`]; use an entity tag.
    pub condition: Condition,
    /// The TTL that an addition or an increment sets in the same commit. A duration applies only if the key is new or does not
    /// expire. [`Ttl::At`] fails with [`Error::NotExpressible`]. Other changes ignore the TTL.
    pub ttl: Ttl,
}

impl ChangeOptions {
    fn end_parameter(&self) -> Option<String> {
        self.end.map(|end| format!("end={}", end.name()))
    }

    fn ttl_parameter(&self) -> Result<Option<String>, NoBatchForm> {
        match self.ttl {
            Ttl::At(_) => Err(NoBatchForm),
            relative => Ok(ttl::to_text(relative).map(|text| format!("ttl={text}"))),
        }
    }
}

impl Client {
    /// Returns a page of a collection's members, or `None` if the key does not exist.
    ///
    /// ```no_run
    /// use kvd_client::{ChangeOptions, Member, MemberOptions, ValueType};
    ///
    /// # async fn example(client: kvd_client::Client) -> Result<(), kvd_client::Error> {
    /// let job = Member::Value("resize 7".into());
    /// client.add_members("jobs", ValueType::List, &[job], &ChangeOptions::default()).await?;
    ///
    /// let mut options = MemberOptions::default();
    /// while let Some(page) = client.members("jobs", &options).await? {
    ///     println!("{:?}", page.members);
    ///     let Some(cursor) = page.cursor else { break };
    ///     options.cursor = cursor;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns [`Error::Refused`] with the code `wrong-type` if the key holds a string.
    pub async fn members(&self, key: impl AsRef<[u8]>, options: &MemberOptions) -> Result<Option<MemberPage>, Error> {
        let mut query = format!("cursor={}", options.cursor);
        if let Some(limit) = options.limit {
            write!(query, "&limit={limit}").expect("writing to a String cannot fail");
        }
        if let Some(revision) = options.revision {
            write!(query, "&rev={}", revision.0).expect("writing to a String cannot fail");
        }
        if options.reverse {
            query.push_str("&reverse=true");
        }
        for (parameter, score) in [("min_score", options.min_score), ("max_score", options.max_score)] {
            if let Some(score) = score {
                write!(query, "&{parameter}={score}").expect("writing to a String cannot fail");
            }
        }
        if let Some(name) = &options.name {
            query.push('&');
            push_key(&mut query, "name", named(name)?.as_bytes());
        }

        self.call(verbs::with_query(Method::GET, "members", &named(&key)?, &query), answer::document_if_found).await
    }

    /// Returns the metadata of a collection, which it takes from a page with one member.
    pub(crate) async fn head_of_collection(&self, key: impl AsRef<[u8]>) -> Result<Option<ItemMeta>, Error> {
        let page = self.members(key, &MemberOptions { limit: Some(1), ..MemberOptions::default() }).await?;
        Ok(page.map(|page| ItemMeta {
            etag: page.etag,
            size: page.size,
            ttl_ms: page.ttl_ms,
            content_type: Some(page.value_type.content_type()),
        }))
    }

    /// Atomically adds up to 10,000 members to a collection of this type, and creates the key if it does not exist. The value of
    /// an existing field and the score of an existing member are replaced.
    ///
    /// # Errors
    /// Returns [`Error::Refused`] with the code `wrong-type` if the key holds another type, or with status 422 if a member does
    /// not belong to `value_type`.
    pub async fn add_members(
        &self,
        key: impl AsRef<[u8]>,
        value_type: ValueType,
        members: &[Member],
        options: &ChangeOptions,
    ) -> Result<MembersChanged, Error> {
        let parameters: Vec<_> = options.end_parameter().into_iter().chain(options.ttl_parameter()?).collect();
        let query = parameters.join("&");
        let body = encode_add(value_type, members);
        self.call(verbs::change("add", &named(&key)?, &query, body, &options.condition)?, answer::document).await
    }

    /// Atomically adds `by` to a field of a hash, or to the score of a sorted set's member. A missing key or member counts as 0.
    /// The result's `members` has the member with its new value. `options.end` is ignored.
    ///
    /// # Errors
    /// Returns [`Error::Refused`] with the code `not-a-number` if the field holds other text, `overflow` if the sum is out of
    /// range, or `wrong-type` if the key does not hold `value_type`.
    pub async fn increment_member(
        &self,
        key: impl AsRef<[u8]>,
        value_type: ValueType,
        name: impl AsRef<[u8]>,
        by: impl Into<Amount>,
        options: &ChangeOptions,
    ) -> Result<MembersChanged, Error> {
        let query = options.ttl_parameter()?.unwrap_or_default();
        let body = encode_increment(value_type, name.as_ref(), by.into());
        let request = verbs::change("incr-member", &named(&key)?, &query, body, &options.condition)?;
        self.call(request, answer::document).await
    }

    /// Atomically removes up to 10,000 members by name. A name is a hash's field, the ID of a stream's entry, or a value of a set
    /// or a sorted set. In a list, every element that equals a name is removed. `options.end` is ignored.
    pub async fn remove_members<N: AsRef<[u8]>>(
        &self,
        key: impl AsRef<[u8]>,
        names: &[N],
        options: &ChangeOptions,
    ) -> Result<MembersChanged, Error> {
        let body = encode_remove(&names.iter().map(N::as_ref).collect::<Vec<_>>());
        self.call(verbs::change("remove", &named(&key)?, "", body, &options.condition)?, answer::document).await
    }

    /// Atomically removes and returns up to `count` members of a list, a sorted set or a set. A set returns random members.
    ///
    /// If the response is lost, the popped members are lost too.
    pub async fn pop_members(
        &self,
        key: impl AsRef<[u8]>,
        count: usize,
        options: &ChangeOptions,
    ) -> Result<MembersChanged, Error> {
        let query = options.end_parameter().map_or(format!("count={count}"), |end| format!("count={count}&{end}"));
        self.call(verbs::change("pop", &named(&key)?, &query, Vec::new(), &options.condition)?, answer::document).await
    }

    /// Copies a key of any type, with its expiry. Returns `None` if `from` does not exist.
    ///
    /// # Errors
    /// Returns [`Error::Refused`] with status 412 if `to` exists and `replace` is false.
    pub async fn copy(
        &self,
        from: impl AsRef<[u8]>,
        to: impl AsRef<[u8]>,
        replace: bool,
    ) -> Result<Option<SetItem<'static>>, Error> {
        self.transfer("copy", from.as_ref(), to.as_ref(), replace).await
    }

    /// Like [`copy`](Client::copy), but also deletes `from` in the same commit.
    pub async fn rename(
        &self,
        from: impl AsRef<[u8]>,
        to: impl AsRef<[u8]>,
        replace: bool,
    ) -> Result<Option<SetItem<'static>>, Error> {
        self.transfer("rename", from.as_ref(), to.as_ref(), replace).await
    }

    async fn transfer(
        &self,
        verb: &str,
        from: &[u8],
        to: &[u8],
        replace: bool,
    ) -> Result<Option<SetItem<'static>>, Error> {
        let mut query = String::from(if replace { "replace=true&" } else { "" });
        push_key(&mut query, "to", named(&to)?.as_bytes());
        self.call(verbs::with_query(Method::POST, verb, &named(&from)?, &query), answer::document_if_found).await
    }
}
