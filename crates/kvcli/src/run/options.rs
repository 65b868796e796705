//! Reports the global options and the inherited settings that a command would ignore, before the command runs.

use std::ffi::OsString;

use kvd_rest::database::Selection;

use super::{Connect, redis};
use crate::exit::Failure;
use crate::flags::{Cli, Command, Doubt, ExportFormat, Format, Global, KeyFormat, Usage, Use};
use crate::render::{Consequence, Output};
use crate::{address, input, urls};

/// The origin of the settings that a command has no flags for.
#[derive(Clone, Copy)]
pub(crate) enum Inherited {
    /// The variables and the profile.
    Environment,
    /// `kvcli shell`, which has already chosen the server.
    Shell { selection: Option<Selection>, has_tx: bool },
}

/// Applies `--key-format` to the command's arguments. `inherited` is the format of the enclosing shell.
pub(crate) fn decode_keys(cli: &mut Cli, inherited: Option<KeyFormat>, output: &mut Output) -> Result<(), Failure> {
    if let Some(warning) = input::apply_key_format(cli, inherited)? {
        output.warn(warning)?;
    }
    Ok(())
}

/// Warns of each option that has no effect. `cli` must have only the flags of the command's own line.
pub(crate) fn check(cli: &Cli, inherited: Inherited, output: &mut Output, connect: Connect<'_>) -> Result<(), Failure> {
    let usage = cli.command.usage(cli.global.output);
    let mut doubts = cli.doubts.clone();
    doubts.extend(ignored_flags(cli, &usage));
    doubts.extend(ignored_export_format(cli).map(Doubt::harmless));
    doubts.extend(ignored_read(cli, &usage, inherited).map(Doubt::harmless));
    doubts.extend(overridden_profile(cli, &usage)?);
    doubts.extend(ignored_profile(&cli.global, &usage, inherited).map(Doubt::about_writes));
    doubts.extend(ignored_database(cli, &usage, inherited).map(Doubt::about_writes));
    doubts.extend(ignored_transaction(cli, &usage, inherited).map(Doubt::about_writes));

    let changes_data = match &cli.command {
        _ if !doubts.iter().any(|doubt| doubt.affects_writes) => false,
        // A script gets no question, so it needs no further request.
        Command::Redis(arguments) if output.asks_about_doubts() => !redis::only_reads(&connect()?, &arguments.words),
        _ => usage.changes_data,
    };
    output.doubt(doubts.iter().map(|doubt| &doubt.warning), Consequence::harmless_if(!changes_data))
}

fn variable(name: &str) -> Option<OsString> {
    std::env::var_os(name).filter(|value| !value.is_empty())
}

fn ignored_flags(cli: &Cli, usage: &Usage) -> impl Iterator<Item = Doubt> {
    let Global { url, profile, db, tx, read, key_format: _, output, json, quiet: _, yes: _ } = &cli.global;

    // A command that selects no database covers all databases, so `--db all` is accurate.
    let has_database = matches!(db, Some(Selection::One(_)));
    // Every command but `export` either applies or refuses `-o env`.
    let has_format = *output != Format::Auto && (*output != Format::Env || matches!(cli.command, Command::Export(_)));

    let flags = [
        ("--url", url.is_some(), usage.url, "does not connect to that server"),
        ("--profile", profile.is_some(), usage.profile, "does not connect to that server"),
        ("--db", has_database, usage.db, "is not limited to one database"),
        ("--tx", tx.is_some(), usage.tx, "does not run inside a transaction"),
        ("--read", read.is_some(), usage.read, "has no choice of read consistency"),
        ("--output", has_format, usage.format, "has no output that -o can change"),
        ("--json", *json, usage.format, "has no output that --json can change"),
    ];
    let ignored =
        flags.into_iter().filter(|(_, is_given, usage, _)| *is_given && matches!(usage, Use::Unused | Use::Escaped));
    ignored.map(|(flag, _, usage, reason)| Doubt {
        warning: format!("{flag} is ignored, because `{}` {reason}; omit {flag}", cli.name),
        affects_writes: usage == Use::Escaped,
    })
}

fn ignored_export_format(cli: &Cli) -> Option<String> {
    let is_cbor = matches!(&cli.command, Command::Export(export) if export.format == ExportFormat::Cbor);
    (is_cbor && cli.global.output == Format::Env)
        .then(|| "--format is ignored, because -o env takes precedence; omit one of them".to_owned())
}

fn ignored_read(cli: &Cli, usage: &Usage, inherited: Inherited) -> Option<String> {
    let has_tx = cli.global.tx.is_some() || inherited.has_tx();
    // A shell can end the transaction, and then applies the option.
    let reads_in_tx = usage.read == Use::Used && usage.tx == Use::Used && !matches!(cli.command, Command::Shell);
    (cli.global.read.is_some() && has_tx && reads_in_tx)
        .then(|| "--read is ignored, because a transaction reads its own snapshot; omit --read".to_owned())
}

