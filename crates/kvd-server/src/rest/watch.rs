//! Streams commits to watches as server-sent events, only as fast as the client reads. This module handles keep-alives
//! and termination, and `kvd-rest` formats the events.
//!
//! A watch has no queue or timer of its own. It holds its position, the unsent part of one frame, and a charged copy of a
//! paged string while it sends one. It looks up its commit again for the next frame. A watch that falls too far behind ends
//! with a `lagged` event, or is aborted if it is in the middle of an event.

use std::cell::{Cell, RefCell};
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body, Frame};
use kvd_engine::{Change, EffectCursor};
use kvd_rest::body::WatchLagged;
use kvd_rest::watch::{CommitEncoder, Filter, WatchPosition, write_lagged, write_position};
use kvd_store::{Account, Charge, Guard, STOPPING};
use kvd_types::{Effect, Epoch, Etag, Revision};
use tokio::time::Instant;

use crate::net::timeouts::Streaming;

/// A keep-alive comment is sent after this long without output.
pub(crate) const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// The target size of a frame. A client that stops reading holds this much memory, plus one piece of a value.
const FRAME_BYTES: usize = 32 << 10;

/// The number of commits fetched at a time.
const COMMITS_AT_ONCE: usize = 64;

/// The number of changes examined before yielding to other tasks, which takes about a millisecond.
const EFFECTS_AT_ONCE: usize = 10_000;

/// A watch sends its position to the client once the commits that it has filtered out add up to the watch retention
/// size divided by this value.
const PASSED_SHARE: u64 = 8;

/// The watches of one worker, which a single sweep checks for due keep-alives.
#[derive(Default)]
pub(crate) struct Watches(RefCell<Vec<Weak<KeepAlive>>>);

/// The keep-alive state of a watch.
struct KeepAlive {
    since: Cell<Instant>,
    /// Set when a keep-alive comment is due.
    is_due: Cell<bool>,
    /// Wakes the watch to send the keep-alive.
    waker: Cell<Option<Waker>>,
}

impl Watches {
    /// Wakes the watches that are due for a keep-alive.
    pub(crate) fn sweep(&self, now: Instant) {
        self.0.borrow_mut().retain(|keep_alive| {
            let Some(keep_alive) = keep_alive.upgrade() else { return false };
            if now.saturating_duration_since(keep_alive.since.get()) >= KEEP_ALIVE_INTERVAL {
                keep_alive.is_due.set(true);
                if let Some(waker) = keep_alive.waker.take() {
                    waker.wake();
                }
            }
            true
        });
    }

    /// Creates the response body that streams the commits of `watch`.
    pub(crate) fn begin(
        &self,
        watch: kvd_engine::Watch,
        options: WatchOptions,
        guard: Rc<Guard>,
        account: &Arc<Account>,
        streaming: Streaming,
    ) -> Events {
        let since = Cell::new(streaming.now());
        let keep_alive = Rc::new(KeepAlive { since, is_due: Cell::new(false), waker: Cell::new(None) });
        self.0.borrow_mut().push(Rc::downgrade(&keep_alive));
        Events {
            watch,
            options,
            guard,
            state: State::Beginning,
            passed_bytes: 0,
            must_yield: false,
            keep_alive,
            account: Arc::clone(account),
            streaming,
        }
    }
}

/// The filter and output format of a watch.
pub(crate) struct WatchOptions {
    pub(crate) filter: Filter<'static>,
    /// Whether values are always encoded as base64.
    pub(crate) base64: bool,
    /// Whether the changes of all databases are sent as records for an import.
    pub(crate) as_import: bool,
    pub(crate) epoch: Epoch,
}

/// The response body of a watch.
pub(crate) struct Events {
    watch: kvd_engine::Watch,
    options: WatchOptions,
    guard: Rc<Guard>,
    state: State,
    /// The size of the commits that were filtered out since the client last received its position.
    passed_bytes: u64,
    /// Set after a frame, to yield so that the socket can send it before the next is built.
    must_yield: bool,
    keep_alive: Rc<KeepAlive>,
    /// The account that is charged for each frame until the socket has accepted it.
    account: Arc<Account>,
    /// Prevents the connection from being closed as idle.
    streaming: Streaming,
}

enum State {
    Beginning,
    /// Between two commits.
    Waiting,
    /// In the middle of a commit.
    Writing(Writing),
    Over,
}

