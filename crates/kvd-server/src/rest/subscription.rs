//! Streams the messages of channels as server-sent events. Like a Redis subscriber, the client has a mailbox, and is disconnected
//! if it would miss a message.

use std::future::{pending, poll_fn};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::{Fuse, LocalBoxFuture};
use http::Response;
use hyper::body::{Body, Frame};
use kvd_cluster::Leader;
use kvd_rest::problem::Problem;
use kvd_rest::redis::Subscription;
use kvd_rest::watch::event_stream;
use kvd_store::Guard;
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::body::{Outgoing, streamed};
use super::channel_body::{self, ChannelBody, StreamAborted, Writer};
use super::streams::StreamRequest;
use super::watch::KEEP_ALIVE_INTERVAL;
use crate::pubsub::mailbox::{Content, Mailbox};
use crate::resp::Subscriber;
use crate::state::{ServerState, State};

/// The target size of a frame.
const FRAME_BYTES: usize = 32 << 10;

const STOPPING: &str = "the subscription has ended, because the server is stopping";
const LEADER_CHANGED: &str = "the subscription has ended, because the leader has changed";
const NOT_PERMITTED: &str = "the subscription has ended, because the token is no longer valid or cannot be verified";

/// The response body. It runs its producer in the connection's task, which the mailbox and the signal to stop both wake.
struct Events {
    producer: Fuse<LocalBoxFuture<'static, Result<(), Problem>>>,
    frames: ChannelBody,
}

/// Subscribes, and returns a response that streams until either side closes it.
pub(super) async fn serve(stream: StreamRequest<'_>, request: Subscription) -> Result<Response<Outgoing>, Problem> {
    let StreamRequest { service, store, principal, timer, .. } = stream;
    if service.server.member().is_some_and(|member| member.leader() != Leader::Local) {
        return Err(Problem::no_leader());
    }

    let waker = poll_fn(|context| Poll::Ready(context.waker().clone())).await;
    let mailbox = service.server.channels.mailboxes.create(timer.address.get(), waker, timer.abort_handle());
    let guard = service.guards.add(principal);
    let (frames, writer) = channel_body::channel(timer, timer.stream_begins(true));
    let (subscribed, has_subscribed) = oneshot::channel();

    let resp = Rc::clone(&service.resp);
    let store = store.clone();
    let principal = Rc::clone(principal);
    let producer = async move {
        let _subscriber = Subscriber::new(&resp, &store, &principal, &request, &mailbox).await?;
        subscribed.send(()).expect("the request waits for the subscription");

        for index in 0..request.names.len() {
            writer.write(request.confirmation(index)).await;
        }
        let reason = deliver(&resp.worker.server, &request, &mailbox, &guard, &writer).await;
        writer.write(format!(": {reason}\n\n").into_bytes()).await;
        Ok(())
    };

    let mut producer = producer.boxed_local().fuse();
    tokio::select! {
        biased;
        Err(problem) = &mut producer => Err(problem),
        _ = has_subscribed => Ok(event_stream().map(|()| streamed(Events { producer, frames }))),
    }
}

/// Writes the mailbox's messages, and returns the reason why the subscription has ended.
async fn deliver(
    server: &ServerState,
    request: &Subscription,
    mailbox: &Arc<Mailbox>,
    guard: &Guard,
    writer: &Writer,
) -> &'static str {
    let mut leader_changes = pin!(async {
        match server.member() {
            Some(member) => member.wait_leader_change(None).await,
            None => pending().await,
        }
    });
    let until = |is_done: bool| if is_done { Poll::Ready(()) } else { Poll::Pending };

    loop {
        tokio::select! {
            biased;
            () = poll_fn(|_| until(server.state() == State::Stopping)) => return STOPPING,
            _ = poll_fn(|context| guard.poll_end(context)) => return NOT_PERMITTED,
            () = &mut leader_changes => return LEADER_CHANGED,
            () = poll_fn(|_| until(mailbox.has_messages())) => {}
            () = sleep(KEEP_ALIVE_INTERVAL) => {
                // Browsers ignore an event without data. Unlike a comment, it reaches the callers of other parsers.
                writer.write(b": quiet\nevent: quiet\n\n".to_vec()).await;
                continue;
            }
        }

        // The token is checked after dequeuing, so that the check sees every revocation that precedes the messages.
        let frame_bytes = FRAME_BYTES.min(writer.account.turn_bytes());
        let messages = mailbox.take(frame_bytes);
        if guard.reason_to_end().is_some() {
            return NOT_PERMITTED;
        }

        let mut frame = Vec::new();
        for message in &messages {
            let Content::Message(push) = &message.content else { continue };
            for piece in request.event(&push.strings()) {
                frame.extend(piece);
                if frame.len() >= frame_bytes {
                    writer.write(std::mem::take(&mut frame)).await;
                }
            }
        }
        if !frame.is_empty() {
            writer.write(frame).await;
        }
        mailbox.sent(&messages);
    }
}

impl Body for Events {
    type Data = Bytes;
    type Error = StreamAborted;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, StreamAborted>>> {
        // The producer can fail only before the response. When it ends, it drops its writer, which ends the frames.
        drop(self.producer.poll_unpin(context));
        Pin::new(&mut self.frames).poll_frame(context)
    }
}
