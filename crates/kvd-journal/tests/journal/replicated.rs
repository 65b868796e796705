//! Tests the journal as a Raft log, with terms, suffix truncation and a persistent vote, under power cuts, full disks
//! and I/O errors. The recovered log must match the model either before or after the interrupted operation.

use std::io::ErrorKind;
use std::sync::Arc;

use bytes::Bytes;
use kvd_journal::{
    Batch, Commit, Disk, Encoded, Error, Options, PartContents, Policy, Purpose, Recovery, Replayed, ReserveError,
    SharedState, Writer, between, check, inspect, read_member,
};
use kvd_testkit::crash::{self, Ended, workload};
use kvd_testkit::disk::{Call, Geometry, SimDisk};
use kvd_testkit::scaled;
use kvd_testkit::sweep::sweep;
use kvd_types::{Effect, Revision};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::support::{self, Commits, entry, options, put};

/// A log entry's term and effects.
type Entry = (u32, Vec<Effect<'static>>);

/// The expected state of a member's log.
#[derive(Clone, Default)]
pub(crate) struct Model {
    /// The entries, starting at index 1.
    log: Vec<Entry>,
    /// The number of durable entries.
    durable: usize,
    /// The number of entries that are committed and included in a snapshot.
    committed: usize,
    /// The target length of a truncation that is in progress.
    truncating: Option<usize>,
    /// The saved votes, oldest first. Recovery may return any of them from index `vote` on.
    votes: Vec<Bytes>,
    vote: usize,
    /// The log covered by a snapshot from another member, and whether that snapshot has been fully received.
    arriving: Option<(Vec<Entry>, bool)>,
}

impl Model {
    /// Records that all entries are durable, and the last vote too if `includes_vote` is set.
    pub(crate) fn acknowledge(&mut self, includes_vote: bool) {
        self.durable = self.log.len();
        if includes_vote {
            self.vote = self.votes.len() - 1;
        }
    }

    /// Records a vote that is about to be written.
    pub(crate) fn add_vote(&mut self, vote: Bytes) {
        self.votes.push(vote);
    }

    /// Checks the entries returned by recovery against the model.
    fn recovered(&mut self, last: usize, found: &[Commit]) -> Result<(), String> {
        match &self.arriving {
            // A killed process may not have synced the snapshot's name, so the snapshot counts only once the log is resumed.
            Some((log, _)) if log.len() == last && found.is_empty() => return Ok(()),
            Some((_, true)) => return Err(format!("the log ends at {last}, before another member's snapshot")),
            _ => {}
        }

        let may_end = self.truncating == Some(last) || (self.durable..=self.log.len()).contains(&last);
        if !may_end {
            let Model { durable, truncating, .. } = self;
            return Err(format!("{last} entries, of which {durable} were durable, cut to {truncating:?}"));
        }

        for commit in found {
            let index = commit.revision.0 as usize;
            let (term, effects) = &self.log[index - 1];
            if (commit.term, &commit.effects) != (*term, effects) {
                return Err(format!("entry {index} of term {term} is {commit:?}"));
            }
        }

        let first = found.first().map_or(last + 1, |commit| commit.revision.0 as usize);
        if first > self.committed + 1 || found.len() != last + 1 - first {
            return Err(format!("{} entries from {first} on, up to {last}", found.len()));
        }

        Ok(())
    }

    fn resumed(&mut self, last: usize, vote: Option<&Bytes>) -> Result<(), String> {
        let allowed = &self.votes[self.vote.min(self.votes.len())..];
        let is_allowed = vote.map_or(self.vote == 0, |vote| allowed.contains(vote));
        if !is_allowed {
            return Err(format!("the vote is {vote:?}, not of {allowed:?}"));
        }

        if let Some((log, _)) = self.arriving.take().filter(|(log, _)| log.len() == last) {
            self.log = log;
            self.committed = last;
        }

        self.log.truncate(last);
        self.durable = last;
        self.truncating = None;
        // Index 0 is a placeholder for "no vote".
        self.vote = usize::from(vote.is_some());
        self.votes = [Bytes::new()].into_iter().chain(vote.cloned()).collect();
        Ok(())
    }
}

/// Replays the log without resuming it for writing.
fn load<D: Disk + Clone + 'static>(disk: &D, options: Options) -> Result<(Replayed, Vec<Commit>), Error> {
    let mut found = Commits::default();
    let replayed = Recovery::open(Arc::new(disk.clone()), options)?.replicate().load(&mut found)?;
    Ok((replayed, found.commits))
}

