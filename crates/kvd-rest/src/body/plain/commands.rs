//! Parses the Redis commands in a body of `/v1/redis`. It uses the tokenizer of the fast batch parser, which borrows strings and
//! can keep the text of a number.

use std::borrow::Cow;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kvd_types::{KEY_BYTES_CEILING, Limit, LimitExceeded, Limits, text};
use serde::de::IgnoredAny;

use super::json::Json;
use super::{ITEMS_AT_FIRST, Syntax as _};
use crate::body::Format;
use crate::body::codec::decode;
use crate::problem::Problem;

/// How a request arranges and executes its commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    /// One command.
    Single,
    /// An array of independent commands.
    Pipeline,
    /// An array of commands that run between MULTI and EXEC.
    Transaction,
}

/// The commands of a request. Those of a transaction include MULTI and EXEC.
#[derive(Debug)]
pub struct Commands<'b> {
    /// The names and arguments of all commands.
    pub arguments: Vec<Cow<'b, [u8]>>,
    /// The index in `arguments` at which each command ends.
    pub ends: Vec<usize>,
    /// The invalid commands of a pipeline, in order. Each has a placeholder in `arguments`, which must not be executed.
    pub invalid: Vec<InvalidCommand>,
}

/// An element of a body that is well-formed JSON, but not a command.
#[derive(Debug)]
pub struct InvalidCommand {
    /// The command's position in the body.
    pub index: usize,
    fault: Fault,
}

#[derive(Debug)]
enum Fault {
    /// The element is not an array, or is an empty one.
    NoName,
    /// The argument at this index has the wrong type, or cannot be decoded.
    Argument(usize),
    Exceeded(LimitExceeded),
}

const COMMAND: &str = r#"a command as an array that starts with its name, such as ["get","a"]"#;

const ARGUMENT: &str = r#"a string without lone surrogates, a number, a boolean or {"base64":"..."} with valid base64"#;

impl InvalidCommand {
    /// Returns the Redis error that takes the place of the command's result.
    pub fn error(&self) -> String {
        let index = self.index;
        let reason = match &self.fault {
            Fault::NoName => format!("expected {COMMAND} (at #/{index})"),
            Fault::Argument(argument) => format!("expected {ARGUMENT} (at #/{index}/{argument})"),
            Fault::Exceeded(exceeded) => format!("{exceeded} (at #/{index}); {}", exceeded.limit.advice()),
        };
        format!("ERR {reason}; this command was not executed")
    }
}

struct Parser<'b, 'l> {
    commands: Commands<'b>,
    limits: &'l Limits,
    /// The number of complete commands in the body.
    parsed: usize,
    /// The index of the argument that is being parsed, if any.
    argument: Option<usize>,
    exceeded: Option<LimitExceeded>,
}

impl<'b> Commands<'b> {
    /// Returns an upper bound for the number of arguments in `body`, without allocating.
    pub fn count_arguments(body: &[u8]) -> usize {
        let mut count = 1;
        let mut is_in_string = false;
        let mut bytes = body.iter();
        while let Some(byte) = bytes.next() {
            match byte {
                b'"' => is_in_string = !is_in_string,
                b'\\' => _ = bytes.next(),
                b',' if !is_in_string => count += 1,
                _ => {}
            }
        }
        count
    }

    /// Parses a body. Fails with 400 if it is not JSON, 422 if it does not hold commands, and 413 if it exceeds a limit. A fault
    /// in one command of a pipeline does not fail the body, because clients merge unrelated commands into one pipeline.
    pub fn parse(shape: Shape, body: &'b [u8], limits: &Limits) -> Result<Commands<'b>, Problem> {
        let capacity = if shape == Shape::Single { 1 } else { ITEMS_AT_FIRST };
        let commands = Commands {
            arguments: Vec::with_capacity(4 * capacity),
            ends: Vec::with_capacity(capacity),
            invalid: Vec::new(),
        };
        let mut parser = Parser { commands, limits, parsed: 0, argument: None, exceeded: None };

        if parser.body(shape, body).is_some() {
            return Ok(parser.commands);
        }
        if let Some(exceeded) = parser.exceeded {
            return Err(exceeded.into());
        }
        decode::<IgnoredAny>(Format::Json, body)?;
        Err(parser.invalid(shape, body))
    }

    fn push_word(&mut self, word: &'static str) {
        self.arguments.push(Cow::Borrowed(word.as_bytes()));
        self.ends.push(self.arguments.len());
    }
}

impl<'b> Parser<'b, '_> {
    fn body(&mut self, shape: Shape, body: &'b [u8]) -> Option<()> {
        let mut json = Json::new(text::strip_bom(body))?;
        match shape {
            Shape::Single => self.command(&mut json)?,
            Shape::Pipeline => json.array(|json| self.independent_command(json))?,
            Shape::Transaction => {
                self.commands.push_word("multi");
                json.array(|json| self.command(json))?;
                self.commands.push_word("exec");
            }
        }
        json.is_at_end().then_some(())
    }

