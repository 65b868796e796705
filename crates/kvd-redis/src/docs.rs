//! Generates the replies to COMMAND, COMMAND INFO, COMMAND DOCS and HELP from the command table. Client libraries use
//! them to locate a command's keys, and redis-cli uses them for its hints.

use crate::action::CommandFilter;
use crate::commands::{COMMANDS, lookup};
use crate::flags::Flags;
use crate::glob;
use crate::group::Group;
use crate::key_positions::{KeyPositions, Search};
use crate::spec::CommandSpec;
use crate::syntax::{self, Argument, Kind};
use kvd_resp::encode::Output;

/// Returns the top-level commands.
fn commands() -> impl Iterator<Item = &'static CommandSpec> {
    COMMANDS.iter().filter(|spec| spec.container().is_none())
}

/// Looks up a command by its full name, which can name a subcommand, as in `client|id`.
fn named(name: &[u8]) -> Option<&'static CommandSpec> {
    match name.iter().position(|byte| *byte == b'|') {
        Some(bar) => lookup(&name[..bar], Some(&name[bar + 1..])),
        None => lookup(name, None),
    }
}

/// Writes the reply to COMMAND COUNT.
pub fn count(output: &mut Output) {
    output.count(commands().count());
}

/// Writes the reply to COMMAND LIST, which includes subcommands.
pub fn list(output: &mut Output, filter: CommandFilter<'_>) {
    let pattern = if let CommandFilter::Pattern(pattern) = filter { pattern.to_ascii_lowercase() } else { Vec::new() };
    let is_listed = |spec: &&CommandSpec| match filter {
        CommandFilter::All => true,
        CommandFilter::Module => false,
        CommandFilter::Category(name) => {
            categories(spec).iter().any(|category| name.eq_ignore_ascii_case(&category.as_bytes()[1..]))
        }
        CommandFilter::Pattern(_) => glob::matches(&pattern, spec.name.as_bytes()),
    };

    let listed: Vec<_> = COMMANDS.iter().filter(is_listed).collect();
    output.array(listed.len());
    for spec in listed {
        output.bulk(spec.name.as_bytes());
    }
}

/// Writes the reply to COMMAND or COMMAND INFO for `names`, or for all commands. An unknown name yields a null entry.
pub fn info(output: &mut Output, names: Option<&[&[u8]]>) {
    let Some(names) = names else {
        output.array(commands().count());
        for spec in commands() {
            write_info(output, spec);
        }
        return;
    };

    output.array(names.len());
    for name in names {
        match named(name) {
            Some(spec) => write_info(output, spec),
            None => output.null(),
        }
    }
}

fn write_info(output: &mut Output, spec: &'static CommandSpec) {
    let KeyPositions { first, last, step, .. } = spec.keys;
    output.array(10);
    output.bulk(spec.name.as_bytes());
    output.integer(spec.arity.into());
    simple_set(output, &spec.flags.names().collect::<Vec<_>>());

    for number in [first, last, step] {
        output.integer(number.into());
    }
    simple_set(output, &categories(spec));
    // The list of command tips, which is always empty.
    output.array(0);
    key_specification(output, spec);

    output.array(spec.subcommands().count());
    for subcommand in spec.subcommands() {
        write_info(output, subcommand);
    }
}

fn simple_set(output: &mut Output, words: &[&str]) {
    output.set(words.len());
    for word in words {
        output.simple(word);
    }
}

/// Returns the ACL categories of a command.
fn categories(spec: &CommandSpec) -> Vec<&'static str> {
    let has = |flag| spec.flags.has(flag);
    let group = match spec.group {
        Group::String => "@string",
        Group::Generic => "@keyspace",
        Group::PubSub => "@pubsub",
        Group::Connection | Group::Cluster => "@connection",
        Group::Server => "@admin",
        Group::Transactions => "@transaction",
        Group::Bitmap => "@bitmap",
        Group::Scripting => "@scripting",
        Group::Hash => "@hash",
        Group::Set => "@set",
        Group::List => "@list",
        Group::SortedSet => "@sortedset",
        Group::Stream => "@stream",
        Group::HyperLogLog => "@hyperloglog",
        Group::Geo => "@geo",
    };

    let is_admin = spec.group == Group::Server;
    [
        (has(Flags::WRITE), "@write"),
        (has(Flags::READ), "@read"),
        (!is_admin || has(Flags::ADMIN), group),
        (has(Flags::ADMIN), "@dangerous"),
        (has(Flags::FAST), "@fast"),
        (!has(Flags::FAST), "@slow"),
        (has(Flags::BLOCKING), "@blocking"),
    ]
    .into_iter()
    .filter(|(is_in, _)| *is_in)
    .map(|(_, name)| name)
    .collect()
}

