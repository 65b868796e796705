//! Moves the right to write from a Redis source to the target.
//!
//! | Step | Stored phase | Source | Target |
//! |---|---|---|---|
//! | Take over from the mirror, compare all keys, and store the source's settings | `Cutover` | writable | read-only |
//! | Raise the fence, and copy and compare the last changes | `Cutover` | fenced | read-only |
//! | Record that the target is complete | `Final` | fenced | read-only |
//! | Open the target, and delete the state | none | fenced | writable |
//!
//! A source without PSYNC does not report all changes, so the second step compares all of its keys again.
//!
//! A failure in the second step lifts the fence at once. Once the phase `Final` may have been stored, the fence is lifted only
//! after a new claim, which fails in that phase.

use std::time::{Duration, Instant};

use anyhow::anyhow;
use indicatif::ProgressBar;
use kvd_client::Client;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::timeout;

use super::address::Address;
use super::check::require_suitable;
use super::compare::Walk;
use super::connection::Connection;
use super::primaries::Primaries;
use super::session::Session;
use super::{fence, history};
use crate::escape::escape;
use crate::exit::{Exit, Failure};
use crate::flags::Cutover;
use crate::render::Output;
use crate::run::backup::advised;
use crate::run::mirror::target::{Phase, RedisState, Target, is_final, open, read_state, require_mirror};
use crate::run::mirror::{ATTEMPTS_MAX, Backoff, COPIES_MAX, Stopped, UNFINISHED, key_progress, stays_different};

const PAUSE_MAX_DEFAULT: Duration = Duration::from_secs(2);

/// The number of slow rounds of catching up after which the cut-over gives up, with PSYNC and without.
const ROUNDS_MAX: usize = 10;
const SWEEPS_MAX: usize = 1;

/// The number of times that the source is fenced before the cut-over gives up.
const FENCES_MAX: usize = 3;

/// How long a failed cut-over waits for the target before it lifts the fence.
const TARGET_TIMEOUT: Duration = Duration::from_millis(200);

const STOP_WRITERS: &str =
    "to cut over anyway, stop all writers of the source, and repeat the command with --source-stopped";

pub(in crate::run::mirror) async fn cutover(
    address: &Address,
    mut target: Target,
    arguments: &Cutover,
    output: &mut Output,
) -> Result<(), Failure> {
    if arguments.abort {
        if require_mirror(target.client()).await?.phase == Phase::Running {
            return Ok(output.note("no cut-over is in progress")?);
        }
        cancel(address, &mut target).await?;
        return Ok(output.note("the cut-over is cancelled; to follow the source again, start `kvcli mirror run`")?);
    }
    if is_complete(address, target.client()).await? {
        return Ok(output.note("the cut-over is already complete")?);
    }

    let pause_max = (!arguments.source_stopped).then(|| arguments.max_pause.unwrap_or(PAUSE_MAX_DEFAULT));
    let mut handover = Handover { address, pause_max, accepts_loss: arguments.accept_loss, fences: 0, fenced_at: None };
    if is_final(target.client()).await? {
        handover.require_fence().await?;
    } else if let Err(failure) = until_interrupted(Box::pin(handover.finish(&mut target, output))).await.flatten() {
        let rolled_back = until_interrupted(roll_back(address, &mut target, failure)).await;
        return Err(rolled_back.unwrap_or_else(|interrupted| advised(interrupted, UNFINISHED)));
    }

    let advice = "the source refuses writes, and the target has all its keys: repeat the command";
    open(target.client()).await.map_err(|failure| advised(failure, advice))?;
    if arguments.source_stopped {
        return Ok(
            output.warn("the target accepts writes; keep clients away from the source, which accepts writes too")?
        );
    }

    let pause = handover.fenced_at.map(|at| format!("; writes were paused for {:.2} s", at.elapsed().as_secs_f64()));
    output.note(format_args!("the target accepts writes, and the source refuses them{}", pause.unwrap_or_default()))?;
    Ok(output.warn("a restart or failover of the source makes it accept writes again, so move all clients now")?)
}

/// Runs `work`, unless a signal asks the process to stop. Ending the process at once could leave the source fenced.
async fn until_interrupted<T>(work: impl Future<Output = T>) -> Result<T, Failure> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;

    tokio::select! {
        result = work => return Ok(result),
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
    Err(Failure::new(Exit::Interrupted, anyhow!("the cut-over was interrupted")))
}

/// Returns whether the source is fenced, and the target has keys but no mirror.
pub(super) async fn is_complete(address: &Address, target: &Client) -> Result<bool, Stopped> {
    if read_state(target).await?.is_some() || target.stats().await?.keys == 0 {
        return Ok(false);
    }
    match fence::is_up(&Primaries::open(address).await?).await {
        // A source that refuses CONFIG has no fence.
        Err(Stopped::Permanently(_)) => Ok(false),
        is_up => is_up,
    }
}