/// The workload of a cluster member, derived from a seed.
#[derive(Clone)]
pub(crate) struct Member {
    options: Options,
    random: SmallRng,
    term: u32,
    steps: usize,
}

impl crash::Workload for Member {
    type Oracle = Model;

    fn new(seed: u64) -> Member {
        let mut random = SmallRng::seed_from_u64(seed);
        let options = Options { entropy: random.random(), ..support::options(Policy::Off) };
        Member { options, term: 1, steps: random.random_range(5..40), random }
    }

    fn geometry(&self) -> Geometry {
        Geometry { page: 256, sector: 64 }
    }

    fn run(&mut self, disk: &SimDisk, model: &mut Model) -> Result<(), Ended> {
        let mut writer = self.open(disk, disk, model)?;

        for _ in 0..self.steps {
            match self.step(&mut writer, model) {
                Ok(()) | Err(Error::DiskFull { .. }) => {}
                // The member restarts after receiving a snapshot.
                Err(Error::Closed) => return Ok(()),
                Err(error) => return Err(ended(disk, format!("a step fails: {error}"))),
            }

            let read = read(disk, model.committed, &writer).map_err(|error| ended(disk, error.to_string()))?;
            if read != model.log[model.committed..] {
                return Err(Ended::Broken(format!("{read:?} is read, not {:?}", model.log)));
            }
        }

        if self.steps > 0 && self.random.random() {
            writer.close(0).map_err(|error| ended(disk, format!("close fails: {error}")))?;
            model.durable = model.log.len();
        }
        Ok(())
    }

    fn idle(&self) -> Member {
        Member { steps: 0, ..self.clone() }
    }
}

