//! Checks that the manual pages and shell completions cover every command that `--help` lists, for both kvd and kvcli.

use std::fs;
use std::process::Command;

use kvd_testkit::binary;

fn output(program: &str, words: &[&str]) -> String {
    let output = Command::new(binary(program)).args(words).output().unwrap();
    assert!(output.status.success(), "{program} {words:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// Returns the commands that a help text lists, in one section or in several.
fn commands_in(help: &str) -> Vec<&str> {
    let mut names = Vec::new();
    for section in help.split("\n\n").take_while(|section| !section.starts_with("Options:")) {
        if section.starts_with("Examples:") {
            continue;
        }
        // Each command name is followed by its description, which may continue on further lines.
        let first_words = section.lines().filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
        names.extend(first_words.filter(|name| !name.is_empty() && *name != "help"));
    }
    names
}

#[test]
fn every_command_has_a_manual_page_and_is_completed() {
    for program in ["kvd", "kvcli"] {
        let help = output(program, &["--help"]);
        let names = commands_in(&help);
        assert!(names.len() > 5, "{help}");

        let directory = tempfile::tempdir().unwrap();
        let pages = directory.path().join("made/man1");
        output(program, &["man", pages.to_str().unwrap()]);
        let scripts = ["bash", "zsh", "fish"].map(|shell| output(program, &["completions", shell]));
        for name in names {
            let page = fs::read_to_string(pages.join(format!("{program}-{name}.1"))).unwrap();
            let title = format!(r"{program}\-{name} \- ");
            assert!(page.contains(&title) && page.contains(".SH SYNOPSIS"), "{page}");
            assert!(scripts.iter().all(|script| script.contains(name)), "{program} {name}");
        }
    }
}