/// Restores the source's settings, and lets a mirror use the target again.
async fn cancel(address: &Address, target: &mut Target) -> Result<(), Failure> {
    let state = read_state(target.client()).await?.map(|(state, _)| state);
    let source_name = match Primaries::open(address).await {
        // The working primaries of a cluster must not stay fenced because another one has failed.
        Err(Stopped::Temporarily(_)) => address.to_string(),
        source => history::source_name(&source?, state.as_ref()),
    };
    let mut claim = match target.claim(Some(&source_name), Phase::Cutover).await {
        Err(Stopped::CutOver) => {
            return Err(Failure::new(Exit::Conflict, anyhow!("the target may already have accepted writes"))
                .hint("finish the cut-over by repeating the command without --abort"));
        }
        claim => claim?,
    };

    fence::lift(address, claim.state.redis.get_or_insert_default()).await?;
    claim.state.phase = Phase::Running;
    Ok(claim.save().await?)
}

/// Cancels a cut-over that has failed, and adds the outcome to `failure`.
async fn roll_back(address: &Address, target: &mut Target, failure: Failure) -> Failure {
    match read_state(target.client()).await {
        Ok(None) => return failure,
        Ok(Some((state, _))) if state.phase == Phase::Running => return failure,
        _ => {}
    }

    match cancel(address, target).await {
        Ok(()) => advised(failure, "the cut-over is cancelled, and the source accepts writes"),
        Err(_) => advised(failure, UNFINISHED),
    }
}

struct Handover<'a> {
    address: &'a Address,
    /// The longest time without writes, or `None` if the operator has stopped the writers.
    pause_max: Option<Duration>,
    /// Whether the next session may follow a source that has lost writes.
    accepts_loss: bool,
    fences: usize,
    /// The time at which this process raised the fence, unless it has lifted the fence again.
    fenced_at: Option<Instant>,
}

impl Handover<'_> {
    /// Fails if the source has accepted writes again since the phase `Final` was stored.
    async fn require_fence(&self) -> Result<(), Stopped> {
        if self.pause_max.is_none() || fence::is_up(&Primaries::open(self.address).await?).await? {
            return Ok(());
        }
        let message = "the source accepts writes again, so the target may lack some";
        Err(Stopped::conflict(message, "to open the target anyway, use --force without --from"))
    }

    /// Brings the target to the phase `Final`.
    async fn finish(&mut self, target: &mut Target, output: &mut Output) -> Result<(), Failure> {
        require_suitable(self.address, target, output).await?;
        if self.pause_max.is_some() {
            self.require_fenceable(target).await?;
        }

        let mut backoff = Backoff::new();
        let mut attempts = 0;
        loop {
            attempts += 1;
            match self.attempt(target, output).await {
                Err(Stopped::Temporarily(failure)) if attempts < ATTEMPTS_MAX && self.fences < FENCES_MAX => {
                    backoff.wait(&failure, output).await?;
                }
                // The write of the phase may have succeeded although it returned an error.
                Err(Stopped::CutOver) if is_final(target.client()).await? => return Ok(()),
                result => return Ok(result?),
            }
        }
    }

    /// Fails before anything has changed if the source cannot be fenced, or if another cut-over has fenced it.
    async fn require_fenceable(&self, target: &Target) -> Result<(), Failure> {
        let source = Primaries::open(self.address).await?;
        let state = read_state(target.client()).await?.and_then(|(state, _)| state.redis).unwrap_or_default();

        for node in &source.nodes {
            let mut connection = Connection::open(&node.address).await?;
            let settings = fence::require_support(&source, &mut connection)
                .await
                .map_err(|stopped| advised(stopped, STOP_WRITERS))?;
            if fence::is_changed(settings) && fence::stored(&state, &source, &node.address).is_none() {
                return Err(fenced_by_other().into());
            }
        }
        Ok(())
    }

    async fn attempt(&mut self, target: &mut Target, output: &mut Output) -> Result<(), Stopped> {
        let mut session =
            Box::pin(Session::start(self.address, target, Phase::Cutover, self.accepts_loss, output)).await?;
        self.accepts_loss = false;
        session.catch_up().await?;
        session.copier.collect_copies();

        output.note("comparing all keys")?;
        let progress = key_progress(output, "compared", session.copier.stores().source.count_keys().await?);
        match self.pause_max {
            None => prove_stopped(&mut session, &progress).await?,
            Some(pause_max) => {
                approach(&mut session, pause_max, &progress).await?;
                let mut state = store_settings(&mut session).await?;
                if let Err(stopped) = self.drain(&mut session, pause_max).await {
                    self.lift(&mut state, target).await?;
                    return Err(stopped);
                }
            }
        }

        session.copier.target.state.phase = Phase::Final;
        session.copier.target.save().await
    }

    /// Raises the fence, and copies and compares the last changes. A quarter of the pause is left for opening the target.
    async fn drain(&mut self, session: &mut Session, pause_max: Duration) -> Result<(), Stopped> {
        self.fences += 1;
        self.fenced_at.get_or_insert_with(Instant::now);

        let draining = async {
            fence::raise(&session.copier.source).await?;
            if !session.sees_all_changes() {
                sweep_completely(session, &ProgressBar::hidden()).await?;
            }
            prove_copies(session).await?;

            if !fence::is_up(&session.copier.source).await? {
                let advice = "stop any tool that manages the source's min-replicas settings, and repeat the command";
                return Err(Stopped::conflict("another client has lifted the source's fence", advice));
            }
            Ok(())
        };
        let drained = timeout(pause_max - pause_max / 4, Box::pin(draining)).await;
        drained.unwrap_or_else(|_| Err(Stopped::Temporarily(too_slow(pause_max, pause_max))))
    }

    /// Lifts the fence, unless another cut-over relies on it.
    async fn lift(&mut self, state: &mut RedisState, target: &Target) -> Result<(), Stopped> {
        if timeout(TARGET_TIMEOUT, target.is_displaced()).await != Ok(true) {
            fence::lift(self.address, state).await?;
            self.fenced_at = None;
        }
        Ok(())
    }
}

