//! The fast path for plain GETs in a partitioned store.
//!
//! On a partition's leader, a GET takes no lock and writes to no cache line that another thread uses. It checks that its key has
//! no prepared lock, reads the key, checks again, and waits for a [confirmation](super::confirmation).
//!
//! GETs for another node's partitions travel in batches. If this node is a follower of the partition, it sends its own term with
//! each GET. The two nodes are a quorum, so the leader needs no further round trip.
//!
//! Whenever anything is unusual, the functions here return `None`, and the request takes the ordinary path through the router.

use std::rc::Rc;

use bytes::Bytes;
use kvd_cluster::TermReport;
use kvd_engine::Found;
use kvd_rest::reads::Reads;
use kvd_types::{Command, Database, Epoch, Key, Now, Reply};
use tokio::sync::oneshot::Receiver;

use super::codec::gets::{ForwardedGets, PartitionGets, Values};
use super::confirmation::{Leadership, ReportTerms};
use super::router::{Handler, Partitioned, Served, Target};
use super::rpc::WirePrincipal;
use crate::access::Access;
use crate::auth::authorize::Principal;
use crate::context::Receipt;
use crate::local::handle::Local;

/// The most keys in one call of `get_many`.
pub const KEYS_MAX: usize = 64;

/// The size limit of a value that another node returns. Larger values need the response budget of the ordinary path.
const FORWARDED_BYTES_MAX: usize = 4 << 10;

impl Handler for ReportTerms {
    async fn run(&self, at: &Target<'_>) -> Option<Self::Response> {
        Some(self.0.iter().map(|partition| at.store.served(*partition)?.role.cluster().term_report()).collect())
    }
}

impl Handler for ForwardedGets {
    async fn run(&self, at: &Target<'_>) -> Option<Self::Response> {
        let read: Vec<_> = self.0.iter().map(|gets| Gets(at.store).read_for_node(gets)).collect();
        let mut replies = Vec::with_capacity(read.len());
        for read in read {
            replies.push(match read {
                Some((values, None)) => Some(values),
                Some((values, Some(unconfirmed))) => unconfirmed.confirm_quickly().await.then_some(values),
                None => None,
            });
        }
        Some(replies)
    }
}

/// A read on a leader that waits for its confirmation.
struct Unconfirmed {
    served: Rc<Served>,
    leadership: Rc<Leadership>,
    requested: Option<Receiver<TermReport>>,
}

impl Unconfirmed {
    fn new(served: Rc<Served>, leadership: Rc<Leadership>, reads: Reads) -> Unconfirmed {
        let requested = (reads == Reads::Linearizable).then(|| served.role.request_report(&leadership)).flatten();
        Unconfirmed { served, leadership, requested }
    }

    /// Never waits for a slow follower, because a whole batch waits for the result.
    async fn confirm_quickly(self) -> bool {
        self.served.role.confirm(&self.leadership, self.requested).await
    }

    async fn confirm(self, reads: Reads) -> bool {
        let Unconfirmed { served, leadership, requested } = self;
        let receipt = Receipt::new(Some(leadership.quorum.leadership_id), reads);
        served.role.confirm(&leadership, requested).await
            || Box::pin(served.handle.confirm_in_group(receipt)).await.is_ok()
    }
}

/// Calls `read` unless one of the keys has a prepared lock at any time during the call.
fn read_unlocked<R>(leadership: &Leadership, keys: &[&[u8]], read: impl FnOnce() -> Option<R>) -> Option<R> {
    let before = leadership.locks.unlocked(keys.iter().copied())?;
    let result = read()?;
    (leadership.locks.unlocked(keys.iter().copied()) == Some(before)).then_some(result)
}

/// Passes the plain strings of these keys to `take`. Returns `None` if a key has a collection or a longer value than `bytes_max`.
fn read_strings(
    local: &Local,
    (database, keys): (Database, &[&[u8]]),
    bytes_max: usize,
    mut take: impl FnMut(usize, Found<'_>),
) -> Option<()> {
    let accept = |at, found: Option<Found<'_>>| {
        let is_plain = found.is_none_or(|found| found.collection().is_none() && found.value().len() <= bytes_max);
        if is_plain && let Some(found) = found {
            take(at, found);
        }
        is_plain
    };
    local.with_worker(|worker| local.engine().try_get_many(worker, database, keys, accept)).then_some(())
}

/// The fast path of one worker thread.
#[derive(Clone, Copy)]
pub(crate) struct Gets<'a>(pub &'a Partitioned);

