//! Starts a node that has `cluster.nodes`. An empty node probes the listed addresses, and then creates the cluster or joins it
//! by the rules of [`Survey`].

use std::fs::{self, File};
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use futures_util::future::join_all;
use kvd_cluster::{FormationStep, Links, NodeRequest, NodeResponse, NodeState, Obstacle, Probe, Purpose, Survey};
use kvd_config::Config;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tracing::{debug, info, warn};

use super::cluster_secret::links;
use crate::data_dir::{FORMING_FILE, PARTITIONS_DIR};
use crate::file_changes::FileChanges;
use crate::util::{every, unless_missing};

/// The interval between rounds of probes.
const ROUND_PERIOD: Duration = Duration::from_millis(300);

/// The interval between log messages while the node waits.
const LOG_PERIOD: Duration = Duration::from_secs(30);

/// The random number by which a node recognizes itself among the listed addresses.
pub(crate) static PROCESS_ID: LazyLock<u64> = LazyLock::new(|| RandomState::new().hash_one(std::process::id()));

/// Returns the configuration of the listed node at `address`, which joins through the other nodes.
pub(crate) fn as_node(config: &Config, address: &str) -> Config {
    let mut config = config.clone();
    config.cluster.join = config.cluster.nodes.iter().filter(|node| *node != address).cloned().collect();
    config.cluster.address = Some(address.to_owned());
    config
}

/// Waits until the node in an empty data directory may create the cluster or join it. In the first case, calls `create` with
/// the node's address. Returns the node's configuration.
pub(crate) fn form(
    config: &Config,
    show: &dyn Fn(&str),
    create: impl FnOnce(&str) -> anyhow::Result<()>,
) -> anyhow::Result<Config> {
    let nodes = &config.cluster.nodes;
    let settings = format!("the nodes {} and cluster.partitions = {}", nodes.join(","), config.cluster.partitions);
    let local_probe = Probe { process: *PROCESS_ID, state: NodeState::Empty(settings.clone()) };
    let mut survey = Survey::new(local_probe.clone());

    // If the list lacks the members of an existing cluster, this gives its leader the time to connect to this node.
    let creates_at = Instant::now() + 2 * config.cluster.election_timeout;
    let (own_index, is_formed, creates) =
        probe_until(config, local_probe, show, |round| match round.step(&mut survey) {
            FormationStep::Create if Instant::now() < creates_at => {
                Err(describe(&Obstacle::Creation, nodes, &[], &settings))
            }
            FormationStep::Create if config.cluster.bootstrap => Ok((0, false, true)),
            FormationStep::Create => {
                Err("all nodes are empty, and cluster.bootstrap is false. Restore a node's data, or set \
                                      cluster.bootstrap = true to create an empty store"
                    .to_owned())
            }
            FormationStep::Join { index, is_formed } => Ok((index, is_formed, false)),
            FormationStep::Wait(obstacle) => Err(describe(&obstacle, nodes, &round.errors, &settings)),
        })?;

    let address = &nodes[own_index];
    ensure!(
        config.cluster.address.as_ref().is_none_or(|configured| configured == address),
        "this node answers at {address}, but --cluster (cluster.address) names another address: remove that setting"
    );

    let prepare = || {
        let marker = config.data_dir.join(FORMING_FILE);
        if marker.exists() {
            // An interrupted creation may have left replicas, which no client has written to.
            unless_missing(fs::remove_dir_all(config.data_dir.join(PARTITIONS_DIR)))?;
        }
        if is_formed {
            unless_missing(fs::remove_file(marker))?
        } else {
            drop(File::create(marker)?)
        }
        File::open(&config.data_dir)?.sync_all()
    };
    prepare().with_context(|| format!("cannot write to {}", config.data_dir.display()))?;

    if creates {
        info!(address, "all nodes are empty, so this node creates the cluster");
        create(address)?;
    }
    Ok(as_node(config, address))
}

/// Finds the listed address of a node that belongs to a cluster, but has no record of its address.
pub(crate) fn locate(config: &Config, state: NodeState, show: &dyn Fn(&str)) -> anyhow::Result<String> {
    probe_until(config, Probe { process: *PROCESS_ID, state }, show, |round| {
        let index =
            round.answers.iter().position(|answer| answer.as_ref().is_some_and(|probe| probe.process == *PROCESS_ID));
        index.map(|index| config.cluster.nodes[index].clone()).ok_or_else(|| NOT_LISTED.to_owned())
    })
}

/// The outcome of probing every listed node once.
struct Round {
    answers: Vec<Option<Probe>>,
    /// For each node, why it has not answered.
    errors: Vec<String>,
    /// Whether a member of a cluster has ever connected to this node.
    has_met_member: bool,
}

impl Round {
    fn new(results: Vec<io::Result<Probe>>, has_met_member: bool) -> Round {
        let error = |result: &io::Result<Probe>| result.as_ref().err().map(io::Error::to_string).unwrap_or_default();
        let errors = results.iter().map(error).collect();
        Round { answers: results.into_iter().map(Result::ok).collect(), errors, has_met_member }
    }

    fn step(&self, survey: &mut Survey) -> FormationStep {
        if self.has_met_member {
            survey.note_member();
        }
        survey.step(&self.answers)
    }
}

