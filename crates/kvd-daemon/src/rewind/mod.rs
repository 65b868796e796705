//! `kvd rewind`: exports the keys as they were at an earlier time or revision. It only reads the data directory and takes
//! no lock, so the server can keep running.

mod creations;
mod deletion;
mod family;
mod grouping;
mod list;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, anyhow, bail, ensure};
use kvd_cluster::{Moment, Past, RewindTarget, Rewound};
use kvd_files::{OutputFile, Readers, expand, quoted};
use kvd_journal::{RealDisk, Redo};
use kvd_store::{OfflineExport, PARTITIONS_DIR, has_data, is_replica_complete};
use kvd_types::{Key, Revision};

use crate::flags::RewindArgs;
use crate::{is_directory, note, print_line, print_warnings, progress};

/// The minimum time between two updates of the progress line.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

const LARGE_SNAPSHOT_BYTES: u64 = 16 << 20;

/// Runs the command on the data directory `dir`.
pub(crate) fn run(dir: &Path, args: &RewindArgs) -> anyhow::Result<ExitCode> {
    let target = args.to_time.map(RewindTarget::Time).or(args.to_revision.map(Revision).map(RewindTarget::Revision));
    // All files of a store are open at once. If the limit cannot be raised and is reached, opening a file reports it.
    let _ = kvd_server::raise_open_files_limit();
    let stores = Stores::find(dir)?;
    match target.zip(args.file.as_ref()) {
        Some((target, file)) => export(&stores, target, args.prefix.as_deref(), &expand(file)?)?,
        None => list::print(&stores)?,
    }
    Ok(ExitCode::SUCCESS)
}

/// The stores in a data directory: the directory itself, or the replicas of a node.
struct Stores {
    dir: PathBuf,
    /// The partition of each store, or a single `None` without partitions.
    partitions: Vec<Option<u16>>,
    /// A node's shared journal. After a power failure, it can hold the only copy of a replica's last writes.
    redo: Option<Redo>,
}

impl Stores {
    /// Finds the stores, and warns if the node lacks some partitions.
    fn find(dir: &Path) -> anyhow::Result<Stores> {
        let advice = "specify the server's data directory with --data-dir";
        ensure!(is_directory(dir)?, "{} is not a directory: {advice}", dir.display());
        let disk = RealDisk::open(dir)?;
        ensure!(has_data(dir), "no kvd data in {}: {advice}", dir.display());
        note(&format!("reading the data directory {}", dir.display()));

        let Some(count) = Past::open(&disk)?.partitions() else {
            return Ok(Stores { dir: dir.to_owned(), partitions: vec![None], redo: None });
        };

        let mut partitions = Vec::new();
        let mut missing = Vec::new();
        for number in 0..u16::try_from(count).context("the store has too many partitions")? {
            let path = replica_dir(dir, number);
            if is_replica_complete(&path).with_context(|| format!("cannot read {}", path.display()))? {
                partitions.push(Some(number));
            } else {
                missing.push(number.to_string());
            }
        }

        ensure!(!partitions.is_empty(), "this node holds no partition: run the command on another node");
        if !missing.is_empty() {
            note(&format!(
                "kvd: warning: this node holds only {} of {count} partitions, so the result is incomplete. Also run \
                 the command on nodes that hold the missing partitions: {}",
                partitions.len(),
                missing.join(", ")
            ));
        }
        Ok(Stores { dir: dir.to_owned(), partitions, redo: Some(Redo::read(&disk)?) })
    }

    fn is_partitioned(&self) -> bool {
        self.redo.is_some()
    }

    /// Opens the files of one store, and warns about those that are damaged.
    fn open(&self, partition: Option<u16>) -> anyhow::Result<Past> {
        let past = match partition.zip(self.redo.as_ref()) {
            None => Past::open(&RealDisk::open(&self.dir)?)?,
            Some((number, redo)) => {
                let disk = std::sync::Arc::new(RealDisk::open(replica_dir(&self.dir, number))?);
                Past::open(&*redo.overlay(number, disk)?)?
            }
        };

        for (file, what) in past.damaged() {
            note(&format!("kvd: warning: {file} is damaged and is not used: {what}"));
        }
        Ok(past)
    }

    /// Opens the stores one at a time and passes each to `visit`, with a progress line.
    fn for_each(&self, visit: &mut dyn FnMut(Past, &mut Progress) -> anyhow::Result<()>) -> anyhow::Result<()> {
        let is_slow = self.is_partitioned() || has_large_snapshot(&self.dir);
        for (index, partition) in self.partitions.iter().enumerate() {
            let past = in_partition(*partition, self.open(*partition))?;
            let label = partition.map(|_| format!("replica {} of {}: ", index + 1, self.partitions.len()));
            in_partition(*partition, visit(past, &mut Progress::new(label.unwrap_or_default(), is_slow)))?;
        }
        Ok(())
    }
}

/// Adds the partition, if there is one, to an error.
fn in_partition<T>(partition: Option<u16>, result: anyhow::Result<T>) -> anyhow::Result<T> {
    match partition {
        Some(number) => result.with_context(|| format!("partition {number}")),
        None => result,
    }
}

