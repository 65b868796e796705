//! Reports what would not work or fit if the source's applications moved to the target.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::iter;
use std::time::{Duration, Instant};

use anyhow::anyhow;
use kvd_client::{Client, InfoAnswer, InfoLimits, RedisReply};
use kvd_rest::copies::MIRROR_KEY;
use kvd_rest::functions::LIBRARIES_BYTES_MAX;
use serde_json::json;

use super::address::{Address, Role};
use super::commands::CommandTable;
use super::compare::digests;
use super::connection::{Connection, is_refusal};
use super::info::{Info, part};
use super::primaries::{Primaries, Request};
use super::schedule::IDLE_PAUSE_MAX;
use super::store::{Group, Kvd, Scan, Store, strings};
use super::{databases, fence, hidden_commands, replication};
use crate::exit::{Exit, Failure};
use crate::render::{self, Output};
use crate::run::mirror::Stopped;
use crate::run::mirror::records::Name;
use crate::run::mirror::target::{Target, read_state, require_no_eviction};

/// The commands that operators, monitoring and the mirror itself send, although Redis does not flag them as `admin`. A name also
/// stands for its subcommands.
const TOOL_COMMANDS: [&str; 18] = [
    "acl",
    "client|capa",
    "cluster",
    "command",
    "commandlog",
    "dump",
    "function|dump",
    "function|list",
    "function|restore",
    "function|stats",
    "hotkeys",
    "latency",
    "lolwut",
    "memory",
    "module",
    "psync",
    "replconf",
    "slowlog",
];

/// The commands that move slots between the primaries of a cluster.
const RESHARDING_COMMANDS: [&str; 3] = ["asking", "migrate", "restore-asking"];

/// The number of keys whose reading is timed, and the duration of a comparison as a multiple of reading the source.
const SAMPLE_KEYS: usize = 3_000;
const SAMPLE_TIME_MAX: Duration = Duration::from_secs(2);
const COMPARISON_FACTOR: f64 = 3.0;

/// A shorter pause would be printed as 0.0 s.
const STATED_PAUSE_MIN: Duration = Duration::from_millis(100);

/// The modules that are part of the server. The command statistics show whether they are used.
const BUILT_IN_MODULES: [&str; 2] = ["lua", "vectorset"];

/// The backlog below which a restarted mirror or a cut-over of a busy source probably needs a new snapshot.
const BACKLOG_BYTES_ADVISED: u64 = 64 << 20;

/// Redis's default limits on a string and on a request.
const REDIS_STRING_BYTES_MAX: u64 = 512 << 20;
const REDIS_REQUEST_BYTES_MAX: u64 = 1 << 30;

/// The time limit of the search for keys that exceed the target's limits.
const SEARCH_TIME_MAX: Duration = Duration::from_secs(10);

/// The expected cost of comparing all keys.
#[derive(Clone, Copy)]
struct Estimate {
    keys: u64,
    time: Duration,
    commands: u64,
}

#[derive(Default)]
struct Report {
    /// The source's product and version.
    server: String,
    keys: u64,
    data_bytes: u64,
    /// The cost of a comparison of all keys, if the mirror has to scan the source.
    comparison: Option<Estimate>,
    /// The sizes of the largest string and of the largest other key that the search has found.
    string_bytes: u64,
    other_key_bytes: u64,
    /// The problems that keep the mirror from starting.
    obstacles: Vec<Failure>,
    /// The problems that applications would have after the cut-over.
    problems: Vec<String>,
    notes: Vec<String>,
}

