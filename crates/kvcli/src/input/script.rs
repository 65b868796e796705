//! Parses `txn` scripts. Each line is split with `shlex` and parsed with the same `clap` definitions as the command
//! line, so both share one grammar. Errors include the line number.

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::Path;

use clap::error::ErrorKind;
use clap::{Args, CommandFactory as _, FromArgMatches as _, Parser};
use kvd_client::{Command, Condition, Revision, Txn};
use kvd_types::{Check, Delete, ExpiryCondition, Key, Modify, Rule, Ttl};

use super::{
    Files, LineSplitter, MemberIncrement, Notation, append, expiry, increment, key, key_format, keys, keys_to_delete,
    member_increment, name, new_members, one_key, pairs_of, removed_members,
};
use crate::escape::{EscapeStyle as Escapes, unescape};
use crate::exit::{Exit, Failure};
use crate::flags;
use crate::syntax;

#[derive(Debug, Parser)]
#[command(no_binary_name = true, disable_help_flag = true, disable_help_subcommand = true, disable_version_flag = true)]
enum Line {
    Check(CheckWords),
    Else,
    Get(flags::Keys),
    #[command(alias = "put")]
    Set(flags::Pairs),
    #[command(aliases = ["del", "rm"])]
    Delete(flags::Keys),
    Incr(flags::Incr),
    Append(flags::Append),
    Expire(flags::Expire),
    Persist(flags::OneKey),
    Add(flags::Add),
    Remove(flags::Remove),
}

impl Line {
    /// Checks and decodes the line's arguments, as [`super::prepare_arguments`] does for a command.
    fn prepare(&mut self, files: &mut Files) -> Result<(), Failure> {
        let notation = files.notation;
        let words = match self {
            Line::Check(check) => return check.prepare(notation),
            Line::Else => return Ok(()),
            Line::Get(keys) | Line::Delete(keys) => &mut keys.words.0,
            Line::Set(pairs) => &mut pairs.words.0,
            Line::Incr(incr) => {
                notation.check_literal(incr.field.as_deref().or(incr.member.as_deref()))?;
                &mut incr.words.0
            }
            Line::Append(append) => &mut append.words.0,
            Line::Expire(expire) => &mut expire.words.0,
            Line::Persist(key) => &mut key.words.0,
            Line::Add(add) => &mut add.words.0,
            Line::Remove(remove) => &mut remove.words.0,
        };

        files.doubts.extend(notation.apply(words)?);
        Ok(())
    }
}

/// The arguments of a check, such as `check KEY absent` or `check -k KEY revision 41`.
#[derive(Debug, Args)]
struct CheckWords {
    /// The key, without escapes.
    #[arg(short = 'k', long = "key", allow_hyphen_values = true)]
    key: Option<OsString>,
    #[arg(num_args = 0..=3, allow_negative_numbers = true)]
    words: Vec<OsString>,
}

impl CheckWords {
    /// Checks the backslashes. With `--key-format`, replaces the key with the equivalent `-k KEY`.
    fn prepare(&mut self, notation: Notation) -> Result<(), Failure> {
        if let Some(format) = notation.key_format {
            let key = self.key.take().or_else(|| (!self.words.is_empty()).then(|| self.words.remove(0)));
            self.key = key.map(|key| key_format::decode(format, key.as_bytes())).transpose()?.map(OsString::from_vec);
        }

        let mut words = self.words.iter();
        if self.key.is_none()
            && let Some(key) = words.next()
        {
            notation.check_key(key.as_bytes())?;
        }
        words.try_for_each(|word| notation.check_literal(Some(word)))
    }
}

