//! Line-based rules: file length, line width, whitespace, forbidden paths and hosts, and scripts that start servers.

use super::{Tree, Violation};

const RS_LINES_MAX: usize = 800;
const RS_COLUMNS_MAX: usize = 130;

pub(super) fn length(tree: &Tree) -> Vec<Violation> {
    let lengths = tree.named(".rs").map(|(file, text)| (file, text.lines().count()));
    lengths
        .filter(|(_, lines)| *lines > RS_LINES_MAX)
        .map(|(file, lines)| {
            let advice = format!("{lines} lines: split the file into files of at most {RS_LINES_MAX} lines");
            file.violation(lines, advice)
        })
        .collect()
}

pub(super) fn width(tree: &Tree) -> Vec<Violation> {
    each_line(tree.named(".rs"), |_, line| {
        let columns = line.chars().count();
        (columns > RS_COLUMNS_MAX).then(|| format!("{columns} characters: break the line at {RS_COLUMNS_MAX}"))
    })
}

pub(super) fn whitespace(tree: &Tree) -> Vec<Violation> {
    // Skip test fixtures, whose recorded output must stay exact.
    let checked_files =
        || tree.texts().filter(|(file, _)| file.path.ends_with(".rs") || !file.path.contains("/tests/"));
    let mut violations = each_line(checked_files(), |path, line| {
        if line.ends_with([' ', '\t', '\r']) {
            return Some("remove the whitespace at the end of the line".to_owned());
        }
        (path.ends_with(".rs") && line.contains('\t')).then(|| "use spaces, or \\t in a string".to_owned())
    });

    for (file, text) in checked_files() {
        if !text.is_empty() && (!text.ends_with('\n') || text.ends_with("\n\n")) {
            violations.push(file.violation(text.lines().count(), "end the file with exactly one newline"));
        }
    }
    violations
}

/// Reports machine-specific paths, and registry hosts that would bypass a mirror. Cargo.lock is exempt because cargo
/// generates it.
pub(super) fn places(tree: &Tree) -> Vec<Violation> {
    const PATHS: [&str; 3] = [concat!("/work", "/"), concat!("/root", "/"), concat!("/home", "/")];
    const HOSTS: [&str; 7] = [
        concat!("crates", ".io"),
        concat!("pypi", ".org"),
        concat!("pythonhosted", ".org"),
        concat!("npmjs", ".org"),
        concat!("npmjs", ".com"),
        concat!("debian", ".org"),
        concat!("proxy.golang", ".org"),
    ];

    each_line(tree.texts().filter(|(file, _)| file.path != "Cargo.lock"), |_, line| {
        if let Some(path) = PATHS.iter().find(|path| line.contains(**path)) {
            return Some(format!("{path} is machine-specific: use a relative or configurable path"));
        }
        let host = HOSTS.iter().find(|host| line.contains(**host))?;
        Some(format!("{host} is a registry host: name only the package, and let the package manager locate it"))
    })
}

/// Reports Python code that starts kvd without the harness.
pub(super) fn servers(tree: &Tree) -> Vec<Violation> {
    let scripts = tree.named(".py").filter(|(file, _)| !file.path.starts_with("tests/harness/"));
    each_line(scripts, |_, line| {
        let starts_server = line.contains("\"serve\"") || line.contains("'serve'");
        starts_server.then(|| "start the server with `Server` or `new_cluster` from tests/harness".to_owned())
    })
}

/// Returns a violation for each line where `advice(path, line)` returns a message.
fn each_line<'a>(
    files: impl Iterator<Item = (&'a super::tree::File, &'a str)>,
    advice: impl Fn(&str, &str) -> Option<String>,
) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (file, text) in files {
        for (index, line) in text.split('\n').enumerate() {
            if let Some(advice) = advice(&file.path, line) {
                violations.push(file.violation(index + 1, advice));
            }
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(check: fn(&Tree) -> Vec<Violation>, path: &str, text: &str) -> Vec<usize> {
        check(&Tree::of([(path, text)])).into_iter().map(|violation| violation.line).collect()
    }

    #[test]
    fn a_file_of_801_lines_is_found() {
        assert_eq!(lines(length, "a.rs", &"\n".repeat(800)), [0; 0]);
        assert_eq!(lines(length, "a.rs", &"\n".repeat(801)), [801]);
        assert_eq!(lines(length, "a.md", &"\n".repeat(801)), [0; 0]);
    }

    #[test]
    fn line_of_131_characters_is_reported() {
        let text = format!("{}\n{}\n", "é".repeat(130), "é".repeat(131));
        assert_eq!(lines(width, "a.rs", &text), [2]);
        assert_eq!(lines(width, "a.md", &text), [0; 0]);
    }

    #[test]
    fn whitespace_at_the_end_and_tabs_are_found() {
        assert_eq!(lines(whitespace, "Makefile", "all:\n\techo\n"), [0; 0]);
        assert_eq!(lines(whitespace, "a.rs", "//! a\n\tb\nc \nd\r\n"), [2, 3, 4]);
        assert_eq!(lines(whitespace, "a.md", "no newline"), [1]);
        assert_eq!(lines(whitespace, "a.md", "two newlines\n\n"), [2]);
        assert_eq!(lines(whitespace, "crates/x/tests/out.txt", "recorded \n\n"), [0; 0]);
    }

    #[test]
    fn server_that_is_started_outside_the_harness_is_reported() {
        let text = "import os\nrun(kvd, \"serve\")\nrun(kvd, 'serve')\n";
        assert_eq!(lines(servers, "bench/a.py", text), [2, 3]);
        assert_eq!(lines(servers, "tests/harness/server.py", text), [0; 0]);
    }

    #[test]
    fn machine_paths_and_registry_hosts_are_reported() {
        let text =
            format!("see /var/lib/kvd\nsee {}x\nfrom index.{}\n", concat!("/home", "/"), concat!("crates", ".io"));
        assert_eq!(lines(places, "README.md", &text), [2, 3]);
        assert_eq!(lines(places, "Cargo.lock", &text), [0; 0]);
    }
}
