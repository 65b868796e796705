//! Enforces the layering described in crates/README.md. Crates are checked through their manifests, and modules through
//! the identifiers that they use.

use std::collections::BTreeMap;

use toml::{Table, Value};

use super::{Tree, Violation};

/// The workspace crates and their allowed dependencies.
const GRAPH: &[(&str, &[&str])] = &[
    ("kvd-collections", &["kvd-tree"]),
    ("kvd-types", &["kvd-collections"]),
    ("kvd-rdb", &["kvd-types"]),
    ("kvd-redis", &["kvd-rdb", "kvd-resp", "kvd-types"]),
    // The allocator needs `kvd-tree` only in tests.
    ("kvd-alloc", &["kvd-platform", "kvd-tree"]),
    ("kvd-failpoints", &[]),
    ("kvd-platform", &[]),
    ("kvd-journal", &["kvd-failpoints", "kvd-platform", "kvd-types"]),
    ("kvd-tree", &[]),
    ("kvd-engine", &["kvd-failpoints", "kvd-journal", "kvd-platform", "kvd-tree", "kvd-types"]),
    ("kvd-cluster", &["kvd-engine", "kvd-failpoints", "kvd-journal", "kvd-platform", "kvd-types"]),
    ("kvd-two-phase", &["kvd-failpoints", "kvd-types"]),
    ("kvd-rest", &["kvd-types"]),
    ("kvd-resp", &["kvd-types"]),
    ("kvd-tls", &["kvd-types"]),
    ("kvd-client", &["kvd-tls", "kvd-rest", "kvd-types"]),
    ("kvd-files", &["kvd-platform"]),
    ("kvd-backup", &["kvd-files", "kvd-platform", "kvd-rest", "kvd-types"]),
    ("kvd-script", &[]),
    ("kvd-config", &["kvd-files", "kvd-platform", "kvd-resp", "kvd-rest", "kvd-types"]),
    (
        "kvd-store",
        &[
            "kvd-alloc",
            "kvd-two-phase",
            "kvd-cluster",
            "kvd-config",
            "kvd-engine",
            "kvd-files",
            "kvd-journal",
            "kvd-platform",
            "kvd-redis",
            "kvd-resp",
            "kvd-rest",
            "kvd-types",
        ],
    ),
    (
        "kvd-server",
        &[
            "kvd-alloc",
            "kvd-backup",
            "kvd-cluster",
            "kvd-config",
            "kvd-engine",
            "kvd-platform",
            "kvd-rdb",
            "kvd-redis",
            "kvd-resp",
            "kvd-script",
            "kvd-store",
            "kvd-tls",
            "kvd-rest",
            "kvd-types",
        ],
    ),
    (
        "kvd-daemon",
        &[
            "kvd-cluster",
            "kvd-config",
            "kvd-engine",
            "kvd-files",
            "kvd-journal",
            "kvd-platform",
            "kvd-server",
            "kvd-store",
            "kvd-tls",
            "kvd-rest",
            "kvd-types",
        ],
    ),
    // The binary needs `kvd-cluster` only to enable its features, and the last four crates only in tests.
    ("kvd", &["kvd-alloc", "kvd-cluster", "kvd-daemon", "kvd-journal", "kvd-tls", "kvd-types", "kvd-rest"]),
    (
        "kvcli",
        &["kvd-backup", "kvd-client", "kvd-files", "kvd-platform", "kvd-rdb", "kvd-rest", "kvd-tls", "kvd-types"],
    ),
    ("kvd-bench", &["kvd-alloc", "kvd-engine", "kvd-journal", "kvd-types"]),
    ("kvd-testkit", &["kvd-journal", "kvd-types"]),
    ("kvd-trials", &["kvd-client", "kvd-testkit", "kvd-types"]),
    ("xtask", &[]),
];

/// The crates that are always allowed as dev-dependencies.
const FOR_TESTS: &[&str] = &["kvd-rdb", "kvd-redis", "kvd-testkit", "kvd-client", "kvd-resp"];

/// A set of names that certain modules must not use outside tests.
struct Boundary {
    modules: &'static [&'static str],
    /// The forbidden identifiers or `::` paths.
    names: &'static [&'static str],
    why: &'static str,
}

