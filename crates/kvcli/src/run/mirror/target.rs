//! The target of a mirror: its access mode, the state in its reserved key, and the imports that change it.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::rc::Rc;
use std::sync::Arc;

use anyhow::anyhow;
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use kvd_client::{AccessMode, Client, Condition, Error, Format, Import, ImportAnswer, InfoAnswer, ListOptions, Txn};
use kvd_rest::copies::{MIRROR_KEY, MIRROR_WRITER_PREFIX};
use kvd_types::Databases;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio::time::timeout;

use super::Stopped;
use super::records::{Lines, Name, ending, header};
use crate::exit::{Exit, Failure};
use crate::run::upload::{PAUSE_MAX, trailer};

const CUTOVER_SUFFIX: &str = "-cutover";
const REASON: &str = "it is the target of a mirror, which `kvcli mirror cutover` ends";
const START_AGAIN: &str = "use an empty target; to empty this one, run `kvcli access read-write`, and then \
    `kvcli delete --all` for each database, both with the target's address in --url";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Phase {
    Running,
    /// The source may be read-only.
    Cutover,
    /// The target has all changes and may be open, so the source must stay read-only.
    Final,
}

/// The state from which a mirror resumes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct State {
    /// The epoch of a kvd source, or the URL of a Redis source without its credentials.
    pub(super) source: String,
    pub(super) phase: Phase,
    /// The target has all changes up to this position, and possibly later ones. `None` until a copy of all keys is complete.
    pub(super) position: Option<String>,
    /// The newest position of a kvd source whose changes the target may have. It remains while all keys are copied again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) received: Option<String>,
    /// The keys whose later edits must not be applied again. A new session copies these keys instead.
    pub(super) uncertain: BTreeSet<Name>,
    /// The last time at which the source had no change that the target lacks.
    pub(super) synced_at_ms: Option<u64>,
    pub(super) commits_behind: u64,
    /// Makes each stored state differ from the previous one.
    pub(super) sequence: u64,
    /// Present if the source is Redis or Valkey.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) redis: Option<RedisState>,
}

impl State {
    fn new(source: &str, phase: Phase) -> State {
        State {
            source: source.to_owned(),
            phase,
            position: None,
            received: None,
            uncertain: BTreeSet::new(),
            synced_at_ms: None,
            commits_behind: 0,
            sequence: 0,
            redis: None,
        }
    }
}

/// The part of the state that only a Redis source has.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct RedisState {
    /// The bytes of the replication stream that the mirror had not applied at its last report.
    pub(super) bytes_behind: u64,
    /// The expected time without writes during a cut-over.
    pub(super) pause_ms: u64,
    /// The longest DUMP of the large keys that keep changing.
    pub(super) dump_ms: u64,
    /// The source's settings from before the cut-over changed them.
    pub(super) previous_settings: Option<MinReplicas>,
    /// The previous settings of a cluster's primaries, by their URLs.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) previous_cluster_settings: BTreeMap<String, MinReplicas>,
    #[serde(default)]
    pub(super) histories: Vec<History>,
}

/// The writes of one Redis primary that the target may have. A text is empty if the server does not report it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct History {
    pub(super) replication_id: String,
    pub(super) offset: u64,
    /// Identifies the process.
    pub(super) run_id: String,
    /// Identifies the member of a cluster.
    pub(super) member_id: Option<String>,
}

/// The settings `min-replicas-to-write` and `min-replicas-max-lag` of a Redis server.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct MinReplicas {
    pub(super) to_write: u64,
    pub(super) max_lag_s: u64,
}

pub(super) struct Target {
    client: Client,
    /// The start of this process's writer names. Each claim has a name of its own, which fences the requests of earlier claims.
    identity: String,
    claims: u64,
    /// Whether a claim has succeeded.
    has_claimed: bool,
    uses_staging: Rc<Cell<bool>>,
}

/// The exclusive right to write to the target.
pub(super) struct Claim {
    pub(super) client: Client,
    /// The client without the writer's name, which Redis commands do not accept.
    pub(super) reader: Client,
    /// The state that the next write stores.
    pub(super) state: State,
    /// The text of the stored state.
    stored: Option<String>,
    /// Whether the claim belongs to another process or to none, so that this one must not store the state.
    is_borrowed: bool,
    /// Whether large collections are staged and renamed. That needs a recent server, and memory for both values. All claims share
    /// it.
    pub(super) uses_staging: Rc<Cell<bool>>,
}

