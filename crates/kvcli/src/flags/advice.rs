//! Suggests the kvcli equivalent when the user types a command or flag of another program, such as redis-cli or kvd.
//! Also suggests the commands that are closest to a typo, and hides clap's suggestions of flags that could lose data.

use std::ffi::OsString;

use clap::CommandFactory as _;
use clap::builder::StyledStr;
use clap::error::{ContextKind, ContextValue, ErrorKind};

use super::{Cli, all_commands};

/// Entries of (command, unrecognized words, tip). An empty command matches an unknown subcommand, and `*` matches any
/// word that is not a flag.
const ADVICE: &[(&str, &[&str], &str)] = &[
    ("", &["decr", "decrby"], "to subtract, use `kvcli incr KEY -1`"),
    ("", &["incrby"], "to add a number, use `kvcli incr KEY 5`"),
    ("", &["count"], "to count keys, use `kvcli list PREFIX | wc -l`, or `kvcli stats | grep ^keys` for the total"),
    ("", &["restore"], RESTORE_TIP),
    ("", &["dump"], DUMP_TIP),
    ("", &["rewind"], REWIND_TIP),
    ("", &["version"], "`kvcli --version` shows the client version, and `kvcli info` shows the server version"),
    ("", &["cas"], "get the revision with `kvcli head KEY`, then use `kvcli set KEY=VALUE --if-revision N`"),
    ("", &["log", "logs"], "`kvd status --data-dir DIR` shows the location of the server log"),
    (
        "",
        &["start", "stop", "serve", "restart", "reload", "status", "check", "salvage"],
        "this is a server command: use `kvd` instead of `kvcli`",
    ),
    (
        "config",
        &["show", "rewrite"],
        "`kvcli config get` shows the settings that can change, and `kvd config show` shows all",
    ),
    ("", &["client", "connections"], "`kvcli clients` lists the connections, and its action close ends one"),
    ("", &["psubscribe"], "to subscribe to a pattern, use `kvcli subscribe --pattern PATTERN`"),
    ("", &["monitor"], "`kvcli watch` prints all changes"),
    ("", &["elect", "semaphore"], "to run a command on one machine at a time, use `kvcli lock KEY -- COMMAND`"),
    ("", &["unlock"], "a lock ends with its command; to take it from its holder, use `kvcli delete KEY`"),
    (
        "",
        &["lease"],
        "kvd has no leases: use `kvcli set KEY=VALUE --ttl 60s`, and renew it with `kvcli expire KEY 60s`",
    ),
    ("", &["endpoint", "health"], "`kvcli status` shows the health of the store"),
    ("", &["kv"], "omit kv: `kvcli get KEY`"),
    ("get", &["--recurse"], "use `kvcli get --prefix PREFIX`"),
    ("copy", &["-r", "--recursive"], "use `kvcli copy --prefix PREFIX NEW_PREFIX`"),
    ("import", &["-f", "--file"], "pass the file without a flag: `kvcli import FILE`"),
    ("watch", &["--rev"], "use `--from REVISION`"),
    ("", &["compare"], "`kvcli diff PREFIX OTHER_PREFIX` compares two prefixes"),
    ("lock", &["*"], "put -- before the command: `kvcli lock KEY -- COMMAND`"),
    ("watch", &["*"], "to run a command after changes, put -- before it: `kvcli watch PREFIX -- COMMAND`"),
    ("diff", &["--prefix"], "pass the prefixes without a flag: `kvcli diff PREFIX OTHER_PREFIX`"),
    ("subscribe", &["--prefix"], "use a pattern: `kvcli subscribe --pattern PATTERN`"),
    (
        "rename",
        &["--prefix"],
        "use `kvcli copy --prefix PREFIX NEW_PREFIX`, and if that succeeds, `kvcli delete --prefix PREFIX --yes`. If one \
         prefix is empty or starts with the other, keys can be lost that way: move them in two such \
         steps, through a temporary prefix that occurs in no key",
    ),
    ("set", &["--prefix"], "to store the pairs of a file under a prefix, use `kvcli import FILE --prefix PREFIX`"),
    ("", &["bigkeys", "memkeys", "largest"], "`kvcli top --largest` lists the largest keys"),
    ("", &["du", "memory"], "`kvcli top --prefixes` shows memory by prefix"),
    ("", &["hotkeys", "latency"], "`kvcli top` shows hot keys and latency"),
    (
        "top",
        &["--prefix"],
        "pass the prefix without a flag: `kvcli top --largest PREFIX` or `kvcli top --prefixes PREFIX`",
    ),
    ("slow", &["*"], "`kvcli slow -n 50` lists more requests, and `kvcli slow --reset` clears the log"),
    (
        "",
        &["hgetall", "hget", "smembers", "lrange", "zrange", "xrange"],
        "`kvcli members KEY` prints the members of a collection",
    ),
    ("", &["hset", "hmset"], "to set a field, use `kvcli add --type hash KEY FIELD VALUE`"),
    ("", &["lpush"], "to add to the front of a list, use `kvcli add --type list --front KEY VALUE`"),
    ("", &["push", "rpush"], "to add to the back of a list, use `kvcli add --type list KEY VALUE`"),
    ("", &["sadd"], "to add to a set, use `kvcli add --type set KEY VALUE`"),
    ("", &["zadd"], "to add to a sorted set, use `kvcli add --type zset KEY VALUE SCORE`"),
    ("", &["xadd"], "to add an entry to a stream, use `kvcli add --type stream KEY FIELD VALUE`"),
    ("", &["hdel", "srem", "zrem", "xdel"], "to remove members, use `kvcli remove KEY NAME`"),
    ("", &["lpop", "rpop", "spop", "zpopmin", "zpopmax"], "`kvcli pop KEY` removes and prints a member"),
    ("", &["blpop", "brpop", "blmove", "brpoplpush"], "to wait for a job, use `kvcli pop KEY --wait 30s --to LIST`"),
    ("", &["lrem"], "to remove one element of a list, use `kvcli remove KEY --once VALUE`"),
    ("", &["hincrby"], "to increment a field, use `kvcli incr KEY 5 --field NAME`"),
    ("", &["zincrby"], "to increment a score, use `kvcli incr KEY 5 --member NAME`"),
    ("", &["zrevrange"], "to print the highest scores, use `kvcli members KEY --reverse --limit 3`"),
    // These Redis commands would be taken for typos. Any other unknown command gets the same tip.
    ("", &["expireat", "hexists", "hexpire", "hkeys", "hpersist", "hpexpire", "httl", "lcs", "lset"], REDIS_TIP),
    ("", &["mget", "mset", "pexpire", "pttl", "renamenx", "sdiff", "spublish", "xinfo", "zdiff"], REDIS_TIP),
    // These Redis commands need a connection, so they cannot be sent over HTTP.
    ("", &["select"], "pass the database to each command: `kvcli get KEY --db 0`"),
    ("", &["auth"], "save a token with `kvcli login URL`, or set KVD_TOKEN_FILE"),
    ("", &["multi", "exec", "discard", "unwatch"], "`kvcli txn --help` explains how to run a transaction"),
    ("", &["undo", "revert"], UNDO_TIP),
    ("", &["type"], "`kvcli head KEY` shows the type of a key"),
    ("add", &["-i"], "put `--` before the key if a value starts with `-`: `kvcli add --type zset -- KEY VALUE -inf`"),
    ("", &["move"], "`kvcli rename KEY NEW_KEY` renames a key"),
    ("get", &["--format"], "-o chooses the output format, as in `kvcli get KEY -o tsv`"),
    ("incr", &["--by"], "put the number after the key: `kvcli incr KEY 5`"),
    ("list", &["--values"], "`kvcli get --prefix PREFIX` prints keys with their values"),
    ("list", &["--count"], "to count keys, use `kvcli list PREFIX | wc -l`"),
    ("list", &["--prefix"], "pass the prefix without a flag: `kvcli list PREFIX`"),
    ("list", &["--start-after", "--start", "--from", "--from-key", "--cursor"], "use `--after KEY`"),
    ("txn", &["--read-only", "--readonly"], "to start a read-only transaction, use `kvcli tx begin --read-only`"),
    ("watch", &["--prefix"], "pass the prefix without a flag: `kvcli watch PREFIX`"),
    ("export", &["--prefix"], "pass the prefix without a flag: `kvcli export PREFIX`"),
    (
        "set",
        &["--ex", "--px", "--exp", "--expire", "--expires", "--expiry"],
        "use `--ttl 60s`; other units are ms, m, h and d",
    ),
    ("set", &["--nx", "--if-not-exists", "--if-missing", "--if-new"], "use `--if-absent`"),
    ("set", &["--xx", "--if-present"], "use `--if-exists`"),
    ("set", &["--file"], "`-F KEY=FILE` reads one value from a file, and `--from FILE` reads key-value pairs"),
    ("expire", &["--ttl", "--ex", "--px", "--seconds"], "put the duration after the key: `kvcli expire KEY 60s`"),
    ("ttl", &["*"], "to set a TTL, use `kvcli expire KEY 5m`"),
    ("rollback", &["*"], "pass the revision with --to: `kvcli rollback KEY --to 3`"),
];