/// Compares all keys, and then repeats the work of the pause until it takes at most half of the allowed time. A round counts as
/// slow unless it takes at most half as long as the previous one.
async fn approach(session: &mut Session, pause_max: Duration, progress: &ProgressBar) -> Result<(), Stopped> {
    let sees_all_changes = session.sees_all_changes();
    if sees_all_changes {
        session.sweep(progress).await?;
    }

    let mut previous_time = Duration::MAX;
    let mut slow_rounds = 0;
    while slow_rounds < if sees_all_changes { ROUNDS_MAX } else { SWEEPS_MAX } {
        let started_at = Instant::now();
        if !sees_all_changes {
            session.sweep(progress).await?;
        }
        session.catch_up().await?;
        session.verify_copies().await?;

        let time = started_at.elapsed();
        if time <= pause_max / 2 {
            return Ok(());
        }
        slow_rounds += usize::from(time > previous_time / 2);
        previous_time = time;
    }
    Err(Stopped::Permanently(too_slow(pause_max, previous_time)))
}

/// Compares all keys of a source whose writers the operator has stopped, until one comparison finds no difference.
async fn prove_stopped(session: &mut Session, progress: &ProgressBar) -> Result<(), Stopped> {
    for _ in 0..COPIES_MAX {
        let differences = sweep_completely(session, progress).await?;
        prove_copies(session).await?;
        if differences == 0 || session.sees_all_changes() {
            return Ok(());
        }
    }
    Err(stays_different())
}

/// Works like [`Session::sweep`], but fails if it may have missed a key that no change names either.
async fn sweep_completely(session: &mut Session, progress: &ProgressBar) -> Result<usize, Stopped> {
    if session.sees_all_changes() {
        return Box::pin(session.sweep(progress)).await;
    }

    let slots = session.copier.source.read_slots().await?;
    let mut walk = Walk::start_sampled(session.copier.stores()).await?;
    let differences = Box::pin(session.sweep_along(&mut walk, progress)).await?;
    session.copier.source.require_unmoved(&slots).await?;

    if let Some(name) = walk.omitted(session.copier.stores()).await?.first() {
        let message = format!("the source's SCAN omits keys, such as `{}` in database {}", escape(&name.key), name.db);
        let advice = "check that nothing writes to the source; if --from names a proxy, name the server behind it, and \
            start again with an empty target";
        return Err(Stopped::conflict(&message, advice));
    }
    Ok(differences)
}

/// Copies the last changes of a source that takes no writes, and compares every key that was copied since its last comparison.
/// Then copies and compares the function libraries.
async fn prove_copies(session: &mut Session) -> Result<(), Stopped> {
    for _ in 0..COPIES_MAX {
        session.catch_up().await?;
        if session.verify_copies().await? == 0 {
            return session.copy_libraries().await;
        }
    }
    Err(stays_different())
}

/// Stores the primaries' settings in the target, so that they survive a crash. Returns the state that has them.
async fn store_settings(session: &mut Session) -> Result<RedisState, Stopped> {
    let source = &session.copier.source;
    let state = session.copier.target.state.redis.get_or_insert_default();
    for node in &source.nodes {
        let current = fence::settings(&mut Connection::open(&node.address).await?).await?;
        if !fence::is_changed(current) {
            fence::store(state, source, &node.address, current);
        } else if fence::stored(state, source, &node.address).is_none() {
            return Err(fenced_by_other());
        }
    }

    let state = state.clone();
    session.copier.target.save().await?;
    Ok(state)
}

fn fenced_by_other() -> Stopped {
    Stopped::conflict(
        "the source already refuses writes, probably because it was cut over to another target",
        "if clients should write to the source again, run `CONFIG SET min-replicas-to-write 0` on it",
    )
}

/// `round_time` is the time that the work of the pause has taken, or would take at least.
fn too_slow(pause_max: Duration, round_time: Duration) -> Failure {
    let pause_max = humantime::format_duration(pause_max);
    let error = anyhow!("the source's last changes cannot be copied and compared within a pause of {pause_max}");
    let advised_s = (3 * round_time).as_secs() + 1;
    Failure::new(Exit::Limit, error)
        .hint(format!("raise --max-pause to {advised_s}s, or repeat the command when the source has fewer writes"))
}
