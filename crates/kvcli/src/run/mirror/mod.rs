//! The `mirror` command, which copies a running store into another. Decision 32 explains why it survives crashes.
//!
//! | Module | Job |
//! |---|---|
//! | `session` | Copies the source and applies its changes, until the first error |
//! | `copy` | Replaces keys in the target with those of an export |
//! | `history` | Stops the mirror if a kvd source has lost writes |
//! | `libraries` | Copies the function libraries |
//! | `verify`, `comparison` | Compare two stores of any kind, and report the result |
//! | `exports` | Compares and repairs two kvd stores |
//! | `cutover`, `proof` | Move the right to write from the source to the target, once the stores are equal |
//! | `redis` | Checks, copies, compares and cuts over a Redis or Valkey store |
//! | `target` | The state that the mirror stores in the target, and all writes to the target |
//! | `records` | Builds the body of an import |
//! | `spool` | Queues the source's changes in a temporary file |

mod comparison;
mod copy;
mod cutover;
mod exports;
mod history;
mod libraries;
mod proof;
mod records;
mod redis;
mod session;
mod spool;
mod target;
mod verify;

use std::convert::Infallible;
use std::io::Write as _;
use std::time::{Duration, SystemTime};

use anyhow::anyhow;
use indicatif::{ProgressBar, ProgressFinish};
use kvd_client::{Client, Error, Reads, StatusCode};
use serde_json::json;
use tokio::runtime::Runtime;
use tokio::task::LocalSet;

use self::redis::{Address, Role};
use self::session::Session;
use self::target::{Phase, Target};
use self::verify::{Location, Repair};
use super::Connection;
use super::backup::{advised, memory_full};
use super::files::styled;
use crate::exit::{Exit, Failure};
use crate::flags::{Global, MirrorCommand, RedisOptions};
use crate::render::{self, Output};

/// The pauses between attempts double from the first duration to the second.
const PAUSES: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(3));

/// The number of temporary failures after which a cut-over gives up. The pauses add up to about half a minute.
const ATTEMPTS_MAX: usize = 14;

/// The number of times that a cut-over compares and copies a differing key of a source that takes no writes.
const COPIES_MAX: usize = 4;

const UNFINISHED: &str = "the source may be read-only: repeat the command, or add --abort";

pub(super) fn run(output: &mut Output, global: &Global, command: &MirrorCommand) -> Result<Exit, Failure> {
    if global.url.is_some() || global.profile.is_some() || global.db.is_some() || global.read.is_some() {
        return Err(Failure::usage("a mirror covers all databases of the stores in --from and --to")
            .hint("omit --url, --profile, --db and --read"));
    }

    let executor = Executor::new()?;
    let target_at = |to: &str| Ok::<_, Failure>(Target::new(async_client(&connect(global, "--to", to)?)?));
    match command {
        MirrorCommand::Check { from, to, options } => {
            let Some(source) = Address::parse(from, options)? else {
                return Err(Failure::usage("only a Redis or Valkey source can be checked")
                    .hint("use --from redis://HOST:PORT; a kvd source needs no check"));
            };
            executor.run(redis::check(&source, &target_at(to)?, output))
        }
        MirrorCommand::Run { from, to, accept_loss, options } => match Address::parse(from, options)? {
            Some(source) => executor.run(redis::follow(&source, target_at(to)?, *accept_loss, output)),
            None => {
                let source = async_client(&connect(global, "--from", from)?)?;
                executor.run(follow(&source, target_at(to)?, *accept_loss, output))
            }
        },
        MirrorCommand::Status { to } => executor.run(status(&async_client(&connect(global, "--to", to)?)?, output)),
        MirrorCommand::Verify { from, to, repair, accept_loss, options } => {
            let (source, target) = locate(global, from, to, options)?;
            let repair = match (repair, accept_loss) {
                (false, _) => Repair::Never,
                (true, false) => Repair::Safely,
                (true, true) => Repair::AcceptingLoss,
            };
            executor.run(verify::verify(&source, &target, repair, output))
        }
        MirrorCommand::Cutover(arguments) => {
            match Address::parse(arguments.from.as_deref().unwrap_or_default(), &arguments.options)? {
                Some(source) => executor.run(redis::cutover(&source, target_at(&arguments.to)?, arguments, output)),
                None => cutover::cutover(&executor, output, global, arguments),
            }
        }
    }?;
    Ok(Exit::Ok)
}

