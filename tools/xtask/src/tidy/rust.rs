//! Splits a Rust file into a flat list of tokens and its comments, using proc-macro2. This keeps rules from confusing
//! code with strings or comments.

use std::ops::Range;

use proc_macro2::{Delimiter, Span, TokenStream, TokenTree};

pub(super) struct RustSource {
    pub(super) tokens: Vec<Token>,
    /// The comment on each line, or an empty string. Doc comments are tokenized as attributes and are not included.
    comments: Vec<String>,
}

pub(super) struct Token {
    pub(super) text: String,
    /// The 1-based line number.
    pub(super) line: usize,
    /// Whether the token is compiled only for tests.
    pub(super) test: bool,
    range: Range<usize>,
}

impl Token {
    fn new(text: String, span: Span) -> Token {
        Token { text, line: span.start().line, test: false, range: span.byte_range() }
    }
}

impl RustSource {
    /// Tokenizes a file, or returns `None` if that fails.
    pub(super) fn parse(path: &str, text: &str) -> Option<RustSource> {
        let mut tokens = Vec::new();
        flatten(text.parse().ok()?, &mut tokens);
        let comments = comments(text, &tokens);
        let mut source = RustSource { tokens, comments };
        source.mark_tests(path);
        Some(source)
    }

    /// Returns the start index of each token sequence that matches `pattern` exactly.
    pub(super) fn find(&self, pattern: &[&str]) -> impl Iterator<Item = usize> {
        let matches_pattern =
            move |window: &[Token]| window.iter().zip(pattern).all(|(token, text)| token.text == *text);
        self.tokens
            .windows(pattern.len())
            .enumerate()
            .filter(move |(_, window)| matches_pattern(window))
            .map(|(at, _)| at)
    }

    /// Returns the text of the token at `at`, or an empty string past the end.
    pub(super) fn text(&self, at: usize) -> &str {
        self.tokens.get(at).map_or("", |token| &token.text)
    }

    /// Returns the bytes of the file from the token at `first` through the token at `last`.
    pub(super) fn byte_range(&self, first: usize, last: usize) -> Range<usize> {
        self.tokens[first].range.start..self.tokens[last].range.end
    }

    /// Returns the first line of the statement that contains the token at `at`.
    pub(super) fn statement_line(&self, at: usize) -> usize {
        let ends = |token: &Token| matches!(token.text.as_str(), ";" | "{" | "}");
        let start = self.tokens[..at].iter().rposition(ends).map_or(0, |end| end + 1);
        self.tokens[start].line
    }

    /// Returns the comments in and directly above the statement that contains the token at `at`.
    pub(super) fn comment_on(&self, at: usize) -> String {
        let first = self.statement_line(at);
        let last = self.tokens[at].line;
        let code_above = self.tokens[..at].iter().rev().map(|token| token.line).find(|&line| line < first).unwrap_or(0);
        let above = (code_above + 1..first).rev().take_while(|&line| !self.comments[line - 1].is_empty()).count();
        self.comments[first - 1 - above..last].join(" ").trim().to_owned()
    }

    fn mark_tests(&mut self, path: &str) {
        let whole_file = ["/tests/", "/benches/", "/kvd-testkit/"].iter().any(|part| path.contains(part));
        if whole_file || path.ends_with("/tests.rs") {
            for token in &mut self.tokens {
                token.test = true;
            }
        }

        const TEST_ONLY: [&[&str]; 3] = [
            &["#", "[", "test", "]"],
            &["#", "[", "cfg", "(", "test", ")"],
            &["#", "[", "cfg", "(", "all", "(", "test"],
        ];
        let starts: Vec<usize> = TEST_ONLY.iter().flat_map(|pattern| self.find(pattern)).collect();
        for start in starts {
            let end = self.item_end(start);
            for token in &mut self.tokens[start..end] {
                token.test = true;
            }
        }
    }