/// Prints the report, and fails if it has any problem.
pub(in crate::run::mirror) async fn check(
    address: &Address,
    target: &Target,
    output: &mut Output,
) -> Result<(), Failure> {
    let Report { server, keys, data_bytes, comparison, obstacles, problems, notes, .. } =
        Report::gather(address, target, true).await?;
    let problems: Vec<String> = obstacles.iter().map(describe).chain(problems).collect();

    if output.view.is_json() {
        let mut document =
            json!({"server": server, "keys": keys, "data_bytes": data_bytes, "problems": problems, "notes": notes});
        if let Some(comparison) = comparison {
            document["pause_ms"] = json!(comparison.time.as_millis() as u64);
            document["comparison_commands"] = json!(comparison.commands);
        }
        render::serialized(&mut output.out, &document)?;
    } else {
        writeln!(output.out, "source: {server} with {keys} keys in {}", render::bytes(data_bytes))?;
        for problem in &problems {
            writeln!(output.out, "problem: {problem}")?;
        }
        for note in &notes {
            writeln!(output.out, "note: {note}")?;
        }
    }

    match problems.len() {
        0 => Ok(output.note("the check has found no problem")?),
        1 => Err(Failure::new(Exit::Conflict, anyhow!("the check has found 1 problem"))),
        count => Err(Failure::new(Exit::Conflict, anyhow!("the check has found {count} problems"))),
    }
}

/// Prints the report on standard error, and fails only if the mirror cannot work.
pub(super) async fn require_suitable(address: &Address, target: &Target, output: &mut Output) -> Result<(), Failure> {
    let report = Report::gather(address, target, false).await?;
    for problem in report.problems {
        output.warn(problem)?;
    }
    if let Some(obstacle) = report.obstacles.into_iter().next() {
        return Err(obstacle);
    }

    for note in report.notes {
        output.note(format_args!("note: {note}"))?;
    }
    Ok(())
}

pub(super) fn describe(failure: &Failure) -> String {
    let error = failure.error.iter().map(|error| format!("{error:#}"));
    error.chain(failure.hint.clone()).collect::<Vec<_>>().join("; ")
}

impl Report {
    /// Examines both stores. `searches_keys` adds the search for large keys, which can take several seconds.
    async fn gather(address: &Address, target: &Target, searches_keys: bool) -> Result<Report, Failure> {
        let source = Primaries::open(address).await?;
        let commands = CommandTable::load(&mut Connection::open(&source.nodes[0].address).await?).await?;
        let mut infos = Vec::new();
        for node in &source.nodes {
            infos.push(node.read_info("all").await?);
        }
        let target_info = target.client().info().await?;

        let data_bytes = infos.iter().filter_map(|info| info.number("used_memory_dataset")).sum();
        let mut report = Report { server: describe_server(&source), data_bytes, ..Report::default() };

        report.notes.extend(hidden_commands::note(&source.nodes[0], &commands, target.client()).await?);
        let target_reader = Kvd::open(target.client(), Role::Target).await?;
        report.add_obstacle(Store::Redis(&source).require_other_than(Store::Kvd(&target_reader)).await)?;
        for node in &source.nodes {
            report.check_databases(&databases::key_counts(node).await?);
        }
        report.add_obstacle(Store::Redis(&source).require_all_databases().await)?;
        Box::pin(report.check_source(&source, &commands)).await?;
        // A size of 0 means that the source does not report it.
        let is_small = (1..target_info.limits.value_bytes_max / 2).contains(&data_bytes);
        if searches_keys && !is_small && report.obstacles.is_empty() {
            Box::pin(report.search_large_keys(Store::Redis(&source), &target_info.limits)).await?;
        }
        report.add_obstacle(require_no_eviction(target.client()).await)?;
        if read_state(target.client()).await?.is_none() {
            report.add_obstacle(target.require_empty().await)?;
        }

        report.check_commands(&commands, &infos, source.is_cluster(), target.client()).await?;
        report.check_libraries(Store::Redis(&source), &infos[0]).await?;
        report.check_modules(&infos[0]);
        report.check_memory(target.client(), &target_info).await?;
        report.check_limits(&infos, &target_info);
        report.advise_on_settings(&infos[0]);
        Ok(report)
    }

    /// Records a permanent failure as an obstacle, and returns any other.
    fn add_obstacle<T>(&mut self, result: Result<T, Stopped>) -> Result<(), Stopped> {
        match result {
            Err(Stopped::Permanently(failure)) => self.obstacles.push(failure),
            result => drop(result?),
        }
        Ok(())
    }