/// Returns the stored state and its text.
pub(super) async fn read_state(target: &Client) -> Result<Option<(State, String)>, Stopped> {
    let Some(value) = target.get(MIRROR_KEY).await? else { return Ok(None) };
    let text = String::from_utf8_lossy(&value.bytes).into_owned();
    let state = serde_json::from_str(&text);
    let invalid =
        |_| Stopped::conflict(&format!("the key {MIRROR_KEY} of the target is not a mirror's state"), START_AGAIN);
    Ok(Some((state.map_err(invalid)?, text)))
}

pub(super) async fn is_final(target: &Client) -> Result<bool, Failure> {
    Ok(read_state(target).await?.is_some_and(|(state, _)| state.phase == Phase::Final))
}

/// The state is deleted last, so that an interrupted cut-over can be repeated.
pub(super) async fn open(target: &Client) -> Result<(), Failure> {
    target.set_access(&AccessMode::read_write()).await?;
    target.delete(MIRROR_KEY).await?;
    Ok(())
}

pub(super) async fn require_mirror(target: &Client) -> Result<State, Failure> {
    let error = anyhow!("the store in --to is not the target of a mirror, or its cut-over is complete");
    read_state(target).await?.map(|(state, _)| state).ok_or_else(|| Failure::new(Exit::Conflict, error))
}

pub(super) fn mirrors_another_store(state: &State) -> Stopped {
    let advice = "check --from; if that store is lost, open the target with `kvcli mirror cutover --force`";
    Stopped::conflict(&format!("the target mirrors another store, {}", state.source), advice)
}

/// Returns the access mode, or `None` if an interrupted change has left the partitions with different modes.
pub(super) async fn access_mode(client: &Client) -> Result<Option<AccessMode>, Error> {
    match client.access().await {
        Err(error) if error.code() == Some("mixed-access") => Ok(None),
        mode => mode.map(Some),
    }
}

/// Returns whether a store evicts any keys when its memory is full.
pub(super) fn evicts(info: &InfoAnswer) -> bool {
    info.limits.memory_policy.as_deref().is_some_and(|policy| policy != "reject")
}

pub(super) async fn require_no_eviction(target: &Client) -> Result<(), Stopped> {
    if !evicts(&target.info().await?) {
        return Ok(());
    }
    let advice = "set memory.policy = \"reject\" on the target until the cut-over is complete";
    Err(Stopped::conflict("the target evicts keys when its memory is full, so it could lose some", advice))
}

pub(super) fn database_numbers() -> impl Iterator<Item = u8> {
    Databases::ALL.iter().map(|database| database.number())
}

pub(super) fn databases(client: &Client) -> impl Iterator<Item = (u8, Client)> {
    database_numbers().map(|number| (number, client.database(number).expect("the database number is valid")))
}

/// Returns the keys that do not exist in a database. The check works for values of every type.
pub(super) async fn absent(client: &Client, db: u8, keys: Vec<Vec<u8>>) -> Result<Vec<Name>, Error> {
    let client = client.database(db).expect("the database number is valid");
    let mut names = Vec::new();
    let mut checks_max = 500;
    let mut remaining = &keys[..];
    while let Some(keys) = remaining.chunks(checks_max).next() {
        let checks = keys.iter().fold(Txn::new(), |txn, key| txn.check(key, Condition::Exists));
        let failed = match client.transaction(&checks.otherwise()).await {
            // The server can have lower limits than the defaults.
            Err(error) if error.code() == Some("limit-exceeded") && keys.len() > 1 => {
                checks_max = keys.len() / 2;
                continue;
            }
            answer => answer?.failed_checks,
        };
        names.extend(failed.iter().filter_map(|at| keys.get(*at as usize)).map(|key| Name { db, key: key.clone() }));
        remaining = &remaining[keys.len()..];
    }
    Ok(names)
}

impl Target {
    pub(super) fn new(client: Client) -> Target {
        let identity = format!("{MIRROR_WRITER_PREFIX}{:016x}-", RandomState::new().hash_one(std::process::id()));
        Target { client, identity, claims: 0, has_claimed: false, uses_staging: Rc::new(Cell::new(true)) }
    }

    pub(super) fn client(&self) -> &Client {
        &self.client
    }

