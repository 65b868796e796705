//! The subscriptions of an HTTP client. They have the permissions and limits of a Redis client's, but need no session.

use std::sync::Arc;

use kvd_redis::Naming;
use kvd_rest::problem::Problem;
use kvd_rest::redis::Subscription;
use kvd_store::{Principal, Store};

use super::access::subscribing;
use super::service::Service;
use super::session::subscriptions::Subscriptions;
use crate::pubsub::channels::{Receiver, receives_keyspace_events};
use crate::pubsub::feed::Feed;
use crate::pubsub::mailbox::Mailbox;
use crate::pubsub::relay::Relay;

/// Delivers messages to a mailbox until it is dropped.
pub(crate) struct Subscriber<'s> {
    _subscriptions: Subscriptions<'s>,
    _relay: Option<Arc<Relay>>,
}

impl<'s> Subscriber<'s> {
    /// Subscribes to all names of the request, or to none if any check fails. This server must be the leader, if there is one.
    pub(crate) async fn new(
        service: &'s Service,
        store: &Store,
        principal: &Principal,
        request: &Subscription,
        mailbox: &Arc<Mailbox>,
    ) -> Result<Subscriber<'s>, Problem> {
        let channels = &service.worker.server.channels;
        let naming = if request.is_pattern { Naming::Pattern } else { Naming::Channel };
        let names: Vec<&[u8]> = request.names.iter().map(Vec::as_slice).collect();
        for name in &names {
            principal.authorize(&subscribing(naming, name))?;
        }

        let receiver = Arc::new(Receiver { mailbox: Arc::clone(mailbox), principal: principal.clone() });
        let mut subscriptions = Subscriptions::new(channels, &receiver);
        let mut relay = None;
        if let Some(name) = names.iter().find(|name| receives_keyspace_events(naming, name)) {
            if store.has_keys() {
                let engine = store.engine(principal, &subscribing(naming, name))?;
                subscriptions.feed = Some(Feed::join(&service.shared.feed, channels, engine));
            } else {
                relay = Some(Relay::join(&service.shared.relay, channels, store, &service.worker.auth).await?);
            }
        }

        let mut reservation =
            subscriptions.reserve(naming, &names).map_err(|error| Problem::command_failed(error.into_owned()))?;
        for name in names {
            subscriptions.add(naming, name, &mut reservation);
        }
        Ok(Subscriber { _subscriptions: subscriptions, _relay: relay })
    }
}