    /// Checks the source's role, and tries the commands that the mirror needs.
    async fn check_source(&mut self, source: &Primaries, commands: &CommandTable) -> Result<(), Stopped> {
        let first = &source.nodes[0];
        self.add_obstacle(source.require_primary(first, &first.info).await)?;

        let store = Store::Redis(source);
        let probe = Group { names: vec![Name { db: 0, key: MIRROR_KEY.into() }], bytes: 0 };
        let reading = async {
            store.exist(&probe.names).await?;
            digests(store, &probe).await?;
            first.call(&["SCAN", "0", "COUNT", "1"]).await
        };
        self.add_obstacle(reading.await)?;
        if !source.features.has_dump && !source.is_kvd() {
            let cause = if source.has_hash_templates() { "has hash templates" } else { "refuses DUMP" };
            self.notes.push(format!("the source {cause}, so the mirror reads its keys with ordinary commands"));
        }

        if !first.info.shows_restarts() {
            let note =
                "the source does not report its restarts, so a cut-over or a restarted mirror can need --accept-loss";
            self.notes.push(note.to_owned());
        }

        let advice = "stop its writers before the cut-over, and add --source-stopped";
        let cause = match fence::settings(&mut Connection::open(&first.address).await?).await {
            Err(Stopped::Permanently(_)) => Some("refuses CONFIG"),
            settings => settings.map(|_| source.is_older_than_redis_7().then_some("is older than Redis 7"))?,
        };
        self.notes.extend(cause.map(|cause| format!("the source {cause}, so {advice}")));

        if self.obstacles.is_empty() {
            let advised = self.advise_on_scanning(source, commands, cause.is_none()).await;
            self.add_obstacle(advised)?;
        }
        Ok(())
    }

    /// Describes the cost of scanning, if the mirror cannot replicate the source.
    async fn advise_on_scanning(
        &mut self,
        source: &Primaries,
        commands: &CommandTable,
        can_be_fenced: bool,
    ) -> Result<(), Stopped> {
        let cause = if !replication::is_offered(source, commands).await? {
            "refuses PSYNC"
        } else if !replication::has_positions(source).await? {
            "does not report its replication ID and offset"
        } else {
            return Ok(());
        };

        let estimate = estimate_comparison(source, self.keys).await?;
        self.comparison = Some(estimate);
        self.keys = estimate.keys;

        let pause = estimate.time.max(STATED_PAUSE_MIN);
        let advised_s = (3 * pause).as_secs() + 2;
        let flag = (can_be_fenced && advised_s > 2).then(|| format!("; add --max-pause {advised_s}s to the cut-over"));
        self.notes.push(format!(
            "the source {cause}, so the mirror scans its keys; writes must pause for about {:.1} s while the cut-over \
             compares all of them{}",
            pause.as_secs_f64(),
            flag.unwrap_or_default()
        ));
        self.notes.push(format!(
            "each comparison sends about {} commands, which a hosted service may bill; the mirror compares up to once a \
             second while keys differ, and otherwise slows down to once in {} minutes",
            estimate.commands,
            IDLE_PAUSE_MAX.as_secs() / 60
        ));

        let reply = source.nodes[0].try_call(&["CONFIG", "GET", "notify-keyspace-events"]).await?;
        let classes = Some(reply).filter(|reply| !is_refusal(reply)).and_then(strings).and_then(|mut pair| pair.pop());
        let has_all = |classes: &[u8]| classes.contains(&b'A') && (classes.contains(&b'E') || classes.contains(&b'K'));
        if !classes.is_some_and(|classes| has_all(&classes)) {
            self.notes.push(
                "unless the source's notify-keyspace-events includes EA, the target gets changes only with the next scan, \
                 and the pause is longer"
                    .to_owned(),
            );
        }
        Ok(())
    }