impl Gets<'_> {
    /// Calls `read` on this node's replica, if that replica may serve the read.
    fn read_here<R>(
        self,
        partition: u16,
        keys: &[&[u8]],
        reads: Reads,
        read: impl FnOnce(&Local) -> Option<R>,
    ) -> Option<(R, Option<Unconfirmed>)> {
        let served = self.0.served(partition)?;
        let role = served.role.get();
        let local = &served.handle.local;
        if let Reads::Local(revision) = reads {
            let is_usable =
                role.is_voter && served.role.cluster().term_report().is_some() && revision <= local.engine().revision();
            return is_usable.then(|| Some((read(local)?, None))).flatten();
        }

        let leadership = role.leadership?;
        let result = read_unlocked(&leadership, keys, || read(local))?;
        Some((result, Some(Unconfirmed::new(served, leadership, reads))))
    }

    /// Executes an authorized GET on this node. Returns its reply, and the epoch and the time for formatting it.
    pub(crate) async fn get(self, key: &Key<'_>, reads: Reads) -> Option<(Reply, Epoch, Now)> {
        let partition = self.0.node.partitions.of(key.as_bytes());
        self.0.served(partition)?.role.cluster().advance_clock();

        let command = Command::Get { key: key.borrow() };
        let (result, unconfirmed) = self.read_here(partition, &[key.as_bytes()], reads, |local| {
            let reply = local.with_worker(|worker| local.engine().execute_brief(worker, &command));
            Some((reply.ok()?, local.engine().epoch(), local.storage.now()))
        })?;
        match unconfirmed {
            Some(unconfirmed) => unconfirmed.confirm(reads).await.then_some(result),
            None => Some(result),
        }
    }

    /// Executes up to `KEYS_MAX` authorized GETs. GETs in different partitions run concurrently.
    pub(crate) async fn get_many(
        self,
        principal: &Principal,
        database: Database,
        keys: &[&[u8]],
        reads: Reads,
    ) -> Option<Vec<Option<Bytes>>> {
        let mut by_partition: Vec<(u16, usize)> =
            keys.iter().map(|key| self.0.node.partitions.of(key)).zip(0..).collect();
        by_partition.sort_unstable();
        let groups = || by_partition.chunk_by(|left, right| left.0 == right.0);

        let is_here = |partition| {
            let map = self.0.node.map.load();
            let has_replica =
                || map.report(&self.0.node.address).is_some_and(|report| report.replicas.contains_key(&partition));
            map.leader(partition) == Some(&self.0.node.address) || reads.is_local() && has_replica()
        };

        // Give up early if possible. GETs that were read before a later failure count twice in the statistics.
        let may_forward = !self.0.node.config.cluster.redirect;
        if !may_forward && !groups().all(|group| is_here(group[0].0)) {
            return None;
        }

        let mut results = vec![None; keys.len()];
        let mut unconfirmed = Vec::new();
        let mut forwarded = Vec::new();
        let mut group_keys = [&[][..]; KEYS_MAX];
        for group in groups() {
            let partition = group[0].0;
            let group_keys = &mut group_keys[..group.len()];
            for (key, (_, at)) in group_keys.iter_mut().zip(group) {
                *key = keys[*at];
            }

            if may_forward && !is_here(partition) {
                forwarded.push((group, self.forward_gets(principal, partition, database, group_keys)?));
                continue;
            }
            let take = |at: usize, found: Found<'_>| results[group[at].1] = Some(found.entry().value);
            let read = |local: &Local| read_strings(local, (database, group_keys), usize::MAX, take);
            unconfirmed.extend(self.read_here(partition, group_keys, reads, read)?.1);
        }

        for unconfirmed in unconfirmed {
            unconfirmed.confirm(reads).await.then_some(())?;
        }
        for (group, values) in forwarded {
            let values = values.await.ok().filter(|values| values.len() == group.len())?;
            for ((_, at), value) in group.iter().zip(values) {
                results[*at] = value.map(|value| Vec::from(value).into());
            }
        }
        Some(results)
    }

    fn forward_gets(
        self,
        principal: &Principal,
        partition: u16,
        database: Database,
        keys: &[&[u8]],
    ) -> Option<Receiver<Values>> {
        let map = self.0.node.map.load();
        let has_replica =
            map.report(&self.0.node.address).is_some_and(|report| report.replicas.contains_key(&partition));
        let served = has_replica.then(|| self.0.served(partition)).flatten();
        Some(self.0.forwarded_gets.to(map.leader(partition)?).submit(PartitionGets {
            principal: WirePrincipal::of(principal),
            partition,
            database: database.number(),
            keys: keys.iter().map(|key| key.to_vec().into()).collect(),
            report: served.and_then(|served| served.role.cluster().term_report()),
        }))
    }

    /// Executes another node's GETs, if this node leads their partition and all values are short strings.
    fn read_for_node(self, gets: &PartitionGets) -> Option<(Values, Option<Unconfirmed>)> {
        let served = self.0.served(gets.partition)?;
        let database = Database::new(gets.database)?;
        let leadership = served.role.get().leadership?;
        let keys = Vec::from_iter(gets.keys.iter().map(|key| &key[..]));

        // The sender may have missed the revocation of the client's token.
        gets.principal.resolve(&self.0.auth).check_permission(&Access::Get(database, &keys)).ok()?;

        let mut values = vec![None; keys.len()];
        let take = |at: usize, found: Found<'_>| values[at] = Some(found.value().to_vec().into());
        read_unlocked(&leadership, &keys, || {
            read_strings(&served.handle.local, (database, &keys), FORWARDED_BYTES_MAX, take)
        })?;

        let is_confirmed = served.role.cluster().confirms(&leadership.quorum, gets.report);
        Some((values, (!is_confirmed).then(|| Unconfirmed::new(served, leadership, Reads::Linearizable))))
    }
}
