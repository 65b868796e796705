//! Moves the right to write from the source to the target.
//!
//! | Step | Stored phase | Source | Target |
//! |---|---|---|---|
//! | Take over from the mirror, catch up, and compare all keys | `Cutover` | writable | read-only |
//! | Close the source, apply its last changes, and compare them | `Cutover` | read-only | read-only |
//! | Record that the target is complete | `Final` | read-only | read-only |
//! | Open the target, and delete the state | none | read-only | writable |
//!
//! Only `--abort` reopens the source. It first claims the target, which fails in the phase `Final`, and which keeps a running
//! cut-over from storing that phase.

use std::time::{Duration, Instant};

use anyhow::anyhow;
use kvd_client::{AccessMode, Client};

use super::copy::staging_key;
use super::proof::Proof;
use super::records::Lines;
use super::session::{Session, copy_libraries};
use super::target::{Phase, Target, access_mode, is_final, open, read_state, require_mirror};
use super::{ATTEMPTS_MAX, Backoff, Executor, Stopped, UNFINISHED, async_client, check_pair, connect, key_progress};
use crate::exit::{Exit, Failure};
use crate::flags::{Cutover, Global};
use crate::render::Output;
use crate::run::Connection;
use crate::run::access::describe;
use crate::run::backup::advised;
use crate::run::backup::tokens::{self, Changes, Transfer};

/// The source is closed once the mirror catches up within a time limit. This is its initial value.
const CATCH_UP_MAX: Duration = Duration::from_millis(500);

/// After the comparing rounds, the time limit rises by this amount per round, so that a cut-over completes on a slow link.
const CATCH_UP_STEP: Duration = Duration::from_millis(100);

/// The highest value of the time limit.
const SLOW_CATCH_UP_MAX: Duration = Duration::from_secs(5);

/// The rounds of catching up that also compare the changed keys. If the source writes faster than that, the pause gets longer.
const COMPARING_ROUNDS_MAX: usize = 8;

const REASON_PREFIX: &str = "a mirror has moved its data to the store ";

pub(super) fn cutover(
    executor: &Executor,
    output: &mut Output,
    global: &Global,
    arguments: &Cutover,
) -> Result<(), Failure> {
    if arguments.source_stopped || arguments.max_pause.is_some() {
        return Err(Failure::usage("--source-stopped and --max-pause apply only to a Redis source"));
    }

    let to = connect(global, "--to", &arguments.to)?;
    let mut target = Target::new(async_client(&to)?);
    let Some(from) = &arguments.from else { return executor.run(force(&mut target, output)) };

    let from = connect(global, "--from", from)?;
    let source = async_client(&from)?;
    let reason = executor.run(reason(target.client()))?;
    if arguments.abort {
        return executor.run(abort(&source, &mut target, &reason, output));
    }

    if executor.run(is_complete(&source, target.client()))? {
        return Ok(output.note("the cut-over is already complete")?);
    }
    executor.run(check_pair(&source, target.client()))?;
    if !from.whoami()?.admin {
        return Err(Failure::new(Exit::NotAuthorised, anyhow!("a cut-over needs an admin token for the source")));
    }

    let state = executor.run(read_state(target.client()))?;
    let is_closed = executor.run(is_closed(&source, &reason))?;
    let mut closed_at = None;
    match state.map(|(state, _)| state.phase) {
        Some(Phase::Final) if !is_closed => {
            let error = anyhow!("the source was reopened during the cut-over, so the target may lack its writes");
            return Err(
                Failure::new(Exit::Conflict, error).hint("to open the target anyway, use --force without --from")
            );
        }
        Some(Phase::Final) => {}
        _ => {
            executor.run(require_closable(&source, &reason))?;
            // Fail before anything has changed if the target cannot accept the tokens.
            plan_tokens(&from, &to, arguments)?;
            let finishing = finish(&source, &mut target, &reason, arguments.accept_loss, &mut closed_at, output);
            let finished = executor.run(finishing);
            finished.map_err(
                |failure| if is_closed || closed_at.is_some() { advised(failure, UNFINISHED) } else { failure },
            )?;
        }
    }

    let copied = copy_tokens(&from, &to, arguments, output);
    copied.and_then(|()| executor.run(open(target.client()))).map_err(|failure| {
        advised(failure, "the source is read-only, and the target has all its keys: repeat the command")
    })?;

    let pause = closed_at.map(|at| format!("; writes were paused for {:.2} s", at.elapsed().as_secs_f64()));
    let pause = pause.unwrap_or_default();
    Ok(output.note(format_args!("the target accepts writes, and the source is read-only{pause}"))?)
}

