//! Parses a command synopsis such as `key [NX|XX] [EX seconds]` into the argument tree that COMMAND DOCS reports.
//!
//! Upper-case words are literal tokens, lower-case words are placeholders, square brackets mark optional parts, angle
//! brackets group a required choice, and `...` marks repetition.

/// A single argument or a group of arguments.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Argument {
    pub(crate) name: String,
    pub(crate) kind: Kind,
    /// The literal keyword that precedes the argument. For a pure token, this is the entire argument.
    pub(crate) token: Option<&'static str>,
    pub(crate) is_optional: bool,
    pub(crate) is_multiple: bool,
    /// The members of a block, or the alternatives of a choice.
    pub(crate) arguments: Vec<Argument>,
}

/// The argument types of COMMAND DOCS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Key,
    String,
    Integer,
    UnixTime,
    Pattern,
    /// A literal keyword without a value.
    Token,
    /// A choice between the nested arguments.
    OneOf,
    /// A sequence of nested arguments.
    Block,
}

impl Kind {
    /// Returns the type's name as COMMAND DOCS reports it.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Kind::Key => "key",
            Kind::String => "string",
            Kind::Integer => "integer",
            Kind::UnixTime => "unix-time",
            Kind::Pattern => "pattern",
            Kind::Token => "pure-token",
            Kind::OneOf => "oneof",
            Kind::Block => "block",
        }
    }

    /// Infers an argument's type from its placeholder name.
    fn of(name: &str) -> Kind {
        match name {
            "key" | "key1" | "key2" | "newkey" | "source" | "destination" | "destkey" | "sourcekey" => Kind::Key,
            "pattern" => Kind::Pattern,
            "unix-time-seconds" | "unix-time-milliseconds" => Kind::UnixTime,
            "seconds" | "milliseconds" | "cursor" | "count" | "decrement" | "offset" | "start" | "end" | "index"
            | "min-match-len" | "destination-db" | "protover" | "client-id" | "ttl" | "frequency" => Kind::Integer,
            _ => Kind::String,
        }
    }
}

/// Parses a synopsis from the command table. Panics if it is malformed; a unit test parses every entry.
pub(crate) fn parse(syntax: &'static str) -> Vec<Argument> {
    let mut rest = Rest { words: split(syntax), at: 0 };
    let mut alternatives = rest.alternatives();
    assert!(rest.peek().is_none(), "unmatched closing bracket in {syntax}");
    if alternatives.len() > 1 {
        return vec![one_of(alternatives)];
    }

    let mut block = alternatives.remove(0);
    // At the top level, `...` applies only to the last argument.
    if let Some(last) = block.arguments.last_mut() {
        last.is_multiple |= block.is_multiple;
    }
    block.arguments
}

/// Splits a synopsis into words and punctuation.
fn split(syntax: &'static str) -> Vec<&'static str> {
    let mut words = Vec::new();
    let mut rest = syntax;
    while let Some(first) = rest.chars().next() {
        let is_word = |c: char| c.is_ascii_alphanumeric() || c == '-';
        let len = match first {
            '.' => rest.find(|c| c != '.').unwrap_or(rest.len()),
            _ if is_word(first) => rest.find(|c| !is_word(c)).unwrap_or(rest.len()),
            _ => 1,
        };

        let (word, after) = rest.split_at(len);
        if word != " " {
            words.push(word);
        }
        rest = after;
    }
    words
}

/// A cursor over the tokens of a synopsis.
struct Rest {
    words: Vec<&'static str>,
    at: usize,
}

impl Rest {
    fn peek(&self) -> Option<&'static str> {
        self.words.get(self.at).copied()
    }

    fn next_if(&mut self, wanted: impl FnOnce(&str) -> bool) -> Option<&'static str> {
        let word = self.peek().filter(|word| wanted(word))?;
        self.at += 1;
        Some(word)
    }

    /// Parses `|`-separated alternatives up to a closing bracket or the end, and returns each as a block.
    fn alternatives(&mut self) -> Vec<Argument> {
        let mut alternatives = vec![self.sequence()];
        while self.next_if(|word| word == "|").is_some() {
            alternatives.push(self.sequence());
        }
        alternatives
    }

    fn sequence(&mut self) -> Argument {
        let mut arguments = Vec::new();
        let mut is_multiple = false;

        while let Some(word) = self.next_if(|word| !matches!(word, "|" | "]" | ">")) {
            match word {
                "[" => {
                    let alternatives = self.alternatives();
                    assert!(self.next_if(|word| word == "]").is_some(), "a bracket is not closed");
                    arguments.push(Argument { is_optional: true, ..one_of(alternatives) });
                }
                "<" => {
                    arguments.push(one_of(self.alternatives()));
                    assert!(self.next_if(|word| word == ">").is_some(), "an angle bracket is not closed");
                }
                "..." => is_multiple = true,
                word if is_token(word) => arguments.push(self.token(word)),
                word => arguments.push(leaf(word, Kind::of(word), None)),
            }
        }

        let name = arguments.first().map_or(String::new(), |argument| argument.name.clone());
        Argument { is_multiple, arguments, ..leaf(&name, Kind::Block, None) }
    }

    /// Parses a literal keyword and the placeholders that follow it.
    fn token(&mut self, token: &'static str) -> Argument {
        let is_value = |word: &str| !is_token(word) && word.starts_with(|c: char| c.is_ascii_lowercase());
        let values: Vec<_> = std::iter::from_fn(|| self.next_if(is_value)).collect();
        match values[..] {
            [] => leaf(&token.to_ascii_lowercase(), Kind::Token, Some(token)),
            [value] => leaf(value, Kind::of(value), Some(token)),
            _ => {
                let arguments = values.into_iter().map(|value| leaf(value, Kind::of(value), None)).collect();
                Argument { arguments, ..leaf(&token.to_ascii_lowercase(), Kind::Block, Some(token)) }
            }
        }
    }
}

