//! Reports what would not work or fit if the source's applications moved to the target.

use std::collections::BTreeSet;
use std::io::Write as _;

use anyhow::anyhow;
use kvd_client::{Client, InfoAnswer, RedisReply};
use kvd_rest::copies::MIRROR_KEY;
use serde_json::json;

use super::USE_IMPORT;
use super::address::Address;
use super::fence;
use super::hidden_commands;
use super::session::require_primary;
use super::source::{Info, Source, part};
use crate::exit::{Exit, Failure};
use crate::render::{self, Output};
use crate::run::backup::advised;
use crate::run::mirror::Stopped;
use crate::run::mirror::records::Name;
use crate::run::mirror::target::{Target, read_state, require_no_eviction};

/// The commands that operators, monitoring and the mirror itself send, although Redis does not flag them as `admin`. A name also
/// stands for its subcommands.
const TOOL_COMMANDS: [&str; 14] = [
    "acl",
    "client|capa",
    "cluster",
    "command",
    "commandlog",
    "dump",
    "function|list",
    "function|stats",
    "hotkeys",
    "latency",
    "lolwut",
    "memory",
    "module",
    "slowlog",
];

/// The modules that are part of the server. The command statistics show whether they are used.
const BUILT_IN_MODULES: [&str; 2] = ["lua", "vectorset"];

/// The backlog below which a restarted mirror or a cut-over of a busy source probably needs a new snapshot.
const BACKLOG_BYTES_ADVISED: u64 = 64 << 20;

#[derive(Default)]
struct Report {
    /// The source's product and version.
    server: String,
    keys: u64,
    data_bytes: u64,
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
    let Report { server, keys, data_bytes, obstacles, problems, notes } = Report::gather(address, target).await?;
    let problems: Vec<String> = obstacles.iter().map(describe).chain(problems).collect();

