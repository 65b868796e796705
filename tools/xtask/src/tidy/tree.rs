//! Loads the repository's files once for all rules, using git to list them.

use std::path::PathBuf;
use std::process::Command;
use std::{fs, io};

use anyhow::{Context, ensure};

use super::Violation;
use super::rust::RustSource;

/// The directory with the data of earlier releases and its scripts, to which no rule applies.
const FROZEN: &str = "tests/compat/";

/// The files of the repository or of a test fixture.
pub(super) struct Tree {
    pub(super) files: Vec<File>,
}

pub(super) struct File {
    /// The path from the repository root, separated by `/`.
    pub(super) path: String,
    /// The contents, or `None` if they are not UTF-8.
    pub(super) text: Option<String>,
    /// The tokens, or `None` if the file is not valid Rust.
    pub(super) rust: Option<RustSource>,
}

impl Tree {
    /// Loads all files that git tracks or does not ignore. A frozen file has only its path, so that links can name it.
    pub(super) fn of_repository() -> anyhow::Result<Tree> {
        let mut files: Vec<File> = sources()?.into_iter().map(|(path, bytes)| File::new(&path, bytes)).collect();
        for file in files.iter_mut().filter(|file| file.path.starts_with(FROZEN)) {
            file.text = None;
            file.rust = None;
        }

        files.sort_by(|a, b| a.path.cmp(&b.path));
        Ok(Tree { files })
    }

    #[cfg(test)]
    pub(super) fn of<'a>(files: impl IntoIterator<Item = (&'a str, &'a str)>) -> Tree {
        Tree { files: files.into_iter().map(|(path, text)| File::new(path, text.into())).collect() }
    }

    pub(super) fn text(&self, path: &str) -> Option<&str> {
        self.files.iter().find(|file| file.path == path)?.text.as_deref()
    }

    /// Returns all UTF-8 files and their contents.
    pub(super) fn texts(&self) -> impl Iterator<Item = (&File, &str)> {
        self.files.iter().filter_map(|file| Some((file, file.text.as_deref()?)))
    }

    /// Returns all Rust files and their tokens.
    pub(super) fn rust(&self) -> impl Iterator<Item = (&File, &RustSource)> {
        self.files.iter().filter_map(|file| Some((file, file.rust.as_ref()?)))
    }

    /// Returns the UTF-8 files whose names end with `suffix`.
    pub(super) fn named(&self, suffix: &str) -> impl Iterator<Item = (&File, &str)> {
        self.texts().filter(move |(file, _)| file.path.ends_with(suffix))
    }
}

impl File {
    fn new(path: &str, bytes: Vec<u8>) -> File {
        let text = String::from_utf8(bytes).ok();
        let rust = match &text {
            Some(text) if path.ends_with(".rs") => RustSource::parse(path, text),
            _ => None,
        };
        File { path: path.to_owned(), text, rust }
    }

    pub(super) fn violation(&self, line: usize, advice: impl Into<String>) -> Violation {
        Violation { path: self.path.clone(), line, advice: advice.into() }
    }
}

/// A file's path from the repository root, and its contents.
type Source = (String, Vec<u8>);

/// Returns all files that git tracks or does not ignore.
fn sources() -> anyhow::Result<Vec<Source>> {
    let root = String::from_utf8(git(&["rev-parse", "--show-toplevel"])?)?;
    let root = PathBuf::from(root.trim_end());
    let root_arg = root.to_str().context("the repository's path is not UTF-8")?;
    let names = git(&["-C", root_arg, "ls-files", "-z", "--cached", "--others", "--exclude-standard"])?;

    let mut files = Vec::new();
    for name in names.split(|&byte| byte == 0).filter(|name| !name.is_empty()) {
        let path = str::from_utf8(name).context("a file name is not UTF-8")?;
        match fs::read(root.join(path)) {
            Ok(bytes) => files.push((path.to_owned(), bytes)),
            // The file was deleted, but the deletion is not staged yet.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error).with_context(|| format!("cannot read {path}")),
        }
    }
    Ok(files)
}

fn git(args: &[&str]) -> anyhow::Result<Vec<u8>> {
    let output = Command::new("git").args(args).output().context("cannot run git to list the files")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "git {}: {}", args.join(" "), stderr.trim_end());
    Ok(output.stdout)
}
