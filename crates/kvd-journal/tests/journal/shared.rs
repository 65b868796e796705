//! Tests the shared journal of a node: power cuts at every I/O call, damaged and missing files, and the format's fixture.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use kvd_journal::{
    Disk, DiskFile, DiskLock, Error, Policy, Recovery, Redo, SharedFile, SharedJournal, Writer, check_member,
};
use kvd_testkit::crash::{self, Ended, workload};
use kvd_testkit::disk::{Call, Geometry, SimDisk};
use kvd_testkit::scaled;
use kvd_testkit::sweep::sweep;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::formats::{self, fixtures};
use crate::replicated::{Member, Model, ended};
use crate::support::{self, Commits, put};

const REPLICAS: usize = 2;

/// A small file, so that a short workload fills it several times.
const FILE_BYTES: u64 = 4 << 10;

const FIRST_FILE: &str = "shared-journal.0";

/// A subdirectory of a simulated disk, which has only one directory. Its files' names start with `prefix`.
#[derive(Clone)]
struct Directory {
    disk: SimDisk,
    prefix: String,
}

struct NoLock;

impl DiskLock for NoLock {}

impl Directory {
    fn path(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }
}

impl Disk for Directory {
    fn location(&self) -> String {
        self.prefix.clone()
    }

    fn lock(&self) -> io::Result<Box<dyn DiskLock>> {
        Ok(Box::new(NoLock))
    }

    fn lock_shared(&self) -> io::Result<Box<dyn DiskLock>> {
        self.lock()
    }

    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.disk.list()?.iter().filter_map(|name| name.strip_prefix(&self.prefix).map(str::to_owned)).collect())
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        self.disk.create(&self.path(name))
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        self.disk.open(&self.path(name))
    }

    fn open_to_write(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        self.disk.open_to_write(&self.path(name))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.disk.rename(&self.path(from), &self.path(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.disk.remove(&self.path(name))
    }

    fn free_bytes(&self) -> u64 {
        self.disk.free_bytes()
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.disk.sync_dir()
    }
}

/// The expected state of one replica.
#[derive(Clone, Default)]
pub(crate) struct Expected {
    log: Model,
    /// How often the replica has been replaced by an empty one.
    generation: u32,
}

impl Expected {
    fn directory(&self, disk: &SimDisk, partition: usize) -> Directory {
        Directory { disk: disk.clone(), prefix: format!("{partition}.{}/", self.generation) }
    }
}

/// The workload of a node, derived from a seed.
#[derive(Clone)]
pub(crate) struct Node {
    random: SmallRng,
    steps: usize,
}

/// A node that has started.
struct Running<'a> {
    disk: &'a SimDisk,
    random: &'a mut SmallRng,
    replicas: Vec<(Member, Writer)>,
    expected: &'a mut [Expected; REPLICAS],
    /// `None` if the journal could not be created or has failed.
    journal: Option<SharedJournal>,
    /// The file that waits for a checkpoint.
    full: Option<SharedFile>,
}

impl crash::Workload for Node {
    type Oracle = [Expected; REPLICAS];

    fn new(seed: u64) -> Node {
        let mut random = SmallRng::seed_from_u64(seed);
        Node { steps: random.random_range(5..30), random }
    }

    fn geometry(&self) -> Geometry {
        Geometry { page: 256, sector: 64 }
    }

    fn run(&mut self, disk: &SimDisk, expected: &mut Self::Oracle) -> Result<(), Ended> {
        restore(disk, expected).map_err(|error| ended(disk, format!("recovery failed: {error}")))?;

        let mut node =
            Running { disk, random: &mut self.random, replicas: Vec::new(), expected, journal: None, full: None };
        // As in the server, the replicas sync their own segments if the journal cannot be created.
        node.journal = SharedJournal::create(disk, FILE_BYTES, node.random.random()).ok();
        for partition in 0..REPLICAS {
            let replica = node.open(partition)?;
            node.replicas.push(replica);
        }

        for _ in 0..self.steps {
            let stepped = match node.random.random_range(0..100) {
                0..65 => node.write_together(),
                65..80 => node.checkpoint(),
                80..96 => node.step_alone(),
                _ => Ok(node.replace()?),
            };
            match stepped {
                Ok(()) | Err(Error::DiskFull { .. }) => {}
                // A replica restarts after receiving a snapshot.
                Err(Error::Closed) => return Ok(()),
                Err(error) => return Err(ended(disk, format!("a step fails: {error}"))),
            }
        }
        Ok(())
    }