const REDIS_TIP: &str = "to run a Redis command, use `kvcli redis COMMAND ARGUMENT`. It has no dry run, and it sends \
                         options after COMMAND as arguments";

const UNDO_TIP: &str = "if the server keeps history, `kvcli history KEY` lists a key's versions, and \
                        `kvcli rollback KEY --to 3` restores one";

const DUMP_TIP: &str = "`kvcli export` writes the keys, and `kvcli redis -o raw DUMP KEY > value.dump` saves one value in \
                        Redis's format. To inspect a data directory, use `kvd` instead of `kvcli`";

const RESTORE_TIP: &str =
    "to restore a backup, use `kvcli backup restore LOCATION`; to load an export, use `kvcli import FILE`";

const REWIND_TIP: &str = "on the server, `kvd rewind --data-dir DIR --to-time 10m -f FILE` exports the keys as they \
                          were ten minutes ago; load that file with `kvcli import FILE`";

const BACKUP_TIP: &str =
    "to write a backup, use `kvcli backup create LOCATION`; the other actions are list, verify, restore and prune";

const MIRROR_TIP: &str = "to start a mirror, use `kvcli mirror run --from SOURCE --to TARGET`; the other actions are \
                          check, status, verify and cutover";

/// Tips for the commands that need an action, when the action is unknown or missing.
const ACTION_TIPS: &[(&str, &str)] = &[("backup", BACKUP_TIP), ("mirror", MIRROR_TIP)];