/// Returns whether loading a snapshot may take a noticeable time. Unreadable files are reported when they are opened.
fn has_large_snapshot(dir: &Path) -> bool {
    let files = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let mut snapshots = files.filter(|file| file.path().extension().is_some_and(|kind| kind == "snapshot"));
    snapshots.any(|file| file.metadata().is_ok_and(|metadata| metadata.len() >= LARGE_SNAPSHOT_BYTES))
}

fn replica_dir(dir: &Path, partition: u16) -> PathBuf {
    dir.join(PARTITIONS_DIR).join(partition.to_string())
}

/// A progress line that limits how often it is redrawn.
struct Progress {
    line: progress::Line,
    label: String,
    shown: Instant,
}

impl Progress {
    /// Creates the line. Loading a snapshot reports no progress, so it is announced at once if `is_slow` is set.
    fn new(label: String, is_slow: bool) -> Progress {
        let line = progress::Line::new();
        if is_slow {
            line.show(&format!("{label}loading a snapshot"));
        }
        Progress { line, label, shown: Instant::now() }
    }

    fn show(&mut self, text: &dyn Fn() -> String) {
        if self.shown.elapsed() >= PROGRESS_INTERVAL {
            self.shown = Instant::now();
            self.line.show(&format!("{}{}", self.label, text()));
        }
    }

    fn reached(&mut self, moment: Moment) {
        self.show(&|| format!("reading the commits of {}", time(moment.time_ms)));
    }
}

fn export(stores: &Stores, target: RewindTarget, prefix: Option<&str>, path: &Path) -> anyhow::Result<()> {
    match target {
        RewindTarget::Revision(_) if stores.is_partitioned() => {
            bail!("each partition has its own revisions: use --to-time instead of --to-revision")
        }
        RewindTarget::Time(time_ms) if u128::from(time_ms) > SystemTime::UNIX_EPOCH.elapsed()?.as_millis() => {
            bail!("{} is in the future: specify an earlier time, in UTC", time(time_ms))
        }
        _ => {}
    }

    let prefix = match prefix.filter(|prefix| !prefix.is_empty()) {
        Some(prefix) => Key::new(prefix.as_bytes().to_vec()).map_err(|error| anyhow!("invalid --prefix: {error}"))?,
        None => Key::empty(),
    };

    let cannot_write = || format!("cannot write {}", path.display());
    let is_stdout = path.as_os_str() == "-";
    let file = if is_stdout { OutputFile::stdout() } else { OutputFile::create(path, Readers::Owner) };
    let mut file = file.with_context(cannot_write)?;
    let mut export = OfflineExport::new(prefix, stores.is_partitioned());
    let mut last = None;
    stores.for_each(&mut |mut past, progress| {
        let random = || getrandom::u64().context("cannot get random numbers from the operating system");
        let config = kvd_engine::Config { hash_key: [random()?, random()?], ..kvd_engine::Config::default() };

        let (engine, moment) = match past.rewind(target, config, &mut |moment| progress.reached(moment))? {
            Rewound::Store(engine, moment) => (engine, moment),
            Rewound::BeginsAt(first) => bail!(
                "cannot go back that far: the files begin at {}. Choose a later target or restore a backup. To keep \
                 more in the future, set storage.keep_for",
                shown(first)
            ),
            Rewound::EndsAt(end) => bail!("the files end at {}: choose an earlier target", shown(end)),
            Rewound::CommittedThrough(end) => bail!(
                "the log after {} is not yet known to be committed: try again in a few seconds, or choose an earlier \
                 target",
                shown(end)
            ),
        };

        // Close the data files, so that the space of any that were purged meanwhile is freed.
        drop(past);
        last = Some(moment);
        export
            .add(&engine, &mut file, &mut |keys| progress.show(&|| format!("wrote {keys} keys")))
            .with_context(cannot_write)
    })?;

    let keys = export.finish(&mut file).with_context(cannot_write)?;
    let is_replacing = !is_stdout && path.is_file();
    if keys == 0 && is_replacing && path.metadata()?.len() > 0 {
        bail!(
            "no key existed then, so {} is unchanged: check --prefix and the target, or remove the file",
            quoted(path)
        );
    }
    print_warnings(file.finish().with_context(cannot_write)?);
    if is_replacing {
        note(&format!("replaced the existing file {}", quoted(path)));
    }
    if stores.is_partitioned() {
        note("kvd: warning: a write to several partitions at about that time may be included only in part");
    }

    let revision = match last {
        Some(last) if !stores.is_partitioned() => format!(" as of revision {}", last.revision),
        _ => String::new(),
    };
    let noun = if keys == 1 { "key" } else { "keys" };
    if is_stdout {
        note(&format!("wrote {keys} {noun}{revision}"));
        return Ok(());
    }
    print_line(&format!("wrote {keys} {noun}{revision} to {}", quoted(path)))
}

fn shown(moment: Moment) -> String {
    format!("{} (revision {})", time(moment.time_ms), moment.revision)
}

/// Formats a time in ms since the Unix epoch as `--to-time` accepts it.
fn time(time_ms: u64) -> String {
    humantime::format_rfc3339_millis(SystemTime::UNIX_EPOCH + Duration::from_millis(time_ms)).to_string()
}
