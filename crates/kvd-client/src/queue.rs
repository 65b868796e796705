//! A reliable job queue: waits for an element of a list, moves it to another list, and acknowledges it.

use std::fmt::Write as _;
use std::time::Duration;

use kvd_rest::body::encode_remove;
use kvd_rest::collections::{End, MembersChanged};
use kvd_rest::query::push_key;
use kvd_types::Condition;

use crate::client::named;
use crate::{Client, Error, answer, verbs};

/// The options of [`Client::pop_with`]. The default pops the first element, and does not wait.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PopOptions {
    /// The maximum number of elements, up to 10,000. The default is 1.
    pub count: Option<usize>,
    /// The end from which to pop. The default is the front.
    pub end: Option<End>,
    /// How long to wait if the list is empty, up to an hour. The client's request timeout is extended by this time.
    pub wait: Duration,
    /// The list to which the elements move in the same commit. With partitions, both keys need the same hash tag.
    pub to: Option<Vec<u8>>,
    /// The end of `to` that receives the elements. The default is the back.
    pub to_end: Option<End>,
}

impl Client {
    /// Pops elements of a list, and can wait for them and move them to another list. The result has no members if the list
    /// stayed empty.
    ///
    /// Dropping the future ends the wait. The request goes to another server only if it has certainly taken nothing. If the
    /// response is lost, the elements are lost too, unless `options.to` has kept them.
    ///
    /// ```no_run
    /// use kvd_client::{Member, PopOptions};
    ///
    /// # async fn example(client: kvd_client::Client) -> Result<(), kvd_client::Error> {
    /// let mut options = PopOptions::default();
    /// options.wait = std::time::Duration::from_secs(30);
    /// options.to = Some("{mail}:active".into());
    ///
    /// if let [Member::Value(job)] = &client.pop_with("{mail}:jobs", &options).await?.members[..] {
    ///     println!("{job:?}");
    ///     client.acknowledge("{mail}:active", job).await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// With `wait` or `to`, returns [`Error::Refused`] with the code `wrong-type` if a key holds anything but a list.
    pub async fn pop_with(&self, key: impl AsRef<[u8]>, options: &PopOptions) -> Result<MembersChanged, Error> {
        let mut query = format!("count={}", options.count.unwrap_or(1));
        for (name, end) in [("end", options.end), ("to_end", options.to_end)] {
            if let Some(end) = end {
                write!(query, "&{name}={}", end.name()).expect("writing to a String cannot fail");
            }
        }
        if !options.wait.is_zero() {
            write!(query, "&wait={}ms", options.wait.as_millis().max(1)).expect("writing to a String cannot fail");
        }
        if let Some(to) = &options.to {
            query.push('&');
            push_key(&mut query, "to", named(to)?.as_bytes());
        }

        self.call(verbs::change("pop", &named(&key)?, &query, Vec::new(), &Condition::Always)?, answer::document).await
    }

    /// Removes the first element of a list that equals `job`, and keeps any other. The result's `count` is 0 if there is none.
    ///
    /// # Errors
    /// Returns [`Error::Refused`] with the code `wrong-type` if the key holds anything but a list.
    pub async fn acknowledge(&self, key: impl AsRef<[u8]>, job: impl AsRef<[u8]>) -> Result<MembersChanged, Error> {
        let body = encode_remove(&[job.as_ref()]);
        self.call(verbs::change("remove", &named(&key)?, "once=true", body, &Condition::Always)?, answer::document)
            .await
    }
}