/// Tips for unrecognized flags that apply to every command.
const EVERYWHERE: &[(&[&str], &str)] = &[
    (&["--port", "--host", "-p"], "specify the host and port as a URL, such as `--url http://127.0.0.1:7480`"),
    (&["--prefix"], "this command takes no prefix; `kvcli list PREFIX` lists the keys that have one"),
    (&["--cert"], "`kvcli login URL --cert FILE --key FILE` saves the certificate for later commands"),
    (&["--token", "--password"], "save a token with `kvcli login URL`, or set KVD_TOKEN_FILE"),
];

/// Read-only commands, whose flags are safe for clap to suggest.
const READ_ONLY_COMMANDS: [&str; 14] =
    ["get", "exists", "ttl", "list", "ls", "head", "history", "watch", "stats", "top", "slow", "info", "ping", "help"];

/// A word of this length may differ from a suggested command in two places instead of one.
const LONG_WORD_BYTES: usize = 6;

/// The shortest beginning of a command's name for which that command is suggested.
const ABBREVIATION_BYTES_MIN: usize = 3;

/// The parts of a clap error that contain suggestions.
const GUESSES: [ContextKind; 3] = [ContextKind::SuggestedSubcommand, ContextKind::SuggestedArg, ContextKind::Suggested];

/// Adds a tip to a clap error and removes unsafe suggestions.
pub(super) fn advise(mut error: clap::Error, words: &[OsString]) -> clap::Error {
    let text = |kind| match error.get(kind) {
        Some(ContextValue::String(text)) => Some(text.clone()),
        _ => None,
    };
    let (command, word) = match (text(ContextKind::InvalidSubcommand), text(ContextKind::InvalidArg)) {
        (Some(word), _) => {
            let position = words.iter().position(|given| *given == *word).unwrap_or(0);
            (command_in(&words[..position]), word)
        }
        (None, Some(word)) => (command_in(words), word),
        (None, None) => return error,
    };
    let is_subcommand = error.kind() == ErrorKind::InvalidSubcommand;

    // A misplaced URL can contain a password.
    if let Some((scheme, rest)) = word.split_once("://")
        && let Some((_, address)) = rest.rsplit_once('@')
    {
        let kind = if is_subcommand { ContextKind::InvalidSubcommand } else { ContextKind::InvalidArg };
        error.insert(kind, ContextValue::String(format!("{scheme}://***@{address}")));
    }

    let lowercase = word.to_lowercase();
    let is_word = |trigger: &&str| **trigger == lowercase || (*trigger == "*" && !word.starts_with('-'));
    let advice = ADVICE.iter().find(|(of, triggers, _)| *of == command && triggers.iter().any(is_word));
    let everywhere = || EVERYWHERE.iter().find(|(triggers, _)| triggers.contains(&&*word)).map(|(_, advice)| *advice);
    let in_capitals = || {
        let is_command =
            command.is_empty() && lowercase != word && Cli::command().find_subcommand(&lowercase).is_some();
        is_command.then(|| format!("commands are lowercase: {lowercase}"))
    };
    let advice = advice.map(|(_, _, advice)| *advice).or_else(everywhere);
    let similar = || is_subcommand.then(|| similar_commands(&command, &lowercase)).flatten();
    let advice = advice.map(str::to_owned).or_else(in_capitals).or_else(similar);
    let advice = advice.or_else(|| action_tip(&command, words).map(str::to_owned));
    let advice = advice.or_else(|| (is_subcommand && command.is_empty()).then(|| REDIS_TIP.to_owned()));

    let is_harmless = |guess: &str| {
        if is_subcommand || command.is_empty() {
            return false;
        }
        // A similarly spelled `--if-` flag may have the opposite meaning.
        READ_ONLY_COMMANDS.contains(&&*command) || !guess.starts_with("--if-")
    };
    let is_option = word.trim_start_matches('-').starts_with(char::is_alphabetic);
    let is_guess_harmless = GUESSES.into_iter().all(|kind| match error.get(kind) {
        Some(ContextValue::String(guess)) => is_harmless(guess),
        Some(ContextValue::Strings(guesses)) => guesses.iter().all(|guess| is_harmless(guess)),
        // clap suggests passing the unknown flag as a value, which would make it a key or a command.
        Some(tip) if is_option && tip.to_string().contains("as a value") => false,
        Some(_) => READ_ONLY_COMMANDS.contains(&&*command) || word.contains('='),
        None => true,
    });

    if advice.is_some() || !is_guess_harmless {
        for kind in GUESSES {
            error.remove(kind);
        }
        // Replace the usage line, which also contains the suggestion.
        error.insert(ContextKind::Usage, ContextValue::StyledStr(usage(&command)));
    }

    if let Some(advice) = advice {
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![StyledStr::from(advice)]));
    }
    error
}

