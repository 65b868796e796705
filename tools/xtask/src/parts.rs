//! `cargo xtask parts` writes the software bill of materials, for vulnerability scanners, and the licence texts that
//! must accompany the released binaries.

use std::collections::{BTreeMap, HashSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context, ensure};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::vendored::{self, Library};

/// The version of Lua that mlua compiles into the server. Its source is in a build dependency, which [`linked`] omits.
const LUA_VERSION: &str = "5.1.5";

#[derive(clap::Args)]
pub(crate) struct Options {
    /// The target triple of the binaries
    #[arg(long)]
    target: String,
    /// The output directory for `kvd.cdx.json`, `licences.txt` and `licences-of-rust.html`
    dir: PathBuf,
}

#[derive(Deserialize)]
struct Metadata {
    packages: Vec<Package>,
}

/// A package as `cargo metadata` describes it.
#[derive(Deserialize)]
struct Package {
    name: String,
    version: String,
    license: Option<String>,
    manifest_path: PathBuf,
    /// The package's source, or `None` for a workspace package.
    source: Option<String>,
}

#[derive(Deserialize)]
struct Lock {
    package: Vec<Locked>,
}

#[derive(Deserialize)]
struct Locked {
    name: String,
    version: String,
    checksum: Option<String>,
}

pub(crate) fn run(options: &Options) -> anyhow::Result<ExitCode> {
    let linked = linked(&options.target)?;
    let metadata =
        output("cargo", &["metadata", "--locked", "--format-version", "1", "--filter-platform", &options.target])?;
    let metadata: Metadata = serde_json::from_str(&metadata)?;
    let lua_licence = lua_licence(&metadata.packages)?;

    let is_part = |package: &Package| linked.contains(&format!("{} v{}", package.name, package.version));
    let mut parts: Vec<Package> = metadata.packages.into_iter().filter(is_part).collect();
    ensure!(
        parts.len() == linked.len(),
        "cargo tree lists {} packages, but cargo metadata has only {} of them",
        linked.len(),
        parts.len()
    );
    parts.sort_by(|a, b| (&a.name, &a.version).cmp(&(&b.name, &b.version)));
    parts.retain(|package| package.source.is_some());

    let libraries = vendored::libraries(Path::new(vendored::DIR))?;
    let materials = serde_json::to_string_pretty(&materials(&parts, &libraries)?)?;
    fs::write(options.dir.join("kvd.cdx.json"), materials + "\n")?;
    fs::write(options.dir.join("licences.txt"), licences(&parts, &libraries, lua_licence)?)?;

    let sysroot = PathBuf::from(output("rustc", &["--print", "sysroot"])?.trim());
    let copyright = sysroot.join("share/doc/rust/COPYRIGHT-library.html");
    let copied = fs::copy(&copyright, options.dir.join("licences-of-rust.html"));
    copied.with_context(|| format!("the licences of Rust's standard library are not in {}", copyright.display()))?;
    Ok(ExitCode::SUCCESS)
}

/// Returns the packages that are linked into the binaries, as `NAME vVERSION`.
fn linked(target: &str) -> anyhow::Result<HashSet<String>> {
    let edges = ["tree", "--locked", "--edges", "normal,no-proc-macro", "--prefix", "none", "--format", "{p}"];
    let tree = output("cargo", &[&edges[..], &["--target", target, "-p", "kvd", "-p", "kvcli"]].concat())?;
    let names = tree.lines().filter(|line| !line.is_empty()).map(|line| {
        let words: Vec<&str> = line.split(' ').take(2).collect();
        words.join(" ")
    });
    Ok(names.collect())
}

/// Builds a bill of materials in CycloneDX format.
fn materials(parts: &[Package], libraries: &[Library]) -> anyhow::Result<Value> {
    let lock: Lock = toml::from_str(&fs::read_to_string("Cargo.lock")?)?;
    let mut components = vec![
        system_part(
            "glibc",
            output("getconf", &["GNU_LIBC_VERSION"])?.trim().trim_start_matches("glibc "),
            "LGPL-2.1-or-later",
        ),
        system_part("lua", LUA_VERSION, "MIT"),
        system_part("libgcc", output("gcc", &["-dumpfullversion"])?.trim(), "GPL-3.0-or-later WITH GCC-exception-3.1"),
        system_part(
            "rust",
            output("rustc", &["--version"])?.split(' ').nth(1).context("rustc printed no version")?,
            "MIT OR Apache-2.0",
        ),
    ];

    for part in parts {
        let locked = lock.package.iter().find(|locked| locked.name == part.name && locked.version == part.version);
        let checksum = locked
            .and_then(|locked| locked.checksum.as_ref())
            .with_context(|| format!("no checksum of {}", part.name))?;
        let url = format!("pkg:cargo/{}@{}", part.name, part.version);
        components.push(json!({
            "type": "library", "bom-ref": url, "name": part.name, "version": part.version, "purl": url,
            "licenses": [{ "expression": licence(part)? }],
            "hashes": [{ "alg": "SHA-256", "content": checksum }],
        }));
    }

    for Library { name, version, licence, .. } in libraries {
        let url = format!("pkg:npm/{name}@{version}");
        components.push(json!({
            "type": "library", "bom-ref": url, "name": name, "version": version, "purl": url,
            "licenses": [{ "expression": licence }],
        }));
    }

    Ok(json!({
        "bomFormat": "CycloneDX", "specVersion": "1.5", "version": 1,
        "metadata": { "component": {
            "type": "application", "bom-ref": "kvd", "name": "kvd", "version": env!("CARGO_PKG_VERSION"),
            "licenses": [{ "expression": "Apache-2.0 OR MIT" }],
        } },
        "components": components,
    }))
}

