//! Which modules of a crate use which: no two may use each other, directly or through others. So of each file a reader knows what
//! it may touch: what stands below it.

use std::collections::{BTreeMap, BTreeSet};

use super::layers::dead_folders;
use super::rust::RustSource;
use super::{Tree, Violation};

/// Sources whose top-level modules are in layers. Files of one folder are one module.
const LAYERED: &[&str] = &[
    "crates/kvd-engine/src/",
    "crates/kvd-wire/src/",
    "crates/kvd-client/src/",
    "crates/kvd-types/src/",
    "crates/kvd-files/src/",
];

/// A module's uses of others, each with the first place where it stands.
type Uses = BTreeMap<String, (String, usize)>;

pub(super) fn cycles(tree: &Tree) -> Vec<Violation> {
    let alive = LAYERED.iter().flat_map(|folder| in_folder(tree, folder));
    alive.chain(dead_folders(tree, "tools/xtask/src/tidy/cycles.rs", LAYERED)).collect()
}

fn in_folder(tree: &Tree, folder: &str) -> Vec<Violation> {
    let mut modules: BTreeMap<String, Uses> = BTreeMap::new();
    for (file, source) in tree.rust() {
        let Some(name) = file.path.strip_prefix(folder).filter(|name| *name != "lib.rs") else { continue };
        let module = name.split('/').next().unwrap_or(name).trim_end_matches(".rs");
        let uses = modules.entry(module.to_owned()).or_default();
        for (used, line) in used_by(source) {
            uses.entry(used).or_insert_with(|| (file.path.clone(), line));
        }
    }
    let mut found = Vec::new();
    for (module, uses) in &modules {
        for (used, (path, line)) in uses {
            if used != module && leads_to(&modules, used, module) {
                let advice = format!("{module} uses {used}, which uses {module} again: move what both need below them");
                found.push(Violation::new(path, *line, advice));
            }
        }
    }
    found
}

/// The modules behind `crate::`, outside of tests.
fn used_by(source: &RustSource) -> Vec<(String, usize)> {
    let mut used = Vec::new();
    for at in source.find(&["crate", ":", ":"]).filter(|at| !source.tokens[*at].test) {
        let first = at + 3;
        if source.text(first) != "{" {
            used.push((source.text(first).to_owned(), source.tokens[at].line));
            continue;
        }
        let mut depth = 0;
        for (index, token) in source.tokens.iter().enumerate().skip(first) {
            match token.text.as_str() {
                "{" => depth += 1,
                "}" if depth == 1 => break,
                "}" => depth -= 1,
                name if depth == 1 && matches!(source.text(index - 1), "{" | ",") => {
                    used.push((name.to_owned(), token.line));
                }
                _ => {}
            }
        }
    }
    used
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
    fn tests_and_files_of_one_folder_may_use_each_other() {
        assert_eq!(lines(&[("a.rs", "#[cfg(test)]\nmod tests { use crate::b; }\n"), ("b.rs", "use crate::a;\n")]), []);
        assert_eq!(lines(&[("a/one.rs", "use crate::a::two;\n"), ("a/two.rs", "use crate::a::one;\n")]), []);
        assert_eq!(lines(&[("lib.rs", "use crate::a;\n"), ("a.rs", "use crate::lib;\n")]), []);
    }
}
