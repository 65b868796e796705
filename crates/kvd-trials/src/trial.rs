//! Runs: clients ask while members fail, then all is mended, and what was answered is compared with what is there.

use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::thread::{self, Scope, ScopedJoinHandle};
use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use kvd_testkit::Network;
use kvd_testkit::history::linearizable::{Answer, KeyOperation, Operation};
use kvd_testkit::history::serializable::Transaction;
use kvd_testkit::history::{Record, linearizable, merge, serializable};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::clients::watches::{self, Watcher};
use crate::clients::{Ground, across, conditions, expiry, registers, scripts, transactions, writes};
use crate::faults::{Fault, Group};
use crate::lab::Lab;
use crate::summary::{self, Part};
use crate::systems::{Setup, Which};
use crate::time::pass;
use crate::{Faults, contents, majority};

/// Clients of each kind.
const CLIENTS: u32 = 3;

/// The same in each partition, where there are several.
const CLIENTS_OF_PARTITION: u32 = 2;

/// Clients of a partition at each node that ask seldom.
const SELDOM_OF_NODE: usize = 4;

/// The id of the first of them: above those of all other clients.
const FIRST_SELDOM: u32 = 1_000_000;

/// What happens in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Kind {
    /// A node leaves and joins again, and no request may fail
    Moves,
    /// Some partitions lose their majority, and the others must serve
    NoMajority,
    /// Faults at random
    Random,
}

impl Kind {
    fn of(group: &Group, seed: u64) -> Kind {
        // It takes faults to show a planted mistake.
        match (group.setup.partitions.is_some() && group.setup.plant.is_none()).then_some(seed % 5) {
            Some(1) => Kind::Moves,
            Some(2) if group.size() >= majority::NODES_MIN => Kind::NoMajority,
            _ => Kind::Random,
        }
    }
}

/// What clients do that not every run can bear.
#[derive(Clone, Copy)]
pub(crate) struct Besides {
    pub(crate) has_scripts: bool,
    /// With partitions: exports and deletes by prefix. They hold the keys of healthy partitions while they wait for the others.
    pub(crate) holds_all: bool,
}

/// What a run has come to.
#[derive(Default)]
pub(crate) struct Outcome {
    pub(crate) faults: Vec<String>,
    pub(crate) acknowledged: u64,
    pub(crate) unknown: u64,
    /// Requests of any kind that have failed.
    pub(crate) failed: u64,
    /// Acknowledged by scripts: counts, and writes under the lock.
    pub(crate) scripted: (usize, usize),
    /// Acknowledged across partitions.
    pub(crate) across: across::Tally,
    /// In which no write was answered.
    pub(crate) longest_pause: Duration,
}

/// Has members fail for as long as that is wanted.
///
/// # Errors
/// Something was wrong; or nothing, where a mistake was planted.
pub(crate) fn run(network: Network, options: &Faults) -> anyhow::Result<()> {
    let partitions = options.partitions;
    ensure!(partitions.is_none() || options.system == Which::Kvd, "only kvd has partitions");
    let members = options.members.unwrap_or(if partitions.is_some() { majority::NODES_MIN as u8 } else { 3 });
    let mut lab = Lab::new(network);
    (0..members).for_each(|_| lab.add());
    let setup = Setup { plant: options.plant.clone(), partitions, ..Setup::of(&options.bin_dir) };
    let drawn = Fault::choice(options.system, &setup, &options.fault).map_err(anyhow::Error::msg)?;
    let kind = options.kind.or((!options.fault.is_empty()).then_some(Kind::Random));
    options.system.begin(&lab, &setup);
    let group = Group { lab, which: options.system, setup };
    if partitions.is_some() {
        group.settle().inspect_err(|_| group.tell_logs()).map_err(anyhow::Error::msg)?;
    }
    let mut part = Part {
        system: format!("{:?}", options.system).to_lowercase(),
        planted: options.plant.clone(),
        members,
        partitions: partitions.map(|partitions| partitions.count()),
        commit: summary::commit(),
        seed: options.seed,
        ..Part::default()
    };
    let begun = Instant::now();
    while part.flaw.is_none() && begun.elapsed().as_secs() < options.seconds {
        let seed = options.seed + part.runs;
        let (outcome, flaw) = one(&group, kind.unwrap_or_else(|| Kind::of(&group, seed)), &drawn, seed);
        let (faults, pause) = (outcome.faults.join(", "), outcome.longest_pause.as_secs_f32());
        let (acknowledged, unknown, failed) = (outcome.acknowledged, outcome.unknown, outcome.failed);
        let (counts, locks) = outcome.scripted;
        let across::Tally { transfers, sums } = outcome.across;
        let across = partitions.map_or(String::new(), |_| format!("{transfers} transfers, {sums} sums, "));
        let end = flaw.as_deref().unwrap_or("all is right");
        anstream::println!(
            "seed {seed}: {faults}; {acknowledged} writes, {unknown} unknown, {counts} counts, {locks} locks, \
             {across}{failed} failed requests, no answer for {pause:.1} s: {end}"
        );
        part.runs += 1;
        part.acknowledged += acknowledged;
        part.unknown += unknown;
        part.transfers += transfers;
        part.checked_sums += sums;
        outcome.faults.into_iter().for_each(|fault| *part.faults.entry(fault).or_default() += 1);
        part.flaw = flaw;
    }
    part.seconds = begun.elapsed().as_secs();
    let (runs, acknowledged, flaw) = (part.runs, part.acknowledged, part.flaw.clone());
    if let Some(file) = &options.summary {
        summary::add(file, part)?;
    }
    match (flaw, &options.plant) {
        (Some(flaw), None) => {
            if options.system == Which::Kvd {
                group.tell_logs();
            }
            bail!("{flaw}")
        }
        (None, Some(bug)) => bail!("{bug} was not found in {runs} runs"),
        _ => {
            anstream::println!("{runs} runs, {acknowledged} acknowledged writes");
            Ok(())
        }
    }
}