/// Names the commands that differ least from `word`, or the actions of `parent` if it is not empty. clap's own measure also finds
/// unrelated commands, some of which delete data.
fn similar_commands(parent: &str, word: &str) -> Option<String> {
    let cli = all_commands();
    let parent = cli.find_subcommand(parent).unwrap_or(&cli);
    let edits_max = if word.len() < LONG_WORD_BYTES { 1 } else { 2 };

    let mut similar = Vec::new();
    for command in parent.get_subcommands() {
        let names = std::iter::once(command.get_name()).chain(command.get_all_aliases());
        let edits = names.map(|name| strsim::osa_distance(word, name)).min().unwrap_or(usize::MAX);
        let is_abbreviation = word.len() >= ABBREVIATION_BYTES_MIN && command.get_name().starts_with(word);
        if is_abbreviation || edits <= edits_max {
            similar.push((edits.min(edits_max), command.get_name()));
        }
    }

    let (fewest, _) = similar.iter().min()?;
    let closest: Vec<_> =
        similar.iter().filter(|(edits, _)| edits == fewest).map(|(_, name)| format!("'{name}'")).collect();
    let opening = if closest.len() == 1 { "a similar subcommand exists" } else { "some similar subcommands exist" };
    Some(format!("{opening}: {}", closest.join(", ")))
}

/// Returns a tip if `command` needs an action, such as `create`, and `words` name none of its actions.
fn action_tip(command: &str, words: &[OsString]) -> Option<&'static str> {
    let (_, tip) = ACTION_TIPS.iter().find(|(name, _)| *name == command)?;

    let cli = all_commands();
    let actions = cli.find_subcommand(command)?;
    let has_action = words.iter().any(|word| actions.find_subcommand(word).is_some());
    (!has_action).then_some(tip)
}

fn usage(command: &str) -> StyledStr {
    let mut cli = Cli::command();
    cli.build();
    match cli.find_subcommand_mut(command) {
        Some(command) => command.render_usage(),
        None => cli.render_usage(),
    }
}

