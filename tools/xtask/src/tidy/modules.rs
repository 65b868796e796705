//! Builds the module tree of each product crate, and resolves paths to the modules that define their items.
//!
//! A module is a file, so an inline module counts as part of its file. Test code is left out.

use std::collections::BTreeMap;

use super::Tree;
use super::rust::RustSource;
use super::tree::File;

/// The segments of a path. The path of a module starts below the crate root, so the root's path is empty.
pub(super) type Path<'a> = Vec<&'a str>;

/// The longest chain of imports that is followed. The limit ends the search for `use name::name` of another crate.
const IMPORT_CHAIN_MAX: usize = 8;

pub(super) struct Crate<'a> {
    pub(super) name: &'a str,
    pub(super) modules: BTreeMap<Path<'a>, Module<'a>>,
}

pub(super) struct Module<'a> {
    pub(super) file: &'a File,
    pub(super) source: &'a RustSource,
    /// Every qualified path in the file, with its line.
    pub(super) paths: Vec<(Path<'a>, usize)>,
    /// The path behind each name that a `use` declaration introduces.
    imports: BTreeMap<&'a str, Path<'a>>,
}

/// The result of resolving a path.
pub(super) struct Target<'a> {
    /// The module that defines the item. For an item of another crate, this is the module that imports it.
    pub(super) module: Path<'a>,
    /// The item's name in `module`, or `None` if the path names the module itself.
    pub(super) item: Option<&'a str>,
    /// The modules that re-export the item on the way to `module`.
    pub(super) through: Vec<Path<'a>>,
}

/// Returns the crates in `crates/`.
pub(super) fn product_crates(tree: &Tree) -> Vec<Crate<'_>> {
    let mut crates: BTreeMap<&str, BTreeMap<Path, Module>> = BTreeMap::new();
    for (file, source) in tree.rust() {
        let segments: Path = file.path.trim_end_matches(".rs").split('/').collect();
        let (name, path) = match segments[..] {
            // A program next to a library is a separate crate, which the library cannot use.
            ["crates", name, "src", "main"] if tree.text(&format!("crates/{name}/src/lib.rs")).is_some() => continue,
            ["crates", name, "src", "lib" | "main"] => (name, Vec::new()),
            ["crates", name, "src", ref path @ .., "mod"] | ["crates", name, "src", ref path @ ..] => {
                (name, path.to_vec())
            }
            _ => continue,
        };
        crates.entry(name).or_default().insert(path, Module::read(file, source));
    }

    for modules in crates.values_mut() {
        let mut tests = Vec::new();
        for (path, Module { source, .. }) in &*modules {
            let declared = source.find(&["mod"]).filter(|at| source.tokens[*at].test && source.text(at + 2) == ";");
            tests.extend(declared.map(|at| [&path[..], &[source.text(at + 1)]].concat()));
        }
        modules.retain(|path, _| !tests.iter().any(|test| path.starts_with(test)));
    }

    crates.into_iter().map(|(name, modules)| Crate { name, modules }).collect()
}

impl<'a> Crate<'a> {
    /// Resolves `path` as written in the module `from`.
    pub(super) fn resolve(&self, from: &[&'a str], path: &[&'a str]) -> Target<'a> {
        let mut module = from.to_vec();
        let mut through = Vec::new();
        let mut remaining: Path = path.iter().rev().copied().collect();
        while let Some(segment) = remaining.pop() {
            let child = [&module[..], &[segment]].concat();
            match segment {
                "crate" => module.clear(),
                "super" => module.truncate(module.len().saturating_sub(1)),
                "self" => {}
                _ if self.modules.contains_key(&child) => module = child,
                _ => match self.modules.get(&module).and_then(|current| current.imports.get(segment)) {
                    Some(import) if through.len() < IMPORT_CHAIN_MAX => {
                        through.push(module.clone());
                        remaining.extend(import.iter().rev());
                    }
                    _ => return Target { module, item: Some(segment), through },
                },
            }
        }
        Target { module, item: None, through }
    }
}

impl<'a> Module<'a> {
    fn read(file: &'a File, source: &'a RustSource) -> Module<'a> {
        let mut module = Module { file, source, paths: Vec::new(), imports: BTreeMap::new() };
        // The end positions of the inline modules around the current token.
        let mut inline_ends: Vec<usize> = Vec::new();
        let mut at = 0;
        while let Some(token) = source.tokens.get(at) {
            inline_ends.retain(|end| at < *end);
            if token.text == "mod" && source.text(at + 2) == "{" {
                inline_ends.push(source.item_end(at));
            }

            let is_import = at > 0 && source.text(at - 1) == "use";
            if token.test || !(is_import || is_name(&token.text) && is_separator(source, at + 1)) {
                at += 1;
                continue;
            }

            // Inside an inline module, the first `super` segments stay within the file.
            for _ in &inline_ends {
                if source.text(at) == "super" {
                    at += 3;
                }
            }
            at = module.read_paths(at, Vec::new(), is_import);
        }
        module
    }

    /// Reads the path or the braced list of paths at token `at`, and returns the position after it.
    fn read_paths(&mut self, mut at: usize, mut path: Path<'a>, is_import: bool) -> usize {
        let source = self.source;
        if source.text(at) == "{" {
            at += 1;
            while !matches!(source.text(at), "}" | "") {
                at = if source.text(at) == "," { at + 1 } else { self.read_paths(at, path.clone(), is_import) };
            }
            return at + 1;
        }

        if source.text(at) != "self" || path.is_empty() {
            path.push(source.text(at));
        }
        if is_separator(source, at + 1) {
            return self.read_paths(at + 3, path, is_import);
        }

        let is_renamed = is_import && source.text(at + 1) == "as";
        if is_import && path.len() > 1 {
            self.imports.insert(if is_renamed { source.text(at + 2) } else { path[path.len() - 1] }, path.clone());
        }
        self.paths.push((path, source.tokens[at].line));
        at + if is_renamed { 3 } else { 1 }
    }
}

fn is_name(text: &str) -> bool {
    text.starts_with(|first: char| first.is_alphabetic() || first == '_')
}

/// Returns whether the tokens at `at` are `::`.
pub(super) fn is_separator(source: &RustSource, at: usize) -> bool {
    source.text(at) == ":" && source.text(at + 1) == ":"
}