impl Member {
    /// Recovers the log in `directory`, which is on `disk`, and checks it against the model.
    pub(crate) fn open<D: Disk + Clone + 'static>(
        &self,
        disk: &SimDisk,
        directory: &D,
        model: &mut Model,
    ) -> Result<Writer, Ended> {
        let (replayed, found) =
            load(directory, self.options).map_err(|error| ended(disk, format!("recovery failed: {error}")))?;
        model.recovered(replayed.report().last.0 as usize, &found).map_err(Ended::Broken)?;

        let writer = replayed.resume(0).map_err(|error| match error {
            Error::DiskFull { .. } => Ended::Full,
            error => ended(disk, format!("resume fails: {error}")),
        })?;
        if !writer.has_begun() {
            return Err(Ended::Full);
        }
        model.resumed(writer.last().0 as usize, writer.hard_state()).map_err(Ended::Broken)?;

        // Elections need the term of the last entry, so it must stay readable regardless of purges.
        let before_last = model.log.len().saturating_sub(1).max(model.committed.min(model.log.len()));
        let newest = read(directory, before_last, &writer).map_err(|error| ended(disk, error.to_string()))?;
        if newest != model.log[before_last..] {
            return Err(Ended::Broken(format!("the last entry is {newest:?}, not {:?}", model.log.last())));
        }
        Ok(writer)
    }

    pub(crate) fn step(&mut self, writer: &mut Writer, model: &mut Model) -> Result<(), Error> {
        self.term += u32::from(self.random.random_range(0..5) == 0);

        match self.random.random_range(0..100) {
            0..50 => self.append(writer, model)?,
            50..60 => {
                writer.sync()?;
                model.durable = model.log.len();
            }
            60..75 => {
                let vote = Bytes::from(vec![self.random.random(); self.random.random_range(1..40)]);
                model.votes.push(vote.clone());
                if self.random.random() {
                    writer.stage_hard_state(vote);
                } else {
                    writer.save_hard_state(vote)?;
                    model.vote = model.votes.len() - 1;
                    model.durable = model.log.len();
                }
            }
            75..90 => self.truncate(writer, model, model.committed)?,
            90..94 => self.snapshot(writer, model)?,
            94..96 => self.receive(writer, model)?,
            _ => drop(writer.ensure_space(|| 0)?),
        }

        Ok(())
    }

    pub(crate) fn append(&mut self, writer: &mut Writer, model: &mut Model) -> Result<(), Error> {
        let mut batches = Vec::new();
        for _ in 0..self.random.random_range(1..4) {
            let key = format!("key{}", self.random.random_range(0..4));
            let effects = match self.random.random_range(0..4) {
                // An empty entry, like the first entry of a new leader.
                0 => Vec::new(),
                _ => vec![put(&key, vec![self.random.random(); self.random.random_range(0..600)])],
            };
            let index = Revision(model.log.len() as u64 + 1);
            let encoded = Encoded::entry(b"a note", [(index, &Encoded::new(&effects).unwrap())]).unwrap();

            let reserved = loop {
                match writer.space().reserve(encoded.size(), Purpose::Write, writer.last()) {
                    Err(ReserveError::Wait { .. }) => drop(writer.ensure_space(|| 0)),
                    reserved => break reserved,
                }
            };
            if let Ok(reservation) = reserved {
                model.log.push((self.term, effects));
                batches.push(Batch { revision: index, term: self.term, encoded, reservation });
            }
            self.term += u32::from(self.random.random_range(0..5) == 0);
        }

        writer.append(batches, 0)?;
        while writer.has_unwritten() {
            writer.append(Vec::new(), 0)?;
        }
        Ok(())
    }

    /// Truncates the log at a random index, keeping at least the first `kept` entries.
    fn truncate(&mut self, writer: &mut Writer, model: &mut Model, kept: usize) -> Result<(), Error> {
        let last = self.random.random_range(kept..=model.log.len());
        model.truncating = Some(last);
        writer.truncate_after(Revision(last as u64))?;
        model.truncating = None;
        model.log.truncate(last);
        model.durable = model.durable.min(last);
        Ok(())
    }

    /// Receives a snapshot of a longer log from another member. The next start resumes after that snapshot.
    fn receive(&mut self, writer: &mut Writer, model: &mut Model) -> Result<(), Error> {
        let other = SimDisk::new();
        let (replayed, _) = load(&other, self.options)?;
        let mut leader = replayed.resume(0)?;
        let mut leader_model = Model::default();
        while leader_model.log.len() <= model.log.len() {
            self.append(&mut leader, &mut leader_model)?;
        }
        leader.sync()?;

        let mut snapshot = leader.snapshots().begin_replicated(leader.last(), false)?;
        snapshot.set_shared(shared());
        snapshot.finish(leader.last(), leader.durable(), 0)?;

        let sent = leader.snapshots().newest()?.expect("the snapshot was just taken");
        let mut bytes = vec![0; sent.file_bytes()? as usize];
        sent.read_file(0, &mut bytes)?;

        let mut arriving = writer.snapshots().receive()?;
        bytes.chunks(1_000).try_for_each(|part| arriving.write(part))?;
        model.arriving = Some((leader_model.log, false));
        arriving.finish(sent.revision())?;
        model.arriving.as_mut().expect("it is there").1 = true;
        Err(Error::Closed)
    }

    /// Takes a snapshot of the entire log, including entries appended meanwhile, which then count as committed.
    fn snapshot(&mut self, writer: &mut Writer, model: &mut Model) -> Result<(), Error> {
        let mut replica = kvd_testkit::durability::Replica::default();
        for (index, (_, effects)) in model.log.iter().enumerate() {
            replica.apply(Revision(index as u64 + 1), effects);
        }

        let begin_len = model.log.len();
        let mut snapshot = writer.snapshots().begin_replicated(writer.last(), false)?;
        snapshot.set_shared(shared());
        for (key, version) in &replica.state {
            snapshot.add(&entry(key, version))?;
        }

        for _ in 0..self.random.random_range(0..4) {
            self.append(writer, model)?;
            if self.random.random_range(0..3) == 0 {
                self.truncate(writer, model, begin_len)?;
            }
        }

        writer.sync()?;
        model.durable = model.log.len();
        // If the disk is full, no snapshot is created and its entries do not count as committed.
        let committed = std::mem::replace(&mut model.committed, model.log.len());
        let finished = snapshot.finish(writer.last(), writer.durable(), 0);
        finished.inspect_err(|error| {
            if matches!(error, Error::DiskFull { .. }) {
                model.committed = committed;
            }
        })?;

        writer.snapshots().purge().map(drop)
    }
}