/// Describes a component that is not a crate, such as the statically linked C library.
fn system_part(name: &str, version: &str, licence: &str) -> Value {
    let url = format!("pkg:generic/{name}@{version}");
    json!({
        "type": "library", "bom-ref": url, "name": name, "version": version, "purl": url,
        "licenses": [{ "expression": licence }],
    })
}

/// Returns a package's SPDX licence expression, replacing the legacy slash with `OR`.
fn licence(part: &Package) -> anyhow::Result<String> {
    Ok(part.license.as_ref().with_context(|| format!("{} names no licence", part.name))?.replace('/', " OR "))
}

/// Lists the licences of all components, including each distinct text once.
fn licences(parts: &[Package], libraries: &[Library], lua_licence: String) -> anyhow::Result<String> {
    let mut names_by_text: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let mut document =
        String::from("kvd and kvcli include the following components. Their licence texts follow the list.\n\n");

    for part in parts {
        let name = format!("{} {}", part.name, part.version);
        document.push_str(&format!("{name}: {}\n", licence(part)?));
        for text in texts(part.manifest_path.parent().context("a manifest is in a directory")?)? {
            names_by_text.entry(text).or_default().push(name.clone());
        }
    }
    for Library { name, version, licence, licence_text } in libraries {
        document.push_str(&format!("{name} {version} (in the web console): {licence}\n"));
        names_by_text.entry(licence_text.clone()).or_default().push(format!("{name} {version}"));
    }

    document.push_str(&format!("Lua {LUA_VERSION}: MIT\n"));
    names_by_text.insert(lua_licence, vec![format!("Lua {LUA_VERSION}")]);
    document.push_str("the standard library of Rust: MIT OR Apache-2.0, see licences-of-rust.html\n");
    document.push_str("libgcc: GPL-3.0-or-later, with the GCC Runtime Library Exception\n");
    document.push_str(
        "the GNU C Library: LGPL-2.1-or-later; use `make dist` to relink the programs with another version\n",
    );
    names_by_text.insert(fs::read_to_string("dist/LGPL-2.1")?, vec!["the GNU C Library".to_owned()]);

    for (text, names) in names_by_text {
        document.push_str(&format!("\n{}\n{}\n\n{text}\n", "=".repeat(80), names.join(", ")));
    }
    Ok(document)
}

/// Extracts Lua's licence from the comment at the end of `lua.h`.
fn lua_licence(packages: &[Package]) -> anyhow::Result<String> {
    let package = packages.iter().find(|package| package.name == "lua-src").context("no package lua-src")?;
    let path = package.manifest_path.with_file_name(format!("lua-{LUA_VERSION}/lua.h"));
    let header = fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;

    let comment =
        header.lines().skip_while(|line| !line.starts_with("* Copyright")).take_while(|line| !line.ends_with("*/"));
    let lines: Vec<&str> = comment.map(|line| line.trim_start_matches(['*', ' '])).collect();
    ensure!(!lines.is_empty(), "no licence in {}", path.display());
    Ok(lines.join("\n"))
}

/// Collects a package's licence and notice files, including those of vendored code.
fn texts(dir: &Path) -> anyhow::Result<Vec<String>> {
    let mut texts = Vec::new();
    let entries = fs::read_dir(dir).with_context(|| format!("cannot list {}", dir.display()))?;
    for entry in entries {
        let entry = entry?;
        let path = entry.path();
        let name = entry.file_name().to_string_lossy().to_uppercase();
        if entry.file_type()?.is_dir() {
            texts.extend(self::texts(&path)?);
        } else if ["LICEN", "COPYING", "COPYRIGHT", "NOTICE", "UNLICEN"].iter().any(|prefix| name.starts_with(prefix)) {
            let text = fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
            texts.push(String::from_utf8_lossy(&text).replace("\r\n", "\n").trim_matches('\n').to_owned());
        }
    }

    texts.sort();
    texts.dedup();
    Ok(texts)
}

fn output(program: &str, args: &[&str]) -> anyhow::Result<String> {
    let output = Command::new(program).args(args).output().with_context(|| format!("cannot run {program}"))?;
    ensure!(output.status.success(), "{program} {} failed: {}", args[0], String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}
