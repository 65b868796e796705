//! Rejects `let (a, b) = (x, y);` unless it binds a short pair of simple values, so that a statement does one thing.

use std::ops::Range;

use super::rust::RustSource;
use super::{Tree, Violation};

/// The length limit of an allowed statement, from `let` through the semicolon.
const CHARACTERS_MAX: usize = 60;

pub(super) fn tuples(tree: &Tree) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (file, source) in tree.rust() {
        let text = file.text.as_deref().unwrap_or_default();
        for at in source.find(&["let", "("]) {
            let Some(tuple) = bound_tuple(source, at) else { continue };
            let is_simple_pair = tuple.elements.len() == 2 && tuple.elements.iter().all(|element| is_simple(element));
            let is_short = text[source.byte_range(at, tuple.semicolon)].chars().count() <= CHARACTERS_MAX;
            if !is_simple_pair || !is_short {
                let advice = format!(
                    "use one let per value; only a pair of literals, names or fields may share a statement of at most \
                     {CHARACTERS_MAX} characters"
                );
                violations.push(file.violation(source.tokens[at].line, advice));
            }
        }
    }
    violations
}

/// A tuple expression that is the whole right side of a `let` statement.
struct Tuple<'a> {
    /// The tokens of each element.
    elements: Vec<Vec<&'a str>>,
    /// The position of the token that ends the statement.
    semicolon: usize,
}

/// Returns the right side of the `let` at `at`, if it is a tuple expression that ends the statement.
fn bound_tuple(source: &RustSource, at: usize) -> Option<Tuple<'_>> {
    // Skip the pattern and any type annotation.
    let equals = outer_tokens(source, at..source.tokens.len()).find(|at| matches!(source.text(*at), "=" | ";"))?;
    let open = equals + 1;
    if source.text(equals) != "=" || source.text(open) != "(" {
        return None;
    }

    let semicolon = outer_tokens(source, open..source.tokens.len()).nth(1).filter(|at| source.text(*at) == ";")?;
    let close = semicolon - 1;
    let commas: Vec<usize> = outer_tokens(source, open + 1..close).filter(|at| source.text(*at) == ",").collect();
    if commas.is_empty() {
        return None;
    }

    let separators = [&[open][..], &commas, &[close]].concat();
    // A trailing comma is followed by no element.
    let ranges = separators.windows(2).map(|pair| pair[0] + 1..pair[1]).filter(|range| !range.is_empty());
    let elements = ranges.map(|range| range.map(|at| source.text(at)).collect()).collect();
    Some(Tuple { elements, semicolon })
}

/// Returns the positions in `range` that are not inside a bracketed group. Of a group, only the opening bracket counts.
fn outer_tokens(source: &RustSource, range: Range<usize>) -> impl Iterator<Item = usize> {
    let mut depth = 0;
    range.filter(move |at| {
        let is_outer = depth == 0;
        match source.text(*at) {
            "(" | "[" | "{" => depth += 1,
            ")" | "]" | "}" => depth -= 1,
            _ => {}
        }
        is_outer
    })
}

/// Returns whether the tokens are a literal, a name or a field path, after an optional `&`, `&mut`, `*` or `-`.
fn is_simple(tokens: &[&str]) -> bool {
    let (["&", "mut", operand @ ..] | ["&" | "*" | "-", operand @ ..] | operand) = tokens;
    let is_name_or_literal = |token: &str| {
        token.starts_with(|first: char| first.is_alphanumeric() || matches!(first, '_' | '"' | '\''))
            && token != "await"
    };
    operand.split(|token| *token == ".").all(|segment| matches!(segment, [token] if is_name_or_literal(token)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the lines of the violations in a function whose body starts on line 2.
    fn lines(body: &str) -> Vec<usize> {
        let text = format!("fn f() {{\n    {body}\n}}\n");
        tuples(&Tree::of([("a.rs", text.as_str())])).into_iter().map(|violation| violation.line).collect()
    }

    #[test]
    fn short_pairs_of_simple_values_are_allowed() {
        for body in [
            "let (min, max) = (0, 9);",
            "let (mut a, b) = (-1.5, true);",
            "let (a, b) = (\"x, (y)\", b'c');",
            "let (a, b) = (&mut self.a, &other.0.1.b);",
            "let (a, b): (u8, u8) = (*a, LIMIT,);",
        ] {
            assert_eq!(lines(body), [0; 0], "{body}");
        }
    }

    #[test]
    fn other_tuple_expressions_are_reported() {
        for body in [
            "let (a,) = (1,);",
            "let (a, b, c) = (1, 2, 3);",
            "let (a, b) = (f(), 2);",
            "let (a, b) = (1, x.len());",
            "let (a, b) = (1, x + 1);",
            "let (a, b) = (1, x[0]);",
            "let (a, b) = (1, x..y);",
            "let (a, b) = (1, !x);",
            "let (a, b) = (1, x.await);",
            "let (a, b) = (1, u8::MAX);",
            "let (a, (b, c)) = (1, (2, 3));",
            "let (a, b): (u8, [u8; 2]) =\n        (1, Default::default());",
        ] {
            assert_eq!(lines(body), [2], "{body}");
        }
    }

    #[test]
    fn pair_of_61_characters_is_reported() {
        let statement =
            |length: usize| format!("let (a, b) = (x, {});", "é".repeat(length - "let (a, b) = (x, );".len()));
        assert_eq!(lines(&statement(60)), [0; 0]);
        assert_eq!(lines(&statement(61)), [2]);
    }

    #[test]
    fn other_statements_are_ignored() {
        for body in [
            "let (a, b) = f(1, 2, 3);",
            "let (a, b) = (f(), g()).into();",
            "let (a, b) = (x.f(1, 2));",
            "let pair = (f(), g());",
            "let (a, b);",
            "let (Some(a), Some(b)) = (f(), g()) else { return };",
            "if let (Some(a), Some(b)) = (f(), g()) {};",
            "// let (a, b) = (f(), g());",
        ] {
            assert_eq!(lines(body), [0; 0], "{body}");
        }
    }
}