/// Returns placeholder cluster metadata for a snapshot.
fn shared() -> SharedState {
    SharedState { revision: Revision(7), note: "members".into() }
}

/// Reads the entries after index `after` while the log is open for writing.
fn read(disk: &dyn Disk, after: usize, writer: &Writer) -> Result<Vec<Entry>, Error> {
    let mut read = Vec::new();
    between(disk, Revision(after as u64), writer.last(), &mut |commit| {
        read.push((commit.term, commit.effects));
        Ok(())
    })?;
    Ok(read)
}

pub(crate) fn ended(disk: &SimDisk, what: String) -> Ended {
    if disk.is_dead() || disk.has_failed() { Ended::Dead } else { Ended::Broken(what) }
}

#[test]
fn a_log_and_its_vote_survive_every_crash() {
    let summary = sweep("images of a replicated log", "KVD_CRASH_IMAGES", scaled(30_000), workload::<Member>);
    println!("{}", summary.unwrap_or_else(|what| panic!("{what}")));
}

#[test]
fn member_starts_after_a_kill_while_it_receives_a_snapshot_and_then_a_power_cut() {
    check_kills_while_receiving(|_| true);
}

/// Earlier releases created no marker.
#[test]
fn member_starts_with_an_unsynced_snapshot_that_has_no_marker() {
    check_kills_while_receiving(|disk| {
        let marker = disk.names().into_iter().find(|name| name.ends_with(".unsynced"));
        marker.inspect(|marker| disk.remove(marker).unwrap()).is_some()
    });
}

/// Kills a member at each call while it receives a snapshot, and cuts the power at each call of the next start. `prepare` can
/// change the disk after the kill, and returns whether to test that case.
fn check_kills_while_receiving(prepare: impl Fn(&SimDisk) -> bool) {
    const CALLS_MAX: u64 = 50;

    let mut cases = 0;
    for (kill_at, cut_at) in (0..CALLS_MAX).flat_map(|kill_at| (0..CALLS_MAX).map(move |cut_at| (kill_at, cut_at))) {
        let disk = SimDisk::new();
        let mut model = Model::default();
        let mut member: Member = crash::Workload::new(1);
        let mut writer = member.open(&disk, &disk, &mut model).unwrap();

        disk.cut_power_after(kill_at);
        let received = member.receive(&mut writer, &mut model);
        assert!(kill_at < CALLS_MAX - 1 || matches!(received, Err(Error::Closed)), "CALLS_MAX is too low");
        drop(writer);
        disk.restart();
        if !prepare(&disk) {
            continue;
        }
        cases += 1;

        disk.cut_power_after(cut_at);
        let started = member.open(&disk, &disk, &mut model).map(drop);
        assert!(matches!(started, Ok(()) | Err(Ended::Dead)), "{started:?}");
        assert!(cut_at < CALLS_MAX - 1 || started.is_ok(), "CALLS_MAX is too low");

        for seed in 0..16 {
            let image = disk.after_power_cut(seed);
            let restarted = member.open(&image, &image, &mut model.clone()).map(drop);
            assert!(restarted.is_ok(), "killed at call {kill_at}, power cut at call {cut_at}: {restarted:?}");
        }
    }
    assert!(cases > 0);
}

#[test]
fn member_starts_after_a_failed_directory_fsync_of_a_received_snapshot_and_then_a_power_cut() {
    const CALLS_MAX: u64 = 60;

    for failed_starts in 0..2 {
        for cut_at in 0..CALLS_MAX {
            let disk = SimDisk::new();
            let mut model = Model::default();
            let mut member: Member = crash::Workload::new(1);
            let mut writer = member.open(&disk, &disk, &mut model).unwrap();

            disk.fail(Call::SyncDir, 0, ErrorKind::Other);
            let error = member.receive(&mut writer, &mut model).unwrap_err();
            assert!(error.to_string().contains("fsync the directory entry"), "{error}");
            drop(writer);
            disk.restart();

            for _ in 0..failed_starts {
                disk.fail(Call::SyncDir, 0, ErrorKind::Other);
                assert!(matches!(member.open(&disk, &disk, &mut model).map(drop), Err(Ended::Dead)));
                disk.restart();
            }

            disk.cut_power_after(cut_at);
            let started = member.open(&disk, &disk, &mut model).map(drop);
            assert!(cut_at < CALLS_MAX - 1 || started.is_ok(), "CALLS_MAX is too low");

            for seed in 0..16 {
                let image = disk.after_power_cut(seed);
                let restarted = member.open(&image, &image, &mut model.clone()).map(drop);
                assert!(restarted.is_ok(), "power cut at call {cut_at}: {restarted:?}");
                assert!(image.names().iter().all(|name| !name.ends_with(".unsynced")), "{:?}", image.names());
            }
        }
    }
}