const BOUNDARIES: &[Boundary] = &[
    Boundary {
        modules: &["crates/kvd-engine/src/", "crates/kvd-journal/src/"],
        names: &["Instant", "SystemTime", "getrandom", "RandomState", "env", "net"],
        why: "the engine and journal must not access clocks, randomness, the environment or the network: pass the \
             value in",
    },
    Boundary {
        modules: &["crates/kvd-engine/src/index/"],
        names: &["kvd_journal", "Condition"],
        why: "the index must not depend on higher layers: combine them in `commit` or `load`",
    },
    Boundary {
        modules: &["crates/kvd-server/src/"],
        names: &["Store::Local", "Store::Replicated", "Store::Partitioned"],
        why: "only the store knows the mode: add a method to `Store`",
    },
    Boundary {
        modules: &["crates/kvd-store/src/local/", "crates/kvd-store/src/replicated/", "crates/kvd-store/src/store/"],
        names: &["Problem", "ResponseBuilder", "RespError", "http", "kvd_resp"],
        why: "the store returns replies and errors, never HTTP or RESP: add a variant to `StoreError`",
    },
    Boundary {
        modules: &[
            "crates/kvd-types/src/",
            "crates/kvd-rest/src/",
            "crates/kvd-resp/src/",
            "crates/kvd-redis/src/",
            "crates/kvd-rdb/src/",
        ],
        names: &[
            "TcpStream",
            "TcpListener",
            "UdpSocket",
            "UnixStream",
            "fs",
            "tokio",
            "thread",
            "Instant",
            "SystemTime",
        ],
        why: "kvd-types, kvd-rest, kvd-resp, kvd-redis and kvd-rdb must not do I/O, start threads or read clocks",
    },
];

/// The path of this file in the repository.
const RULES: &str = "tools/xtask/src/tidy/layers.rs";

pub(super) fn dependencies(tree: &Tree) -> Vec<Violation> {
    let graph: BTreeMap<_, _> = GRAPH.iter().copied().collect();
    let mut violations = Vec::new();
    for manifest in manifests(tree) {
        let Some(allowed) = graph.get(manifest.package.as_str()) else {
            violations.push(manifest.violation("name", "add this crate to crates/README.md and to GRAPH in xtask"));
            continue;
        };

        for (section, name, _) in &manifest.dependencies {
            // A crate may depend on itself to enable a feature for its tests.
            let is_tool = FOR_TESTS.contains(&name.as_str()) || *name == manifest.package;
            let for_tests = section == "dev-dependencies" && is_tool;
            if graph.contains_key(name.as_str()) && !allowed.contains(&name.as_str()) && !for_tests {
                let advice = format!("{} must not depend on {name}: see crates/README.md", manifest.package);
                violations.push(manifest.violation(name, &advice));
            }
        }
    }
    violations
}

pub(super) fn versions(tree: &Tree) -> Vec<Violation> {
    let mut violations = Vec::new();
    for manifest in manifests(tree) {
        for (_, name, value) in &manifest.dependencies {
            if value.get("workspace").and_then(Value::as_bool) != Some(true) {
                violations.push(manifest.violation(name, &format!("write {name}.workspace = true")));
            }
        }
    }
    violations
}

pub(super) fn boundaries(tree: &Tree) -> Vec<Violation> {
    let mut violations = Vec::new();
    for Boundary { modules, names, why } in BOUNDARIES {
        violations.extend(dead_folders(tree, RULES, modules));
        let is_inside = |path: &str| modules.iter().any(|module| path.starts_with(module));
        for (file, source) in tree.rust().filter(|(file, _)| is_inside(&file.path)) {
            for name in *names {
                let tokens = name.replace(':', " : ");
                let tokens: Vec<&str> = tokens.split_whitespace().collect();
                for token in source.find(&tokens).map(|at| &source.tokens[at]).filter(|token| !token.test) {
                    violations.push(file.violation(token.line, format!("{name}: {why}")));
                }
            }
        }
    }
    violations
}

/// Reports directories that a rule lists but that no longer exist. The check is skipped for test trees, which lack the
/// rule's source file `rules`.
pub(super) fn dead_folders(tree: &Tree, rules: &'static str, folders: &[&str]) -> Vec<Violation> {
    if tree.text(rules).is_none() {
        return Vec::new();
    }

    let is_dead = |folder: &&&str| !tree.files.iter().any(|file| file.path.starts_with(**folder));
    let violation = |folder| Violation::new(rules, 1, format!("{folder} does not exist: remove or update the entry"));
    folders.iter().filter(is_dead).map(violation).collect()
}

