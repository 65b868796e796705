//! Serves `/v1/stats/totals`. Each operation is counted by the one member that executes it, so the counters are added up. Every
//! member stores the same keys, so the sizes come from the member with the newest data.

use anyhow::Context as _;
use futures_util::future::join_all;
use http::Method;
use kvd_rest::body::{Format, Message as _, StatsAnswer};
use kvd_rest::problem::Problem;
use kvd_rest::response::{Response, ResponseBuilder};
use kvd_store::{Access, Member, Principal, add_counters};

use super::activity::{Caller, ask_member};
use super::service::Service;
use crate::status;

/// Fails if a member does not report its statistics, because the totals would be too low.
pub(super) async fn serve(
    service: &Service,
    builder: &ResponseBuilder,
    principal: &Principal,
    caller: Caller<'_>,
) -> Result<Response, Problem> {
    let server = &*service.server;
    principal.authorize(&Access::Stats)?;
    server.backend()?;
    let store = service.worker.store().ok_or_else(|| server.loading())?;

    let (mut totals, uncounted) = store.stats_with_uncounted().await;
    let mut failures = Vec::new();
    match server.member() {
        Some(member) if store.has_keys() => {
            let reports = join_all(uncounted.iter().map(|id| stats_of(member, *id, &caller))).await;
            for (id, report) in uncounted.iter().zip(reports) {
                match report {
                    Ok(stats) => add_member(&mut totals, stats),
                    Err(error) => failures.push(format!("the request to member {id} failed: {error:#}")),
                }
            }
        }
        // A partitioned store has already asked every node.
        _ => failures.extend(uncounted.iter().map(|id| format!("member {id} is unreachable"))),
    }
    if !failures.is_empty() {
        return Err(Problem::incomplete_totals(&failures));
    }

    let backup = server.backups.as_ref().map(|schedule| schedule.stats());
    Ok(builder.server_stats(status::with_process(server, totals), backup, status::client_memory(server, principal)))
}

/// Requests another member's own statistics.
async fn stats_of(member: &Member, id: u64, caller: &Caller<'_>) -> anyhow::Result<StatsAnswer> {
    let other = member.cluster().members().into_iter().find(|other| other.id == id).context("it has been removed")?;
    let body = ask_member(member, &other.address, (Method::GET, "/v1/stats".to_owned()), caller).await?;
    let body = body.context("it responded with 404 Not Found")?;
    StatsAnswer::decode(Format::Json, &body).context("its statistics have an unknown format")
}

fn add_member(totals: &mut StatsAnswer, member: StatsAnswer) {
    add_counters(totals, &member);
    if member.revision > totals.revision {
        totals.revision = member.revision;
        totals.keys = member.keys;
        totals.expires = member.expires;
        totals.key_bytes = member.key_bytes;
        totals.value_bytes = member.value_bytes;
        totals.databases = member.databases;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_are_added_and_sizes_are_the_newest() {
        let member = |revision, keys, hits| {
            let mut stats = StatsAnswer::default();
            stats.revision = revision;
            stats.keys = keys;
            stats.hits = hits;
            stats
        };
        let mut totals = member(5, 50, 1);
        add_member(&mut totals, member(7, 30, 10));
        add_member(&mut totals, member(6, 40, 100));
        assert_eq!(totals, member(7, 30, 111));
    }
}