/// A parsed script: the transaction and the source line of each of its parts.
#[derive(Debug)]
pub(crate) struct Script {
    pub(crate) txn: Txn,
    file: String,
    /// The line numbers of the checks, the operations and the `else` operations, in request order.
    lines: [Vec<usize>; 3],
    /// The names of the commands that write members, indexed like `lines`.
    member_commands: [Vec<&'static str>; 3],
    has_else: bool,
}

/// The names of the arrays in a transaction request, in the order of [`Script::lines`].
const ARRAYS: [&str; 3] = ["checks", "ops", "else"];
const CHECKS: usize = 0;
const OPS: usize = 1;
const ELSE: usize = 2;

pub(crate) fn script(path: &Path, files: &mut Files) -> Result<Script, Failure> {
    let path = path.as_os_str().as_bytes();
    let text = files.text(path)?;
    parse(&name(path), text.as_bytes(), files)
}

fn parse(file: &str, text: &[u8], files: &mut Files) -> Result<Script, Failure> {
    let mut script = Script {
        txn: Txn::new(),
        file: file.to_owned(),
        lines: Default::default(),
        member_commands: Default::default(),
        has_else: false,
    };
    let mut words = LineSplitter::default();
    let mut number = 0;
    let location = |number: usize| format!("{file}:{number}");

    for (index, line) in text.split(|byte| *byte == b'\n').enumerate() {
        // A multi-line command is reported at its first line.
        number = if words.is_open() { number } else { index + 1 };
        let earlier_doubts = files.doubts.len();
        let command = words.line(line).and_then(|words| script.with(number, words, files));
        script = command.map_err(|failure| failure.at(&location(number)))?;

        for doubt in &mut files.doubts[earlier_doubts..] {
            *doubt = format!("{}: {doubt}", location(number));
        }
    }
    words.end().map_err(|failure| failure.at(&location(number)))?;

    if script.has_operations() || script.has_else {
        return Ok(script);
    }
    let error = anyhow::anyhow!("{file}: the script has no operations");
    Err(Failure::new(Exit::BadFile, error).hint(
        "write one operation per line, such as `set a=1`; see kvcli txn \
         --help",
    ))
}

impl Script {
    /// Maps a JSON pointer into the request body to a `FILE:LINE: ` prefix for an error message.
    pub(crate) fn location(&self, pointer: &str) -> Option<String> {
        let mut parts = pointer.strip_prefix("#/")?.split('/');
        let array = parts.next()?;
        let lines = &self.lines[ARRAYS.iter().position(|name| *name == array)?];
        let line = lines.get(parts.next()?.parse::<usize>().ok()?)?;
        Some(format!("{}:{line}: ", self.file))
    }

    /// Returns the names of the commands that write members in the executed branch, in order.
    pub(crate) fn member_commands(&self, is_committed: bool) -> &[&'static str] {
        &self.member_commands[if is_committed { OPS } else { ELSE }]
    }

    /// Returns the index of the array that gets the next operation.
    fn branch(&self) -> usize {
        if self.has_else { ELSE } else { OPS }
    }

    fn note_member_write(&mut self, command: &'static str, number: usize) {
        let branch = self.branch();
        self.lines[branch].push(number);
        self.member_commands[branch].push(command);
    }

    fn has_operations(&self) -> bool {
        !self.lines[OPS].is_empty()
    }