    /// Returns the index after the closing brace or semicolon of the item that starts at `start`.
    pub(super) fn item_end(&self, start: usize) -> usize {
        let mut depth = 0_usize;
        for (at, token) in self.tokens.iter().enumerate().skip(start) {
            match token.text.as_str() {
                "(" | "[" | "{" => depth += 1,
                ")" | "]" => depth -= 1,
                "}" => {
                    depth -= 1;
                    if depth == 0 {
                        return at + 1;
                    }
                }
                ";" if depth == 0 => return at + 1,
                _ => {}
            }
        }
        self.tokens.len()
    }
}

fn flatten(stream: TokenStream, tokens: &mut Vec<Token>) {
    for tree in stream {
        match tree {
            TokenTree::Group(group) => {
                let (open, close) = match group.delimiter() {
                    Delimiter::Parenthesis => ("(", ")"),
                    Delimiter::Brace => ("{", "}"),
                    Delimiter::Bracket => ("[", "]"),
                    Delimiter::None => ("", ""),
                };
                tokens.push(Token::new(open.to_owned(), group.span_open()));
                flatten(group.stream(), tokens);
                tokens.push(Token::new(close.to_owned(), group.span_close()));
            }
            TokenTree::Ident(ident) => tokens.push(Token::new(ident.to_string(), ident.span())),
            TokenTree::Punct(punct) => tokens.push(Token::new(punct.as_char().to_string(), punct.span())),
            TokenTree::Literal(literal) => tokens.push(Token::new(literal.to_string(), literal.span())),
        }
    }
}

/// Extracts each line's comment by blanking out all tokens.
fn comments(text: &str, tokens: &[Token]) -> Vec<String> {
    let mut blanked = text.as_bytes().to_vec();
    for token in tokens {
        for byte in &mut blanked[token.range.clone()] {
            if *byte != b'\n' {
                *byte = b' ';
            }
        }
    }
    String::from_utf8_lossy(&blanked).lines().map(|line| line.trim().to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOURCE: &str = "\
//! Opening.
/// A doc comment with sleep(1).
fn serve() -> u64 { // trailing
    let text = \"sleep(2) // no comment\nstill é the string\";
    /* block */ sleep(3);

    // detached

    // first line
    // second line
    #[allow(unused)]
    let x = sleep(
        4,
    );
}
#[cfg(test)]
mod tests {
    fn helper() { sleep(5) }
}
fn after() { sleep(6) }
";

    fn lines_of(source: &RustSource, pattern: &[&str]) -> Vec<(usize, bool)> {
        source.find(pattern).map(|at| (source.tokens[at].line, source.tokens[at].test)).collect()
    }

    #[test]
    fn strings_and_comments_are_not_code() {
        let source = RustSource::parse("crates/x/src/lib.rs", SOURCE).unwrap();
        let sleeps = lines_of(&source, &["sleep", "("]);
        assert_eq!(sleeps, [(6, false), (13, false), (19, true), (21, false)]);
    }

    #[test]
    fn comment_attaches_to_same_or_next_line() {
        let source = RustSource::parse("crates/x/src/lib.rs", SOURCE).unwrap();
        let comments: Vec<String> = source.find(&["sleep"]).map(|at| source.comment_on(at)).collect();
        assert_eq!(comments[..2], ["/* block */", "// first line // second line"]);
        assert_eq!(comments[3], "");
    }

    #[test]
    fn test_code_is_detected_by_attribute_or_path() {
        let tests = |path, text| lines_of(&RustSource::parse(path, text).unwrap(), &["here"]);
        assert_eq!(tests("crates/x/src/a.rs", "#[cfg(not(test))] fn f() { here }"), [(1, false)]);
        assert_eq!(tests("crates/x/src/a.rs", "#[cfg(test)] use a::{b}; fn f() { here }"), [(1, false)]);
        assert_eq!(tests("crates/x/src/a.rs", "#[test] fn f([a, b]: [u8; 2]) { here }"), [(1, true)]);
        assert_eq!(tests("crates/x/tests/a.rs", "fn f() { here }"), [(1, true)]);
    }

    #[test]
    fn invalid_source_is_rejected() {
        assert!(RustSource::parse("crates/x/src/a.rs", "fn f( {").is_none());
    }
}
