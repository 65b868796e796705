//! Runs: clients ask while members fail, then all is mended, and what was answered is compared with what is there.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::bail;
use kvd_client::{ListOptions, ListValues, Reads, Revision};
use kvd_cluster::Bug;
use kvd_testkit::Network;
use kvd_testkit::history::{LogicalClock, linearizable, merge, serializable};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::Faults;
use crate::clients::writes::Written;
use crate::clients::{Ground, conditions, expiry, registers, scripts, transactions, writes};
use crate::faults::Group;
use crate::lab::Lab;
use crate::summary::{self, Part};
use crate::systems::{Client, Which};
use crate::time::pass;

/// Clients of each kind.
const CLIENTS: u32 = 3;

/// What a run has come to.
#[derive(Default)]
pub(crate) struct Outcome {
    pub(crate) faults: Vec<String>,
    pub(crate) acknowledged: u64,
    pub(crate) unknown: u64,
    /// Acknowledged by scripts: counts, and writes under the lock.
    pub(crate) scripted: (usize, usize),
    /// In which no write was answered.
    pub(crate) longest_pause: Duration,
}

/// Has members fail for as long as that is wanted.
///
/// # Errors
/// Something was wrong; or nothing, where a mistake was planted.
pub(crate) fn run(network: Network, options: &Faults) -> anyhow::Result<()> {
    if let Some(plant) = &options.plant
        && !Bug::BY_NAME.iter().any(|(name, _)| name == plant)
    {
        let names: Vec<_> = Bug::BY_NAME.iter().map(|(name, _)| *name).collect();
        bail!("--plant is one of: {}", names.join(", "));
    }
    let mut lab = Lab::new(network);
    (0..options.members).for_each(|_| lab.add());
    options.system.begin(&lab, &options.bin_dir, options.plant.as_deref());
    let group = Group { lab, which: options.system, bin_dir: options.bin_dir.clone(), plant: options.plant.clone() };
    let mut part = Part {
        system: format!("{:?}", options.system).to_lowercase(),
        planted: options.plant.clone(),
        members: options.members,
        commit: summary::commit(),
        seed: options.seed,
        ..Part::default()
    };
    let begun = Instant::now();
    while part.flaw.is_none() && begun.elapsed().as_secs() < options.seconds {
        let seed = options.seed + part.runs;
        let (outcome, flaw) = one(&group, seed);
        let (faults, pause) = (outcome.faults.join(", "), outcome.longest_pause.as_secs_f32());
        let (acknowledged, unknown) = (outcome.acknowledged, outcome.unknown);
        let (counts, locks) = outcome.scripted;
        let end = flaw.as_deref().unwrap_or("all is right");
        anstream::println!(
            "seed {seed}: {faults}; {acknowledged} writes, {unknown} unknown, {counts} counts, {locks} locks, \
             no answer for {pause:.1} s: {end}"
        );
        part.runs += 1;
        part.acknowledged += acknowledged;
        part.unknown += unknown;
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

/// One run. Returns what was wrong, if anything.
fn one(group: &Group, seed: u64) -> (Outcome, Option<String>) {
    let mut random = SmallRng::seed_from_u64(seed);
    during(group, seed, group.which == Which::Kvd, |group, outcome| {
        for _ in 0..random.random_range(1..4) {
            outcome.faults.push(group.fail(&mut random));
            pass(Duration::from_millis(random.random_range(0..800)));
        }
    })
}

/// Has clients ask while something happens to the members. Returns what was wrong, if anything.
pub(crate) fn during(
    group: &Group,
    seed: u64,
    has_scripts: bool,
    happen: impl FnOnce(&Group, &mut Outcome),
) -> (Outcome, Option<String>) {
    let ground = Ground {
        which: group.which,
        addresses: group.lab.machines.iter().map(|machine| machine.address()).collect(),
        prefix: format!("{seed}/"),
        clock: LogicalClock::new(),
        is_over: AtomicBool::new(false),
        newest: Mutex::new((Instant::now(), Duration::ZERO)),
    };
    let is_kvd = group.which == Which::Kvd;
    let mut outcome = Outcome::default();
    let flaw = thread::scope(|scope| {
        let ground = &ground;
        let ids = |kind: u32| (1..=CLIENTS).map(move |id| kind * 10 + id);
        let writing: Vec<_> = ids(1).map(|id| scope.spawn(move || writes::write(ground, id))).collect();
        // Redis promises nothing of reads from its replicas.
        let asking: Vec<_> = ids(2)
            .filter(|_| group.which != Which::Redis)
            .map(|id| scope.spawn(move || registers::ask(ground, id)))
            .collect();
        let from = if is_kvd {
            group.client(0).stats().map_or(Revision(1), |stats| Revision(stats.revision + 1))
        } else {
            Revision(1)
        };
        let own = |kind| ids(kind).filter(move |_| is_kvd);
        let conditional: Vec<_> = own(3).map(|id| scope.spawn(move || conditions::ask(ground, id))).collect();
        let several: Vec<_> = own(4).map(|id| scope.spawn(move || transactions::ask(ground, id))).collect();
        let expiring: Vec<_> = own(5).map(|id| scope.spawn(move || expiry::ask(ground, id))).collect();
        let scripting: Vec<_> =
            ids(6).filter(|_| has_scripts).map(|id| scope.spawn(move || scripts::ask(ground, id))).collect();
        let watching = is_kvd.then(|| scope.spawn(move || conditions::watch(ground, from)));

        pass(Duration::from_millis(500));
        happen(group, &mut outcome);
        group.lab.heal();
        let settled = group.settle();
        ground.is_over.store(true, Ordering::Relaxed); // see `Ground::is_over`

        let written: Vec<Written> =
            writing.into_iter().map(|client| client.join().expect("it does not panic")).collect();
        for client in &written {
            outcome.acknowledged += client.acknowledged.len() as u64;
            outcome.unknown += client.unknown;
        }
        outcome.longest_pause = ground.newest.lock().unwrap_or_else(PoisonError::into_inner).1;
        let history = merge(asking.into_iter().map(|client| client.join().expect("as above")));
        let conditional = merge(conditional.into_iter().map(|client| client.join().expect("as above")));
        let several = merge(several.into_iter().map(|client| client.join().expect("as above")));
        let expired = expiring.into_iter().map(|client| client.join().expect("as above").map(drop));
        let mut checks: Vec<Result<(), String>> = vec![settled];
        checks.extend(expired);
        if let Some(watching) = watching {
            let ended = conditions::end_watch(ground).map_err(|error| format!("nothing can be written: {error}"));
            if ended.is_err() {
                // It would wait for ever.
                return ended.err();
            }
            let told = watching.join().expect("as above");
            checks.push(told.and_then(|told| conditions::check(ground, &told, &conditional)));
        }
        if has_scripts {
            let told = scripting.into_iter().map(|client| client.join().expect("as above")).collect();
            checks.push(scripts::check(ground, told).map(|scripted| outcome.scripted = scripted));
        }
        checks.push(linearizable::check(&history).map_err(|violation| violation.to_string()));
        checks.push(linearizable::check(&conditional).map_err(|violation| violation.to_string()));
        checks.push(serializable::check(&several).map_err(|anomalies| anomalies.to_string()));
        checks.push(if is_kvd { check_members(ground, &written) } else { check_keys(ground, &written) });
        checks.into_iter().find_map(Result::err)
    });
    if is_kvd && flaw.is_none() {
        // The next run needs the room.
        if let Err(error) = group.client(0).delete_all() {
            return (outcome, Some(format!("the keys can't be removed: {error}")));
        }
    }
    (outcome, flaw)
}

/// Each member by itself must have what was acknowledged, and nothing of what was refused.
fn check_members(ground: &Ground, written: &[Written]) -> Result<(), String> {
    let newest = ground.rest(&ground.addresses).set(format!("{}newest", ground.prefix), "1");
    let newest = newest.map_err(|error| error.to_string())?.etag.ok_or("a write has no revision")?.revision;
    for (at, address) in ground.addresses.iter().enumerate() {
        let url = format!("http://{address}:7480");
        let client = kvd_client::Client::new(&url).map_err(|error| error.to_string())?.reading(Reads::Local(newest));
        let client = kvd_client::blocking::Client::new(client).map_err(|error| error.to_string())?;
        let mut found = BTreeMap::new();
        let options = ListOptions {
            values: ListValues::Full,
            limit: Some(10_000),
            ..ListOptions::of_prefix(format!("{}w/", ground.prefix))
        };
        let mut cursor: Option<String> = None;
        loop {
            let page = client.page(&options, cursor.as_deref()).map_err(|error| format!("member {at}: {error}"))?;
            let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
            found.extend(page.items.iter().map(|item| {
                (text(item.key.as_bytes()), item.value.as_ref().map(|value| text(value)).unwrap_or_default())
            }));
            cursor = page.cursor;
            if cursor.is_none() {
                break;
            }
        }
        compare(&format!("member {at}"), written, |key| Ok(found.get(key).cloned()))?;
    }
    Ok(())
}

/// The same of a system that is asked key by key, by a member that takes writes.
fn check_keys(ground: &Ground, written: &[Written]) -> Result<(), String> {
    let mut clients: Vec<Box<dyn Client>> =
        ground.addresses.iter().map(|address| ground.which.client(*address)).collect();
    clients.retain_mut(|client| client.set(&[("settled".to_owned(), "1".to_owned())])[0].is_ok());
    compare("the cluster", written, |key| {
        let found = clients.iter_mut().find_map(|client| client.get(key).ok());
        found.ok_or_else(|| format!("{key} can't be read"))
    })
}

fn compare(
    place: &str,
    written: &[Written],
    mut get: impl FnMut(&str) -> Result<Option<String>, String>,
) -> Result<(), String> {
    let (mut lost, mut example) = (0, String::new());
    for client in written {
        for (key, value) in &client.acknowledged {
            if get(key)?.as_ref() != Some(value) {
                (lost, example) = (lost + 1, key.clone());
            }
        }
        if let Some(key) = client.refused.iter().find(|key| matches!(get(key), Ok(Some(_)))) {
            return Err(format!("{place} has {key}, which was refused"));
        }
    }
    if lost == 0 { Ok(()) } else { Err(format!("{place} has lost {lost} acknowledged writes, {example} among them")) }
}