    /// Adds the command on line `number` to the script.
    fn with(mut self, number: usize, words: Vec<OsString>, files: &mut Files) -> Result<Script, Failure> {
        let Some(first) = words.first() else { return Ok(self) };
        let first = name(first.as_bytes());

        let mut parser = Line::command();
        let line = parser.try_get_matches_from_mut(&words).and_then(|matches| Line::from_arg_matches(&matches));
        let mut line = line.map_err(|error| refused(&first, &error))?;
        files.doubts.extend(flags::options_in_values(&parser, &[&first], &words));
        line.prepare(files)?;

        match line {
            Line::Check(_) if self.has_operations() || self.has_else => {
                return Err(bad("checks must come before all operations").hint(
                    "all checks are evaluated before any \
                     operation runs",
                ));
            }
            Line::Check(words) => {
                let Check { key, condition } = check(&words)?;
                self.txn = self.txn.check(key, condition);
                self.lines[CHECKS].push(number);
            }
            Line::Else if self.has_else => return Err(bad("duplicate `else`")),
            Line::Else => {
                self.txn = self.txn.otherwise();
                self.has_else = true;
            }
            Line::Add(flags::Add { ttl: Some(_), .. }) | Line::Incr(flags::Incr { ttl: Some(_), .. }) => {
                return Err(bad(format!("`{first}` does not accept --ttl in a script"))
                    .hint("add the line `expire KEY DURATION`, which is part of the same commit"));
            }
            Line::Remove(flags::Remove { once: true, .. }) => {
                return Err(bad("`remove` does not accept --once in a script")
                    .hint("without --once, `remove` removes every element that has the value"));
            }
            Line::Expire(flags::Expire { many, .. }) if many.dry_run || many.has_many() => {
                return Err(bad("`expire` does not accept --prefix, --all or --dry-run in a script")
                    .hint("run `kvcli expire` as a separate command"));
            }
            Line::Add(add) => {
                let (key, value_type, members) = new_members(&add, files)?;
                self.txn = if add.front {
                    self.txn.add_to_front(key, &members)
                } else {
                    self.txn.add_members(key, value_type, &members)
                };
                self.note_member_write("add", number);
            }
            Line::Remove(remove) => {
                let (key, names) = removed_members(&remove, files)?;
                self.txn = self.txn.remove_members(key, &names);
                self.note_member_write("remove", number);
            }
            Line::Incr(incr) if let Some(MemberIncrement { key, value_type, name, by }) = member_increment(&incr)? => {
                self.txn = self.txn.increment_member(key, value_type, name, by);
                self.note_member_write("incr", number);
            }
            operation => {
                let branch = self.branch();
                let lines = &mut self.lines[branch];
                for command in commands(operation, files)? {
                    self.txn = self.txn.op(command);
                    lines.push(number);
                }
            }
        }
        Ok(self)
    }
}

fn commands(line: Line, files: &mut Files) -> Result<Vec<Command<'static>>, Failure> {
    let modify = |key, rule| vec![Command::Modify(Modify { key, rule, condition: Condition::Always })];
    Ok(match line {
        Line::Get(named) => keys(&named, files)?.into_iter().map(|key| Command::Get { key }).collect(),
        Line::Delete(named) => {
            keys_to_delete(&named, files)?.into_iter().map(|key| Command::Delete(Delete::new(key))).collect()
        }
        Line::Set(pairs) => pairs_of(&pairs, files)?.into_iter().map(Command::Set).collect(),
        Line::Incr(words) => {
            let (key, by) = increment(&words.words.0)?;
            modify(key, Rule::Increment { by })
        }
        Line::Append(words) => {
            let (key, value) = append(&words.words.0, files)?;
            modify(key, Rule::Append { bytes: value.into() })
        }
        Line::Expire(words) => {
            let (key, ms) = expiry(&words.words.0)?;
            modify(key, Rule::Expire { ttl: Ttl::Ms(ms), only: ExpiryCondition::Always })
        }
        Line::Persist(words) => {
            modify(one_key(&words.words.0)?, Rule::Expire { ttl: Ttl::None, only: ExpiryCondition::Always })
        }
        Line::Check(_) | Line::Else | Line::Add(_) | Line::Remove(_) => unreachable!("the caller handles these lines"),
    })
}

fn check(words: &CheckWords) -> Result<Check<'static>, Failure> {
    let mut remaining = words.words.iter().map(|word| word.as_bytes());
    let key: Key<'static> = match &words.key {
        Some(exact) => key(exact.as_bytes().to_vec())?,
        None => {
            let word = remaining.next().ok_or_else(|| bad("`check` requires a key"))?;
            key(syntax::key(word)?)?
        }
    };

    let text =
        |word: &[u8]| unescape(word, Escapes::Argument).map_err(|reason| bad(format!("`{}`: {reason}", name(word))));
    let words: Vec<&[u8]> = remaining.collect();
    let condition = match words[..] {
        [b"absent"] => Condition::Absent,
        [b"exists"] => Condition::Exists,
        [b"revision", revision] => {
            let number = std::str::from_utf8(revision).ok().and_then(|text| text.parse().ok());
            Condition::Revision(Revision(
                number.ok_or_else(|| bad(format!("expected a revision number, found `{}`", name(revision))))?,
            ))
        }
        [b"etag", etag] => {
            let etag = std::str::from_utf8(etag).ok().and_then(|text| text.trim_matches('"').parse().ok());
            let etag = etag.ok_or_else(|| bad("expected an ETag such as e1b2c3d4-42"))?;
            Condition::AnyOf(vec![etag])
        }
        [b"value", value] => Condition::Value(text(value)?.into()),
        _ => {
            return Err(bad("expected a condition after the key")
                .hint("use `check KEY` followed by `absent`, `exists`, `revision N`, `etag TAG` or `value TEXT`"));
        }
    };
    Ok(Check { key, condition })
}

fn bad(message: impl std::fmt::Display) -> Failure {
    Failure::new(Exit::BadFile, anyhow::anyhow!("{message}"))
}

