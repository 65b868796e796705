//! `kvd-bench durable` compares write throughput, snapshots and restarts with Redis, on the same disk and workload.

mod files;

use std::fs::File;
use std::io::{Seek, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use procfs::{Current, CurrentSI, KernelStats};

use super::during::{gets, until_done};
use crate::args::DurableOptions;
use crate::keys::{self, Dist, KEY_BYTES};
use crate::load::{Clients, Measured, Protocol, Shape, Traffic};
use crate::machine::Machine;
use crate::results::{DurableResults, ManyKeys, Snapshot, Writes};
use crate::servers::{self, Fsync, Program, Server, Setup, Side};
use crate::{report, results};

/// A key count small enough that memory access does not affect the write benchmark.
const WRITTEN_KEYS: u32 = 100_000;
/// The combinations of fsync policy and client count to test.
const WRITES: [(Fsync, usize); 4] = [(Fsync::Always, 1), (Fsync::Always, 64), (Fsync::Second, 64), (Fsync::Never, 64)];
const VALUE_BYTES: usize = 64;
/// kvd is measured over both HTTP and RESP, to separate the cost of the journal from that of the protocol.
const KVD: Side = Side { name: "kvd", program: Program::Kvd, protocol: Protocol::Http };
const KVD_RESP: Side = Side { name: "kvd, RESP", program: Program::Kvd, protocol: Protocol::Resp };
const REDIS: Side = Side { name: "redis", program: Program::Redis, protocol: Protocol::Resp };
/// Connections that send GETs during a snapshot. The rate is far below capacity, so high latency indicates a pause.
const GET_CONNECTIONS: usize = 16;
const GETS_PER_SECOND: u32 = 5_000;
/// Number of snapshots per round. A single one could be distorted by a machine pause.
const SNAPSHOTS: u32 = 3;
/// Estimated memory per key, including the pages copied after Redis forks.
const BYTES_PER_KEY: u64 = 600;
/// The payload of each write in the raw disk benchmark.
const DISK_WRITE: [u8; 128] = [1; 128];
const DISK_FILE_BYTES: usize = 16 << 20;

pub(crate) fn durable(options: &DurableOptions) -> anyhow::Result<()> {
    ensure!(options.seconds > 0.0, "--seconds must be greater than 0");
    let keys = u32::try_from(options.keys).context("--keys must be at most 4 billion")?;
    let available = procfs::Meminfo::current()?.mem_available.unwrap_or(u64::MAX);
    let needed = u64::from(keys) * BYTES_PER_KEY;
    ensure!(
        needed <= available,
        "{keys} keys may need {} MiB, but only {} MiB are available: reduce --keys",
        needed >> 20,
        available >> 20
    );
    let mut sides = vec![KVD, KVD_RESP];
    if !options.without_redis {
        servers::install_missing(&[Program::Redis])?;
        sides.push(REDIS);
    }
    let machine = Machine::current()?;
    let directory = match &options.dir {
        Some(directory) => directory.clone(),
        None => options.bin_dir.parent().unwrap_or(Path::new(".")).to_owned(),
    };
    let work = tempfile::Builder::new().prefix("bench-durable.").tempdir_in(&directory);
    let work = work.with_context(|| format!("cannot make a directory in {}", directory.display()))?;
    let run = Run { options, sides, work: work.path(), keys };

    let (mut disk, mut writes, mut many) = (Vec::new(), Vec::new(), Vec::new());
    run.writes(&mut disk, &mut writes)?;
    for round in 1..=options.key_rounds {
        for side in run.turn(round).into_iter().filter(|side| *side != KVD_RESP) {
            many.push(run.many_keys(side, round)?);
        }
    }
    let results = DurableResults {
        machine,
        command: super::engine::command(),
        servers: run
            .sides
            .iter()
            .map(|side| (side.program.name().to_owned(), side.program.version(&options.bin_dir)))
            .collect(),
        keys: options.keys,
        seconds: options.seconds,
        rounds: options.rounds,
        key_rounds: options.key_rounds,
        gets_per_second: GETS_PER_SECOND,
        disk_syncs_per_second: disk,
        writes,
        many_keys: many,
    };
    results::save(&options.paths.durable(), &results)?;
    report::write(&options.paths)
}

struct Run<'a> {
    options: &'a DurableOptions,
    sides: Vec<Side>,
    /// Parent of the servers' data directories.
    work: &'a Path,
    keys: u32,
}

