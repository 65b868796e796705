//! `cargo xtask tidy` checks the style rules in CONTRIBUTING.md that rustfmt, clippy and rustdoc do not cover. It reads
//! all files that git does not ignore, and modifies nothing. Each rule is one function, with a test that injects a
//! violation.

mod code;
mod cycles;
mod docs;
mod impls;
mod layers;
mod modules;
mod rust;
mod text;
mod tree;
mod tuples;

use std::io::{self, Write};
use std::process::ExitCode;

use tree::Tree;

struct Rule {
    /// The name used in CONTRIBUTING.md and in the output.
    name: &'static str,
    /// A one-line description of the rule.
    description: &'static str,
    check: fn(&Tree) -> Vec<Violation>,
}

const RULES: &[Rule] = &[
    rule("lexes", "every .rs file can be tokenized", code::lexes),
    rule("opening", "every .rs file starts with a //! comment", code::opening),
    rule("length", "no .rs file is longer than 800 lines", text::length),
    rule("width", "no line of a .rs file is wider than 130 characters", text::width),
    rule("whitespace", "no trailing whitespace, no tab in .rs, one newline at the end", text::whitespace),
    rule("unfinished", "no placeholder macros or to-do markers", code::unfinished),
    rule("unsafe", "unsafe appears only in allowed files, with a SAFETY comment", code::unsafe_),
    rule("ordering", "every atomic ordering has a comment that names its partner", code::ordering),
    rule("sleep", "only allowed files call sleep", code::sleeping),
    rule("ignore", "every ignored test has a reason", code::ignore),
    rule("tuples", "a let statement binds a tuple expression only if it is a short, simple pair", tuples::tuples),
    rule("layers", "crates depend only on lower layers", layers::dependencies),
    rule("versions", "dependency versions appear only in the root Cargo.toml", layers::versions),
    rule("cycles", "no product crate has an import cycle", cycles::cycles),
    rule("impls", "a type of the server or the store has impl blocks in at most five files", impls::impls),
    rule("boundaries", "modules do not use the names that are forbidden in their layer", layers::boundaries),
    rule("places", "no machine-specific paths or package registry hosts", text::places),
    rule("servers", "no Python file outside the harness starts a server", text::servers),
    rule("links", "relative links in Markdown resolve", docs::links),
    rule("decisions", "docs/decisions/README.md links every decision record", docs::decisions),
    rule("targets", "every make target that a document names exists", docs::targets),
    rule("contributing", "CONTRIBUTING.md names every rule of this table", contributing),
];

const fn rule(name: &'static str, description: &'static str, check: fn(&Tree) -> Vec<Violation>) -> Rule {
    Rule { name, description, check }
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Violation {
    path: String,
    /// The 1-based line number.
    line: usize,
    /// A description of how to fix the violation.
    advice: String,
}

impl Violation {
    fn new(path: &str, line: usize, advice: impl Into<String>) -> Self {
        Violation { path: path.to_owned(), line, advice: advice.into() }
    }
}

/// Returns the list of rules for `--help`.
pub(crate) fn help() -> String {
    let lines = RULES.iter().map(|rule| format!("  {:13} {}\n", rule.name, rule.description));
    format!("Rules:\n{}", lines.collect::<String>())
}

/// Checks the repository that contains the current directory.
pub(crate) fn run() -> anyhow::Result<ExitCode> {
    let tree = Tree::of_repository()?;
    let mut out = io::stdout().lock();
    let mut violations: Vec<(Violation, &str)> = Vec::new();
    for rule in RULES {
        violations.extend((rule.check)(&tree).into_iter().map(|violation| (violation, rule.name)));
    }
    violations.sort();

    for (Violation { path, line, advice }, rule) in &violations {
        writeln!(out, "{path}:{line}: {rule}: {advice}")?;
    }
    if violations.is_empty() {
        writeln!(out, "tidy: {} files pass {} rules", tree.files.len(), RULES.len())?;
        return Ok(ExitCode::SUCCESS);
    }
    writeln!(out, "tidy: {} violations; CONTRIBUTING.md explains the rules", violations.len())?;
    Ok(ExitCode::FAILURE)
}

fn contributing(tree: &Tree) -> Vec<Violation> {
    const PATH: &str = "CONTRIBUTING.md";
    let text = tree.text(PATH).unwrap_or_default();
    let is_named = |rule: &Rule| text.contains(&format!("`{}`", rule.name));
    RULES
        .iter()
        .filter(|rule| !is_named(rule))
        .map(|rule| Violation::new(PATH, 1, format!("add the rule `{}`: {}", rule.name, rule.description)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn undocumented_rule_is_reported() {
        let all: String = RULES.iter().map(|rule| format!("`{}`\n", rule.name)).collect();
        assert_eq!(contributing(&Tree::of([("CONTRIBUTING.md", all.as_str())])), []);

        let found = contributing(&Tree::of([("CONTRIBUTING.md", all.replace("`sleep`", "").as_str())]));
        assert_eq!(found.len(), 1);
        assert!(found[0].advice.contains("`sleep`"));
    }
}