/// Returns the reason for closing a source. It names the target, so that a cut-over recognises its own change.
async fn reason(target: &Client) -> Result<String, Failure> {
    Ok(format!("{REASON_PREFIX}{}", target.info().await?.epoch))
}

async fn is_closed(source: &Client, reason: &str) -> Result<bool, Failure> {
    Ok(access_mode(source).await?.is_some_and(|mode| mode.reason.as_deref() == Some(reason)))
}

pub(super) async fn is_complete(source: &Client, target: &Client) -> Result<bool, Failure> {
    Ok(read_state(target).await?.is_none() && is_closed(source, &reason(target).await?).await?)
}

/// Fails if the source's access mode belongs to a restore, a mirror or another cut-over. Replacing that mode could leave two
/// stores writable.
async fn require_closable(source: &Client, expected_reason: &str) -> Result<(), Stopped> {
    let is_foreign = |mode: &AccessMode| {
        mode.writer.is_some()
            || mode.reason.as_ref().is_some_and(|reason| reason.starts_with(REASON_PREFIX) && reason != expected_reason)
    };
    let Some(mode) = access_mode(source).await?.filter(is_foreign) else { return Ok(()) };
    let advice = "check --from, which must name the store that clients write to";
    Err(Stopped::conflict(&format!("the source is {}", describe(&mode)), advice))
}

/// Brings the target to the phase `Final`. `accepts_loss` applies only to the first session.
async fn finish(
    source: &Client,
    target: &mut Target,
    reason: &str,
    mut accepts_loss: bool,
    closed_at: &mut Option<Instant>,
    output: &mut Output,
) -> Result<(), Failure> {
    let mut backoff = Backoff::new();
    let mut attempts = 0;
    loop {
        let attempt = async {
            let mut session = Session::start(source, target, Phase::Cutover, accepts_loss, output).await?;
            accepts_loss = false;
            output.note("comparing all keys")?;
            let progress = key_progress(output, "compared", source.stats().await?.keys);
            let proof = Box::pin(Proof::start(source, &mut session, &progress)).await?;
            drop(progress);

            let mut rounds = 0;
            let mut round_max = CATCH_UP_MAX;
            while closed_at.is_none() {
                if rounds == COMPARING_ROUNDS_MAX {
                    output.note("waiting for the target to catch up; fewer writes to the source shorten the wait")?;
                }

                let position = source.recent_position().await?;
                let started_at = Instant::now();
                session.reach(&position).await?;
                if rounds < COMPARING_ROUNDS_MAX {
                    Box::pin(proof.advance(&mut session)).await?;
                } else {
                    round_max = SLOW_CATCH_UP_MAX.min(round_max + CATCH_UP_STEP);
                }

                rounds += 1;
                *closed_at = (started_at.elapsed() <= round_max).then(Instant::now);
            }

            require_closable(source, reason).await?;
            // Only a completed change of the mode proves that no write is in flight, so each attempt repeats it.
            source.set_access(&AccessMode::read_only(reason)).await?;
            session.reach(&source.exact_position().await?).await?;
            Box::pin(proof.finish(&mut session)).await?;
            copy_libraries(source, &session.target).await?;

            // Storing the position first proves that the target has not lost earlier writes.
            session.save([].iter()).await?;
            session.target.state.phase = Phase::Final;
            session.target.save().await
        };

        attempts += 1;
        match attempt.await {
            Err(Stopped::Temporarily(failure)) if attempts < ATTEMPTS_MAX => backoff.wait(&failure, output).await?,
            // The write of the phase may have succeeded although it returned an error.
            Err(Stopped::CutOver) if is_final(target.client()).await? => return Ok(()),
            result => return Ok(result?),
        }
    }
}

