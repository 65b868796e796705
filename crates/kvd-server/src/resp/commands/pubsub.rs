//! SUBSCRIBE and UNSUBSCRIBE, in all their forms.

use kvd_engine::Position;
use kvd_redis::Naming;
use kvd_resp::error::RespError;

use crate::pubsub::channels::receives_keyspace_events;
use crate::pubsub::feed::Feed;
use crate::resp::access::subscribing;
use crate::resp::session::Session;
use crate::resp::session::blocked::Blocked;
use crate::time_slice;

/// Subscribes to all of these names, or to none if any check fails.
pub(crate) async fn subscribe(session: &mut Session<'_>, naming: Naming, names: &[&[u8]]) {
    if !session.outbox.is_empty() {
        // Deliver this client's earlier messages first, so that the new subscriptions do not receive them.
        session.wait_visible().await;
    }
    if let Err(refusal) = try_subscribe(session, naming, names).await {
        session.write_error(&refusal);
    }
    session.listener_changed();
}

async fn try_subscribe(session: &mut Session<'_>, naming: Naming, names: &[&[u8]]) -> Result<(), RespError> {
    names.iter().try_for_each(|name| session.authorize(&subscribing(naming, name)))?;
    let mut reservation = session.listen().subscriptions.reserve(naming, names)?;
    let service = session.service;
    let store = session.store()?;

    for (index, &name) in names.iter().enumerate() {
        if time_slice::is_over_at(index) {
            time_slice::end().await;
        }
        if receives_keyspace_events(naming, name) && store.has_keys() && session.listen().subscriptions.feed.is_none() {
            let engine = session.engine(&subscribing(naming, name))?;
            session.listen().subscriptions.feed =
                Some(Feed::join(&service.shared.feed, &service.worker.server.channels, engine));
        }
        session.listen().subscriptions.add(naming, name, &mut reservation);
        confirm(session, naming, ["subscribe", "psubscribe", "ssubscribe"][naming as usize], Some(name));
    }
    Ok(())
}

fn confirm(session: &mut Session<'_>, naming: Naming, word: &str, name: Option<&[u8]>) {
    let subscriptions = &session.listen().subscriptions;
    // Shard channels are counted separately from channels and patterns.
    let shard_channels = subscriptions.count(Naming::Shard);
    let total = if naming == Naming::Shard { shard_channels } else { subscriptions.total() - shard_channels };

    session.begin_response(Position::NONE);
    session.output.push(3);
    session.output.bulk(word.as_bytes());
    match name {
        Some(name) => session.output.bulk(name),
        None => session.output.null(),
    }
    session.output.count(total);
}

pub(crate) async fn unsubscribe<'s>(session: &mut Session<'s>, naming: Naming, names: &[&[u8]]) -> Option<Blocked<'s>> {
    if !session.outbox.is_empty() {
        session.wait_visible().await;
    }

    let names = session.listen().subscriptions.stop(naming, names);
    let confirm_all = move |session: &mut Session<'s>, ()| {
        let word = ["unsubscribe", "punsubscribe", "sunsubscribe"][naming as usize];
        if names.is_empty() {
            confirm(session, naming, word, None);
        }
        for name in names {
            session.listen().subscriptions.forget(naming, &name);
            confirm(session, naming, word, Some(&name));
        }
        session.listener_changed();
        None
    };

    // Blocking delivers the queued messages first. A RESP2 client would misread a message after the confirmation as a response.
    if session.client.has_messages() { Some(Blocked::new(async {}, confirm_all)) } else { confirm_all(session, ()) }
}