/// Converts a clap error for a script line, and drops its usage text.
fn refused(first: &str, error: &clap::Error) -> Failure {
    if error.kind() == ErrorKind::InvalidSubcommand {
        return bad(format!("unknown operation `{first}`"))
            .hint("use check, set, get, delete, incr, append, expire, persist, add, remove or else");
    }
    let text = error.to_string();
    let text = text.lines().next().unwrap_or_default();
    bad(text.strip_prefix("error: ").unwrap_or(text))
}

#[cfg(test)]
mod tests {
    use kvd_client::Set;

    use super::*;

    fn read(text: &str) -> Result<Script, String> {
        let mut files = Files { notation: Notation { key_format: None, has_escapes: true }, ..Files::default() };
        parse("f", text.as_bytes(), &mut files).map_err(|failure| {
            assert!(matches!(failure.exit, Exit::BadFile | Exit::Usage), "{failure:?}");
            failure.error.unwrap().to_string()
        })
    }

    fn named(key: &'static str) -> Key<'static> {
        Key::new(key.as_bytes()).unwrap()
    }

    #[test]
    fn script_lines_use_the_command_line_syntax() {
        let script = "\
            # An order.\n\
            check stock revision 41\n\
            check 'a key' absent   # in quotes as in a shell\n\
            check -k 'a,b' value on\n\
            check cfg etag e1b2c3d4-42\n\
            \n\
            set a=1,b='2 3' --ttl 30s\r\n\
            set -f 'greeting=hello, world' --if-absent\n\
            get a,b\n\
            delete c\n\
            incr n -5\n\
            append log \"two words\\\\n\"\n\
            expire a 1m\n\
            persist -k b\n\
            set \"c=one\n\
            two\"\n\
            else\n\
            get stock\n";

        let set = |key, value: &'static str| Set { ttl: Ttl::Ms(30_000), ..Set::new(named(key), value) };
        let hello = Set { condition: Condition::Absent, ..Set::new(named("greeting"), "hello, world") };
        let expected = Txn::new()
            .check("stock", Condition::Revision(Revision(41)))
            .check("a key", Condition::Absent)
            .check("a,b", Condition::Value("on".into()))
            .check("cfg", Condition::AnyOf(vec!["e1b2c3d4-42".parse().unwrap()]))
            .op(Command::Set(set("a", "1")))
            .op(Command::Set(set("b", "2 3")))
            .op(Command::Set(hello))
            .get("a")
            .get("b")
            .delete("c")
            .increment("n", -5)
            .append("log", "two words\n")
            .expire("a", std::time::Duration::from_secs(60))
            .persist("b")
            .op(Command::Set(Set::new(named("c"), "one\ntwo")))
            .otherwise()
            .get("stock");

        let script = read(script).unwrap();
        assert_eq!(script.txn, expected);

        let location = |pointer| script.location(pointer).unwrap_or_default();
        assert_eq!((location("#/checks/1"), location("#/ops/1/ttl")), ("f:3: ".to_owned(), "f:7: ".to_owned()));
        assert_eq!(
            (location("#/else/0"), location("#/ops/99"), location("#")),
            ("f:18: ".to_owned(), String::new(), String::new())
        );
    }

    #[test]
    fn errors_include_the_line_number() {
        for (script, message) in [
            ("set a=1\nsett b=2", "f:2: unknown operation `sett`"),
            ("set a=1\n\nset b", "f:3: expected KEY=VALUE, found `b`"),
            ("set a=1,a=2", "f:1: duplicate key `a`"),
            ("set 'a=1", "f:1: a quote is not closed, or the line ends in a backslash"),
            ("set a=1 --ttl 30", "f:1: invalid value '30' for '--ttl <DURATION>': "),
            ("set a=1 --ttl -1s", "f:1: invalid value '-1s' for '--ttl <DURATION>': "),
            ("get", "f:1: no key given"),
            ("incr n x", "f:1: expected an integer, found `x`"),
            ("expire a", "f:1: expire takes one key and one duration"),
            ("set a=1\ncheck b absent", "f:2: checks must come before all operations"),
            ("check b", "f:1: expected a condition after the key"),
            ("check b revision x", "f:1: expected a revision number, found `x`"),
            ("check", "f:1: `check` requires a key"),
            ("get a\nelse\nelse", "f:3: duplicate `else`"),
            ("get a --output json", "f:1: unexpected argument '--output' found"),
            ("# nothing", "f: the script has no operations"),
            ("check a absent", "f: the script has no operations"),
        ] {
            let error = read(script).unwrap_err();
            assert!(error.starts_with(message), "{script}: {error}");
        }
    }
}