/// One run; the random kind draws from `faults`. Returns what was wrong, if anything.
fn one(group: &Group, kind: Kind, faults: &[Fault], seed: u64) -> (Outcome, Option<String>) {
    let mut random = SmallRng::seed_from_u64(seed);
    let ground = |addresses| Arc::new(Ground::new(group.which, group.setup.partitions, addresses, seed));
    let besides = Besides { has_scripts: group.which == Which::Kvd, holds_all: kind != Kind::NoMajority };
    match kind {
        Kind::Moves => {
            // The server of a node that leaves ends, so its operator sends the clients to the others.
            let (one, mut others) = (random.random_range(0..group.size()), group.addresses());
            others.remove(one);
            let ground = ground(others);
            let (outcome, flaw) = during(group, &ground, besides, |outcome| {
                outcome.faults.push("OnlyLeaveAndJoin".to_owned());
                group.leave_and_join(one, || {})
            });
            let first = ground.failures.lock().unwrap_or_else(PoisonError::into_inner).1.take();
            (outcome, flaw.or(first.map(|why| format!("a request failed while node {one} left and joined: {why}"))))
        }
        Kind::NoMajority => {
            let ground = ground(group.addresses());
            during(group, &ground, besides, |outcome| {
                outcome.faults.push("NoMajority".to_owned());
                majority::lose(group, &ground, &mut random)
            })
        }
        Kind::Random => during(group, &ground(group.addresses()), besides, |outcome| {
            for _ in 0..random.random_range(1..4) {
                group.fail(faults, &mut random, &mut outcome.faults)?;
                pass(Duration::from_millis(random.random_range(0..800)));
            }
            Ok(())
        }),
    }
}

/// Has clients ask while something happens to the members. Returns what was wrong, if anything.
pub(crate) fn during(
    group: &Group,
    ground: &Arc<Ground>,
    Besides { has_scripts, holds_all }: Besides,
    happen: impl FnOnce(&mut Outcome) -> Result<(), String>,
) -> (Outcome, Option<String>) {
    let (is_kvd, mut outcome) = (group.which == Which::Kvd, Outcome::default());
    let checked = thread::scope(|scope| {
        ground.partitions.map_or(Ok(()), |_| across::open(ground))?;
        let watcher = is_kvd.then(|| Watcher::begin(ground)).transpose()?;
        let writing: Vec<_> = (1..=CLIENTS).map(|id| scope.spawn(move || writes::write(ground, 10 + id))).collect();
        let asking: Vec<_> =
            ground.all().map(|partition| Asking::begin(scope, ground, partition, has_scripts)).collect();
        let across = ground.partitions.map(|_| scope.spawn(move || across::ask(ground, holds_all)));

        pass(Duration::from_millis(500));
        let happened = happen(&mut outcome);
        group.lab.heal();
        let settled = happened.and_then(|()| group.settle());
        ground.is_over.store(true, Ordering::Relaxed); // see `Ground::is_over`

        let written = join(writing);
        for client in &written {
            outcome.acknowledged += client.acknowledged.len() as u64;
            outcome.unknown += client.unknown;
        }
        outcome.longest_pause = ground.newest.lock().unwrap_or_else(PoisonError::into_inner).1;
        let answers: Vec<Answers> = asking.into_iter().map(Asking::end).collect();
        let across = join(Vec::from_iter(across)).pop().transpose();
        settled?;
        outcome.across = across.map_err(|flaw| format!("across partitions: {flaw}"))?.unwrap_or_default();
        let watched = watcher.map(Watcher::end).transpose()?;
        let revisions = answers.iter().map(Answers::revisions).collect();
        for (partition, answers) in answers.into_iter().enumerate() {
            let watched = watched.as_ref().map(|watched| &watched[partition]);
            let (counts, locks) =
                answers.check(ground, partition, watched).map_err(|flaw| match ground.partitions {
                    Some(_) => format!("partition {partition}: {flaw}"),
                    None => flaw,
                })?;
            outcome.scripted = (outcome.scripted.0 + counts, outcome.scripted.1 + locks);
        }
        if !is_kvd {
            return contents::check_keys(ground, &written);
        }
        contents::check_members(group, ground, &written, revisions)?;
        // The next run needs the room.
        group.client(0).delete_all().map(drop).map_err(|error| format!("the keys can't be removed: {error}"))
    });
    outcome.failed = ground.failures.lock().unwrap_or_else(PoisonError::into_inner).0;
    (outcome, checked.err())
}