    /// Returns whether the target is known to have been taken from this process.
    pub(super) async fn is_displaced(&self) -> bool {
        let is_writer = |mode: AccessMode| mode.writer.is_some_and(|writer| writer.starts_with(&self.identity));
        self.has_claimed && self.client.access().await.is_ok_and(|mode| !is_writer(mode))
    }

    /// Makes this process the only writer of the target. `source` is the epoch that the state must name, if it is known.
    pub(super) async fn claim(&mut self, source: Option<&str>, phase: Phase) -> Result<Claim, Stopped> {
        let access = access_mode(&self.client).await?;
        let found = read_state(&self.client).await?;
        self.check_state(found.as_ref().map(|(state, _)| state), source, phase).await?;
        self.check_access(access.as_ref(), found.is_some(), phase)?;

        self.claims += 1;
        let suffix = if phase == Phase::Running { "" } else { CUTOVER_SUFFIX };
        let writer = format!("{}{}{suffix}", self.identity, self.claims);
        self.client.set_access(&AccessMode::read_only(REASON).with_writer(&writer)).await?;

        // Other writers were active until now, so the first check has proved nothing.
        let stored = read_state(&self.client).await?;
        if let Err(stopped) = self.check_state(stored.as_ref().map(|(state, _)| state), source, phase).await {
            // A target without a state belongs to its clients, for example because a cut-over has just completed.
            if stored.is_none() && !matches!(stopped, Stopped::Temporarily(_)) {
                self.client.set_access(&AccessMode::read_write()).await?;
            }
            return Err(stopped);
        }

        let (state, stored) = stored.unzip();
        let state = state.unwrap_or_else(|| State::new(source.unwrap_or_default(), phase));
        let mut claim = Claim {
            client: self.client.as_writer(writer),
            reader: self.client.clone(),
            state: State { phase, ..state },
            stored,
            is_borrowed: false,
            uses_staging: Rc::clone(&self.uses_staging),
        };

        claim.save().await?;
        self.has_claimed = true;
        Ok(claim)
    }

    async fn check_state(&self, state: Option<&State>, source: Option<&str>, phase: Phase) -> Result<(), Stopped> {
        match state {
            None if self.has_claimed && !access_mode(&self.client).await?.is_some_and(|mode| mode.is_read_only) => {
                Err(Stopped::CutOver)
            }
            None => self.require_empty().await,
            Some(state) if source.is_some_and(|source| source != state.source) => Err(mirrors_another_store(state)),
            Some(state) if state.phase == Phase::Final || (state.phase, phase) == (Phase::Cutover, Phase::Running) => {
                Err(Stopped::CutOver)
            }
            Some(_) => Ok(()),
        }
    }

    fn check_access(&self, access: Option<&AccessMode>, has_state: bool, phase: Phase) -> Result<(), Stopped> {
        let Some(access) = access else { return Ok(()) };

        match access.writer.as_deref() {
            Some(writer) if writer.starts_with(&self.identity) => Ok(()),
            // A displaced mirror stops. A displaced cut-over takes the target back, which makes the mirror stop.
            Some(writer) if writer.starts_with(MIRROR_WRITER_PREFIX) && self.has_claimed && phase == Phase::Running => {
                if writer.ends_with(CUTOVER_SUFFIX) {
                    Err(Stopped::CutOver)
                } else {
                    Err(Stopped::conflict("another mirror has taken over the target", "see `kvcli mirror status`"))
                }
            }
            Some(writer) if writer.starts_with(MIRROR_WRITER_PREFIX) => Ok(()),
            _ if has_state => Err(Stopped::conflict(
                "the target's access mode was changed, so other clients may have written to it",
                START_AGAIN,
            )),
            _ if access.is_read_only => Err(Stopped::conflict(
                "the target is read-only",
                "if that no longer applies, run `kvcli access read-write` with the target's address in --url",
            )),
            _ => Ok(()),
        }
    }

    pub(super) async fn require_empty(&self) -> Result<(), Stopped> {
        for (number, database) in databases(&self.client) {
            let mut pages = database.pages(ListOptions::default());
            while let Some(page) = pages.next_page().await? {
                if !page.items.is_empty() {
                    let message = format!("the target is not empty: database {number} has keys");
                    return Err(Stopped::conflict(&message, "check --to, which must name an empty store"));
                }
            }
        }

        if !self.client.libraries().await?.is_empty() {
            return Err(Stopped::conflict(
                "the target is not empty: it has function libraries",
                "check --to, or delete the libraries with `kvcli --url TARGET redis FUNCTION FLUSH`",
            ));
        }
        Ok(())
    }
}

