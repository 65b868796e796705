//! Stores real files under their paths and reads them back. By default the test uses an evenly spread sample of the
//! system's headers and programs; with `KVD_TREE=all` it uses all of them.

use std::env;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use kvd_testkit::{Server, binary};

const ROOTS: [&str; 3] = ["/usr/include", "/usr/bin", "/usr/lib"];

/// The number of files in the default sample.
const SAMPLE: usize = 200;

/// The server's value size limit. Larger files are skipped.
const VALUE_BYTES_MAX: u64 = 64 << 20;

fn files_below(directory: &Path, files: &mut Vec<PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let kind = entry.file_type()?;
        if kind.is_dir() {
            files_below(&entry.path(), files)?;
        } else if kind.is_file() {
            files.push(entry.path());
        }
    }
    Ok(())
}

fn kvcli(server: &Server, args: &[&std::ffi::OsStr]) -> Output {
    let output = Command::new(binary("kvcli")).args(args).env("KVD_URL", server.url()).output().unwrap();
    assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    output
}

#[test]
fn a_tree_of_files_comes_back_byte_for_byte() {
    let mut files = Vec::new();
    for root in ROOTS.map(Path::new).into_iter().filter(|root| root.is_dir()) {
        files_below(root, &mut files).unwrap();
    }
    files.sort();

    let file_count = files.len();
    if env::var_os("KVD_TREE").is_none_or(|which| which != "all") {
        files = files.into_iter().step_by(file_count.div_ceil(SAMPLE).max(1)).collect();
    }
    // Some programs are readable only by root.
    files.retain(|file| fs::File::open(file).is_ok() && fs::metadata(file).unwrap().len() <= VALUE_BYTES_MAX);
    assert!(files.len() >= SAMPLE / 2, "only {} of {file_count} files can be tried", files.len());

    let server = Server::start();
    let mut bytes = 0;
    for file in &files {
        kvcli(&server, &["set".as_ref(), "-k".as_ref(), file.as_ref(), "--value-file".as_ref(), file.as_ref()]);
    }

    for file in &files {
        let value = kvcli(&server, &["get".as_ref(), "-k".as_ref(), file.as_ref()]).stdout;
        assert!(value == fs::read(file).unwrap(), "{} came back changed", file.display());
        bytes += value.len();
    }

    let stats = String::from_utf8(kvcli(&server, &["stats".as_ref()]).stdout).unwrap();
    assert!(stats.contains(&format!("keys {}\nvalue_bytes {bytes}\n", files.len())), "{stats}");
    println!("{} of {file_count} files, {bytes} bytes", files.len());
}
