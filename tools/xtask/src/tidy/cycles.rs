//! Detects import cycles at every level of the module tree of each product crate.
//!
//! The children of a module must not depend on each other in a cycle. A child's dependencies include those of all the
//! modules below it. A module and its ancestors may use each other's items, so that a type's `impl` can be split over
//! child files. Only paths count as dependencies, because a method call does not show which file defines the method.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::layers::dead_folders;
use super::modules::{Crate, product_crates};
use super::{Tree, Violation};

/// Folders that only group modules by topic. Their files are checked as if they were in the folder above.
const TOPICS: &[&str] = &[
    "crates/kvd-engine/src/command/",
    "crates/kvd-engine/src/commit/",
    "crates/kvd-engine/src/durability/",
    "crates/kvd-engine/src/memory/",
    "crates/kvd-engine/src/txn/",
];

/// Folders that count as one module, so that their files may use each other.
const SINGLE_MODULES: &[&str] = &[
    // The index is one recursive data structure whose parts share their safety invariants: a bucket holds words, and a
    // word points to a version or to another bucket.
    "crates/kvd-engine/src/index/",
];

/// The siblings that each module uses, with the file and line of the first use.
type Graph<'a> = BTreeMap<String, BTreeMap<String, (&'a str, usize)>>;

pub(super) fn cycles(tree: &Tree) -> Vec<Violation> {
    let mut violations = dead_folders(tree, "tools/xtask/src/tidy/cycles.rs", &[TOPICS, SINGLE_MODULES].concat());
    for krate in product_crates(tree) {
        let graph = sibling_graph(&krate, &mut violations);
        for (module, uses) in &graph {
            for (used, (path, line)) in uses {
                if let Some(back) = shortest_path(&graph, used, module) {
                    let advice = format!("{module} -> {back}: move the shared code to a module that both can use");
                    violations.push(Violation::new(path, *line, advice));
                }
            }
        }
    }
    violations
}

/// Returns the dependencies between sibling modules. Adds glob imports to `violations`, because they hide dependencies.
fn sibling_graph<'a>(krate: &Crate<'a>, violations: &mut Vec<Violation>) -> Graph<'a> {
    let mut graph = Graph::new();
    for (from, module) in &krate.modules {
        let users = ancestry(krate.name, from);
        for (path, line) in &module.paths {
            let target = krate.resolve(from, path);
            if target.item == Some("*") && target.module != *from {
                violations
                    .push(module.file.violation(*line, "import the items by name, because a glob can hide a cycle"));
            }

            for to in target.through.iter().chain([&target.module]) {
                if let Some((user, used)) =
                    users.iter().zip(ancestry(krate.name, to)).find(|(user, used)| *user != used)
                {
                    graph.entry(user.clone()).or_default().entry(used).or_insert((&module.file.path, *line));
                }
            }
        }
    }
    graph
}

/// Returns the names of the modules from the top level down to `module`, such as `a` and `a::b`.
fn ancestry(krate: &str, module: &[&str]) -> Vec<String> {
    let mut names = Vec::new();
    for len in 1..=module.len() {
        let folder = format!("crates/{krate}/src/{}/", module[..len].join("/"));
        if len == module.len() || !TOPICS.contains(&folder.as_str()) {
            names.push(module[..len].join("::"));
        }
        if SINGLE_MODULES.contains(&folder.as_str()) {
            break;
        }
    }
    names
}