impl Claim {
    /// Returns the right to repair keys beside the target's mirror, if it has one. Only the mirror uses the staging keys.
    pub(super) async fn borrow(target: &Client) -> Result<Claim, Stopped> {
        let writer = access_mode(target).await?.and_then(|mode| mode.writer);
        let client = match writer.filter(|writer| writer.starts_with(MIRROR_WRITER_PREFIX)) {
            Some(writer) => target.as_writer(writer),
            None => target.clone(),
        };
        let state = State::new("", Phase::Running);
        Ok(Claim {
            client,
            reader: target.clone(),
            state,
            stored: None,
            is_borrowed: true,
            uses_staging: Rc::default(),
        })
    }

    /// Stores the state.
    pub(super) async fn save(&mut self) -> Result<(), Stopped> {
        if self.write(Lines::default()).await?.skipped > 0 {
            let error =
                anyhow!("the target has lost the mirror's last writes in a crash, or another mirror has taken over");
            return Err(Stopped::Temporarily(Failure::new(Exit::Conflict, error)));
        }
        Ok(())
    }

    /// Imports `lines`.
    pub(super) async fn write(&mut self, lines: Lines) -> Result<ImportAnswer, Stopped> {
        self.import(Format::Json, stream::iter([Ok(lines)]), |_| {}).await
    }

    /// Imports a stream of records in `format`, and reports the bytes to `progress`. The target aborts an idle request, so a
    /// pause between two items ends the request, and the next lines start another.
    pub(super) async fn write_all(
        &mut self,
        format: Format,
        lines: impl Stream<Item = io::Result<Lines>> + Send + 'static,
        progress: impl Fn(usize) + Clone + Send + 'static,
    ) -> Result<(), Stopped> {
        let source = Arc::new(Mutex::new(Box::pin(lines.boxed().peekable())));
        loop {
            let until_pause = stream::unfold((Arc::clone(&source), false), move |(source, has_more)| async move {
                let lines = loop {
                    match timeout(PAUSE_MAX, source.lock().await.next()).await {
                        Ok(lines) => break lines?,
                        Err(_) if !has_more => return None,
                        // A request cannot end within a collection, and only JSON has a record that the target ignores.
                        Err(_) if format == Format::Json => {
                            let mut blank = Lines::default().kept_alive();
                            blank.has_more = true;
                            break Ok(blank);
                        }
                        Err(_) => {}
                    }
                };
                let has_more = lines.as_ref().is_ok_and(|lines| lines.has_more);
                Some((lines, (source, has_more)))
            });
            self.import(format, until_pause, progress.clone()).await?;

            if source.lock().await.as_mut().peek().await.is_none() {
                return Ok(());
            }
        }
    }

    /// Imports `lines` in one request.
    ///
    /// The last item replaces the stored state, unless that has changed. If the target crashes and loses any part of the import,
    /// it also loses that item, and the next [`save`](Claim::save) fails. Partitions may store the item before the others, so the
    /// state must not depend on them.
    async fn import(
        &mut self,
        format: Format,
        lines: impl Stream<Item = io::Result<Lines>> + Send + 'static,
        progress: impl Fn(usize) + Send + 'static,
    ) -> Result<ImportAnswer, Stopped> {
        self.state.sequence += 1;
        let text = serde_json::to_string(&self.state).expect("the state has only strings and numbers");
        let previous = self.stored.replace(text.clone());
        let state = (!self.is_borrowed).then_some((text, previous));

        let rest = stream::try_unfold(Some((Box::pin(lines), 0, state)), move |remaining| async move {
            let Some((mut source, items, state)) = remaining else { return io::Result::Ok(None) };
            Ok(Some(match (source.try_next().await?, state) {
                (Some(lines), state) => {
                    let items = items + lines.items;
                    (lines.into_bytes(), Some((source, items, state)))
                }
                (None, Some((text, previous))) => (ending(format, &text, previous.as_deref(), items), None),
                (None, None) => (trailer(format, items), None),
            }))
        });
        let body = stream::iter([Ok(header(format))]).chain(rest);

        let import = Import { format, ..Import::default() };
        Ok(self.client.all_databases().import(import, body.inspect_ok(move |bytes| progress(bytes.len()))).await?)
    }
}