    fn idle(&self) -> Node {
        Node { steps: 0, ..self.clone() }
    }
}

fn restore(disk: &SimDisk, expected: &[Expected]) -> Result<(), Error> {
    let redo = Redo::read(disk)?;
    expected.iter().enumerate().try_for_each(|(partition, replica)| {
        let directory: Arc<dyn Disk> = Arc::new(replica.directory(disk, partition));
        redo.check(&directory)?;
        redo.replay(partition as u16, &*directory)
    })
}

impl Running<'_> {
    fn open(&mut self, partition: usize) -> Result<(Member, Writer), Ended> {
        let member: Member = crash::Workload::new(self.random.random());
        let expected = &mut self.expected[partition];
        let writer = member.open(self.disk, &expected.directory(self.disk, partition), &mut expected.log)?;
        Ok((member, writer))
    }

    /// Appends entries or a vote to each log, and makes them durable with one fsync.
    fn write_together(&mut self) -> Result<(), Error> {
        let mut votes = [false; REPLICAS];
        for (partition, (member, writer)) in self.replicas.iter_mut().enumerate() {
            let log = &mut self.expected[partition].log;
            if self.journal.is_some() {
                writer.start_sharing()?;
            }
            if self.random.random_range(0..4) == 0 {
                let vote = Bytes::from(vec![self.random.random(); self.random.random_range(1..40)]);
                log.add_vote(vote.clone());
                votes[partition] = writer.append_hard_state(vote)?;
            } else {
                member.append(writer, log)?;
            }
        }

        let mut added = [false; REPLICAS];
        if let Some(journal) = &mut self.journal {
            added = std::array::from_fn(|partition| journal.add(partition as u16, &self.replicas[partition].1));
            if journal.sync().is_err() {
                self.journal = None;
                added = [false; REPLICAS];
            }
        }

        for (partition, (_, writer)) in self.replicas.iter_mut().enumerate() {
            if added[partition] {
                writer.note_shared()
            } else {
                writer.sync()?
            }
            self.expected[partition].log.acknowledge(votes[partition]);
        }

        if let Some(file) = self.journal.as_mut().and_then(SharedJournal::switch_if_full) {
            self.full = Some(file);
        }
        Ok(())
    }

    fn checkpoint(&mut self) -> Result<(), Error> {
        let Some(file) = self.full.take() else { return Ok(()) };
        let Some(journal) = &mut self.journal else { return Ok(()) };

        self.replicas.iter_mut().try_for_each(|(_, writer)| writer.mark(0).map(drop))?;
        journal.reuse(file.clear()?);
        Ok(())
    }

    /// Runs an operation that uses the replica's own files, such as a truncation or a snapshot.
    fn step_alone(&mut self) -> Result<(), Error> {
        let partition = self.random.random_range(0..REPLICAS);
        let (member, writer) = &mut self.replicas[partition];
        member.step(writer, &mut self.expected[partition].log)
    }

    /// Replaces a replica with an empty one, whose segments have the same numbers as those in the journal's copies.
    fn replace(&mut self) -> Result<(), Ended> {
        let partition = self.random.random_range(0..REPLICAS);
        let expected = &mut self.expected[partition];
        *expected = Expected { log: Model::default(), generation: expected.generation + 1 };
        self.replicas[partition] = self.open(partition)?;
        Ok(())
    }
}

#[test]
fn logs_that_share_a_journal_survive_every_crash() {
    let summary = sweep("images of a shared journal", "KVD_CRASH_IMAGES", scaled(30_000), workload::<Node>);
    println!("{}", summary.unwrap_or_else(|what| panic!("{what}")));
}

/// Returns a disk after a power cut. Three entries of partition 5 were acknowledged, and only the shared journal has them.
fn crashed() -> SimDisk {
    crashed_after(&["one", "two", "three"].map(|value| vec![put("key", value)]))
}