    if output.view.is_json() {
        let document =
            json!({"server": server, "keys": keys, "data_bytes": data_bytes, "problems": problems, "notes": notes});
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
    let report = Report::gather(address, target).await?;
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

fn describe(failure: &Failure) -> String {
    let error = failure.error.iter().map(|error| format!("{error:#}"));
    error.chain(failure.hint.clone()).collect::<Vec<_>>().join("; ")
}

impl Report {
    async fn gather(address: &Address, target: &Target) -> Result<Report, Failure> {
        let mut source = Source::open(address).await?;
        let info = Info::read(&mut source.connection, "all").await?;
        let target_info = target.client().info().await?;

        let server = if source.is_valkey() {
            format!("Valkey {}", info.text("valkey_version"))
        } else {
            format!("Redis {}", info.text("redis_version"))
        };
        let keys = info.keys_by_database().values().sum();
        let data_bytes = info.number("used_memory_dataset").unwrap_or(0);
        let mut report = Report { server, keys, data_bytes, ..Report::default() };

        report.notes.extend(hidden_commands::note(&mut source, target.client()).await?);
        report.check_source(&mut source).await?;
        report.check_databases(&info);
        report.add_obstacle(require_no_eviction(target.client()).await)?;
        if read_state(target.client()).await?.is_none() {
            report.add_obstacle(target.require_empty().await)?;
        }

        report.check_commands(&source, &info, target.client()).await?;
        report.check_extensions(&info);
        report.check_memory(target.client(), &target_info).await?;
        report.check_limits(&info, &target_info);
        report.advise_on_settings(&info);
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
    async fn check_source(&mut self, source: &mut Source) -> Result<(), Stopped> {
        if source.info.text("cluster_enabled") == "1" {
            let advice =
                "stop the writers, and load a snapshot of each primary with `kvcli import --allow-partial FILE`";
            let message = "the source is a Redis Cluster node, which the mirror does not support";
            self.obstacles.push(Stopped::conflict(message, advice).into());
            return Ok(());
        }
        self.add_obstacle(require_primary(&source.info))?;

        if !source.commands.contains("psync") {
            self.obstacles.push(Stopped::conflict("the source does not offer PSYNC", USE_IMPORT).into());
        } else if let Err(stopped) = source.connection.call(&["REPLCONF", "capa", "psync2"]).await {
            self.obstacles.push(advised(stopped, USE_IMPORT));
        }

        let advice = "stop its writers before the cut-over, and add --source-stopped";
        match fence::settings(&mut source.connection).await {
            Err(Stopped::Permanently(_)) => self.notes.push(format!("the source refuses CONFIG, so {advice}")),
            Ok(_) if fence::is_bypassed_by_scripts(&source.info) => {
                self.notes.push(format!("the source is older than Redis 7, so {advice}"));
            }
            settings => drop(settings?),
        }

        // A refusal in a pipeline leaves replies unread, so these commands come last.
        let names = [Name { db: 0, key: MIRROR_KEY.into() }];
        let reading = async {
            source.sizes(&names).await?;
            source.absent(names.to_vec()).await?;
            source.dump(&names).await?;
            source.connection.call(&["SCAN", "0", "COUNT", "1"]).await
        };
        self.add_obstacle(reading.await)
    }

    fn check_databases(&mut self, info: &Info) {
        for (database, keys) in info.keys_by_database().range(16..) {
            let error = anyhow!("the source has {keys} keys in database {database}, but kvd has only 0 to 15");
            self.obstacles.push(Failure::new(Exit::Conflict, error).hint("move them with MOVE or SWAPDB"));
        }
    }

    /// Reports the commands that the source has executed and that the target lacks.
    async fn check_commands(&mut self, source: &Source, info: &Info, target: &Client) -> Result<(), Failure> {
        let mut supported = BTreeSet::new();
        if let RedisReply::Array(names) = target.redis(&["COMMAND", "LIST"]).await? {
            for name in names {
                if let RedisReply::Bytes(name) = name {
                    supported.insert(name);
                }
            }
        }

        let mut statistics: Vec<_> = info.with_prefix("cmdstat_").collect();
        statistics.sort_unstable();
        for (name, figures) in statistics {
            let name = name.to_ascii_lowercase();
            let (parent, subcommand) = name.split_once('|').unwrap_or((&name, ""));
            let is_from_tool = source.commands.is_administrative(&name)
                || TOOL_COMMANDS.contains(&parent)
                || TOOL_COMMANDS.contains(&&*name)
                || subcommand == "help";

            let calls = part(figures, "calls").unwrap_or("0");
            if calls != "0" && !is_from_tool && !supported.contains(name.as_bytes()) {
                let command = name.replace('|', " ").to_ascii_uppercase();
                self.problems.push(format!("kvd does not support {command} (calls on the source: {calls})"));
            }
        }
        Ok(())
    }

    fn check_extensions(&mut self, info: &Info) {
        if let Some(libraries @ 1..) = info.number("number_of_libraries") {
            self.problems.push(format!(
                "kvd does not support functions (libraries on the source: {libraries}); send their code with EVAL instead"
            ));
        }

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

    fn check_limits(&mut self, info: &Info, target_info: &InfoAnswer) {
        let limits = &target_info.limits;
        if let Some(clients) = info.number("connected_clients").filter(|clients| *clients > limits.connections_max) {
            let limit = limits.connections_max;
            self.problems
                .push(format!("the source has {clients} clients, but limits.connections_max is {limit}; raise it"));
        }

        // Redis 8 counts strings by size, in buckets that are named after their lower bounds.
        let histograms = info.with_prefix("db").filter(|(name, _)| name.ends_with("_distrib_strings_sizes"));
        let buckets = histograms.flat_map(|(_, buckets)| buckets.split(','));
        let largest_bytes = buckets.filter_map(|bucket| bucket_bytes(bucket.split_once('=')?.0)).max();
        if let Some(bytes) = largest_bytes.filter(|bytes| *bytes >= limits.value_bytes_max) {
            let size = render::bytes(bytes);
            let limit = render::bytes(limits.value_bytes_max);
            self.problems.push(format!(
                "the source has a string of at least {size}, but limits.value_bytes_max is {limit}; raise it"
            ));
        }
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

        if let Some(backlog_bytes) = info.number("repl_backlog_size").filter(|bytes| *bytes < BACKLOG_BYTES_ADVISED) {
            self.notes.push(format!(
                "the source's replication backlog has only {}, so a restarted mirror or a cut-over may have to copy all \
                 keys again; to avoid that, run `CONFIG SET repl-backlog-size 64mb` on the source",
                render::bytes(backlog_bytes)
            ));
        }
    }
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
