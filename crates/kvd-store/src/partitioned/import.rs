//! Imports a batch of items into a partitioned store. Each partition commits its share separately, so some items of a failed
//! batch may be stored.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use kvd_engine::Writer;
use kvd_rest::body::ImportAnswer;
use kvd_rest::import::{pack, unpack};
use kvd_rest::partitions::Revisions;
use kvd_two_phase::LockSet;
use kvd_two_phase::cbor::bytes as as_bytes;
use kvd_types::Command;
use minicbor::{Decode, Encode};

use super::codec::{RpcResult, Wire};
use super::router::{Handler, Partitioned, Target};
use super::rpc::{Kind, Repetition, Rpc, WirePrincipal};
use crate::blocking;
use crate::context::{Context, Receipt};
use crate::error::StoreError;
use crate::local::import::import_batch;

/// The number of items in an import batch. It equals the default batch limit, because all items may belong to one
/// partition.
pub(crate) const PARTITIONED_BATCH_ITEMS: usize = 10_000;

/// One partition's items from an import batch, with their client and its writer name.
#[derive(Clone, Debug, Encode, Decode)]
pub(crate) struct Sets(#[n(0)] Vec<Packed>, #[n(1)] Option<WirePrincipal>, #[n(2)] Option<String>);

#[derive(Clone, Debug, Encode, Decode)]
#[cbor(transparent)]
struct Packed(#[cbor(n(0), with = "as_bytes")] Bytes);

/// Stores a batch of authorized import commands, and adds the results to `counts` and `revisions`.
pub(crate) async fn import_partitions(
    store: &Rc<Partitioned>,
    cx: &Context<'_>,
    commands: Vec<Command<'static>>,
    (counts, revisions): (&mut ImportAnswer, &mut Revisions),
) -> Result<(), StoreError> {
    let partitions = store.node.partitions;
    let principal = WirePrincipal::of(cx.principal);
    let writer = cx.writer.map(str::to_owned);

    let splitting = blocking::run(move |_| {
        let mut shares = BTreeMap::<u16, Sets>::new();
        for command in &commands {
            let mut partition = 0;
            command.each_key(&mut |key| partition = partitions.of(key.as_bytes()));
            let share =
                shares.entry(partition).or_insert_with(|| Sets(Vec::new(), Some(principal.clone()), writer.clone()));
            share.0.push(Packed(pack(command).into()));
        }
        shares
    });
    let shares = splitting.await?;

    let results = join_all(shares.iter().map(|(partition, share)| store.call(*partition, share))).await;
    for (partition, result) in shares.keys().zip(results) {
        let Wire(share) = result.map_err(|error| {
            let message = format!("{error}; other partitions may have stored later items");
            if shares.len() > 1 { error.explained(message) } else { error }
        })?;
        counts.created += share.created;
        counts.replaced += share.replaced;
        revisions.0.insert(*partition, share.revision);
    }
    Ok(())
}

impl Rpc for Sets {
    const KIND: Kind = Kind::Sets;
    type Response = RpcResult<Wire<ImportAnswer>>;

    fn locks(&self) -> LockSet {
        LockSet::Whole
    }

    fn repetition(&self) -> Repetition {
        Repetition::Never
    }
}

impl Handler for Sets {
    async fn run(&self, at: &Target<'_>) -> Option<Self::Response> {
        at.group.wait_for_clock().await;
        let receipt = at.group.receipt();
        let storage = Arc::clone(at.storage());
        let items = self.0.clone();

        let importing = async {
            at.check(self.1.as_ref())?;
            let writer = Writer::of_client(self.2.as_deref());
            let committing = blocking::run(move |_| {
                let commands = items.iter().map(|Packed(item)| unpack(item)).collect::<Result<_, _>>();
                commands.map(|commands| import_batch(&storage, commands, 0, &writer))
            });
            let (counts, position) = committing.await??;
            at.group.barrier(Receipt { position, ..receipt }).await?;
            Ok(Wire(counts?))
        };
        at.unless_moved(importing.await)
    }
}