    fn check_databases(&mut self, key_counts: &BTreeMap<u64, u64>) {
        self.keys += key_counts.values().sum::<u64>();
        for (database, keys) in key_counts.range(16..).filter(|(_, keys)| **keys > 0) {
            let error = anyhow!("the source has {keys} keys in database {database}, but kvd has only 0 to 15");
            self.obstacles.push(Failure::new(Exit::Conflict, error).hint("move them with MOVE or SWAPDB"));
        }
    }

    /// Reports the commands that the source has executed and that the target lacks.
    async fn check_commands(
        &mut self,
        commands: &CommandTable,
        infos: &[Info],
        is_cluster: bool,
        target: &Client,
    ) -> Result<(), Failure> {
        let mut supported = BTreeSet::new();
        if let RedisReply::Array(names) = target.redis(&["COMMAND", "LIST"]).await? {
            for name in names {
                if let RedisReply::Bytes(name) = name {
                    supported.insert(name);
                }
            }
        }

        let mut statistics = BTreeMap::<String, u64>::new();
        for (name, figures) in infos.iter().flat_map(|info| info.with_prefix("cmdstat_")) {
            let calls = part(figures, "calls").and_then(|calls| calls.parse::<u64>().ok());
            *statistics.entry(name.to_ascii_lowercase()).or_default() += calls.unwrap_or(0);
        }

        if statistics.is_empty() {
            let note = "the source has no command statistics, so compare your applications' commands with \
                docs/reference/redis-commands.md";
            self.notes.push(note.to_owned());
        }

        for (name, calls) in statistics {
            let (parent, subcommand) = name.split_once('|').unwrap_or((&name, ""));
            let is_from_tool = commands.is_administrative(&name)
                || is_cluster && RESHARDING_COMMANDS.contains(&parent)
                || TOOL_COMMANDS.contains(&parent)
                || TOOL_COMMANDS.contains(&&*name)
                || subcommand == "help";

            if calls > 0 && !is_from_tool && !supported.contains(name.as_bytes()) {
                let command = name.replace('|', " ").to_ascii_uppercase();
                // Without the source's table, a command may be an administrative one.
                let findings = if commands.contains("get") { &mut self.problems } else { &mut self.notes };
                findings.push(format!("kvd does not support {command} (calls on the source: {calls})"));
            }
        }
        Ok(())
    }

    /// Reports the function libraries that the mirror cannot copy.
    async fn check_libraries(&mut self, source: Store<'_>, info: &Info) -> Result<(), Stopped> {
        let has_libraries = info.number("number_of_libraries").is_some_and(|count| count > 0);
        if let Some(warning) = source.unlisted_libraries_warning().await? {
            let findings = if has_libraries { &mut self.problems } else { &mut self.notes };
            findings.push(format!("{warning}; grant +function|list, or load them into the target after the cut-over"));
        } else if has_libraries {
            let bytes: usize = source.libraries().await?.unwrap_or_default().sources.iter().map(Vec::len).sum();
            if bytes > LIBRARIES_BYTES_MAX {
                self.problems.push(format!(
                    "the function libraries have {bytes} bytes, but kvd stores at most {LIBRARIES_BYTES_MAX}; delete unused ones"
                ));
            }
        }
        Ok(())
    }

    fn check_modules(&mut self, info: &Info) {
        let modules = info.with_prefix("module").filter(|(suffix, _)| suffix.is_empty());
        for module in modules.filter_map(|(_, fields)| part(fields, "name")) {
            if !BUILT_IN_MODULES.contains(&module) {
                self.notes.push(format!(
                    "the source has loaded the module {module}; kvd has no modules, and the mirror stops at a module's value"
                ));
            }
        }
    }

