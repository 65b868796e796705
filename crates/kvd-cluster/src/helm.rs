//! The helm of this member's store: its own commits steer it while it leads, and those of the log while it follows. Owns the
//! order of both: whatever changes hands does so between two entries of the log.
//!
//! **A reign** is the time in which a member decides. It begins with an entry of its own, and is named by that entry's index. A
//! round of an earlier reign is void on every member. A round of the current reign that does not begin at the next revision
//! proves that this member's store differs from the leader's, and halts the member.
//!
//! | an entry | in the open reign of this member | else |
//! |---|---|---|
//! | opens a reign | what is not decided is taken back | |
//! | a round of that reign | its commits are here already: readers see them | its commits are applied |

use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use kvd_engine::{Batch, Engine, NotApplied, Worker};
use kvd_journal::SharedState;
use kvd_types::{Now, Revision};
use minicbor::bytes::ByteVec;
use openraft::EntryPayload;
use tokio::sync::watch;
use tracing::{Span, error, info};

use crate::checksums::Checksums;
use crate::halt::{Halt, check_opening};
use crate::layout::Layout;
use crate::note::{At, DATABASES_LEVEL, Known, Members, Note, Opening, Round, Tokens};
use crate::peer_clocks::Clocks;
use crate::planted::{self, Bug};
use crate::records;
use crate::timekeeper::Timekeeper;
use crate::types::{Entry, Outcome, Proposal};

/// Bytes of commits from which on a round goes on in another entry.
const ENTRY_BYTES: usize = 1 << 20;

/// A reign of this member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Reign {
    /// The entry with which it begins: no other one has this number.
    pub(crate) number: u64,
    /// In which this member was elected.
    pub(crate) term: u64,
    pub(crate) began: Instant,
}

/// What is decided and applied.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shown {
    /// The newest entry,
    pub(crate) at: At,
    /// and the newest commit.
    pub(crate) revision: u64,
}

/// Who steers.
pub(crate) struct Helm {
    engine: Engine,
    pub(crate) time: Timekeeper,
    pub(crate) checksums: Checksums,
    state: Mutex<State>,
    /// An entry was applied, or a reign has ended; with `state`.
    moved: Condvar,
    /// The reign of this member, if it has one.
    reign: watch::Sender<Option<Reign>>,
    /// What readers see.
    shown: watch::Sender<Shown>,
    members: watch::Sender<Arc<Members>>,
    layout: watch::Sender<Option<Arc<Layout>>>,
    on_tokens: OnTokens,
    /// Each [`InReign`](crate::InReign) has a clone.
    pub(crate) unfinished: Arc<()>,
    /// Names the partition in the log.
    pub(crate) span: Span,
}

/// Is told all changes of tokens so far, whenever there are more.
pub type OnTokens = Box<dyn Fn(&Tokens) + Send + Sync>;

struct State {
    worker: Worker,
    /// The newest entry that was applied, and the newest commit up to there.
    index: u64,
    revision: u64,
    known: Known,
    /// By which this member will know its own next reign.
    awaited: Option<u64>,
    /// While this member decides.
    own: Option<Own>,
    is_ending: bool,
}

/// What the reign of this member has.
struct Own {
    reign: u64,
    /// The round that is under way.
    sealed: Vec<Batch>,
}

