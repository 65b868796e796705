//! Reads the table of the JavaScript libraries that the web console embeds in the server.

use std::fs;
use std::path::Path;

use anyhow::{Context, ensure};

/// The directory of the libraries, relative to the repository's root.
pub(crate) const DIR: &str = "console/web/vendor";

/// An npm package of which the server contains at least one file.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Library {
    pub(crate) name: String,
    pub(crate) version: String,
    /// The SPDX licence expression.
    pub(crate) licence: String,
    pub(crate) licence_text: String,
}

/// Returns the libraries in the table of `dir`'s README. Fails if a library has no licence text.
pub(crate) fn libraries(dir: &Path) -> anyhow::Result<Vec<Library>> {
    let read = |name: &str| fs::read_to_string(dir.join(name)).with_context(|| format!("cannot read {name} in {DIR}"));
    let mut libraries = Vec::new();
    for row in read("README.md")?.lines() {
        let cells: Vec<&str> = row.split('|').map(str::trim).collect();
        if let ["", file, name, version, licence, _hash, ""] = cells[..]
            && file.contains('.')
        {
            let licence_text = read(&format!("{name}.LICENSE"))?.trim_matches('\n').to_owned();
            libraries.push(Library {
                name: name.into(),
                version: version.into(),
                licence: licence.into(),
                licence_text,
            });
        }
    }

    libraries.dedup();
    ensure!(!libraries.is_empty(), "{DIR}/README.md lists no libraries");
    Ok(libraries)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_library_is_listed_once_with_the_version_that_the_type_checker_uses() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let libraries = libraries(&root.join(DIR)).unwrap();
        assert_eq!(libraries.iter().map(|library| &library.name).collect::<Vec<_>>(), ["preact", "htm"]);

        let package = fs::read_to_string(root.join("console/package.json")).unwrap();
        for Library { name, version, licence_text, .. } in libraries {
            assert!(package.contains(&format!("\"{name}\": \"{version}\"")), "{name} {version}");
            assert!(licence_text.contains("Copyright"), "{name}");
        }
    }
}