/// Writes a command's key specification in the Redis 7 format.
fn key_specification(output: &mut Output, spec: &CommandSpec) {
    let KeyPositions { first, last, step, .. } = spec.keys;
    let is_script = matches!(spec.keys.search, Search::Script);
    let is_counted = matches!(spec.keys.search, Search::CountedPairs);
    if !spec.has_keys() {
        return output.array(0);
    }

    output.array(1);
    output.map(3);
    output.bulk(b"flags");
    let may_write = spec.flags.has(Flags::WRITE) || is_script && !spec.flags.has(Flags::READ);
    let flags: &[&str] = if may_write { &["RW", "update"] } else { &["RO", "access"] };
    simple_set(output, flags);

    if spec.flags.has(Flags::MOVABLE_KEYS) && matches!(spec.keys.search, Search::Function(_)) {
        // With this type, clients call COMMAND GETKEYS.
        for step in ["begin_search", "find_keys"] {
            output.bulk(step.as_bytes());
            pair(output, "type", "unknown");
            output.map(0);
        }
        return;
    }

    output.bulk(b"begin_search");
    pair(output, "type", "index");
    numbers(output, &[("index", if is_script { 2 } else { first.max(1) })]);

    output.bulk(b"find_keys");
    if is_script || is_counted {
        pair(output, "type", "keynum");
        return numbers(output, &[("keynumidx", 0), ("firstkey", 1), ("keystep", if is_counted { 2 } else { 1 })]);
    }
    pair(output, "type", "range");
    // `lastkey` is relative to the first key.
    numbers(output, &[("lastkey", if last < 0 { last } else { last - first }), ("keystep", step), ("limit", 0)]);
}

/// Starts a two-entry map with the given pair and the key `spec`. The caller writes the value of `spec`.
fn pair(output: &mut Output, name: &str, value: &str) {
    output.map(2);
    output.bulk(name.as_bytes());
    output.bulk(value.as_bytes());
    output.bulk(b"spec");
}

fn numbers(output: &mut Output, numbers: &[(&str, i8)]) {
    output.map(numbers.len());
    for (name, number) in numbers {
        output.bulk(name.as_bytes());
        output.integer((*number).into());
    }
}

/// Writes the reply to COMMAND DOCS for `names`, or for all commands. Unknown names are omitted.
pub fn docs(output: &mut Output, names: Option<&[&[u8]]>) {
    let specs: Vec<_> = match names {
        None => commands().collect(),
        Some(names) => names.iter().filter_map(|name| named(name)).collect(),
    };
    output.map(specs.len());

    for spec in specs {
        write_docs(output, spec);
    }
}

fn write_docs(output: &mut Output, spec: &'static CommandSpec) {
    let arguments = syntax::parse(spec.syntax);
    let subcommands = spec.subcommands().count();

    output.bulk(spec.name.as_bytes());
    output.map(4 + usize::from(!arguments.is_empty()) + usize::from(subcommands > 0));
    for (name, text) in [
        ("summary", spec.summary),
        ("since", spec.since),
        ("group", spec.group.name()),
        ("complexity", spec.complexity),
    ] {
        output.bulk(name.as_bytes());
        output.bulk(text.as_bytes());
    }

    if !arguments.is_empty() {
        output.bulk(b"arguments");
        write_arguments(output, &arguments);
    }
    if subcommands > 0 {
        output.bulk(b"subcommands");
        output.map(subcommands);
        for subcommand in spec.subcommands() {
            write_docs(output, subcommand);
        }
    }
}

fn write_arguments(output: &mut Output, arguments: &[Argument]) {
    output.array(arguments.len());
    for argument in arguments {
        let flags: Vec<_> = [(argument.is_optional, "optional"), (argument.is_multiple, "multiple")]
            .into_iter()
            .filter_map(|(is_set, name)| is_set.then_some(name))
            .collect();
        let is_key = argument.kind == Kind::Key;
        let fields = [is_key, argument.token.is_some(), !flags.is_empty(), !argument.arguments.is_empty()];
        output.map(2 + fields.into_iter().filter(|is_present| *is_present).count());

        output.bulk(b"name");
        output.bulk(argument.name.as_bytes());
        output.bulk(b"type");
        output.bulk(argument.kind.name().as_bytes());

        if is_key {
            output.bulk(b"key_spec_index");
            output.integer(0);
        }
        if let Some(token) = argument.token {
            output.bulk(b"token");
            output.bulk(token.as_bytes());
        }
        if !flags.is_empty() {
            output.bulk(b"flags");
            simple_set(output, &flags);
        }
        if !argument.arguments.is_empty() {
            output.bulk(b"arguments");
            write_arguments(output, &argument.arguments);
        }
    }
}

/// Writes the reply to the HELP subcommand of `container`.
pub fn help(output: &mut Output, container: &str) {
    let Some(spec) = named(container.as_bytes()) else { unreachable!("every subcommand's parent is in the table") };
    let mut lines =
        vec![format!("{} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:", container.to_ascii_uppercase())];
    for sub in spec.subcommands() {
        let (_, name) = sub.name.split_once('|').expect("a subcommand's name starts with its parent's name");
        lines.push(format!("{} {}", name.to_ascii_uppercase(), sub.syntax).trim_end().to_owned());
        lines.push(format!("    {}", sub.summary));
    }

    output.array(lines.len());
    for line in &lines {
        output.simple(line);
    }
}
