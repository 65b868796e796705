//! Limits the number of files over which the methods of a type are spread.

use std::collections::BTreeMap;

use super::modules::{Path, is_separator, product_crates};
use super::rust::RustSource;
use super::{Tree, Violation};

/// The crates that the rule applies to.
const CRATES: &[&str] = &["kvd-server", "kvd-store"];

/// The maximum number of files with inherent `impl` blocks of one type.
const FILES_MAX: usize = 5;

pub(super) fn impls(tree: &Tree) -> Vec<Violation> {
    let mut violations = Vec::new();
    for krate in product_crates(tree).iter().filter(|krate| CRATES.contains(&krate.name)) {
        // The key of a type includes its module, because two types may have the same name.
        let mut types: BTreeMap<(Path, &str), BTreeMap<&str, usize>> = BTreeMap::new();
        for (from, module) in &krate.modules {
            let source = module.source;
            for at in source.find(&["impl"]).filter(|at| !source.tokens[*at].test) {
                let Some(target) = inherent_type(source, at).map(|path| krate.resolve(from, &path)) else { continue };
                let files = types.entry((target.module, target.item.unwrap_or_default())).or_default();
                files.entry(&module.file.path).or_insert(source.tokens[at].line);
            }
        }

        for ((_, name), files) in types.iter().filter(|(_, files)| files.len() > FILES_MAX) {
            let advice = format!(
                "{name} has impl blocks in {} files, but at most {FILES_MAX} are allowed: split the type",
                files.len()
            );
            violations.extend(files.iter().map(|(path, line)| Violation::new(path, *line, &advice)));
        }
    }
    violations
}

/// Returns the path of the type if the `impl` token at `at` starts an inherent `impl` block.
fn inherent_type(source: &RustSource, at: usize) -> Option<Path<'_>> {
    // After any other token, `impl` is part of a type or implements an unsafe trait.
    if at > 0 && !matches!(source.text(at - 1), ";" | "{" | "}" | "]") {
        return None;
    }

    let mut path = Vec::new();
    let mut generics_depth = 0_usize;
    for at in at + 1..source.tokens.len() {
        match source.text(at) {
            "<" => generics_depth += 1,
            ">" if source.text(at - 1) != "-" => generics_depth = generics_depth.saturating_sub(1),
            _ if generics_depth > 0 => {}
            "for" => return None,
            "{" | "where" => break,
            segment if path.is_empty() || is_separator(source, at - 2) => path.push(segment),
            _ => {}
        }
    }
    Some(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Counts the violations in a crate where `Store` has `impl` blocks in five files, and a sixth file contains `text`.
    fn check(krate: &str, text: &str) -> usize {
        let root = ("lib", "struct Store;\nimpl Store {}\nimpl Store {}\n");
        let children = ["a", "b", "c", "d"].map(|name| (name, "use crate::Store;\nimpl Store {}\n"));
        let files = children.into_iter().chain([root, ("e", text)]);
        let files: Vec<_> = files.map(|(name, text)| (format!("crates/{krate}/src/{name}.rs"), text)).collect();
        impls(&Tree::of(files.iter().map(|(path, text)| (path.as_str(), *text)))).len()
    }

    #[test]
    fn sixth_file_with_an_inherent_impl_is_reported() {
        for text in [
            "impl super::Store {}",
            "use crate::Store as Renamed; impl Renamed {}",
            "use crate::Store; #[cfg(unix)] impl<F: for<'a> Fn(&'a u8) -> u8> Store<F> where F: Send {}",
        ] {
            assert_eq!(
                (check("kvd-store", text), check("kvd-server", text), check("kvd-engine", text)),
                (6, 6, 0),
                "{text}"
            );
        }
    }

    #[test]
    fn traits_tests_and_other_types_do_not_count() {
        for text in [
            "use crate::Store; impl<T> From<T> for Store {}",
            "use crate::Store; fn f() -> impl Store {}",
            "#[cfg(test)] impl crate::Store {}",
            "struct Store; impl Store {}",
        ] {
            assert_eq!(check("kvd-store", text), 0, "{text}");
        }
    }
}