    /// Parses a command of a pipeline. Records and skips an invalid one, as long as it is well-formed JSON.
    fn independent_command(&mut self, json: &mut Json<'b>) -> Option<()> {
        let start = *json;
        let first = self.commands.arguments.len();
        if self.command(json).is_some() {
            return Some(());
        }
        if self.parsed == self.limits.batch_items_max {
            return None;
        }

        let argument = self.argument.take();
        let fault = match self.exceeded.take() {
            Some(exceeded) => Fault::Exceeded(exceeded),
            None => argument.map_or(Fault::NoName, Fault::Argument),
        };
        *json = start;
        json.skip_value()?;

        self.commands.arguments.truncate(first);
        self.commands.push_word("");
        self.commands.invalid.push(InvalidCommand { index: self.parsed, fault });
        self.parsed += 1;
        Some(())
    }

    fn command(&mut self, json: &mut Json<'b>) -> Option<()> {
        if self.parsed == self.limits.batch_items_max {
            return self.exceed(Limit::BatchItems, self.limits.batch_items_max, None);
        }

        let first = self.commands.arguments.len();
        json.array(|json| {
            self.argument = Some(self.commands.arguments.len() - first);
            let argument = argument(json)?;
            // As in RESP, the longest key is accepted even if values must be shorter.
            if argument.len() > self.limits.value_bytes_max.max(KEY_BYTES_CEILING) {
                return self.exceed(Limit::ValueBytes, self.limits.value_bytes_max, Some(argument.len() as u64));
            }
            self.commands.arguments.push(argument);
            Some(())
        })?;

        // An empty array has no command name.
        self.argument.take()?;
        self.commands.ends.push(self.commands.arguments.len());
        self.parsed += 1;
        Some(())
    }

    fn exceed(&mut self, limit: Limit, max: usize, actual: Option<u64>) -> Option<()> {
        self.exceeded = Some(LimitExceeded { limit, max: max as u64, actual, item: None });
        None
    }

    /// Returns the error for well-formed JSON at which the parser has stopped.
    fn invalid(&self, shape: Shape, body: &[u8]) -> Problem {
        let command = if shape == Shape::Single { "#".to_owned() } else { format!("#/{}", self.parsed) };
        let is_array = text::strip_bom(body).trim_ascii_start().starts_with(b"[");

        let (pointer, expected) = match self.argument {
            Some(index) => (format!("{command}/{index}"), ARGUMENT),
            None if shape == Shape::Single || is_array => (command, COMMAND),
            None => ("#".to_owned(), r#"an array of commands, such as [["get","a"],["get","b"]]"#),
        };
        let detail = format!("expected {expected} (at {pointer}); nothing was executed");
        Problem::invalid_item(pointer, detail)
    }
}

#[inline]
fn argument<'b>(json: &mut Json<'b>) -> Option<Cow<'b, [u8]>> {
    match json.peek()? {
        b'"' => json.value(),
        b't' | b'f' => json.flag().map(|flag| Cow::Borrowed(if flag { "true" } else { "false" }.as_bytes())),
        b'{' => base64_argument(json).map(Cow::Owned),
        _ => json.number().map(Cow::Borrowed),
    }
}

fn base64_argument(json: &mut Json<'_>) -> Option<Vec<u8>> {
    let mut decoded = None;
    json.map(|json| {
        if decoded.is_some() || !json.is_named("base64") {
            return None;
        }
        decoded = Some(STANDARD.decode(json.value()?).ok()?);
        Some(())
    })?;
    decoded
}