/// Returns the canonical name of the subcommand in `words`.
fn command_in(words: &[OsString]) -> String {
    let cli = Cli::command();
    let commands = words.iter().filter_map(|word| cli.find_subcommand(word));
    commands.map(|command| command.get_name().to_owned()).next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    fn tips(line: &str) -> String {
        let words: Vec<OsString> = std::iter::once("kvcli").chain(line.split(' ')).map(OsString::from).collect();
        let error = advise(Cli::try_parse_from(&words).unwrap_err(), &words).to_string();
        error.lines().filter_map(|line| line.trim().strip_prefix("tip: ")).collect::<Vec<_>>().join("; ")
    }

    #[test]
    fn commands_of_other_programs_get_a_tip() {
        for (line, advice) in [
            ("decr n", "to subtract, use `kvcli incr KEY -1`"),
            ("restore f", RESTORE_TIP),
            ("rewind --to-time 10m", REWIND_TIP),
            ("backup /var/backups", BACKUP_TIP),
            ("--json backup s3://bucket/kvd", BACKUP_TIP),
            ("mirror old:7480 new:7480", MIRROR_TIP),
            ("mirror --from old:7480 --to new:7480", MIRROR_TIP),
            ("lpush q a", "to add to the front of a list, use `kvcli add --type list --front KEY VALUE`"),
            ("hset user name Ada", "to set a field, use `kvcli add --type hash KEY FIELD VALUE`"),
            ("backup create dir --zip", ""),
            ("tx comit", "a similar subcommand exists: 'commit'"),
            ("start", "this is a server command: use `kvd` instead of `kvcli`"),
            ("DECR n", "to subtract, use `kvcli incr KEY -1`"),
            ("set a=1 --ex 60", "use `--ttl 60s`; other units are ms, m, h and d"),
            ("set a=1 --if-not-exists", "use `--if-absent`"),
            ("set a=1 --if-abs", ""),
            ("set a=1 --ttll 5m", "a similar argument exists: '--ttl'"),
            ("incr a --dry-run", ""),
            ("get a --weird", ""),
            ("put a=1 --ex=60", "use `--ttl 60s`; other units are ms, m, h and d"),
            ("list --prefix a", "pass the prefix without a flag: `kvcli list PREFIX`"),
            ("list --start-after a", "use `--after KEY`"),
            ("txn --read-only", "to start a read-only transaction, use `kvcli tx begin --read-only`"),
            ("incr n --by 5", "put the number after the key: `kvcli incr KEY 5`"),
            ("ttl k 5m", "to set a TTL, use `kvcli expire KEY 5m`"),
            ("rollback k 3", "pass the revision with --to: `kvcli rollback KEY --to 3`"),
            ("get a --port 8000", "specify the host and port as a URL, such as `--url http://127.0.0.1:7480`"),
            (
                "get a --cert app.pem",
                "`kvcli login URL --cert FILE --key FILE` saves the certificate for later commands",
            ),
            ("SET a=1", "commands are lowercase: set"),
            ("set a --weird", ""),
            ("delet a", "a similar subcommand exists: 'delete'"),
            ("stat", "some similar subcommands exist: 'stats', 'status'"),
            ("hlen h", REDIS_TIP),
            ("get a --jsno", "a similar argument exists: '--json'"),
        ] {
            assert_eq!(tips(line), advice, "{line}");
        }
    }

    #[test]
    fn usage_line_omits_removed_suggestions() {
        let words = ["kvcli", "set", "a=1", "--ex", "60"].map(OsString::from);
        let error = advise(Cli::try_parse_from(&words).unwrap_err(), &words).to_string();
        assert!(error.contains("Usage: kvcli set [") && !error.contains("--if-exists"), "{error}");
    }

    #[test]
    fn tips_contain_valid_commands() {
        let action_tips = ACTION_TIPS.iter().map(|(_, tip)| tip);
        for advice in ADVICE.iter().map(|(_, _, tip)| tip).chain(action_tips) {
            for line in advice.split('`').skip(1).step_by(2).filter_map(|line| line.strip_prefix("kvcli ")) {
                let line = line.split(" | ").next().unwrap().replace("KEY=VALUE", "a=1").replace(" N ", " 1 ");
                let line = line.strip_suffix(" N").map_or(line.clone(), |line| format!("{line} 1"));
                let parsed = Cli::try_parse_from(std::iter::once("kvcli").chain(line.split(' ')));
                assert!(parsed.as_ref().err().is_none_or(|error| !error.use_stderr()), "{line}");
            }
        }
    }
}
