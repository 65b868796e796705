//! `kvd-bench aims` runs the benchmarks that have targets, and records the results for this processor.

use anyhow::Context;

use crate::args::{CompareOptions, DurableOptions, EngineOptions, Part, Paths, Scenario};
use crate::keys::Dist;
use crate::results::{self, AimResults, CompareResults};
use crate::sides::SideName;
use crate::{report, scenarios};

const PARTS: [Part; 7] =
    [Part::Resp, Part::Rest, Part::Batches, Part::Journal, Part::Overload, Part::Growth, Part::Memory];

pub(crate) fn aims(options: &CompareOptions) -> anyhow::Result<()> {
    let only: Vec<Part> = PARTS.into_iter().filter(|part| options.only.contains(part)).collect();
    scenarios::compare(&CompareOptions { only: only.clone(), ..options.clone() })?;
    let mut compared: CompareResults = results::read(&options.paths.compare())?.unwrap_or_default();
    compared.retain(|part, _| only.contains(part));
    // The durability and engine benchmarks overwrite their result files, so these partial runs use a temporary
    // directory.
    let aside = tempfile::tempdir().context("cannot make a temporary directory")?;
    let paths = Paths { raw_dir: Some(aside.path().to_owned()), report: Some(aside.path().join("tables.md")) };
    scenarios::durable(&DurableOptions {
        bin_dir: options.bin_dir.clone(),
        dir: options.dir.clone(),
        keys: options.keys,
        seconds: options.seconds * 2.5,
        rounds: options.rounds,
        key_rounds: 0,
        without_redis: options.without_peers,
        paths: paths.clone(),
    })?;
    scenarios::engine(&EngineOptions {
        scenarios: vec![Scenario::Write],
        sides: vec![SideName::Kvd, SideName::Papaya, SideName::Dashmap, SideName::Scc, SideName::Shards],
        keys: vec![options.keys],
        dist: vec![Dist::Uniform, Dist::Zipf],
        threads: vec![2],
        writes: vec![50],
        rounds: options.rounds,
        seconds_per_cell: options.seconds,
        value_bytes: 64,
        growth_keys: 0,
        growth_rounds: 0,
        memory_keys: Vec::new(),
        quick: false,
        paths: paths.clone(),
    })?;
    let (processor, column) = report::aims::column(
        &compared,
        &results::read(&paths.durable())?.context("durability was not measured")?,
        &results::read(&paths.engine())?.context("the engine was not measured")?,
    );
    let mut all: AimResults = results::read(&options.paths.aims())?.unwrap_or_default();
    all.insert(processor, column);
    results::save(&options.paths.aims(), &all)?;
    report::write(&options.paths)
}