/// A commit that is being written.
struct Writing {
    text: CommitEncoder,
    /// The position just before the change that is being written.
    cursor: EffectCursor,
    /// That change with the whole value, if the journal has only a part of it.
    whole: Option<Box<Effect<'static>>>,
    /// Covers that value, if it is a copy.
    charge: Charge,
    /// The wait for a charge that the budget has not granted yet.
    reserving: Option<Pin<Box<dyn Future<Output = Charge>>>>,
}

impl Writing {
    /// Raises the charge to `bytes`. If that needs a wait, starts it and returns `false`.
    fn reserve(&mut self, bytes: usize) -> bool {
        if self.charge.try_reserve(bytes) {
            self.charge.end_growth();
            return true;
        }

        let empty = self.charge.account().charge();
        let mut charge = std::mem::replace(&mut self.charge, empty);
        // The write has already committed, so the watch cannot refuse its value.
        self.reserving = Some(Box::pin(async move {
            charge.insist(bytes).await;
            charge
        }));
        false
    }

    fn poll_reserved(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if let Some(reserving) = &mut self.reserving {
            self.charge = ready!(reserving.as_mut().poll(context));
            self.reserving = None;
        }
        Poll::Ready(())
    }
}

/// The error returned when a watch falls too far behind in the middle of an event, which then cannot be completed.
#[derive(Debug, thiserror::Error)]
#[error("a watch fell too far behind")]
pub(crate) struct Lagged;

/// The reason why filling a frame stopped.
enum Pause {
    /// No more commits are available.
    Nothing,
    /// The frame is full, or it is time to yield to other tasks.
    Yield,
}

impl Events {
    fn frame_bytes(&self) -> usize {
        FRAME_BYTES.min(self.account.turn_bytes())
    }

    /// Writes the available commits, up to the size of one frame.
    fn fill(&mut self, context: &mut Context<'_>, frame: &mut Vec<u8>) -> Result<Pause, Lagged> {
        let mut effects = 0;
        loop {
            // A partly sent commit has already passed the guard's check. Finish sending it, so that a message that ends
            // the watch never splits an event.
            let is_mid_commit = matches!(self.state, State::Writing(_));
            let polled = self.watch.poll_commits(context, if is_mid_commit { 1 } else { COMMITS_AT_ONCE });
            // The guard is checked after the poll, so it sees every revocation that precedes these commits.
            if !is_mid_commit && let Poll::Ready(reason) = self.guard.poll_end(context) {
                return Ok(self.end(reason, frame));
            }

            let commits = match polled {
                Poll::Pending => return Ok(Pause::Nothing),
                Poll::Ready(Ok(commits)) => commits,
                Poll::Ready(Err(gone)) => return self.end_overtaken(gone.oldest, frame).map(|()| Pause::Yield),
            };
            if commits.is_empty() {
                return Ok(self.end(STOPPING, frame));
            }

            for commit in commits {
                if !self.write_commit(&commit, frame)? || frame.len() >= self.frame_bytes() {
                    return Ok(Pause::Yield);
                }
                effects += commit.effects_count();
                if effects >= EFFECTS_AT_ONCE {
                    return Ok(Pause::Yield);
                }
            }
        }
    }