#[test]
fn received_snapshot_is_not_renamed_once_the_files_before_it_may_be_purged() {
    let disk = SimDisk::new();
    let mut model = Model::default();
    let mut member: Member = crash::Workload::new(1);
    let mut writer = member.open(&disk, &disk, &mut model).unwrap();
    assert!(matches!(member.receive(&mut writer, &mut model), Err(Error::Closed)));

    for seed in 0..16 {
        let image = disk.after_power_cut(seed);
        // The only rename is that of the new segment.
        image.fail(Call::Rename, 1, ErrorKind::Other);
        member.open(&image, &image, &mut model.clone()).unwrap();
    }
}

#[test]
fn member_directory_cannot_be_opened_standalone() {
    let disk = SimDisk::new();
    load(&disk, options(Policy::Always)).unwrap().0.resume(0).unwrap().close(0).unwrap();

    let error = support::recover(&disk, options(Policy::Always)).err().expect(
        "a standalone server would lose the \
         vote",
    );
    assert_eq!(error.code(), "replicated");

    let error = check(Arc::new(disk), &mut Commits::default()).err().expect(
        "the check must fail if a start would \
         fail",
    );
    assert_eq!(error.code(), "replicated");
}

#[test]
fn staged_hard_state_is_persisted_with_the_next_entry() {
    let disk = SimDisk::new();
    let mut writer = load(&disk, options(Policy::Off)).unwrap().0.resume(0).unwrap();
    writer.save_hard_state("a vote".into()).unwrap();
    writer.stage_hard_state("a vote, and 1 is committed".into());
    writer.sync().unwrap();

    let vote = |disk: SimDisk| {
        let writer = load(&disk, options(Policy::Off)).unwrap().0.resume(0).unwrap();
        writer.hard_state().cloned()
    };
    assert_eq!(vote(disk.after_power_cut(1)), Some("a vote".into()));

    let mut member = Member { term: 1, ..crash::Workload::new(1) };
    member.append(&mut writer, &mut Model::default()).unwrap();
    writer.sync().unwrap();
    assert_eq!(vote(disk.after_power_cut(1)), Some("a vote, and 1 is committed".into()));
}

#[test]
fn salvage_skips_replaced_entries_even_if_they_are_damaged() {
    let disk = SimDisk::new();
    let mut model = Model::default();
    let mut writer = load(&disk, options(Policy::Off)).unwrap().0.resume(0).unwrap();
    let mut member = Member { term: 1, ..crash::Workload::new(1) };
    member.append(&mut writer, &mut model).unwrap();
    let kept = model.log.len();
    member.append(&mut writer, &mut model).unwrap();
    writer.sync().unwrap();

    let first_segment = "00000000000000000001.journal";
    let mut replaced_at = 0;
    let mut find = |part: kvd_journal::Inspected| {
        if matches!(part.what, PartContents::Group { .. }) {
            replaced_at = part.offset as usize;
        }
    };
    inspect(&disk, first_segment, &mut find).unwrap();

    writer.truncate_after(Revision(kept as u64)).unwrap();
    model.log.truncate(kept);
    member.term = 2;
    member.append(&mut writer, &mut model).unwrap();
    writer.close(0).unwrap();

    for is_damaged in [false, true] {
        let mut bytes = disk.bytes(first_segment);
        bytes[replaced_at] ^= u8::from(is_damaged);
        disk.put(first_segment, bytes);
        let collect = |log: &mut Vec<Entry>, group: kvd_journal::Group| {
            group.commits(&mut |commit| {
                log.push((commit.term, commit.effects));
                Ok(())
            })
        };
        let (log, salvaged) = read_member(&disk, |_| Ok(Vec::new()), collect).unwrap();
        assert_eq!((log, salvaged.is_cut), (model.log.clone(), false));
    }
}
