//! Detects direct and indirect dependency cycles between the modules of a crate.

use std::collections::{BTreeMap, BTreeSet};

use super::layers::dead_folders;
use super::rust::RustSource;
use super::{Tree, Violation};

/// The source directories whose top-level modules must be acyclic. A subdirectory counts as one module.
const LAYERED: &[&str] = &[
    "crates/kvd-engine/src/",
    "crates/kvd-wire/src/",
    "crates/kvd-resp/src/",
    "crates/kvd-client/src/",
    "crates/kvd-types/src/",
    "crates/kvd-files/src/",
];

/// Folders that only group modules by topic. Each file in them is a module of its own.
const TOPICS: &[&str] = &["command", "commit", "durability", "memory", "txn"];

/// The modules that a module uses, each with the file and line of the first use.
type Uses = BTreeMap<String, (String, usize)>;

pub(super) fn cycles(tree: &Tree) -> Vec<Violation> {
    let alive = LAYERED.iter().flat_map(|folder| in_folder(tree, folder));
    alive.chain(dead_folders(tree, "tools/xtask/src/tidy/cycles.rs", LAYERED)).collect()
}

fn in_folder(tree: &Tree, folder: &str) -> Vec<Violation> {
    let topics = if folder.contains("kvd-engine") { TOPICS } else { &[] };
    let mut modules: BTreeMap<String, Uses> = BTreeMap::new();
    for (file, source) in tree.rust() {
        let Some(name) = file.path.strip_prefix(folder).filter(|name| *name != "lib.rs") else { continue };
        let uses = modules.entry(module_of(name.trim_end_matches(".rs").split('/'), topics)).or_default();
        for (path, line) in used_by(source) {
            let used = module_of(path.into_iter(), topics);
            uses.entry(used).or_insert_with(|| (file.path.clone(), line));
        }
    }
    let mut found = Vec::new();
    for (module, uses) in &modules {
        for (used, (path, line)) in uses {
            if used != module && leads_to(&modules, used, module) {
                let advice = format!(
                    "{module} and {used} depend on each other: move the shared code to a separate \
                     module"
                );
                found.push(Violation::new(path, *line, advice));
            }
        }
    }
    found
}

/// Returns the module that a file path or a Rust path belongs to.
fn module_of<'a>(mut segments: impl Iterator<Item = &'a str>, topics: &[&str]) -> String {
    match (segments.next().unwrap_or_default(), segments.next()) {
        (topic, Some(module)) if topics.contains(&topic) => format!("{topic}::{module}"),
        (module, _) => module.to_owned(),
    }
}

/// Returns every path that starts with `crate::` outside of tests, with its line.
fn used_by(source: &RustSource) -> Vec<(Vec<&str>, usize)> {
    let mut used = Vec::new();
    for at in source.find(&["crate", ":", ":"]).filter(|at| !source.tokens[*at].test) {
        read_paths(source, at + 3, Vec::new(), &mut used);
    }
    used
}

/// Reads the path or the braced list of paths at token `at`, and returns the position after it.
fn read_paths<'a>(
    source: &'a RustSource,
    mut at: usize,
    mut prefix: Vec<&'a str>,
    used: &mut Vec<(Vec<&'a str>, usize)>,
) -> usize {
    if source.text(at) == "{" {
        at += 1;
        while !matches!(source.text(at), "}" | "") {
            at = if source.text(at) == "," { at + 1 } else { read_paths(source, at, prefix.clone(), used) };
        }
        return at + 1;
    }
    prefix.push(source.text(at));
    if source.text(at + 1) == ":" && source.text(at + 2) == ":" {
        return read_paths(source, at + 3, prefix, used);
    }
    used.push((prefix, source.tokens[at].line));
    at + if source.text(at + 1) == "as" { 3 } else { 1 }
}

fn leads_to(modules: &BTreeMap<String, Uses>, from: &str, to: &str) -> bool {
    let (mut seen, mut next) = (BTreeSet::new(), vec![from]);
    while let Some(module) = next.pop() {
        if module == to {
            return true;
        }
        if seen.insert(module) {
            next.extend(modules.get(module).into_iter().flat_map(|uses| uses.keys().map(String::as_str)));
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(files: &[(&str, &str)]) -> Vec<(String, usize)> {
        let path = |name: &str| format!("crates/kvd-engine/src/{name}");
        let files: Vec<(String, &str)> = files.iter().map(|(name, text)| (path(name), *text)).collect();
        let tree = Tree::of(files.iter().map(|(path, text)| (path.as_str(), *text)));
        cycles(&tree).into_iter().map(|found| (found.path.rsplit('/').next().unwrap().to_owned(), found.line)).collect()
    }

    #[test]
    fn modules_that_use_each_other_are_found() {
        let below = ("c.rs", "pub(crate) struct C;\n");
        assert_eq!(lines(&[("a.rs", "use crate::b::B;\nuse crate::c;\n"), ("b.rs", "use crate::c::C;\n"), below]), []);
        let circle = [("a.rs", "\nuse crate::{c, b::{self, B}};\n"), ("b.rs", "fn f() { crate::a::g() }\n"), below];
        assert_eq!(lines(&circle), [("a.rs".to_owned(), 2), ("b.rs".to_owned(), 1)]);
        let long = [("a.rs", "use crate::b;\n"), ("b.rs", "use crate::c;\n"), ("c.rs", "use crate::a;\n")];
        assert_eq!(lines(&long).len(), 3);
    }

    #[test]
    fn files_in_a_topic_folder_are_separate_modules() {
        let user = ("txn/a.rs", "use crate::memory::{b, c};\n");
        assert_eq!(lines(&[user, ("memory/b.rs", ""), ("memory/d.rs", "use crate::txn::a::A;\n")]), []);
        assert_eq!(lines(&[user, ("memory/c.rs", "use crate::txn::a::A;\n")]).len(), 2);
        assert_eq!(lines(&[("txn/a.rs", "use crate::txn::b;\n"), ("txn/b.rs", "use crate::txn::a;\n")]).len(), 2);
    }

    #[test]
    fn tests_and_files_of_one_folder_may_use_each_other() {
        assert_eq!(lines(&[("a.rs", "#[cfg(test)]\nmod tests { use crate::b; }\n"), ("b.rs", "use crate::a;\n")]), []);
        assert_eq!(lines(&[("a/one.rs", "use crate::a::two;\n"), ("a/two.rs", "use crate::a::one;\n")]), []);
        assert_eq!(lines(&[("lib.rs", "use crate::a;\n"), ("a.rs", "use crate::lib;\n")]), []);
    }
}
