//! Finds the global options and the inherited settings that a command would ignore, before the command runs.

use std::ffi::OsString;

use kvd_rest::database::Selection;

use crate::exit::Failure;
use crate::flags::{Cli, Command, Doubt, ExportFormat, Format, Global, Usage, Use};
use crate::render::Output;
use crate::{address, input, urls};

/// The origin of the settings that a command has no flags for.
#[derive(Clone, Copy)]
pub(crate) enum Inherited {
    /// The variables and the profile.
    Environment,
    /// `kvcli shell`, which has already chosen the server.
    Shell { selection: Option<Selection>, has_tx: bool },
}

/// Fails if an option or an inherited setting is ignored although it would change the result, and warns of other ignored options.
/// Then checks and decodes the arguments. `cli` must have only the flags of the command's own line, and `global` also has those
/// of the enclosing shell.
pub(crate) fn check(cli: &mut Cli, global: &Global, inherited: Inherited, output: &mut Output) -> Result<(), Failure> {
    let usage = cli.command.usage(cli.global.output);
    let mut doubts = cli.doubts.clone();
    doubts.extend(ignored_flags(cli, &usage));
    doubts.extend(ignored_export_format(cli).map(Doubt::new));
    doubts.extend(ignored_read(cli, &usage, inherited).map(|message| Doubt { message, is_harmless: true }));
    doubts.extend(overridden_profile(cli, &usage));
    doubts.extend(ignored_profile(&cli.global, &usage, inherited).map(Doubt::new));
    doubts.extend(ignored_database(cli, &usage, inherited).map(Doubt::new));
    doubts.extend(ignored_transaction(cli, &usage, inherited).map(Doubt::new));
    doubts.extend(input::prepare_arguments(cli, global)?);

    output.doubt(doubts.iter().filter(|doubt| !doubt.is_harmless).map(|doubt| &doubt.message))?;
    for doubt in doubts.iter().filter(|doubt| doubt.is_harmless) {
        output.warn(&doubt.message)?;
    }
    Ok(())
}

fn variable(name: &str) -> Option<OsString> {
    std::env::var_os(name).filter(|value| !value.is_empty())
}

fn ignored_flags(cli: &Cli, usage: &Usage) -> impl Iterator<Item = Doubt> {
    let Global { url, profile, cacert, db, tx, read, key_format: _, escapes: _, output, json, quiet: _, yes: _ } =
        &cli.global;

    // A command that selects no database covers all databases, so `--db all` is accurate.
    let has_database = matches!(db, Some(Selection::One(_)));
    // Every command but `export` either applies or refuses `-o env`.
    let has_format = *output != Format::Auto && (*output != Format::Env || matches!(cli.command, Command::Export(_)));

    let flags = [
        ("--url", url.is_some(), usage.url, "does not connect to that server"),
        ("--profile", profile.is_some(), usage.profile, "does not connect to that server"),
        ("--cacert", cacert.is_some(), usage.profile, "does not connect to a server"),
        ("--db", has_database, usage.db, "is not limited to one database"),
        ("--tx", tx.is_some(), usage.tx, "does not run inside a transaction"),
        ("--read", read.is_some(), usage.read, "has no choice of read consistency"),
        ("--output", has_format, usage.format, "has no output that -o can change"),
        ("--json", *json, usage.format, "has no output that --json can change"),
    ];
    let ignored =
        flags.into_iter().filter(|(_, is_given, usage, _)| *is_given && matches!(usage, Use::Unused | Use::Escaped));
    ignored.map(|(flag, _, usage, reason)| Doubt {
        message: format!("{flag} is ignored, because `{}` {reason}; omit {flag}", cli.name),
        is_harmless: usage == Use::Unused,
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

/// Reports that `--url` hides `--profile`. clap accepts both if the subcommand is between them.
fn overridden_profile(cli: &Cli, usage: &Usage) -> Option<Doubt> {
    let global = &cli.global;
    (global.url.is_some() && global.profile.is_some() && usage.url == Use::Used).then(|| Doubt {
        message: "--profile is ignored, because --url takes precedence; omit one of them".to_owned(),
        is_harmless: profile_selects_other_data(global, usage).is_ok_and(|is_other| !is_other),
    })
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
        Command::Redis(_) => {
            "sends FLUSHALL, which covers all databases; to clear only that one, send FLUSHDB; to clear all, add --db all"
        }
        // A mirror refuses every `--db`.
        Command::Mirror(_) => "covers all databases; to confirm that, unset KVD_DB",
        _ => "covers all databases; to confirm that, add --db all",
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