/// Returns the two stores of a comparison. Both URLs are checked before the first connection.
fn locate(global: &Global, from: &str, to: &str, options: &RedisOptions) -> Result<(Location, Location), Failure> {
    Address::require_use_of(options, &[from, to])?;
    let source = Address::parse_as(Role::Source, from, options)?;
    let target = Address::parse_as(Role::Target, to, options)?;

    let locate = |address: Option<Address>, role: Role, url| match address {
        Some(address) => Ok::<_, Failure>(Location::Redis(address)),
        None => Ok(Location::Kvd(Box::new(async_client(&connect(global, role.flag(), url)?)?))),
    };
    Ok((locate(source, Role::Source, from)?, locate(target, Role::Target, to)?))
}

/// Runs the mirror's tasks on the current thread.
struct Executor(Runtime, LocalSet);

impl Executor {
    fn new() -> Result<Executor, Error> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(Error::NoRuntime)?;
        Ok(Executor(runtime, LocalSet::new()))
    }

    fn run<T>(&self, future: impl Future<Output = T>) -> T {
        self.1.block_on(&self.0, Box::pin(future))
    }
}

/// Connects to the store that `flag` names.
fn connect(global: &Global, flag: &str, url: &str) -> Result<Connection, Failure> {
    // The client's errors quote the URL, which could reveal a password.
    if Address::is_redis(url) || (url.contains('@') && !url.starts_with("unix:")) {
        return Err(Failure::usage(format!(
            "{flag} must be a kvd store's HTTP address, without a user name or password"
        ))
        .hint("a Redis server belongs in --from, as a URL that starts with redis:// or rediss://"));
    }

    let connection = Connection::without_tx(&Global { url: Some(url.to_owned()), ..global.clone() })?;
    connection.info().map_err(|error| match Failure::from(error) {
        failure if failure.exit == Exit::NotAuthorised => {
            let advice = "if the stores have different tokens, unset KVD_TOKEN, and save each with `kvcli login`";
            advised(failure, &format!("the store in {flag} has refused the token; {advice}"))
        }
        failure => failure,
    })?;
    Ok(connection)
}

/// The client overrides `cluster.reads`, because an outdated read could make the mirror lose a write.
fn async_client(connection: &Connection) -> Result<Client, Failure> {
    Ok(connection.endpoint.builder(&connection.endpoint.urls).build()?.reading(Reads::Linearizable))
}

fn now_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
}

fn progress(output: &Output, template: &str) -> ProgressBar {
    if output.shows_progress() {
        styled(ProgressBar::no_length().with_finish(ProgressFinish::AndClear), template)
    } else {
        ProgressBar::hidden()
    }
}

/// Returns a progress bar for work on about `keys` keys. `verb` says what happens to them.
fn key_progress(output: &Output, verb: &str, keys: u64) -> ProgressBar {
    let progress = progress(output, &format!("{verb} {{human_pos}} of {{human_len}} keys {{wide_bar}} {{elapsed}}"));
    progress.set_length(keys);
    progress
}

/// Returns the error of a cut-over that has copied a key [`COPIES_MAX`] times in vain.
fn stays_different() -> Stopped {
    let advice = "check that nothing writes to the source; `kvcli mirror verify` names the keys";
    Stopped::conflict("the stores still differ after the differing keys were copied again", advice)
}

/// The reason why a session has ended.
enum Stopped {
    /// A new session may succeed.
    Temporarily(Failure),
    Permanently(Failure),
    /// A cut-over is in progress, or has completed.
    CutOver,
}

impl Stopped {
    fn conflict(message: &str, advice: &str) -> Stopped {
        Stopped::Permanently(Failure::new(Exit::Conflict, anyhow!("{message}")).hint(advice))
    }
}

impl From<Error> for Stopped {
    fn from(error: Error) -> Stopped {
        if let Some(failure) = memory_full(&error) {
            return Stopped::Permanently(failure);
        }

        let is_temporary = error.is_retryable()
            || error.outcome_is_unknown()
            || error.status() == Some(StatusCode::GONE)
            // The body of an import is unreadable when the source's export fails.
            || matches!(error, Error::Unreadable { .. })
            // After `read-only`, the next session finds out who has taken over the target.
            || matches!(error.code(), Some("read-only" | "members-unchanged" | "request-timeout"));
        if is_temporary { Stopped::Temporarily(error.into()) } else { Stopped::Permanently(error.into()) }
    }
}

impl From<std::io::Error> for Stopped {
    fn from(error: std::io::Error) -> Stopped {
        Stopped::Permanently(error.into())
    }
}