fn is_token(word: &str) -> bool {
    word.starts_with(|c: char| c.is_ascii_uppercase() || "=~*$".contains(c))
}

fn leaf(name: &str, kind: Kind, token: Option<&'static str>) -> Argument {
    let name = name.to_owned();
    Argument { name, kind, token, is_optional: false, is_multiple: false, arguments: Vec::new() }
}

/// Combines alternatives into a choice, or returns the only alternative.
fn one_of(mut alternatives: Vec<Argument>) -> Argument {
    if alternatives.len() == 1 {
        return unwrap_single(alternatives.remove(0));
    }

    let arguments: Vec<_> = alternatives.into_iter().map(unwrap_single).collect();
    let names: Vec<_> = arguments.iter().map(|argument| argument.name.as_str()).collect();
    let choice = leaf(&names.join("-or-"), Kind::OneOf, None);
    Argument { arguments, ..choice }
}

/// Unwraps a block that contains a single argument.
fn unwrap_single(mut block: Argument) -> Argument {
    if block.arguments.len() != 1 {
        return block;
    }
    let argument = block.arguments.remove(0);
    Argument { is_multiple: argument.is_multiple || block.is_multiple, ..argument }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::COMMANDS;

    /// Formats parsed arguments as a synopsis again.
    fn format_arguments(arguments: &[Argument]) -> String {
        let all: Vec<_> = arguments.iter().map(format_argument).collect();
        all.join(" ")
    }

    fn format_argument(argument: &Argument) -> String {
        let inner: Vec<_> = argument.arguments.iter().map(format_argument).collect();
        let text = match argument.kind {
            Kind::OneOf => inner.join("|"),
            Kind::Block => inner.join(" "),
            Kind::Token => String::new(),
            _ => argument.name.clone(),
        };

        let text = match argument.token {
            Some(token) => format!("{token} {text}").trim_end().to_owned(),
            None => text,
        };
        let text = if argument.is_multiple { text + "..." } else { text };
        if argument.is_optional { format!("[{text}]") } else { text }
    }

    #[test]
    fn every_synopsis_round_trips() {
        for spec in COMMANDS {
            let bare = |syntax: &str| syntax.replace([' ', '<', '>'], "");
            assert_eq!(bare(&format_arguments(&parse(spec.syntax))), bare(spec.syntax), "{}", spec.name);
        }
    }

    #[test]
    fn argument_kinds_choices_and_blocks_are_parsed() {
        let arguments = parse("key value [NX|IFEQ comparison-value] [key value...]");
        let [key, value, choice, more] = &arguments[..] else { panic!("{arguments:?}") };

        assert_eq!((key.kind, value.kind, choice.kind, more.kind), (Kind::Key, Kind::String, Kind::OneOf, Kind::Block));
        assert_eq!((choice.is_optional, more.is_optional, more.is_multiple), (true, true, true));
        assert_eq!((choice.arguments[0].kind, choice.arguments[0].token), (Kind::Token, Some("NX")));
        assert_eq!((choice.arguments[1].name.as_str(), choice.arguments[1].token), ("comparison-value", Some("IFEQ")));
    }
}