type Threads<'scope, T> = Vec<ScopedJoinHandle<'scope, T>>;

fn join<T>(clients: Threads<'_, T>) -> Vec<T> {
    clients.into_iter().map(|client| client.join().expect("it does not panic")).collect()
}

/// The clients of one partition.
struct Asking<'scope> {
    registers: Threads<'scope, Vec<Record<KeyOperation>>>,
    conditions: Threads<'scope, Vec<Record<KeyOperation>>>,
    transactions: Threads<'scope, Vec<Record<Transaction>>>,
    expiry: Threads<'scope, Result<u64, String>>,
    scripts: Threads<'scope, scripts::Told>,
}

/// What they were told.
struct Answers {
    registers: Vec<Record<KeyOperation>>,
    conditions: Vec<Record<KeyOperation>>,
    transactions: Vec<Record<Transaction>>,
    expiry: Vec<Result<u64, String>>,
    scripts: Vec<scripts::Told>,
}

impl<'scope> Asking<'scope> {
    fn begin(scope: &'scope Scope<'scope, '_>, ground: &'scope Ground, partition: usize, has_scripts: bool) -> Self {
        let count = if ground.partitions.is_some() { CLIENTS_OF_PARTITION } else { CLIENTS };
        let ids = |kind: u32, asks: bool| {
            (1..=count).filter(move |_| asks).map(move |id| partition as u32 * 100 + kind * 10 + id)
        };
        // Redis promises nothing of reads from its replicas.
        let (has_reads, is_kvd) = (ground.which != Which::Redis, ground.which == Which::Kvd);
        let members = ground.addresses.repeat(if ground.partitions.is_some() { SELDOM_OF_NODE } else { 0 });
        let seldom = (FIRST_SELDOM..)
            .zip(members)
            .map(|(id, member)| scope.spawn(move || registers::ask_seldom(ground, partition, id, member)));
        Asking {
            registers: ids(2, has_reads)
                .map(|id| scope.spawn(move || registers::ask(ground, partition, id)))
                .chain(seldom)
                .collect(),
            conditions: ids(3, is_kvd).map(|id| scope.spawn(move || conditions::ask(ground, partition, id))).collect(),
            transactions: ids(4, is_kvd)
                .map(|id| scope.spawn(move || transactions::ask(ground, partition, id)))
                .collect(),
            expiry: ids(5, is_kvd).map(|id| scope.spawn(move || expiry::ask(ground, partition, id))).collect(),
            scripts: ids(6, has_scripts).map(|id| scope.spawn(move || scripts::ask(ground, partition, id))).collect(),
        }
    }

    fn end(self) -> Answers {
        Answers {
            registers: merge(join(self.registers)),
            conditions: merge(join(self.conditions)),
            transactions: merge(join(self.transactions)),
            expiry: join(self.expiry),
            scripts: join(self.scripts),
        }
    }
}

impl Answers {
    /// The revisions that acknowledged writes were told.
    fn revisions(&self) -> Vec<u64> {
        let of_keys = self.conditions.iter().filter_map(|record| match record.operation.operation {
            Operation::Set { answer: Answer::Done { revision }, .. }
            | Operation::Delete { answer: Answer::Done { revision }, .. } => revision,
            _ => None,
        });
        let of_transactions = self.transactions.iter().filter_map(|record| match record.operation.outcome {
            serializable::Outcome::Committed { revision } => revision,
            _ => None,
        });
        of_keys.chain(of_transactions).collect()
    }

    /// Returns how many counts and how many writes under the lock were acknowledged.
    fn check(
        self,
        ground: &Ground,
        partition: usize,
        watched: Option<&watches::Told>,
    ) -> Result<(usize, usize), String> {
        self.expiry.into_iter().try_for_each(|keys| keys.map(drop))?;
        watched.map_or(Ok(()), |told| watches::check(ground, partition, told, &self.conditions))?;
        linearizable::check(&self.registers).map_err(|violation| violation.to_string())?;
        linearizable::check(&self.conditions).map_err(|violation| violation.to_string())?;
        serializable::check(&self.transactions).map_err(|anomalies| anomalies.to_string())?;
        if self.scripts.is_empty() { Ok((0, 0)) } else { scripts::check(ground, partition, self.scripts) }
    }
}
