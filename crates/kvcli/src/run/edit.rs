//! The `edit` command: opens a value in the user's editor, and stores the result if the key has not changed in the meantime.
//! The temporary file is removed only when its text is stored or unchanged, so no failure or signal can lose the user's work.

use std::ffi::OsString;
use std::io::{self, IsTerminal as _, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, fs};

use anyhow::Context as _;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use kvd_client::{Condition, Key, Set, Ttl, Value};

use super::Connection;
use crate::escape::escape;
use crate::exit::{Exit, Failure};
use crate::flags::Global;
use crate::input::{Files, shell_quote};
use crate::render::{self, Output};

/// The user's editor.
pub(super) struct Editor {
    /// A shell command, which can have arguments, such as `code --wait`.
    command: OsString,
    /// Whether the editor inherits standard input. False when `kvcli shell` reads a script from standard input, because
    /// the editor must not consume the script's remaining lines.
    inherits_stdin: bool,
}

impl Editor {
    /// Selects the editor from `VISUAL`, then `EDITOR`. If neither is set and standard input is a terminal, uses `vi`.
    pub(super) fn from_environment(files: &mut Files) -> Result<Editor, Failure> {
        let is_terminal = io::stdin().is_terminal();
        let configured = ["VISUAL", "EDITOR"].into_iter().filter_map(env::var_os).find(|command| !command.is_empty());
        let command = configured.or_else(|| is_terminal.then(|| "vi".into())).ok_or_else(|| {
            Failure::usage("standard input is not a terminal, and neither VISUAL nor EDITOR is set")
                .hint("set EDITOR, or store a file with `kvcli set KEY --value-file FILE`")
        })?;
        Ok(Editor { command, inherits_stdin: is_terminal || files.take_stdin().is_ok() })
    }