/// Returns the shortest chain of dependencies from `from` to `to`, in the form `from -> other -> to`.
fn shortest_path(graph: &Graph, from: &str, to: &str) -> Option<String> {
    let mut seen = BTreeSet::new();
    let mut queue = VecDeque::from([(from, from.to_owned())]);
    while let Some((module, chain)) = queue.pop_front() {
        if module == to {
            return Some(chain);
        }
        let unseen = graph.get(module).into_iter().flat_map(BTreeMap::keys).filter(|used| seen.insert(*used));
        queue.extend(unseen.map(|used| (used.as_str(), format!("{chain} -> {used}"))));
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    const NONE: [&str; 0] = [];

    /// Returns each violation as `file:line: cycle`.
    fn check_in(folder: &str, files: &[(&str, &str)]) -> Vec<String> {
        let files: Vec<(String, &str)> = files.iter().map(|(name, text)| (format!("{folder}{name}"), *text)).collect();
        let violations = cycles(&Tree::of(files.iter().map(|(path, text)| (path.as_str(), *text))));
        let describe = |Violation { path, line, advice }: Violation| {
            format!("{}:{line}: {}", &path[folder.len()..], advice.split(": ").next().unwrap())
        };
        violations.into_iter().map(describe).collect()
    }

    fn check(files: &[(&str, &str)]) -> Vec<String> {
        check_in("crates/new/src/", files)
    }

    #[test]
    fn direct_and_indirect_cycles_are_found() {
        let below = ("c.rs", "pub(crate) struct C;\n");
        assert_eq!(
            check(&[("a.rs", "use crate::b::B;\nuse crate::c;\n"), ("b.rs", "use crate::c::C;\n"), below]),
            NONE
        );

        let direct = [("a.rs", "\nuse crate::{c, b::{self, B}};\n"), ("b.rs", "fn f() { crate::a::g() }\n"), below];
        assert_eq!(check(&direct), ["a.rs:2: a -> b -> a", "b.rs:1: b -> a -> b"]);

        let long = [("a.rs", "use crate::b;\n"), ("b.rs", "use super::c;\n"), ("c.rs", "use self::super::a;\n")];
        assert_eq!(check(&long)[0], "a.rs:1: a -> b -> c -> a");
        assert_eq!(check_in("tools/new/src/", &long), NONE);
    }

    #[test]
    fn every_level_is_checked() {
        let siblings = [("a/b/one.rs", "use super::two::Two;\n"), ("a/b/two.rs", "use crate::a::b::one;\n")];
        let parents = [("a.rs", ""), ("a/b/mod.rs", "")];
        assert_eq!(check(&[siblings, parents].concat())[0], "a/b/one.rs:1: a::b::one -> a::b::two -> a::b::one");

        let folder = [("a/b/one.rs", "use super::super::c;\n"), ("a/c.rs", "use super::b::two;\n"), ("a/b/two.rs", "")];
        assert_eq!(check(&[&folder[..], &parents].concat())[0], "a/b/one.rs:1: a::b -> a::c -> a::b");
    }

    #[test]
    fn imports_are_followed_to_the_definition() {
        let root = ("lib.rs", "pub use a::A;\nuse self::b::{B as Renamed};\npub use other::other;\n");
        let a = ("a.rs", "use crate::{Renamed, other};\n");
        assert_eq!(check(&[root, a, ("b.rs", "use crate::other;\n")]), NONE);
        assert_eq!(check(&[root, a, ("b.rs", "use crate::A;\n")]), ["a.rs:1: a -> b -> a", "b.rs:1: b -> a -> b"]);

        let by_parent = ("a/one.rs", "use crate::a;\nfn f() { a::two::g::<u8>() }\n");
        assert_eq!(check(&[("a/mod.rs", ""), by_parent, ("a/two.rs", "use super::one;\n")]).len(), 2);
    }

    #[test]
    fn parent_and_children_may_use_each_other() {
        let parent = ("a/mod.rs", "use one::One;\npub struct Parent(One, two::Two);\n");
        let one = ("a/one.rs", "use super::{Parent, two::Two};\n");
        assert_eq!(check(&[parent, one, ("a/two.rs", "impl crate::a::Parent {}\n")]), NONE);
    }

    #[test]
    fn super_in_an_inline_module_refers_to_the_file() {
        let b = ("b.rs", "use crate::a;\n");
        assert_eq!(check(&[("a.rs", "fn b() {}\nmod inline { use super::b; }\n"), b]), NONE);
        assert_eq!(check(&[("a.rs", "mod inline { use super::super::b; }\n"), b]).len(), 2);
        assert_eq!(check(&[("a.rs", "mod inline {}\nuse super::b;\n"), b]).len(), 2);
    }

    #[test]
    fn test_code_is_ignored() {
        let b = ("b.rs", "use crate::a;\n");
        assert_eq!(check(&[("a.rs", "#[cfg(test)]\nmod tests { use crate::b; }\n"), b]), NONE);
        assert_eq!(check(&[("a.rs", "#[cfg(test)]\nmod golden;\n"), ("a/golden.rs", "use crate::b;\n"), b]), NONE);
    }

    #[test]
    fn glob_imports_of_modules_are_rejected() {
        assert_eq!(check(&[("lib.rs", ""), ("a.rs", "use super::*;\n")]).len(), 1);
        assert_eq!(check(&[("a.rs", "use crate::b::Kind::*;\nuse other::prelude::*;\n"), ("b.rs", "")]), NONE);
    }

    #[test]
    fn listed_folder_counts_as_one_module() {
        let index =
            [("index/mod.rs", ""), ("index/a.rs", "use super::b;\n"), ("index/b.rs", "use {super::a, crate::c};\n")];
        let check = |text| check_in("crates/kvd-engine/src/", &[&index[..], &[("c.rs", text)]].concat());
        assert_eq!(check(""), NONE);
        assert_eq!(check("use crate::index::a;\n"), ["c.rs:1: c -> index -> c", "index/b.rs:1: index -> c -> index"]);
    }

    #[test]
    fn files_in_a_topic_folder_are_separate_modules() {
        let folders = [("txn/mod.rs", ""), ("memory/mod.rs", ""), ("txn/a.rs", "use crate::memory::b;\n")];
        let check = |files: &[(&str, &str)]| check_in("crates/kvd-engine/src/", &[&folders, files].concat());
        assert_eq!(check(&[("memory/b.rs", ""), ("memory/c.rs", "use crate::txn::a::A;\n")]), NONE);
        assert_eq!(check(&[("memory/b.rs", "use crate::txn::a::A;\n")]).len(), 2);
    }
}