/// Returns `None` if there are no tokens to copy.
fn plan_tokens(
    from: &Connection,
    to: &Connection,
    arguments: &Cutover,
) -> Result<Option<(Transfer, Changes)>, Failure> {
    let offered = (!arguments.no_tokens).then(|| tokens::current(from)).transpose()?;
    let Some(offered) = offered.filter(|offered| !offered.by_name.is_empty()) else { return Ok(None) };

    let transfer = Transfer::new(tokens::current(to)?, offered, false);
    let changes = transfer.plan(to, to.whoami()?.name.as_deref()).map_err(|failure| match failure.exit {
        Exit::Usage => Failure::usage("the source's tokens can be copied only to a cluster that requires tokens")
            .hint("give the target the source's token file, or add --no-tokens"),
        _ => failure,
    })?;
    Ok(Some((transfer, changes)))
}

fn copy_tokens(from: &Connection, to: &Connection, arguments: &Cutover, output: &mut Output) -> Result<(), Failure> {
    let Some((transfer, changes)) = plan_tokens(from, to, arguments)? else { return Ok(()) };

    transfer.warn_of_revoked(output)?;
    if !changes.revoke.is_empty() {
        output
            .warn(format_args!("revoking the target's tokens that the source lacks: {}", changes.revoke.join(", ")))?;
    }
    changes.apply(to)
}

async fn abort(source: &Client, target: &mut Target, reason: &str, output: &mut Output) -> Result<(), Failure> {
    if require_mirror(target.client()).await?.phase == Phase::Running {
        return Ok(output.note("no cut-over is in progress")?);
    }

    let mut claim = match target.claim(Some(&source.info().await?.epoch), Phase::Cutover).await {
        Err(Stopped::CutOver) => {
            return Err(Failure::new(Exit::Conflict, anyhow!("the target may already have accepted writes"))
                .hint("finish the cut-over by repeating the command without --abort"));
        }
        claim => claim?,
    };

    if access_mode(source).await?.is_none_or(|mode| mode.reason.as_deref() == Some(reason)) {
        source.set_access(&AccessMode::read_write()).await?;
    }
    claim.state.phase = Phase::Running;
    claim.save().await?;
    Ok(output.note("the cut-over is cancelled; to follow the source again, start `kvcli mirror run`")?)
}

async fn force(target: &mut Target, output: &mut Output) -> Result<(), Failure> {
    let state = require_mirror(target.client()).await?;
    if state.position.is_none() && state.synced_at_ms.is_none() {
        return Err(Failure::new(
            Exit::Conflict,
            anyhow!("the mirror has not completed a copy, so the target lacks keys"),
        )
        .hint(
            "restore a backup instead; to use the incomplete copy anyway, run `kvcli --url TARGET access read-write`",
        ));
    }

    if state.phase != Phase::Final {
        let mut claim = target.claim(None, Phase::Final).await?;
        let mut deletes = Lines::default();
        for name in &claim.state.uncertain {
            deletes.delete(&staging_key(name));
        }
        claim.write(deletes).await?;

        if claim.state.position.is_none() {
            output.warn("the mirror was copying all keys again, so keys may be missing or out of date")?;
        } else if !claim.state.uncertain.is_empty() {
            output.warn("the mirror was editing or copying collections, which may be missing or out of date")?;
        }
    }

    open(target.client()).await?;
    Ok(output.warn("the target accepts writes; keep clients away from the source, which may accept writes too")?)
}