/// Like `crashed`, with one entry for each commit.
pub(crate) fn crashed_after(commits: &[Vec<kvd_types::Effect<'static>>]) -> SimDisk {
    let disk = SimDisk::new();
    let mut journal = SharedJournal::create(&disk, 1 << 10, 7).unwrap();
    let recovery = Recovery::open(Arc::new(disk.clone()), support::options(Policy::Off)).unwrap().replicate();
    let mut writer = recovery.load(&mut Commits::default()).unwrap().resume(1_700_000_000_000).unwrap();
    writer.start_sharing().unwrap();

    let synced: Vec<_> = disk.names().into_iter().filter(|name| name.ends_with(".journal")).collect();
    let synced: Vec<_> = synced.into_iter().map(|name| (disk.bytes(&name), name)).collect();

    for effects in commits {
        formats::append_unsynced(&mut writer, 3, effects);
        assert!(journal.add(5, &writer));
        journal.sync().unwrap();
        writer.note_shared();
    }

    let disk = disk.copy();
    for (bytes, name) in synced {
        disk.put(&name, bytes);
    }
    disk
}

fn last_index(disk: Arc<dyn Disk>) -> u64 {
    check_member(disk, &mut Commits::default()).unwrap().report.last.0
}

#[test]
fn format_12_matches_its_fixture_and_opens() {
    formats::assert_matches_fixture(12, &crashed());
    let disk = fixtures(12);
    assert_eq!(formats::versions(&disk, ""), [12; 3]);

    let redo = Redo::read(&disk).unwrap();
    let replica: Arc<dyn Disk> = Arc::new(disk.clone());
    redo.check(&replica).unwrap();
    assert_eq!(last_index(redo.overlay(5, Arc::clone(&replica)).unwrap()), 3);

    redo.replay(4, &disk).unwrap();
    assert_eq!(
        last_index(Arc::clone(&replica)),
        0,
        "neither an overlay nor another partition's replay changes the files"
    );

    redo.replay(5, &disk).unwrap();
    assert_eq!(formats::replayed(&disk, 3), ["one", "two", "three"].map(|value| vec![put("key", value)]));
}

#[test]
fn older_replica_keeps_its_entries_when_it_starts_to_share() {
    let disk = fixtures(3);
    let expected = formats::replayed(&disk, 3);
    formats::append(&disk, 3, &[]).start_sharing().unwrap();
    assert_eq!(formats::versions(&disk, ".journal").last(), Some(&18));
    assert_eq!(formats::replayed(&disk, 3), expected);
}

/// Returns a disk after a crash and a restart, which has replayed the shared journal.
fn restarted() -> SimDisk {
    let disk = crashed();
    Redo::read(&disk).unwrap().replay(5, &disk).unwrap();
    disk
}

fn assert_recovers(disk: &SimDisk) {
    let redo = Redo::read(disk).unwrap();
    let replica: Arc<dyn Disk> = Arc::new(disk.clone());
    redo.check(&replica).unwrap();
    assert_eq!(last_index(redo.overlay(5, replica).unwrap()), 3);
}

#[test]
fn failed_write_of_a_header_does_not_prevent_recovery() {
    for write in 0..3 {
        let disk = restarted();
        let file = SharedJournal::create(&disk, 1 << 10, 8).unwrap().into_active();
        disk.fail(Call::Write, write, io::ErrorKind::Other);
        assert!(file.clear().is_err());
        assert_recovers(&disk);
    }
}

#[test]
fn retry_after_a_failed_directory_sync_makes_the_files_durable() {
    let disk = restarted();
    for name in ["shared-journal.0", "shared-journal.1"] {
        disk.remove(name).unwrap();
    }
    disk.sync_dir().unwrap();

    disk.fail(Call::SyncDir, 0, io::ErrorKind::Other);
    assert!(SharedJournal::create(&disk, 1 << 10, 8).is_err());
    SharedJournal::create(&disk, 1 << 10, 9).unwrap();
    assert_recovers(&disk.after_power_cut(0));
}

#[test]
fn missing_or_damaged_journal_is_refused_until_a_clean_shutdown() {
    let flip = |offset: usize| {
        move |disk: &SimDisk| {
            let mut bytes = disk.bytes(FIRST_FILE);
            bytes[offset] ^= 1;
            disk.put(FIRST_FILE, bytes);
        }
    };
    let faults: [&dyn Fn(&SimDisk); 5] = [
        &|disk| disk.remove(FIRST_FILE).unwrap(),
        &|disk| disk.truncate(FIRST_FILE, 100).unwrap(),
        &flip(14),
        &flip(40),
        &flip(100),
    ];

    for fault in faults {
        let disk = crashed();
        fault(&disk);
        let check = || Redo::read(&disk).unwrap().check(&(Arc::new(disk.clone()) as Arc<dyn Disk>));
        let error = check().unwrap_err().to_string();
        assert!(error.contains(FIRST_FILE), "{error}");

        let mut writer = formats::append(&disk, 3, &[]);
        writer.start_sharing().unwrap();
        writer.close(0).unwrap();
        check().unwrap();
    }
}