    /// Compares the source's data with `memory.max`. With partitions, it assumes that the keys are spread evenly.
    async fn check_memory(&mut self, target: &Client, target_info: &InfoAnswer) -> Result<(), Failure> {
        let Some(limit_bytes) = target_info.limits.memory_bytes_max else { return Ok(()) };
        if self.data_bytes == 0 && self.keys > 0 {
            self.notes
                .push("the source does not report its size, so check that its data fits into memory.max".to_owned());
        }

        let layout = target.partitions().await?;
        let partitions_on =
            |node: u64| layout.partitions.iter().filter(|partition| partition.wanted.contains(&node)).count();
        let needed_bytes = match layout.nodes.iter().map(|node| partitions_on(node.id)).max() {
            Some(partitions @ 1..) => self.data_bytes * partitions as u64 / layout.partitions.len() as u64,
            _ => self.data_bytes,
        };

        if needed_bytes > limit_bytes {
            let needed = render::bytes(needed_bytes);
            let limit = render::bytes(limit_bytes);
            self.problems.push(format!(
                "the source's data needs about {needed} on one server of the target, but memory.max is {limit}; raise it"
            ));
        }
        Ok(())
    }

    fn check_limits(&mut self, infos: &[Info], target_info: &InfoAnswer) {
        let limits = &target_info.limits;
        let clients = infos.iter().filter_map(|info| info.number("connected_clients")).max();
        if let Some(clients) = clients.filter(|clients| *clients > limits.connections_max) {
            let limit = limits.connections_max;
            self.problems
                .push(format!("the source has {clients} clients, but limits.connections_max is {limit}; raise it"));
        }

        // Redis 8 counts strings by size, in buckets that are named after their lower bounds.
        let histograms = infos
            .iter()
            .flat_map(|info| info.with_prefix("db"))
            .filter(|(name, _)| name.ends_with("_distrib_strings_sizes"));
        let buckets = histograms.flat_map(|(_, buckets)| buckets.split(','));
        let largest_bytes = buckets.filter_map(|bucket| bucket_bytes(bucket.split_once('=')?.0)).max();
        // A bucket that starts at the limit probably has longer strings, unless Redis itself forbids them.
        let counted_bytes = largest_bytes.map_or(0, |bytes| bytes + u64::from(bytes != REDIS_STRING_BYTES_MAX));
        let string_bytes = self.string_bytes.max(counted_bytes);
        if string_bytes > limits.value_bytes_max {
            self.problems.push(format!(
                "the source has a string of at least {}, but limits.value_bytes_max is {}; {}",
                render::bytes(string_bytes),
                render::bytes(limits.value_bytes_max),
                size_advice(string_bytes <= REDIS_STRING_BYTES_MAX)
            ));
        }

        if self.other_key_bytes > limits.batch_bytes_max {
            self.notes.push(format!(
                "the source has a key of about {}, but limits.batch_bytes_max is {}, so renaming it, copying it or reading \
                 all of it can fail; {}",
                render::bytes(self.other_key_bytes),
                render::bytes(limits.batch_bytes_max),
                size_advice(self.other_key_bytes <= REDIS_REQUEST_BYTES_MAX)
            ));
        }
    }

    /// Measures the keys that can exceed the target's limits.
    async fn search_large_keys(&mut self, source: Store<'_>, limits: &InfoLimits) -> Result<(), Stopped> {
        let mut scan = Scan::start(source, None).await?;
        let started_at = Instant::now();

        let mut measured = 0;
        while let Some(names) = scan.next(source).await? {
            if started_at.elapsed() > SEARCH_TIME_MAX || !source.features().has_memory_usage {
                self.notes.push(format!(
                    "the check has measured only {measured} keys; if `redis-cli --bigkeys` finds a string above \
                     limits.value_bytes_max, {}",
                    size_advice(limits.value_bytes_max < REDIS_STRING_BYTES_MAX)
                ));
                break;
            }
            measured += names.len();

            for (name, size) in iter::zip(&names, source.sizes(&names).await?) {
                let Some(bytes) = size.filter(|bytes| *bytes > limits.value_bytes_max) else { continue };
                match source.try_run(name.db, &[Request::new("STRLEN", &name.key, &[])]).await?[..] {
                    [RedisReply::Integer(length)] => self.string_bytes = self.string_bytes.max(length.unsigned_abs()),
                    _ => self.other_key_bytes = self.other_key_bytes.max(bytes),
                }
            }
        }
        Ok(())
    }