    fn run(&self, path: &Path) -> Result<(), Failure> {
        let mut script = self.command.clone();
        script.push(r#" "$1""#);
        let stdin = if self.inherits_stdin { Stdio::inherit() } else { Stdio::null() };
        let reason = match Command::new("sh").arg("-c").arg(script).arg("sh").arg(path).stdin(stdin).status() {
            Ok(status) if status.success() => return Ok(()),
            Ok(status) => status.to_string(),
            Err(error) => error.to_string(),
        };
        Err(Failure::usage(format!("the editor `{}` failed ({reason}); nothing was changed", self.command.display()))
            .hint("set VISUAL or EDITOR to choose another editor"))
    }
}

pub(super) fn edit(
    client: &Connection,
    output: &mut Output,
    global: &Global,
    editor: &Editor,
    key: Key<'static>,
) -> Result<Exit, Failure> {
    let name = escape(key.as_bytes());
    let before = client.get(&key)?;
    let original = before.as_ref().map(|value| value.bytes.clone()).unwrap_or_default();
    if !render::is_text(&original) {
        return Err(Failure::usage(format!("expected text, but `{name}` holds binary data"))
            .hint("save it with `kvcli get KEY > FILE`, and store it with `kvcli set KEY --value-file FILE`"));
    }

    let path = create_file(&key, &original).context(
        "cannot create a temporary file; set TMPDIR to use another \
         directory",
    );
    let path = path.map_err(|error| Failure::new(Exit::BadFile, error))?;

    // Pressing Ctrl-C in the editor also sends SIGINT to this process. Call `catch_interrupts` before the editor runs
    // to install a handler, and again afterward to clear any pending interrupt.
    client.catch_interrupts()?;
    output.out.flush()?;
    let edited = editor.run(&path);
    client.catch_interrupts()?;
    let text = read_file(&path, &original).with_context(|| format!("cannot read the edited file {}", path.display()));
    let text = text.map_err(|error| Failure::new(Exit::BadFile, error))?;

    let changed = original != text;
    if changed {
        let set = replacement(key.borrow(), text, before);
        let recovery = recovery_hint(global, &set, &path);
        let saved = edited.and_then(|()| {
            client.set_with(set).map_err(|error| match error.code() {
                Some("precondition-failed") => {
                    let error = anyhow::anyhow!(
                        "`{name}` was changed or has expired since the editor opened; your text was not stored"
                    );
                    Failure::new(Exit::Conflict, error)
                }
                _ => Failure::from(error),
            })
        });
        saved.map_err(|failure| failure.hint(recovery))?;
        remove_file(&path, output)?;
    } else {
        remove_file(&path, output)?;
        edited?;
    }

    if output.view.is_json() {
        output.json(&render::key_with(&key, "changed", changed.into())?)?;
    } else if !changed {
        output.note("the text is unchanged; nothing was stored")?;
    } else if output.view.is_human_readable() {
        output.note(format_args!("ok: stored `{name}`"))?;
    }
    Ok(Exit::Ok)
}

/// Builds the conditional write, which keeps the content type and the expiry.
fn replacement(key: Key<'_>, text: Vec<u8>, before: Option<Value>) -> Set<'_> {
    let set = Set::new(key, text);
    let Some(Value { meta, bytes, .. }) = before else { return Set { condition: Condition::Absent, ..set } };
    Set {
        condition: meta.etag.map_or(Condition::Value(bytes), |etag| Condition::AnyOf(vec![etag])),
        ttl: if meta.ttl_ms.is_some() { Ttl::Keep } else { Ttl::None },
        content_type: meta.content_type,
        ..set
    }
}

/// Writes the value to a temporary file that only the user can read. If the key ends in an extension such as `.json`,
/// the file gets that extension, so that editors can detect the syntax.
fn create_file(key: &Key<'_>, value: &[u8]) -> io::Result<PathBuf> {
    let extension = key.as_text().and_then(|key| key.rsplit_once('.')).map(|(_, extension)| extension);
    let is_plain =
        |text: &&str| (1..=10).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_alphanumeric());
    let suffix = format!(".{}", extension.filter(is_plain).unwrap_or("txt"));
    let mut file = tempfile::Builder::new().prefix("kvcli-edit-").suffix(&suffix).tempfile()?;
    file.write_all(value)?;
    Ok(file.keep()?.1)
}

/// Reads the edited text. If the editor added a final newline, removes it from both the text and the file, so that the
/// user can pass the file to `kvcli set` if saving fails.
fn read_file(path: &Path, original: &[u8]) -> io::Result<Vec<u8>> {
    let mut text = fs::read(path)?;
    let length = without_added_newline(&text, original).len();
    if length < text.len() {
        fs::OpenOptions::new().write(true).open(path)?.set_len(length as u64)?;
        text.truncate(length);
    }
    Ok(text)
}

/// Strips the final newline that most editors add, which would corrupt a number or a password. The newline is kept if
/// the original value ended with one, or if the original value was empty and the new text has several lines.
fn without_added_newline<'t>(text: &'t [u8], original: &[u8]) -> &'t [u8] {
    let Some(stripped) = text.strip_suffix(b"\r\n").or_else(|| text.strip_suffix(b"\n")) else { return text };
    let keeps_newline = if original.is_empty() { stripped.contains(&b'\n') } else { original.ends_with(b"\n") };
    if keeps_newline { text } else { stripped }
}

fn remove_file(path: &Path, output: &mut Output) -> io::Result<()> {
    fs::remove_file(path).or_else(|error| output.warn(format_args!("cannot remove {}: {error}", path.display())))
}

/// Builds the hint for a failed save: the path of the edited file, and a `kvcli set` command that writes it
/// unconditionally to the same server and database.
fn recovery_hint(global: &Global, set: &Set<'_>, path: &Path) -> String {
    let quoted = |text: &str| shell_quote(text.as_bytes());
    let key = match set.key.as_text().filter(|key| !key.contains(char::is_control)) {
        Some(key) => format!("-k {}", quoted(key)),
        None => format!("--key-b64 {}", BASE64_STANDARD.encode(set.key.as_bytes())),
    };

    let options = [
        set.content_type
            .as_ref()
            .map(|content_type| format!(" --content-type {}", shell_quote(content_type.as_bytes()))),
        kvd_rest::ttl::to_text(set.ttl).map(|ttl| format!(" --ttl {ttl}")),
        global.url.as_deref().map(|url| format!(" --url {}", quoted(url))),
        global.profile.as_deref().map(|profile| format!(" --profile {}", quoted(profile))),
        global.cacert.as_ref().map(|path| format!(" --cacert {}", shell_quote(path.as_os_str().as_bytes()))),
        global.db.and_then(|selection| selection.one()).map(|database| format!(" --db {database}")),
    ];
    let options: String = options.into_iter().flatten().collect();

    let file = shell_quote(path.as_os_str().as_bytes());
    format!(
        "your text is in {}. To store it, overwriting the key's current value, run:\n  \
         kvcli set {key} --value-file {file}{options}",
        path.display()
    )
}
