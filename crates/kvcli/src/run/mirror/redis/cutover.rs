//! Moves the right to write from a Redis source to the target.
//!
//! | Step | Stored phase | Source | Target |
//! |---|---|---|---|
//! | Take over from the mirror, catch up, and store the source's settings | `Cutover` | writable | read-only |
//! | Raise the fence, and copy the last changes | `Cutover` | fenced | read-only |
//! | Record that the target is complete | `Final` | fenced | read-only |
//! | Open the target, and delete the state | none | fenced | writable |
//!
//! A failure in the second step lifts the fence at once. Once the phase `Final` may have been stored, the fence is lifted only
//! after a new claim, which fails in that phase.

use std::time::{Duration, Instant};

use anyhow::anyhow;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::timeout;

use super::address::Address;
use super::check::require_suitable;
use super::connection::Connection;
use super::fence;
use super::session::{Session, claim};
use super::source::Info;
use crate::exit::{Exit, Failure};
use crate::flags::Cutover;
use crate::render::Output;
use crate::run::backup::advised;
use crate::run::mirror::cutover::{ATTEMPTS_MAX, UNFINISHED, is_final, open, require_mirror};
use crate::run::mirror::target::{MinReplicas, Phase, State, Target, read_state};
use crate::run::mirror::{Backoff, Stopped};

const PAUSE_MAX_DEFAULT: Duration = Duration::from_secs(2);

/// The number of slow rounds of catching up after which the cut-over gives up.
const ROUNDS_MAX: usize = 10;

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
    if is_complete(address, &target).await? {
        return Ok(output.note("the cut-over is already complete")?);
    }

    let pause_max = (!arguments.source_stopped).then(|| arguments.max_pause.unwrap_or(PAUSE_MAX_DEFAULT));
    let mut handover = Handover { address, pause_max, fences: 0, fenced_at: None };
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
pub(super) async fn is_complete(address: &Address, target: &Target) -> Result<bool, Stopped> {
    if read_state(target.client()).await?.is_some() || target.client().stats().await?.keys == 0 {
        return Ok(false);
    }
    match fence::is_up(&mut Connection::open(address).await?).await {
        // A source that refuses CONFIG has no fence.
        Err(Stopped::Permanently(_)) => Ok(false),
        is_up => is_up,
    }
}

fn previous_settings(state: &State) -> Option<MinReplicas> {
    state.redis.as_ref()?.previous_settings
}

/// Restores the source's settings, and lets a mirror use the target again.
async fn cancel(address: &Address, target: &mut Target) -> Result<(), Failure> {
    let mut connection = Connection::open(address).await?;
    let info = Info::read(&mut connection, "replication").await?;
    let mut claim = match claim(address, &info, target, Phase::Cutover).await {
        Err(Stopped::CutOver) => {
            return Err(Failure::new(Exit::Conflict, anyhow!("the target may already have accepted writes"))
                .hint("finish the cut-over by repeating the command without --abort"));
        }
        claim => claim?,
    };

    if let Some(previous) = claim.state.redis.get_or_insert_default().previous_settings.take() {
        fence::lift(&mut connection, previous).await?;
    }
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
    fences: usize,
    /// The time at which this process raised the fence, unless it has lifted the fence again.
    fenced_at: Option<Instant>,
}

impl Handover<'_> {
    /// Fails if the source has accepted writes again since the phase `Final` was stored.
    async fn require_fence(&self) -> Result<(), Stopped> {
        if self.pause_max.is_none() || fence::is_up(&mut Connection::open(self.address).await?).await? {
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
        let mut connection = Connection::open(self.address).await?;
        let settings =
            fence::require_support(&mut connection).await.map_err(|stopped| advised(stopped, STOP_WRITERS))?;

        let state = read_state(target.client()).await?;
        if fence::is_changed(settings) && state.and_then(|(state, _)| previous_settings(&state)).is_none() {
            return Err(fenced_by_other().into());
        }
        Ok(())
    }

    async fn attempt(&mut self, target: &mut Target, output: &mut Output) -> Result<(), Stopped> {
        let mut session = Session::start(self.address, target, Phase::Cutover, output).await?;
        match self.pause_max {
            None => session.catch_up().await?,
            Some(pause_max) => {
                approach(&mut session, pause_max).await?;
                let previous = store_settings(&mut session).await?;
                if let Err(stopped) = self.drain(&mut session, previous, pause_max).await {
                    self.lift(previous, target).await?;
                    return Err(stopped);
                }
            }
        }

        session.target.state.phase = Phase::Final;
        session.target.save().await
    }

    /// Raises the fence, and copies the last changes. A quarter of the pause is left for opening the target.
    async fn drain(
        &mut self,
        session: &mut Session,
        previous: MinReplicas,
        pause_max: Duration,
    ) -> Result<(), Stopped> {
        self.fences += 1;
        self.fenced_at.get_or_insert_with(Instant::now);

        let draining = async {
            fence::raise(&mut session.source.connection, previous).await?;
            session.catch_up().await?;
            if !fence::is_up(&mut session.source.connection).await? {
                let advice = "stop any tool that manages the source's min-replicas settings, and repeat the command";
                return Err(Stopped::conflict("another client has lifted the source's fence", advice));
            }
            Ok(())
        };
        let drained = timeout(pause_max - pause_max / 4, draining).await;
        drained.unwrap_or_else(|_| Err(Stopped::Temporarily(too_slow(pause_max))))
    }

    /// Lifts the fence, unless another cut-over relies on it. The session's connection can be in the middle of a reply.
    async fn lift(&mut self, previous: MinReplicas, target: &Target) -> Result<(), Stopped> {
        if timeout(TARGET_TIMEOUT, target.is_displaced()).await != Ok(true) {
            fence::lift(&mut Connection::open(self.address).await?, previous).await?;
            self.fenced_at = None;
        }
        Ok(())
    }
}

/// Catches up until one round takes at most half of the allowed pause. A round copies the changes made during the previous round.
/// It counts as slow unless it takes at most half as long as that round.
async fn approach(session: &mut Session, pause_max: Duration) -> Result<(), Stopped> {
    let mut previous_time = Duration::MAX;
    let mut slow_rounds = 0;
    while slow_rounds < ROUNDS_MAX {
        let started_at = Instant::now();
        session.catch_up().await?;

        let time = started_at.elapsed();
        if time <= pause_max / 2 {
            return Ok(());
        }
        slow_rounds += usize::from(time > previous_time / 2);
        previous_time = time;
    }
    Err(Stopped::Permanently(too_slow(pause_max)))
}

/// Stores the source's settings in the target, so that they survive a crash. Returns the settings from before the fence.
async fn store_settings(session: &mut Session) -> Result<MinReplicas, Stopped> {
    let current = fence::settings(&mut session.source.connection).await?;
    if fence::is_changed(current) {
        return previous_settings(&session.target.state).ok_or_else(fenced_by_other);
    }

    session.target.state.redis.get_or_insert_default().previous_settings = Some(current);
    session.target.save().await?;
    Ok(current)
}

fn fenced_by_other() -> Stopped {
    Stopped::conflict(
        "the source already refuses writes, probably because it was cut over to another target",
        "if clients should write to the source again, run `CONFIG SET min-replicas-to-write 0` on it",
    )
}

fn too_slow(pause_max: Duration) -> Failure {
    let pause_max = humantime::format_duration(pause_max);
    Failure::new(Exit::Limit, anyhow!("the source's last changes cannot be copied within a pause of {pause_max}"))
        .hint("repeat the command when the source has fewer writes to large keys, or raise --max-pause")
}
