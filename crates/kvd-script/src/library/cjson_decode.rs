//! Implements `cjson.decode`. A general JSON library is unsuitable, because scripts rely on non-UTF-8 strings and on
//! the exact error messages.

use mlua::{Table, Value};

use crate::fault::{Outcome, fail};
use crate::native::{Call, until_nul};

/// Decodes the first argument. `is_lenient` allows numbers that C accepts but JSON forbids, such as `+1`, `01`, `0x1`
/// and `inf`.
pub(super) fn decode(call: &Call<'_>, depth_max: usize, is_lenient: bool) -> Outcome<Value> {
    let text = call.text(1)?;
    if matches!(*text, [0, _, ..] | [_, 0, ..]) {
        return fail("JSON parser does not support UTF-16 or UTF-32");
    }

    let mut decoder =
        Decoder { call, text: until_nul(&text), at: 0, token_start: 0, depth_max, is_lenient, string: Vec::new() };
    let value = decoder.next_value(0)?;
    match decoder.token()? {
        Token::End => Ok(value),
        other => decoder.expected("the end", other),
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Token {
    Mark(u8),
    /// A string, whose contents are in `Decoder::string`.
    String,
    Number(f64),
    Boolean(bool),
    Null,
    End,
    Invalid(&'static str),
}

struct Decoder<'a> {
    call: &'a Call<'a>,
    text: &'a [u8],
    at: usize,
    /// The offset of the last token, or of the error within it.
    token_start: usize,
    depth_max: usize,
    is_lenient: bool,
    string: Vec<u8>,
}

impl Decoder<'_> {
    fn next_value(&mut self, depth: usize) -> Outcome<Value> {
        let token = self.token()?;
        self.value(token, depth)
    }

    fn value(&mut self, token: Token, depth: usize) -> Outcome<Value> {
        match token {
            Token::String => self.call.string(&self.string),
            Token::Number(number) => Ok(Value::Number(number)),
            Token::Boolean(truth) => Ok(Value::Boolean(truth)),
            Token::Null => Ok(Value::NULL),
            Token::Mark(b'[') => self.members(b']', depth + 1),
            Token::Mark(b'{') => self.members(b'}', depth + 1),
            other => self.expected("value", other),
        }
    }

    fn members(&mut self, closer: u8, depth: usize) -> Outcome<Value> {
        let table = self.new_table(depth)?;
        let mut next = Some(self.token()?).filter(|token| *token != Token::Mark(closer));
        let mut count = 0;
        while let Some(token) = next {
            count += 1;
            let (key, token) = if closer == b']' { (Value::Integer(count), token) } else { self.key(token)? };
            let value = self.value(token, depth)?;
            self.call.set(&table, key, &value)?;
            next = self.after_member(closer)?;
        }
        Ok(Value::Table(table))
    }

    fn new_table(&self, depth: usize) -> Outcome<Table> {
        if depth > self.depth_max || self.call.limits.is_too_deep(depth) {
            return fail(format!("Found too many nested data structures ({depth}) at character {}", self.at));
        }
        self.call.limits.collect_if_needed(self.call.lua, 0)?;
        self.call.new_table(0)
    }

    /// Parses an object key. Returns the key and the first token of its value.
    fn key(&mut self, token: Token) -> Outcome<(Value, Token)> {
        if token != Token::String {
            return self.expected("object key string", token);
        }
        let key = self.call.string(&self.string)?;
        match self.token()? {
            Token::Mark(b':') => Ok((key, self.token()?)),
            other => self.expected("colon", other),
        }
    }

    /// Consumes a comma or closing bracket. Returns the first token of the next member, if any.
    fn after_member(&mut self, closer: u8) -> Outcome<Option<Token>> {
        match self.token()? {
            Token::Mark(b',') => self.token().map(Some),
            Token::Mark(mark) if mark == closer => Ok(None),
            other => self.expected(if closer == b']' { "comma or array end" } else { "comma or object end" }, other),
        }
    }

    fn expected<T>(&self, what: &str, token: Token) -> Outcome<T> {
        let found = match token {
            Token::Mark(b'{') => "T_OBJ_BEGIN",
            Token::Mark(b'}') => "T_OBJ_END",
            Token::Mark(b'[') => "T_ARR_BEGIN",
            Token::Mark(b']') => "T_ARR_END",
            Token::Mark(b':') => "T_COLON",
            Token::Mark(_) => "T_COMMA",
            Token::String => "T_STRING",
            Token::Number(_) => "T_NUMBER",
            Token::Boolean(_) => "T_BOOLEAN",
            Token::Null => "T_NULL",
            Token::End => "T_END",
            Token::Invalid(reason) => reason,
        };
        fail(format!("Expected {what} but found {found} at character {}", self.token_start + 1))
    }

    fn token(&mut self) -> Outcome<Token> {
        self.call.limits.spend_values(1)?;
        self.at += self.text[self.at..].iter().take_while(|byte| matches!(byte, b' ' | b'\t' | b'\n' | b'\r')).count();
        self.token_start = self.at;

        let rest = &self.text[self.at..];
        let (token, length) = match rest.first() {
            None => (Token::End, 0),
            Some(&mark @ (b'{' | b'}' | b'[' | b']' | b':' | b',')) => (Token::Mark(mark), 1),
            Some(b'"') => return self.quoted(),
            Some(b'-' | b'0'..=b'9') => self.number(rest)?,
            _ if rest.starts_with(b"true") => (Token::Boolean(true), 4),
            _ if rest.starts_with(b"false") => (Token::Boolean(false), 5),
            _ if rest.starts_with(b"null") => (Token::Null, 4),
            Some(&first) if self.is_lenient && (first == b'+' || number_word(rest).is_some()) => self.number(rest)?,
            _ => (Token::Invalid("invalid token"), 0),
        };

        self.at += length;
        Ok(token)
    }

    fn number(&self, text: &[u8]) -> Outcome<(Token, usize)> {
        let sign = usize::from(matches!(text[0], b'+' | b'-'));
        let unsigned = &text[sign..];
        let word = number_word(unsigned);
        let hex_length = match unsigned {
            [b'0', b'x' | b'X', digits @ ..] => {
                numeral_length(digits, u8::is_ascii_hexdigit, b'p').map(|length| length + 2)
            }
            _ => None,
        };

        let length = word.or(hex_length).or_else(|| numeral_length(unsigned, u8::is_ascii_digit, b'e'));
        let numeral = &text[..sign + length.unwrap_or(0)];
        self.call.limits.spend(numeral.len())?;

        let number =
            if !self.is_lenient && (word.is_some() || matches!(unsigned, [b'0', b'0'..=b'9' | b'x' | b'X', ..])) {
                None
            } else if hex_length.is_some() {
                self.call.to_number(&self.call.string(numeral)?)?
            } else {
                str::from_utf8(numeral).ok().and_then(|numeral| numeral.parse().ok())
            };
        Ok((number.map_or(Token::Invalid("invalid number"), Token::Number), numeral.len()))
    }

    fn quoted(&mut self) -> Outcome<Token> {
        self.string.clear();
        self.at += 1;
        let reason = loop {
            let rest = &self.text[self.at..];
            let plain = memchr::memchr2(b'"', b'\\', rest).unwrap_or(rest.len());
            self.call.limits.append(&mut self.string, &rest[..plain])?;
            self.at += plain;

            let (character, length) = match rest[plain..] {
                [] => break "unexpected end of string",
                [b'"', ..] => {
                    self.at += 1;
                    return Ok(Token::String);
                }
                [_, byte @ (b'"' | b'\\' | b'/'), ..] => (char::from(byte), 2),
                [_, b'b', ..] => ('\x08', 2),
                [_, b'f', ..] => ('\x0C', 2),
                [_, b'n', ..] => ('\n', 2),
                [_, b'r', ..] => ('\r', 2),
                [_, b't', ..] => ('\t', 2),
                [_, b'u', ..] => {
                    let (escapes, _) = rest[plain..].as_chunks();
                    match char::decode_utf16(escapes.iter().map_while(code_unit)).next() {
                        Some(Ok(character)) => (character, 6 * character.len_utf16()),
                        _ => break "invalid unicode escape code",
                    }
                }
                _ => break "invalid escape code",
            };
            self.string.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
            self.at += length;
        };

        self.token_start = self.at;
        Ok(Token::Invalid(reason))
    }
}

fn code_unit(escape: &[u8; 6]) -> Option<u16> {
    escape
        .strip_prefix(b"\\u")?
        .iter()
        .try_fold(0, |unit, &digit| Some(unit * 16 + char::from(digit).to_digit(16)? as u16))
}

/// Returns the length of a leading `infinity`, `inf` or `nan`.
fn number_word(text: &[u8]) -> Option<usize> {
    let begins = |word: &&str| text.get(..word.len()).is_some_and(|start| start.eq_ignore_ascii_case(word.as_bytes()));
    ["infinity", "inf", "nan"].into_iter().find(begins).map(str::len)
}

/// Returns the length of a leading number: digits with an optional fraction and exponent.
fn numeral_length(text: &[u8], is_digit: fn(&u8) -> bool, exponent_letter: u8) -> Option<usize> {
    let skip = |at: usize, is_digit: fn(&u8) -> bool| at + text[at..].iter().take_while(|byte| is_digit(byte)).count();
    let mut end = skip(0, is_digit);
    if text.get(end) == Some(&b'.') {
        end = skip(end + 1, is_digit);
    }

    if matches!(text[..end], [] | [b'.']) {
        return None;
    }
    match text[end..] {
        [letter, b'0'..=b'9', ..] | [letter, b'+' | b'-', b'0'..=b'9', ..]
            if letter.to_ascii_lowercase() == exponent_letter =>
        {
            Some(skip(end + 2, u8::is_ascii_digit))
        }
        _ => Some(end),
    }
}