/// Reports that `--url` hides `--profile`. A later option is meant to override an earlier one, as after a shell alias, so this
/// function fails if a later `--profile` selects other data than the URL.
fn overridden_profile(cli: &Cli, usage: &Usage) -> Result<Option<Doubt>, Failure> {
    let global = &cli.global;
    if global.url.is_none() || global.profile.is_none() || usage.url != Use::Used {
        return Ok(None);
    }

    let affects_writes = match profile_selects_other_data(global, usage) {
        Ok(true) if cli.is_url_first => {
            return Err(Failure::usage(
                "--url cannot be used with a --profile that selects another server or database",
            )
            .hint("omit one of them"));
        }
        Err(failure) if cli.is_url_first => return Err(failure),
        // An overridden profile need not be valid.
        outcome => outcome.unwrap_or(true),
    };
    let warning = "--profile is ignored, because --url takes precedence; omit one of them".to_owned();
    Ok(Some(Doubt { warning, affects_writes }))
}

/// Returns whether `--profile` selects another server or database than `--url` does.
fn profile_selects_other_data(global: &Global, usage: &Usage) -> Result<bool, Failure> {
    let used = address::find(global, variable)?;
    let wanted = address::find(&Global { url: None, ..global.clone() }, variable)?;
    let database_of = |server: &address::ResolvedServer| {
        let selection = address::database(global, server.profile.as_ref(), variable);
        selection.map(|selection| selection.and_then(Selection::one).unwrap_or_default())
    };

    let is_other_database = usage.db == Use::Used && database_of(&used)? != database_of(&wanted)?;
    Ok(is_other_database || !urls::are_among(&used.url, &wanted.url))
}

/// Reports that `KVD_URL` hides `KVD_PROFILE`, unless the profile applies anyway because it has that URL.
fn ignored_profile(global: &Global, usage: &Usage, inherited: Inherited) -> Option<String> {
    let has_flag = global.url.is_some() || global.profile.is_some();
    if has_flag || usage.url != Use::Used || matches!(inherited, Inherited::Shell { .. }) {
        return None;
    }
    variable("KVD_URL")?;
    let name = variable("KVD_PROFILE")?.to_string_lossy().into_owned();

    let profile_of = |global: &Global| address::find(global, variable).ok().and_then(|server| server.profile);
    let named = profile_of(&Global { profile: Some(name), ..global.clone() });
    let applies = named.is_some() && named == profile_of(global);
    (!applies).then(|| {
        "KVD_PROFILE is ignored, because KVD_URL takes precedence; unset one of them, or pass --url or --profile"
            .to_owned()
    })
}

fn ignored_database(cli: &Cli, usage: &Usage, inherited: Inherited) -> Option<String> {
    if cli.global.db.is_some() || !matches!(usage.db, Use::Escaped | Use::FlagOnly) {
        return None;
    }

    // The command itself reports an invalid variable or profile.
    let (source, selection) = match inherited {
        Inherited::Shell { selection, .. } => ("the shell", selection?),
        Inherited::Environment => match variable("KVD_DB") {
            Some(text) => ("KVD_DB", text.to_str()?.parse().ok()?),
            None if usage.url == Use::Used => {
                let profile = address::find(&cli.global, variable).ok()?.profile;
                ("the profile", address::database(&cli.global, profile.as_ref(), variable).ok()??)
            }
            None => return None,
        },
    };
    let database = selection.one()?;

    let consequence = match cli.command {
        Command::Login(_) => format!("does not save it; to save it, add --db {database}"),
        Command::Redis(_) => {
            "sends FLUSHALL, which covers all databases; to clear only that one, send FLUSHDB".to_owned()
        }
        // A mirror refuses every `--db`.
        Command::Mirror(_) => "covers all databases; to confirm that, unset KVD_DB".to_owned(),
        _ => "covers all databases; to confirm that, add --db all".to_owned(),
    };
    Some(format!("{source} selects database {database}, but `{}` {consequence}", cli.name))
}

fn ignored_transaction(cli: &Cli, usage: &Usage, inherited: Inherited) -> Option<String> {
    if cli.global.tx.is_some() || usage.tx != Use::Escaped || !inherited.has_tx() {
        return None;
    }

    let (source, advice) = match inherited {
        Inherited::Environment => ("KVD_TX", "unset KVD_TX"),
        Inherited::Shell { .. } => ("the open transaction", "commit or roll back first"),
    };
    Some(format!(
        "{source} is ignored, because `{}` takes effect at once and cannot be rolled back; {advice}",
        cli.name
    ))
}

impl Inherited {
    fn has_tx(self) -> bool {
        match self {
            Inherited::Environment => variable("KVD_TX").is_some(),
            Inherited::Shell { has_tx, .. } => has_tx,
        }
    }
}
