//! Gives differing keys of the target their values from the source, if at least one store is Redis or Valkey.

use std::iter;

use kvd_client::{Client, RedisReply};
use kvd_types::slot;

use super::address::{Address, Role};
use super::compare::PIPELINE_KEYS_MAX;
use super::copier::Copier;
use super::primaries::{Primaries, Request};
use super::reader::Reader;
use super::store::{Group, Kvd, Store};
use super::{history, values};
use crate::input::Records;
use crate::run::mirror::Stopped;
use crate::run::mirror::records::Name;
use crate::run::mirror::target::{Claim, mirrors_another_store, read_state};
use crate::run::resp_export::restoring_commands;

/// Repairs a kvd store. Fails if it is the target of another mirror, or has writes that the source has lost.
pub(in crate::run::mirror) async fn repair_kvd(
    address: &Address,
    target: &Client,
    names: &[Name],
    accepts_loss: bool,
) -> Result<(), Stopped> {
    let state = read_state(target).await?;
    let source = Primaries::open(address).await?;
    if let Some((state, _)) = state {
        if history::source_name(&source, Some(&state)) != state.source {
            return Err(mirrors_another_store(&state));
        }
        if !accepts_loss {
            Box::pin(history::require_no_loss(&source, &Kvd::open(target, Role::Target).await?, &state)).await?;
        }
    }

    Copier::new(source, Claim::borrow(target).await?).await?.copy(names).await.map(drop)
}

pub(in crate::run::mirror) async fn repair_redis(
    source: Store<'_>,
    target: &Primaries,
    names: &[Name],
) -> Result<(), Stopped> {
    for names in names.chunks(PIPELINE_KEYS_MAX) {
        let sizes = source.sizes(names).await?.into_iter().map(Option::unwrap_or_default);

        for group in Group::divide(iter::zip(names.iter().cloned(), sizes)) {
            let mut requests = Vec::new();
            for (name, value) in iter::zip(&group.names, Box::pin(values::read(source, &group)).await?) {
                requests.extend(replacing_requests(name, value.map(|value| value.records)).await?);
            }

            let db = group.names[0].db;
            if Store::Redis(target).run(db, &requests).await?[0] == RedisReply::Null {
                let advice = "move the keys of that database in the source, or use a target that has it";
                return Err(Stopped::conflict(&format!("the target has no database {db}"), advice));
            }
        }
    }
    Ok(())
}

async fn replacing_requests(name: &Name, records: Option<Records>) -> Result<Vec<Request>, Stopped> {
    let Some(records) = records else { return Ok(vec![Request::new("DEL", &name.key, &[])]) };
    let encoded = restoring_commands(records).map_err(Stopped::Permanently)?;

    let mut reader = Reader::new(Role::Source, &encoded[..]);
    let mut requests = Vec::new();
    while reader.consumed_bytes() < encoded.len() as u64 {
        let arguments = reader.command().await?;
        // The connection selects the database by itself.
        if arguments[0] != "SELECT" {
            requests.push(Request { arguments, slot: slot(&name.key) });
        }
    }
    Ok(requests)
}