impl From<Stopped> for Failure {
    fn from(stopped: Stopped) -> Failure {
        match stopped {
            Stopped::Temporarily(failure) | Stopped::Permanently(failure) => failure,
            Stopped::CutOver => Failure::new(Exit::Conflict, anyhow!("another cut-over has taken over")),
        }
    }
}

/// Paces the attempts after temporary failures.
struct Backoff(Duration);

impl Backoff {
    fn new() -> Backoff {
        Backoff(PAUSES.0)
    }

    async fn wait(&mut self, failure: &Failure, output: &mut Output) -> Result<(), Failure> {
        if let Some(error) = &failure.error {
            output.note(format_args!("{error:#}; trying again"))?;
        }
        self.pause().await;
        Ok(())
    }

    async fn pause(&mut self) {
        tokio::time::sleep(self.0).await;
        self.0 = PAUSES.1.min(2 * self.0);
    }
}

/// Reports a wrong address, token or pair of stores at once, without retries.
async fn check_pair(source: &Client, target: &Client) -> Result<(), Failure> {
    if source.info().await?.epoch == target.info().await?.epoch {
        return Err(Failure::usage("the source and the target are the same store")
            .hint("start the target with an empty data directory"));
    }
    target::require_no_eviction(target).await?;

    source.recent_position().await?;
    Ok(())
}

/// Starts one session after another, until a cut-over or a permanent failure. `accepts_loss` applies only to the first session.
async fn follow(
    source: &Client,
    mut target: Target,
    mut accepts_loss: bool,
    output: &mut Output,
) -> Result<(), Failure> {
    if cutover::is_complete(source, target.client()).await? {
        return Ok(output.note("there is nothing to mirror, because the cut-over to this target is complete")?);
    }
    check_pair(source, target.client()).await?;

    repeat_sessions(&mut target, output, async |target, output, backoff| {
        let mut session = Session::start(source, target, Phase::Running, accepts_loss, output).await?;
        accepts_loss = false;
        loop {
            session.step().await?;
            *backoff = Backoff::new();
        }
    })
    .await
}

/// Calls `run_session` again after each temporary failure. A session resets the backoff once it makes progress.
async fn repeat_sessions(
    target: &mut Target,
    output: &mut Output,
    mut run_session: impl AsyncFnMut(&mut Target, &mut Output, &mut Backoff) -> Result<Infallible, Stopped>,
) -> Result<(), Failure> {
    let mut backoff = Backoff::new();
    loop {
        let Err(stopped) = run_session(target, output, &mut backoff).await;
        match stopped {
            // The failure is only a symptom, and the next session reports who has taken over.
            Stopped::Temporarily(_) if target.is_displaced().await => backoff.pause().await,
            Stopped::Temporarily(failure) => backoff.wait(&failure, output).await?,
            Stopped::Permanently(failure) => return Err(failure),
            Stopped::CutOver => {
                let advice = "if it was interrupted, repeat `kvcli mirror cutover`, or add --abort";
                return Ok(output.note(format_args!("the mirror has stopped, because a cut-over has begun; {advice}"))?);
            }
        }
    }
}

async fn status(target: &Client, output: &mut Output) -> Result<(), Failure> {
    let Some((state, _)) = target::read_state(target).await? else {
        let error = anyhow!("this store is not the target of a mirror, or its cut-over is complete");
        return Err(Failure::new(Exit::Missing, error));
    };

    let phase = match state.phase {
        Phase::Running if state.position.is_none() => "copying",
        Phase::Running => "following",
        Phase::Cutover | Phase::Final => "cutover",
    };
    let lag_ms = state.synced_at_ms.map(|at_ms| now_ms().saturating_sub(at_ms));
    let mut figures = vec![("lag_ms", lag_ms)];
    match &state.redis {
        None => figures.push(("lag_commits", lag_ms.map(|_| state.commits_behind))),
        Some(redis) => figures.extend([
            ("lag_bytes", lag_ms.map(|_| redis.bytes_behind)),
            ("pause_ms", lag_ms.map(|_| redis.pause_ms)),
            ("dump_ms", lag_ms.map(|_| redis.dump_ms)),
        ]),
    }

    if output.view.is_json() {
        let mut document = json!({"state": phase, "source": state.source});
        for (name, figure) in figures {
            document[name] = json!(figure);
        }
        return Ok(render::serialized(&mut output.out, &document)?);
    }

    writeln!(output.out, "state {phase}\nsource {}", state.source)?;
    for (name, figure) in figures {
        if let Some(figure) = figure {
            writeln!(output.out, "{name} {figure}")?;
        }
    }
    Ok(())
}