impl Helm {
    pub(crate) fn new(
        engine: Engine,
        clocks: Arc<Clocks>,
        at: Revision,
        shared: &SharedState,
        known: Known,
        on_tokens: OnTokens,
    ) -> Helm {
        on_tokens(&known.tokens);
        engine.allow_databases(known.level >= DATABASES_LEVEL);
        let (worker, revision) = (engine.worker(), shared.revision.0);
        let shown = Shown { at: At { term: known.term, index: at.0 }, revision };
        let (shown, members) = (watch::Sender::new(shown), watch::Sender::new(Arc::new(known.members.clone())));
        let layout = watch::Sender::new(known.layout.clone().map(Arc::new));
        let time = Timekeeper::new(engine.clone(), clocks, members.subscribe(), (known.now_ms, known.until_ms));
        let state = State { worker, index: at.0, revision, known, awaited: None, own: None, is_ending: false };
        let (state, reign) = (Mutex::new(state), watch::Sender::new(None));
        Helm {
            engine,
            time,
            checksums: Checksums::default(),
            state,
            moved: Condvar::new(),
            reign,
            shown,
            members,
            layout,
            on_tokens,
            unfinished: Arc::default(),
            span: Span::current(),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The newest entry that was applied.
    pub(crate) fn applied(&self) -> u64 {
        self.state().index
    }

    /// What all members understand.
    pub(crate) fn level(&self) -> u32 {
        self.state().known.level
    }

    /// How many members vote.
    pub(crate) fn voters_count(&self) -> usize {
        self.members.borrow().voters_count()
    }

    /// The newest entry that was applied, and what is known there.
    pub(crate) fn known(&self) -> (u64, Known) {
        let state = self.state();
        (state.index, state.known.clone())
    }

    /// The next entry, which most members have.
    ///
    /// # Errors
    /// The store can't go on: it is no copy of the others'.
    pub(crate) fn apply(&self, entry: &Entry) -> io::Result<Outcome> {
        let mut state = self.state();
        let at = At::from(&entry.log_id);
        let outcome = match &entry.payload {
            EntryPayload::Blank => Outcome::Done,
            EntryPayload::Membership(membership) => {
                (state.known.members, state.known.members_at) = (Members::from(membership), Some(at));
                self.members.send_replace(Arc::new(state.known.members.clone()));
                self.change_layout(&mut state.known, |_| {});
                Outcome::Done
            }
            EntryPayload::Normal(proposal) => match Note::of(&proposal.encoded)? {
                Note::Opens(awaited, previous) => {
                    check_opening(state.known.opening, previous).map_err(io::Error::other)?;
                    self.open(&mut state, at, awaited)?
                }
                Note::Round(round) => self.round(&mut state, round, &[], proposal)?,
                Note::Marked(round, marks) => self.round(&mut state, round, &marks, proposal)?,
                Note::Named => Outcome::Done,
                Note::Checkpoint => {
                    self.checksums.start(&self.engine, at.index, state.revision);
                    Outcome::Done
                }
                Note::Places(places) => self.change_layout(&mut state.known, |layout| layout.places = places),
                Note::Leaves(id) => self.change_layout(&mut state.known, |layout| layout.leaving.extend([id])),
                Note::Tokens(tokens) => {
                    state.known.tokens.extend(tokens);
                    (self.on_tokens)(&state.known.tokens);
                    Outcome::Done
                }
                Note::Level(level) => {
                    state.known.level = state.known.level.max(level);
                    self.engine.allow_databases(state.known.level >= DATABASES_LEVEL);
                    info!(parent: &self.span, level, "all members understand this");
                    Outcome::Done
                }
                #[cfg(feature = "next")]
                Note::MadeUp => {
                    info!("an entry of the next version");
                    Outcome::Done
                }
                Note::Blank | Note::Members(_) => return Err(io::Error::other("an entry is not what it says")),
            },
        };
        let last_index = std::mem::replace(&mut state.index, at.index);
        state.known.enter_term(at.term, last_index);
        let shown = Shown { at, revision: state.revision };
        drop(state);
        self.moved.notify_all();
        self.shown.send_replace(shown);
        Ok(outcome)
    }

    fn change_layout(&self, known: &mut Known, change: impl FnOnce(&mut Layout)) -> Outcome {
        let Some(layout) = &mut known.layout else { return Outcome::Void };
        change(layout);
        layout.leaving.retain(|id| known.members.peer(*id).is_some());
        self.layout.send_replace(Some(Arc::new(layout.clone())));
        Outcome::Done
    }

    /// Where the replicas belong; none without partitions.
    pub(crate) fn layout(&self) -> Option<Arc<Layout>> {
        self.layout.borrow().clone()
    }

    fn open(&self, state: &mut State, at: At, awaited: u64) -> io::Result<Outcome> {
        self.close(state)?;
        let reign = at.index;
        (state.known.reign, state.known.opening) = (reign, Some(Opening { index: reign, random: awaited }));
        // The previous leader's last grant may have been applied only just now. Then `rounds` waits, and tries again.
        if state.awaited.take_if(|own| *own == awaited).is_some() && !state.is_ending && self.time.may_lead() {
            self.time.lead();
            state.own = Some(Own { reign, sealed: Vec::new() });
            self.engine.lead();
            self.reign.send_replace(Some(Reign { number: reign, term: at.term, began: Instant::now() }));
            info!(parent: &self.span, reign, revision = state.revision, "this member leads");
        }
        Ok(Outcome::Done)
    }

    fn round(&self, state: &mut State, round: Round, marks: &[ByteVec], proposal: &Proposal) -> io::Result<Outcome> {
        // The round of a deposed leader may arrive after its successor's first entry.
        if round.reign < state.known.reign {
            return Ok(Outcome::Void);
        }
        if round.reign != state.known.reign || round.first != state.revision + 1 {
            let (own, leaders) = (state.revision, round.first - 1);
            return Err(Halt::diverged(format!("it is at revision {own}, where the leader was at revision {leaders}")));
        }
        marks.iter().try_for_each(|mark| records::apply(&mut state.known.records, mark))?;
        if let Some(own) = state.own.as_mut().filter(|own| own.reign == round.reign) {
            if own.sealed.last().is_some_and(|newest| newest.revision.0 == round.last) {
                self.engine.show(std::mem::take(&mut own.sealed));
            }
        } else {
            // Of this member's reign before, or of another's.
            self.close(state)?;
            for commit in proposal.encoded.commits() {
                // A leader without history records no time. The entry's time is also the same on every member.
                let time_ms = commit.time_ms.or(Some(round.now_ms));
                let applied = self.engine.apply_at(&mut state.worker, commit.revision, time_ms, &commit.effects);
                applied.map_err(|error| diverged(commit.revision, &error))?;
            }
            // Not before: readers' time moves with what they see.
            self.engine.tick_to(Now::at(round.now_ms));
            self.engine.show(self.engine.seal().1);
        }
        (state.revision, state.known.now_ms, state.known.until_ms) = (round.last, round.now_ms, round.until_ms);
        self.time.applied(round.now_ms, round.until_ms);
        Ok(Outcome::Done)
    }

    /// Ends this member's reign, if it has one: the store becomes what was decided.
    fn close(&self, state: &mut State) -> io::Result<()> {
        let Some(own) = state.own.take() else { return Ok(()) };
        self.reign.send_replace(None);
        self.time.follow();
        if planted::is(Bug::NothingTakenBack) {
            return Ok(());
        }
        self.engine.take_back(&mut state.worker, &own.sealed);
        // Of a round in several entries, some may be decided: readers were to see them with the others.
        for batch in own.sealed.iter().take_while(|batch| batch.revision.0 <= state.revision) {
            let time_ms = batch.encoded().time_ms();
            let applied = self.engine.apply_at(&mut state.worker, batch.revision, time_ms, &batch.effects());
            applied.map_err(|error| diverged(batch.revision, &error))?;
        }
        self.engine.show(self.engine.seal().1);
        info!(parent: &self.span, reign = own.reign, revision = state.revision, "this member does not lead any more");
        Ok(())
    }

    /// Returns the note that starts a leadership, and remembers its random number to recognize the entry later.
    pub(crate) fn await_reign(&self, awaited: u64) -> Note {
        let mut state = self.state();
        state.awaited = Some(awaited);
        Note::Opens(awaited, state.known.opening)
    }

    /// The reign of this member, if it has one.
    pub(crate) fn own_reign(&self) -> Option<Reign> {
        *self.reign.borrow()
    }

    /// The same, for those who wait for a change.
    pub(crate) fn reigns(&self) -> watch::Receiver<Option<Reign>> {
        self.reign.subscribe()
    }

    /// Waits until readers see this commit here.
    pub(crate) async fn shows(&self, revision: Revision) {
        // The sender is here.
        let _ = self.shown.subscribe().wait_for(|shown| shown.revision >= revision.0).await;
    }

    /// Waits for a while until this entry is applied, if there is one. Returns the newest that is.
    pub(crate) async fn applies(&self, index: Option<u64>, within: Duration) -> At {
        let mut shown = self.shown.subscribe();
        let is_there = shown.wait_for(|shown| index.is_none_or(|index| shown.at.index >= index));
        let _ = tokio::time::timeout(within, is_there).await;
        self.shown.borrow().at
    }

    /// What readers see, and each change of it.
    pub(crate) fn shown(&self) -> watch::Receiver<Shown> {
        self.shown.subscribe()
    }

    /// All members, as of the newest entry.
    pub(crate) fn members(&self) -> Arc<Members> {
        Arc::clone(&self.members.borrow())
    }

    /// Ends this member's reign, for want of others who agree.
    pub(crate) fn give_up(&self) {
        let mut state = self.state();
        state.awaited = None;
        if let Err(error) = self.close(&mut state) {
            error!(parent: &self.span, "{error}");
        }
        drop(state);
        self.moved.notify_all();
    }

    /// Whether the member ends.
    pub(crate) fn is_ending(&self) -> bool {
        self.state().is_ending
    }

    /// Nobody waits here any more.
    pub(crate) fn end(&self) {
        self.state().is_ending = true;
        self.checksums.end();
        self.give_up();
        // Whoever waits for the next one learns that there is none.
        self.reign.send_replace(None);
    }

    /// As [`kvd_engine::ReplicatedLog::decided`], but for this member's disk.
    pub(crate) fn decided(&self, commit: Revision) -> Option<(Revision, SharedState)> {
        let mut state = self.state();
        while state.revision < commit.0 {
            // Without a reign nothing is under way that could come.
            if state.is_ending || state.own.is_none() && self.engine.last() < commit {
                return None;
            }
            state = self.moved.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
        let shared = SharedState { revision: Revision(state.revision), note: state.known.to_bytes() };
        Some((Revision(state.index), shared))
    }

    /// The next round: what was committed since the last one, which is decided. None outside of a reign, and none where there is
    /// nothing to decide.
    pub(crate) fn next_round(&self) -> Option<Vec<Proposal>> {
        let mut state = self.state();
        let State { own, revision, .. } = &mut *state;
        let own = own.as_mut()?;
        assert!(own.sealed.is_empty(), "one round at a time");
        self.engine.set_history_time(self.time.agreed_ms().unwrap_or(0));
        let (_, mut batches) = self.engine.seal();
        if batches.is_empty() && !self.time.needs_entry() {
            return None;
        }
        let (now_ms, until_ms) = (self.engine.now().wall_ms(), self.time.propose()?);
        let mut round = Round { reign: own.reign, first: *revision + 1, last: *revision, now_ms, until_ms };
        let mut proposals = Vec::new();
        let mut rest = &mut batches[..];
        loop {
            let mut bytes = 0;
            let fits = |batch: &&Batch| {
                let is_first = bytes == 0;
                bytes += batch.encoded().size().bytes() + batch.mark().map_or(0, <[u8]>::len);
                is_first || bytes <= ENTRY_BYTES
            };
            let count = rest.iter().take_while(fits).count();
            let (some, others) = rest.split_at_mut(count);
            round.last = round.first + count as u64 - 1;
            let mut room = None;
            for taken in some.iter_mut().filter_map(Batch::take_reservation) {
                match &mut room {
                    None => room = Some(taken),
                    Some(room) => room.join(taken),
                }
            }
            let marks: Vec<ByteVec> = some.iter().filter_map(|batch| Some(batch.mark()?.to_vec().into())).collect();
            let note = if marks.is_empty() { Note::Round(round) } else { Note::Marked(round, marks) };
            let encoded = note.entry(some.iter().map(|batch| (batch.revision, batch.encoded())));
            proposals.push(Proposal::new(encoded, room));
            round.first = round.last + 1;
            rest = others;
            if rest.is_empty() {
                break;
            }
        }
        own.sealed = batches;
        if planted::is(Bug::ShownBeforeMajority) {
            self.engine.show(std::mem::take(&mut own.sealed));
        }
        Some(proposals)
    }
}

fn diverged(revision: Revision, error: &NotApplied) -> io::Error {
    let reason = format!("commit {revision} of the log cannot be applied: {error}");
    // The other errors also occur in a store that is closing, and a restart cures them.
    if *error == NotApplied::Diverged { Halt::diverged(reason) } else { io::Error::other(reason) }
}