/// Answers probes with `local_probe`, and probes all nodes in rounds until `decide` succeeds. Otherwise, `decide` says
/// what the node is waiting for. If the settings or the secrets change, fails with an error after which the server
/// starts again.
fn probe_until<T>(
    config: &Config,
    local_probe: Probe,
    show: &dyn Fn(&str),
    mut decide: impl FnMut(&Round) -> Result<T, String>,
) -> anyhow::Result<T> {
    let listen = config.cluster.peer_listen().expect("a listed node has a listen address");
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().context("cannot start a runtime")?;

    let decided = runtime.block_on(async {
        let mut files = FileChanges::new(config);
let links = links(config)?;
let has_met_member = Arc::new(AtomicBool::new(false));
        let listener = TcpListener::bind(&listen).await;
        let listener = listener.with_context(|| format!("cannot listen for other nodes on {listen}"))?;

        let probing = async {
let mut rounds = every(ROUND_PERIOD);
let mut logged = None::<Instant>;
            loop {
                rounds.tick().await;
                let results = join_all(config.cluster.nodes.iter().map(|address| probe(&links, address))).await;
                let round = Round::new(results, has_met_member.load(Ordering::Relaxed)); // Relaxed: it guards no other data
                let reason = match decide(&round) {
                    Ok(decided) => return decided,
                    Err(reason) => format!("waiting for the cluster: {reason}"),
                };

                show(&reason);
                match logged {
                    Some(logged) if logged.elapsed() < LOG_PERIOD => continue,
                    Some(_) => warn!("{reason}"),
                    None => info!("{reason}"),
                }
                logged = Some(Instant::now());
            }
        };

        tokio::select! {
            decided = probing => Ok(decided),
            error = answer_probes(&listener, &links, local_probe, &has_met_member) => {
                Err(error).context("cannot accept connections of other nodes")
            }
            _ = files.next() => Err(io::Error::new(io::ErrorKind::NotConnected, "the settings or secrets have changed").into()),
        }
    });

    // A name lookup that has timed out may still be running.
    runtime.shutdown_background();
    decided
}

/// Returns the answer of the node at `address` to a probe.
pub async fn probe(links: &Links, address: &str) -> io::Result<Probe> {
    match NodeRequest::Probe.send(links, address).await? {
        NodeResponse::Probe(probe) => Ok(probe),
        other => Err(io::Error::other(format!("unexpected response to a probe: {other:?}"))),
    }
}

/// Answers probes until the listener fails. Other connections are closed, as they are while a store is loading.
async fn answer_probes(
    listener: &TcpListener,
    links: &Links,
    local_probe: Probe,
    has_met_member: &Arc<AtomicBool>,
) -> io::Error {
    let mut connections = JoinSet::new();
    loop {
        let socket = match listener.accept().await {
            Ok((socket, _)) => socket,
            Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => continue,
            Err(error) => return error,
        };
        while connections.try_join_next().is_some() {}

        let links = links.clone();
        let local_probe = local_probe.clone();
        let has_met_member = Arc::clone(has_met_member);
        let respond = async move |request| match request {
            NodeRequest::Probe => NodeResponse::Probe(local_probe),
            // No quorum counts on this node.
            NodeRequest::Drain | NodeRequest::Withdraw => NodeResponse::Done,
            NodeRequest::MayStop(_) | NodeRequest::Shrink(_) => NodeResponse::NoLeader,
        };

        let serving = async move {
            match links.accept(socket).await? {
                (Purpose::Node, stream) => NodeRequest::serve(stream, respond).await,
                _ => {
                    has_met_member.store(true, Ordering::Relaxed); // Relaxed: it guards no other data
                    Ok(())
                }
            }
        };
        connections.spawn(async { serving.await.unwrap_or_else(|error| debug!(%error, "cannot answer a node")) });
    }
}

const NOT_LISTED: &str = "no address in cluster.nodes leads to this node. Add its address to the list on all nodes";

fn describe(obstacle: &Obstacle, nodes: &[String], errors: &[String], settings: &str) -> String {
    match obstacle {
        Obstacle::Silent(silent) => {
            let causes: Vec<_> = silent.iter().map(|at| format!("{} ({})", nodes[*at], errors[*at])).collect();
            format!("no answer from {}. A new cluster forms only when every listed node is running", causes.join(", "))
        }

        Obstacle::NotListed => NOT_LISTED.to_owned(),
        Obstacle::OtherSettings(at, other) => {
            format!(
                "{} has {other}, but this node has {settings}. Give all nodes the same settings",
                nodes[*at]
            )
        }
        Obstacle::SameProcess => "two addresses in cluster.nodes lead to the same node. Correct the list".to_owned(),
        Obstacle::DataVanished => {
            "all listed nodes are empty, but this node has met a member of a cluster. Check that the list has all nodes. To \
             create an empty store, restart this node"
                .to_owned()
        }
        Obstacle::Creation => format!("all nodes are empty, so {} creates the cluster", nodes[0]),
    }
}

/// Returns whether the data directory belongs to a cluster that has not served clients yet.
pub(crate) fn is_forming(config: &Config) -> bool {
    config.data_dir.join(FORMING_FILE).exists()
}

/// Records that all listed nodes have joined.
pub(crate) fn finish_forming(config: &Config) -> anyhow::Result<()> {
    let marker = config.data_dir.join(FORMING_FILE);
    let removed = unless_missing(fs::remove_file(&marker)).and_then(|()| File::open(&config.data_dir)?.sync_all());
    removed.with_context(|| format!("cannot remove {}", marker.display()))
}
