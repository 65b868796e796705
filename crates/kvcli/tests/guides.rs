//! Checks that the manual pages and shell completions cover every command that `--help` lists, for both kvd and kvcli.

use std::fs;
use std::process::Command;

use kvd_testkit::binary;

fn output(program: &str, words: &[&str]) -> String {
    let output = Command::new(binary(program)).args(words).output().unwrap();
    assert!(output.status.success(), "{program} {words:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn every_command_has_a_manual_page_and_is_completed() {
    for program in ["kvd", "kvcli"] {
        let help = output(program, &["--help"]);
        let listed = help.lines().skip_while(|line| *line != "Commands:").skip(1).take_while(|line| !line.is_empty());
        // Each command name is followed by its description, which may continue on further lines.
        let names =
            listed.filter_map(|line| line.strip_prefix("  ")?.split(' ').next().filter(|name| !name.is_empty()));
        let names: Vec<&str> = names.filter(|name| *name != "help").collect();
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