impl Run<'_> {
    /// Returns the measurement order for a round. The order alternates to avoid bias from warm-up or disk usage.
    fn turn(&self, round: u32) -> Vec<Side> {
        let mut sides = self.sides.clone();
        if round.is_multiple_of(2) {
            sides.reverse();
        }
        sides
    }

    fn directory(&self, name: &str) -> anyhow::Result<PathBuf> {
        let path = self.work.join(name);
        std::fs::create_dir_all(&path).with_context(|| format!("cannot create {}", path.display()))?;
        Ok(path)
    }

    fn writes(&self, disk: &mut Vec<f64>, writes: &mut Vec<Writes>) -> anyhow::Result<()> {
        for round in 1..=self.options.rounds {
            disk.push(self.disk()?);
            progress(&format!("round {round}: the disk alone: {:.0} syncs/s", disk[disk.len() - 1]));
            for (fsync, clients) in WRITES {
                for side in self.turn(round) {
                    let measured = self.write(side, fsync, clients, round)?;
                    let Writes { writes_per_second, server_cpu_us_per_write, .. } = &measured;
                    progress(&format!(
                        "round {round}: fsync {}, {clients} clients, {}: {writes_per_second:.0} writes/s, \
                         {server_cpu_us_per_write:.1} us of CPU each",
                        fsync.name(),
                        side.name
                    ));
                    writes.push(measured);
                }
            }
        }
        Ok(())
    }

    /// Measures writes on a fresh server, so that background work from earlier measurements cannot interfere.
    fn write(&self, side: Side, fsync: Fsync, clients: usize, round: u32) -> anyhow::Result<Writes> {
        let data = self.directory("writes")?;
        let server = Server::start(side.program, &self.setup(fsync, &data))?;
        let sequence = keys::sequence(Dist::Uniform, WRITTEN_KEYS as usize);
        let mut traffic = Traffic::new(&shape(side, 100), WRITTEN_KEYS, &sequence)?;
        let mut connections = Clients::connect(server.address(side.protocol)?, clients)?;
        let turn = Duration::from_secs_f64(self.options.seconds);
        connections.run(&mut traffic, None, |elapsed, _| elapsed >= turn / 4)?;
        let steal = || KernelStats::current().map(|stats| stats.total.steal_duration());
        let (cpu_before, steal_before) = (servers::cpu_time(server.pid())?, steal()?);
        let Measured { seconds, latency, .. } = connections.run(&mut traffic, None, |elapsed, _| elapsed >= turn)?;
        let cpu = servers::cpu_time(server.pid())? - cpu_before;
        let stolen = steal()?.zip(steal_before).map(|(after, before)| after - before);
        drop(connections);
        server.stop()?;
        std::fs::remove_dir_all(data)?;
        Ok(Writes {
            round,
            side: side.name.to_owned(),
            fsync: fsync.name().to_owned(),
            clients,
            writes_per_second: latency.len() as f64 / seconds,
            server_cpu_us_per_write: cpu.as_secs_f64() * 1e6 / latency.len() as f64,
            p50_us: latency.value_at_quantile(0.5) as f64 / 1e3,
            p99_9_us: latency.value_at_quantile(0.999) as f64 / 1e3,
            steal_ms_per_second: stolen.map(|stolen| stolen.as_secs_f64() * 1e3 / seconds),
        })
    }

    /// Measures small writes with fdatasync on a preallocated file. The rate is not an upper bound, because a disk may
    /// sync faster after a pause.
    fn disk(&self) -> anyhow::Result<f64> {
        let path = self.work.join("disk");
        let mut file = File::create(&path)?;
        file.write_all(&vec![0; DISK_FILE_BYTES])?;
        file.sync_all()?;
        file.rewind()?;
        let (begun, mut syncs) = (Instant::now(), 0_u32);
        while begun.elapsed().as_secs_f64() < self.options.seconds {
            file.write_all(&DISK_WRITE)?;
            file.sync_data()?;
            syncs += 1;
            if (syncs as usize * DISK_WRITE.len()).is_multiple_of(DISK_FILE_BYTES) {
                file.rewind()?;
            }
        }
        let per_second = f64::from(syncs) / begun.elapsed().as_secs_f64();
        std::fs::remove_file(path)?;
        Ok(per_second)
    }

    /// Loads the keys, then measures recovery from the journal, GET latency during snapshots, and recovery from a
    /// snapshot.
    fn many_keys(&self, side: Side, round: u32) -> anyhow::Result<ManyKeys> {
        let data = self.directory("keys")?;
        let name = side.name;
        let start = |fsync| Server::start(side.program, &self.setup(fsync, &data));
        let tell = |what: &str| progress(&format!("keys, round {round}, {name}: {what}"));
        let server = start(Fsync::Second)?;
        let begun = Instant::now();
        Clients::fill(server.address(Protocol::Resp)?, &shape(REDIS, 100), 0..self.keys)?;
        server.check_keys(self.keys)?;
        let fill_seconds = begun.elapsed().as_secs_f64();
        tell(&format!("filled in {fill_seconds:.1} s"));
        servers::wait_until(|| files::is_durable(&server))?;
        let (journal_bytes, _) = files::bytes(side.program, &data)?;
        server.kill()?;

        let server = start(Fsync::Second)?;
        server.check_keys(self.keys)?;
        let journal_start_seconds = server.started.as_secs_f64();
        tell(&format!("ready after a kill in {journal_start_seconds:.1} s"));

        let mut snapshots = vec![self.snapshot(side, &server)?];
        let (_, snapshot_bytes) = files::bytes(side.program, &data)?;
        for _ in 1..SNAPSHOTS {
            snapshots.push(self.snapshot(side, &server)?);
        }
        for Snapshot { seconds, gets_during, gets_before } in &snapshots {
            tell(&format!(
                "snapshot in {seconds:.1} s, p99.9 of gets {:.0} us, {:.0} us without",
                gets_during.p99_9_us, gets_before.p99_9_us
            ));
        }
        server.stop()?;
        // Measure after shutdown, because obsolete files are purged shortly after the snapshot completes.
        let (journal_after, snapshots_after) = files::bytes(side.program, &data)?;
        let total_bytes = journal_after + snapshots_after;

        // Redis would load its append-only file instead of the snapshot if `appendonly` were on.
        let fsync = if side == REDIS { Fsync::Never } else { Fsync::Second };
        let server = start(fsync)?;
        server.check_keys(self.keys)?;
        let snapshot_start_seconds = server.started.as_secs_f64();
        tell(&format!("ready after a stop in {snapshot_start_seconds:.1} s"));
        server.kill()?;
        std::fs::remove_dir_all(data)?;
        Ok(ManyKeys {
            round,
            side: name.to_owned(),
            fill_seconds,
            snapshots,
            journal_start_seconds,
            snapshot_start_seconds,
            journal_bytes,
            snapshot_bytes,
            total_bytes,
        })
    }

    /// Measures GET latency before and during a snapshot.
    fn snapshot(&self, side: Side, server: &Server) -> anyhow::Result<Snapshot> {
        // Write one key, because a snapshot is skipped if nothing has changed.
        Clients::fill(server.address(Protocol::Resp)?, &shape(REDIS, 100), 0..1)?;
        let turn = Duration::from_secs_f64(self.options.seconds);
        let sequence = keys::sequence(Dist::Uniform, self.keys as usize);
        let mut traffic = Traffic::new(&shape(side, 0), self.keys, &sequence)?;
        let mut clients = Clients::connect(server.address(side.protocol)?, GET_CONNECTIONS)?;
        let mut gets_until = |is_over: &dyn Fn(Duration) -> bool| {
            clients.run(&mut traffic, Some(GETS_PER_SECOND.into()), |elapsed, _| is_over(elapsed))
        };
        let before = gets_until(&|elapsed| elapsed >= turn)?;
        let begin = || files::begin_snapshot(server);
        let (seconds, during) = until_done(gets_until, begin, || files::has_snapshot(server))?;
        Ok(Snapshot { seconds, gets_during: gets(&during), gets_before: gets(&before) })
    }

    fn setup<'s>(&'s self, fsync: Fsync, data: &'s Path) -> Setup<'s> {
        let bin_dir = &self.options.bin_dir;
        Setup { bin_dir, data, fsync, core: None, keys: self.keys, value_bytes: VALUE_BYTES }
    }
}

fn shape(side: Side, set_percent: u32) -> Shape {
    let Side { protocol, .. } = side;
    let (key_bytes, value_bytes) = (KEY_BYTES, VALUE_BYTES);
    Shape { protocol, set_percent, batch: None, depth: 1, key_bytes, value_bytes, expires_at_ms: None }
}

fn progress(what: &str) {
    anstream::eprintln!("{what}");
}