    /// Writes or continues one commit. Returns whether it is complete.
    fn write_commit(&mut self, commit: &Change, frame: &mut Vec<u8>) -> Result<bool, Lagged> {
        let mut writing = match std::mem::replace(&mut self.state, State::Waiting) {
            State::Writing(writing) => writing,
            _ => {
                let etag = Etag { epoch: self.options.epoch, revision: commit.revision() };
                Writing {
                    text: CommitEncoder::new(etag, self.options.base64)
                        .with_import_format(self.options.as_import)
                        .with_timeline(self.watch.timeline_at(commit.revision())),
                    cursor: EffectCursor::default(),
                    whole: None,
                    charge: self.account.charge(),
                    reserving: None,
                }
            }
        };

        let begin = frame.len();
        let has_begun = writing.text.has_begun();
        let mut cursor = writing.cursor;
        while let Some(effect) = commit.next_effect(&mut cursor, |key| self.options.filter.matches(key)) {
            if !self.options.as_import && !self.options.filter.has_database_of(&effect) {
                writing.cursor = cursor;
                continue;
            }

            let needs_whole = writing.whole.is_none() && effect.is_partial_string();
            let has_memory = !needs_whole || writing.reserve(self.watch.joined_bytes(&effect, commit.revision()));
            if needs_whole && has_memory {
                writing.whole = self.watch.whole_string(&effect, commit.revision()).map(Box::new);
                if writing.whole.is_none() {
                    frame.truncate(begin);
                    self.state = if has_begun { State::Writing(writing) } else { State::Waiting };
                    let oldest = self.watch.resume_after_missing(commit.revision());
                    return self.end_overtaken(oldest, frame).map(|()| false);
                }
            }

            let mut is_written = false;
            // Check for a full frame before each change, so that the event is always closed after its last change.
            while has_memory && !is_written && frame.len() < self.frame_bytes() {
                let before = frame.len();
                is_written = writing.text.write(writing.whole.as_deref().unwrap_or(&effect), frame);
                if frame.len() == before {
                    // The call only scanned a long value without writing. Yield to other tasks.
                    break;
                }
            }

            if !is_written {
                if begin > 0 && !has_begun {
                    // Defer the event to the next frame. A `lagged` event can only be sent between events, so avoid
                    // splitting one.
                    frame.truncate(begin);
                } else {
                    self.state = State::Writing(writing);
                }
                return Ok(false);
            }
            writing.cursor = cursor;
            writing.whole = None;
            writing.charge.set(0);
        }

        self.watch.advance_past(commit.revision());
        if writing.text.has_begun() {
            writing.text.end(frame);
            self.passed_bytes = 0;
        } else {
            self.passed_bytes += commit.bytes();
            // Report the position, so that a client with a narrow filter can still resume after older commits are
            // discarded. A mirror's cut-over waits for the final position, so it gets every one.
            if self.options.as_import || self.passed_bytes >= self.watch.kept_bytes_min() / PASSED_SHARE {
                self.write_current_position("nothing for this watch", frame);
            }
        }
        Ok(true)
    }

    /// Ends the watch with a comment that gives the reason, and with the position to resume from.
    fn end(&mut self, reason: &str, frame: &mut Vec<u8>) -> Pause {
        self.write_current_position(reason, frame);
        self.state = State::Over;
        Pause::Yield
    }

    fn end_overtaken(&mut self, oldest: Revision, frame: &mut Vec<u8>) -> Result<(), Lagged> {
        match std::mem::replace(&mut self.state, State::Over) {
            State::Writing(writing) if writing.text.has_begun() => Err(Lagged),
            _ => {
                write_lagged(WatchLagged { revision: self.watch.position(), oldest }, frame);
                Ok(())
            }
        }
    }

    fn write_current_position(&mut self, comment: &str, frame: &mut Vec<u8>) {
        let revision = self.watch.position();
        write_position(comment, WatchPosition { revision, timeline: self.watch.timeline_at(revision) }, frame);
        self.passed_bytes = 0;
    }
}

impl Body for Events {
    type Data = Bytes;
    type Error = Lagged;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Lagged>>> {
        let this = &mut *self;
        if matches!(this.state, State::Over) {
            return Poll::Ready(None);
        }
        // Yield after each frame. Otherwise hyper would buffer about 400 KiB for each client that stops reading.
        if std::mem::take(&mut this.must_yield) {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        // A blocked watch must also take its grant. Otherwise it would delay other clients without counting as stalled.
        if let State::Writing(writing) = &mut this.state {
            ready!(writing.poll_reserved(context));
        }
        if this.streaming.is_blocked(context) {
            return Poll::Pending;
        }

        let mut frame = Vec::new();
        if matches!(this.state, State::Beginning) {
            this.state = State::Waiting;
            this.write_current_position(&format!("store {}", this.options.epoch), &mut frame);
        }
        let pause = match this.fill(context, &mut frame) {
            Ok(pause) => pause,
            Err(overtaken) => return Poll::Ready(Some(Err(overtaken))),
        };

        if frame.is_empty() && this.keep_alive.is_due.get() && matches!(this.state, State::Waiting) {
            this.write_current_position("quiet", &mut frame);
        }
        if !frame.is_empty() {
            frame.shrink_to_fit();
            this.keep_alive.since.set(this.streaming.now());
            this.keep_alive.is_due.set(false);
            this.must_yield = true;
            return Poll::Ready(Some(Ok(Frame::data(this.account.track(frame.into())))));
        }

        match pause {
            Pause::Yield => context.waker().wake_by_ref(),
            Pause::Nothing => this.keep_alive.waker.set(Some(context.waker().clone())),
        }
        Poll::Pending
    }
}