struct Manifest<'a> {
    path: &'a str,
    text: &'a str,
    package: String,
    /// The section, name and value of each dependency, including platform-specific ones.
    dependencies: Vec<(String, String, Value)>,
}

impl Manifest<'_> {
    /// Creates a violation at the first line that starts with `word`.
    fn violation(&self, word: &str, advice: &str) -> Violation {
        let line = self.text.lines().position(|line| line.starts_with(word)).map_or(1, |index| index + 1);
        Violation::new(self.path, line, advice)
    }
}

/// Returns the package manifests. Invalid manifests are skipped, because cargo already rejects them.
fn manifests(tree: &Tree) -> impl Iterator<Item = Manifest<'_>> {
    tree.named("Cargo.toml").filter_map(|(file, text)| {
        let table: Table = text.parse().ok()?;
        let package = table.get("package")?.get("name")?.as_str()?.to_owned();
        let platforms = table.get("target").and_then(Value::as_table).into_iter().flat_map(Table::values);
        let tables = platforms.filter_map(Value::as_table).chain([&table]);
        Some(Manifest { path: &file.path, text, package, dependencies: tables.flat_map(sections).collect() })
    })
}

fn sections(table: &Table) -> impl Iterator<Item = (String, String, Value)> {
    ["dependencies", "dev-dependencies", "build-dependencies"].into_iter().flat_map(|section| {
        let entries = table.get(section).and_then(Value::as_table).into_iter().flatten();
        entries.map(move |(name, value)| (section.to_owned(), name.clone(), value.clone()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check_manifest(check: fn(&Tree) -> Vec<Violation>, package: &str, rest: &str) -> Vec<usize> {
        let text = format!("[package]\nname = \"{package}\"\n{rest}");
        check(&Tree::of([("crates/x/Cargo.toml", text.as_str())])).into_iter().map(|violation| violation.line).collect()
    }

    #[test]
    fn dependency_on_higher_layer_is_reported() {
        let check = |package, rest| check_manifest(dependencies, package, rest);
        assert_eq!(
            check("kvd-daemon", "[dependencies]\nkvd-engine.workspace = true\nbytes.workspace = true\n"),
            [0; 0]
        );
        assert_eq!(check("kvcli", "[dependencies]\nkvd-engine.workspace = true\n"), [4]);
        assert_eq!(check("kvd-types", "[target.'cfg(unix)'.build-dependencies]\nkvd-rest.workspace = true\n"), [4]);
        assert_eq!(check("kvd-rest", "[dependencies]\nkvd-testkit.workspace = true\n"), [4]);
        assert_eq!(check("kvd-rest", "[dev-dependencies]\nkvd-testkit.workspace = true\n"), [0; 0]);
        assert_eq!(check("kvd-novel", ""), [2]);
    }

    #[test]
    fn version_outside_root_manifest_is_reported() {
        let check = |rest| check_manifest(versions, "kvd", rest);
        assert_eq!(check("[dependencies]\nbytes = { workspace = true, features = [\"std\"] }\n"), [0; 0]);
        assert_eq!(check("[dependencies]\nbytes = \"1\"\n"), [4]);
    }

    #[test]
    fn forbidden_name_is_reported() {
        let lines = |path, text| -> Vec<usize> {
            boundaries(&Tree::of([(path, text)])).into_iter().map(|violation| violation.line).collect()
        };
        assert_eq!(
            lines("crates/kvd-engine/src/command/read.rs", "use std::{\n    time::Instant,\n    env,\n};\n"),
            [2, 3]
        );
        assert_eq!(
            lines("crates/kvd-engine/src/index/scan.rs", "//! Knows no journal.\nuse kvd_journal::Entry;\n"),
            [2]
        );
        assert_eq!(lines(RULES, "").len(), BOUNDARIES.iter().map(|boundary| boundary.modules.len()).sum::<usize>());
        assert_eq!(lines("crates/kvd-engine/src/command/write.rs", "use crate::{index, journal};\n"), [0; 0]);
        assert_eq!(
            lines("crates/kvd-engine/src/command/read.rs", "#[cfg(test)]\nmod tests { use std::env; }\n"),
            [0; 0]
        );
        assert_eq!(lines("crates/kvd-rest/src/path.rs", "use std::net::{IpAddr, TcpStream};\n"), [1]);
    }
}
