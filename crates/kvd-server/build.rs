//! Compresses the files of the web console, and generates the table that `src/rest/console.rs` includes. The build
//! downloads nothing and needs no Node.js.

use std::error::Error;
use std::fmt::Write as _;
use std::hash::{DefaultHasher, Hasher};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::{env, fs};

use flate2::Compression;
use flate2::write::GzEncoder;

const WEB_DIR: &str = "../../console/web";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed={WEB_DIR}");
    let out_dir = PathBuf::from(env::var("OUT_DIR")?);
    let mut paths = files_below(Path::new(WEB_DIR))?;
    // The order of a directory varies between file systems, but the binary must be reproducible.
    paths.sort();

    let mut table = String::from("&[\n");
    for (index, path) in paths.iter().enumerate() {
        let Some(content_type) = content_type(path) else { continue };
        let content = fs::read(path)?;
        let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
        encoder.write_all(&content)?;
        let compressed = out_dir.join(format!("{index}.gz"));
        fs::write(&compressed, encoder.finish()?)?;

        let mut hasher = DefaultHasher::new();
        hasher.write(&content);
        let name = path.strip_prefix(WEB_DIR)?;
        // The tag is weak because it identifies both the compressed and the uncompressed response.
        let etag = format!("W/\"{:016x}\"", hasher.finish());
        writeln!(
            table,
            "File {{ name: {name:?}, content_type: {content_type:?}, etag: {etag:?}, gzip: include_bytes!({compressed:?}) }},"
        )?;
    }

    Ok(fs::write(out_dir.join("console_files.rs"), table + "]\n")?)
}

fn files_below(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            files.extend(files_below(&path)?);
        } else {
            files.push(path);
        }
    }
    Ok(files)
}

/// Returns the media type of a file, or `None` for a file that is not served, such as a licence or a type declaration.
fn content_type(path: &Path) -> Option<&'static str> {
    match path.extension()?.to_str()? {
        "html" => Some("text/html; charset=utf-8"),
        "css" => Some("text/css; charset=utf-8"),
        "js" => Some("text/javascript; charset=utf-8"),
        _ => None,
    }
}
