//! Runs every `console` block of the README and two manual pages on a terminal, with a fresh server for each page, and
//! compares the output with the page. `[..]` matches text that differs between runs. Default ports and the data
//! directory are replaced with those of the test server.

use std::env;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use kvd_testkit::{Server, TerminalSession, binary, not_tested, on_terminal};

/// A documented command and its expected output.
struct Example {
    line: usize,
    command: String,
    expected: String,
}

fn examples(page: &str) -> Vec<Example> {
    let mut examples: Vec<Example> = Vec::new();
    let mut is_in_block = false;

    for (number, text) in (1..).zip(page.lines()) {
        match (is_in_block, text) {
            (false, "```console") => is_in_block = true,
            (true, "```") => is_in_block = false,
            (true, text) => match text.strip_prefix("$ ") {
                Some(command) => {
                    examples.push(Example { line: number, command: command.to_owned(), expected: String::new() });
                }
                None => {
                    let example = examples.last_mut().expect("a console block begins with a command");
                    example.expected.push_str(text);
                    example.expected.push('\n');
                }
            },
            _ => {}
        }
    }
    examples
}

fn run(Example { command, expected, .. }: &Example, server: &Server, directory: &Path) -> String {
    let programs = binary("kvcli").parent().expect("a program is in a directory").to_owned();
    let path = env::var_os("PATH").unwrap_or_default();
    let path = env::join_paths(std::iter::once(programs).chain(env::split_paths(&path))).expect("no colon in PATH");

    let mut shell = Command::new("sh");
    let command = command.replace("127.0.0.1:7480", &server.address().to_string());
    let command = command.replace("redis-cli -p 6679", &format!("redis-cli -p {}", server.resp_address().port()));
    let command = command.replace("/var/lib/kvd", &server.data_dir().to_string_lossy());
    shell.arg("-c").arg(command).current_dir(directory);
    shell
        .env("PATH", path)
        .env("KVD_URL", server.url())
        .env("NO_COLOR", "1")
        .env("TERM", "dumb")
        .env("HOME", directory);

    let mut typed = expected.lines().filter_map(|line| line.split_once("> ")).peekable();
    if typed.peek().is_none() {
        return on_terminal(shell);
    }

    // The text after each prompt is typed as input.
    let mut program = TerminalSession::start(shell);
    let mut shown = String::new();
    for (prompt, line) in typed {
        shown += &program.wait_for(&format!("{prompt}> "));
        program.type_in(&format!("{line}\n"));
    }
    (shown + &program.finish().1).replace(&server.url(), "http://127.0.0.1:7480")
}

fn is_installed(program: &str) -> bool {
    let path = env::var_os("PATH").unwrap_or_default();
    env::split_paths(&path).any(|directory| directory.join(program).is_file())
}

/// Returns whether `shown` matches `expected`, in which `[..]` matches any text within a line.
fn matches(expected: &str, shown: &str) -> bool {
    expected.lines().count() == shown.lines().count()
        && expected
            .lines()
            .zip(shown.lines())
            .all(|(expected, shown)| line_matches(expected.trim_end(), shown.trim_end()))
}

fn line_matches(expected: &str, shown: &str) -> bool {
    let Some((prefix, rest)) = expected.split_once("[..]") else { return expected == shown };
    let Some(shown) = shown.strip_prefix(prefix) else { return false };
    (0..=shown.len()).filter(|at| shown.is_char_boundary(*at)).any(|at| line_matches(rest, &shown[at..]))
}

#[test]
fn readme_examples_match_the_real_output() {
    check("README.md", 6);
}

#[test]
fn guide_examples_match_the_real_output() {
    check("docs/guide.md", 35);
}

#[test]
fn rewind_recipe_matches_the_real_output() {
    check("docs/rewind.md", 6);
}

/// Runs the examples of a page, which must have at least `commands_min` of them.
fn check(page: &str, commands_min: usize) {
    let path = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../..")).join(page);
    let examples = examples(&fs::read_to_string(path).unwrap());
    assert!(examples.len() >= commands_min, "{page} has too few examples: {} commands", examples.len());

    let server = Server::start();
    let directory = tempfile::tempdir().unwrap();
    // Create the link that `make run` leaves in the repository root.
    symlink(binary("kvcli"), directory.path().join("kvcli")).unwrap();

    let mut mismatches = String::new();
    for example in &examples {
        let Example { line, command, expected } = example;
        let required_program =
            ["curl", "redis-cli"].into_iter().find(|program| command.starts_with(&format!("{program} ")));
        if let Some(program) = required_program.filter(|program| !is_installed(program)) {
            not_tested(&format!("the example in {page}:{line}, because {program} is not installed"));
            continue;
        }

        let shown = run(example, &server, directory.path());
        if !matches(expected, &shown) {
            mismatches += &format!("{page}:{line}: $ {command}\n--- expected\n{expected}--- found\n{shown}\n");
        }
    }

    assert!(mismatches.is_empty(), "\n{mismatches}");
}

#[test]
fn the_comparison_of_lines_can_fail() {
    assert!(matches("a [..] c\n", "a b c\n"));
    assert!(matches("[..]\n", "anything\n"));
    assert!(!matches("a [..] c\n", "a b d\n"));
    assert!(!matches("a\n", "a\nb\n"));
    assert!(!matches("a\n", ""));
}