    fn advise_on_settings(&mut self, info: &Info) {
        let policy = info.text("maxmemory_policy");
        let equivalent = match policy.split_once('-') {
            Some(("allkeys", _)) => "evict",
            Some(("volatile", _)) => "volatile",
            _ => "reject",
        };
        if let Some(limit_bytes @ 1..) = info.number("maxmemory") {
            let limit = render::bytes(limit_bytes);
            let time = if equivalent == "reject" { "" } else { " after the cut-over" };
            self.notes.push(format!(
                "the source has a maxmemory of {limit} with the policy {policy}; for the same behaviour, set memory.max, \
                 and set memory.policy = \"{equivalent}\"{time}"
            ));
        }

        let backlog_bytes = info.number("repl_backlog_size").filter(|_| self.comparison.is_none());
        if let Some(backlog_bytes) = backlog_bytes.filter(|bytes| *bytes < BACKLOG_BYTES_ADVISED) {
            self.notes.push(format!(
                "the source's replication backlog has only {}, so a restarted mirror or a cut-over may have to copy all \
                 keys again; to avoid that, run `CONFIG SET repl-backlog-size 64mb` on the source",
                render::bytes(backlog_bytes)
            ));
        }
    }
}

/// Returns the advice for a key that exceeds a limit of the target.
fn size_advice(fits_redis_defaults: bool) -> &'static str {
    if fits_redis_defaults {
        "set limits.value_bytes_max = \"512MiB\" and limits.batch_bytes_max = \"1GiB\", which match Redis's sizes"
    } else {
        "raise that limit"
    }
}

fn describe_server(source: &Primaries) -> String {
    let info = &source.nodes[0].info;
    let server = if info.is_valkey() {
        format!("Valkey {}", info.text("valkey_version"))
    } else if info.text("redis_version").is_empty() {
        "Redis".to_owned()
    } else {
        format!("Redis {}", info.text("redis_version"))
    };
    if source.is_cluster() { format!("a cluster of {server} ({} primaries)", source.nodes.len()) } else { server }
}

/// Estimates the cost of a comparison by reading a sample of the keys.
async fn estimate_comparison(primaries: &Primaries, reported_keys: u64) -> Result<Estimate, Stopped> {
    let source = Store::Redis(primaries);
    let sent_before_scan = primaries.sent_commands();
    let mut scan = Scan::start(source, None).await?;
    let sent_before_sample = primaries.sent_commands();
    let started_at = Instant::now();

    let mut sampled = 0;
    while sampled < SAMPLE_KEYS
        && started_at.elapsed() < SAMPLE_TIME_MAX
        && let Some(names) = scan.next(source).await?
    {
        sampled += names.len();
        let sizes = source.sizes(&names).await?;
        for group in Group::divide(iter::zip(names, sizes).filter_map(|(name, size)| Some((name, size?)))) {
            digests(source, &group).await?;
        }
    }

    let keys = reported_keys.max(sampled as u64);
    let sampled = sampled.max(1) as u64;
    let time = started_at.elapsed().mul_f64(COMPARISON_FACTOR * keys as f64 / sampled as f64);

    // A comparison also sends one EXISTS for each key of the target, and one FUNCTION LIST to each primary.
    let reads = (primaries.sent_commands() - sent_before_sample).saturating_mul(keys) / sampled;
    let commands = sent_before_sample - sent_before_scan + reads + keys + primaries.nodes.len() as u64;
    Ok(Estimate { keys, time, commands })
}

/// Parses the name of a bucket, such as `512` or `64M`.
fn bucket_bytes(name: &str) -> Option<u64> {
    for (unit, shift) in [('K', 10), ('M', 20), ('G', 30)] {
        if let Some(digits) = name.strip_suffix(unit) {
            return digits.parse::<u64>().ok()?.checked_mul(1 << shift);
        }
    }
    name.parse().ok()
}
