//! A reliable job queue. Producers push numbered jobs. A worker moves each job to its own list with LMOVE or BLMOVE, and then
//! acknowledges it by moving it to the list of finished jobs. Every acknowledged job must end up in exactly one list.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::scripts::connect;
use super::{RoundContext, unique};
use crate::settle::SETTLE;
use crate::systems::Failure;
use crate::systems::resp::{Reply, Resp};
use crate::time::until;

/// How long a worker blocks on an empty queue, in seconds.
const BLOCK_SECONDS: &str = "0.2";

/// Parts of the errors for a list command: from a version without lists, and from a cluster that has such a member.
const REFUSALS: [&str; 2] = ["kvd has no lists", "only once every member"];

/// The responses that one producer or worker has received.
#[derive(Default)]
pub(crate) struct Jobs {
    /// The jobs whose push was acknowledged.
    pushed: Vec<String>,
    /// The jobs whose push has an unknown outcome.
    maybe_pushed: Vec<String>,
    /// The jobs that a worker has received from the queue.
    taken: Vec<String>,
    /// The jobs whose move to the list of finished jobs was acknowledged.
    finished: Vec<String>,
    /// The key of a worker's own list.
    own_list: Option<String>,
}

/// Returns whether the member at `address` accepts a write to a list in the partition with this hash tag.
pub(crate) fn are_accepted(address: Ipv4Addr, tag: &str) -> Result<bool, String> {
    let key = format!("probe{tag}");
    until(SETTLE, || {
        let mut client = connect(address, 0);
        match client.command(vec!["RPUSH", &key, "job"]) {
            Ok(_) => client.command(vec!["DEL", &key]).map(|_| true),
            Err(Failure::Unknown(text)) if REFUSALS.iter().any(|refusal| text.contains(refusal)) => Ok(false),
            Err(failure) => Err(failure),
        }
        .map_err(|failure| format!("{address} does not respond to RPUSH: {failure:?}"))
    })
}

/// Pushes jobs until the run is over.
pub(crate) fn produce(ground: &RoundContext, partition: usize, id: u32) -> Jobs {
    let (queue, mut count) = (ground.key(partition, "j/queue"), 0);
    repeat(ground, id, Jobs::default(), |client, _, jobs| {
        count += 1;
        let job = unique(id, count).to_string();
        let outcome = ground.timed(|| client.command(vec!["LPUSH", &queue, &job]));
        match outcome {
            Ok(_) => jobs.pushed.push(job),
            Err(Failure::Unknown(_)) => jobs.maybe_pushed.push(job),
            Err(Failure::Refused(_)) => {}
        }
        outcome.map(drop)
    })
}

/// Takes and finishes jobs until the run is over.
pub(crate) fn work(ground: &RoundContext, partition: usize, id: u32) -> Jobs {
    let [queue, own, done] = ["j/queue", &format!("j/worker/{id}"), "j/done"].map(|name| ground.key(partition, name));
    repeat(ground, id, Jobs { own_list: Some(own.clone()), ..Jobs::default() }, |client, random, jobs| {
        let take = match random.random() {
            true => vec!["LMOVE", &queue, &own, "RIGHT", "LEFT"],
            false => vec!["BLMOVE", &queue, &own, "RIGHT", "LEFT", BLOCK_SECONDS],
        };
        jobs.taken.extend(moved(client, take)?);
        // Finish the oldest job first. After a failure, the list can hold a job whose response was lost.
        jobs.finished.extend(moved(client, vec!["LMOVE", &own, &done, "RIGHT", "LEFT"])?);
        Ok(())
    })
}

fn moved(client: &mut Resp, command: Vec<&str>) -> Result<Option<String>, Failure> {
    match client.command(command)? {
        Reply::Value(job) => Ok(job),
        other => panic!("expected a job or null, found {other:?}"),
    }
}

/// Calls `turn` until the run is over, and connects to a random member after each failure.
fn repeat(
    ground: &RoundContext,
    id: u32,
    mut jobs: Jobs,
    mut turn: impl FnMut(&mut Resp, &mut SmallRng, &mut Jobs) -> Result<(), Failure>,
) -> Jobs {
    let mut random = SmallRng::seed_from_u64(id.into());
    let mut client = connect(ground.any(&mut random), 0);
    while !ground.is_over() {
        if let Err(failure) = turn(&mut client, &mut random, &mut jobs) {
            ground.note_failure(&failure);
            client = connect(ground.any(&mut random), 0);
        }
        ground.pause();
    }
    jobs
}

/// Checks the lists against the clients' results, and deletes the lists. Returns the number of finished jobs.
pub(crate) fn check(ground: &RoundContext, partition: usize, clients: &[Jobs]) -> Result<usize, String> {
    let mut keys = vec![ground.key(partition, "j/queue"), ground.key(partition, "j/done")];
    keys.extend(clients.iter().filter_map(|client| client.own_list.clone()));
    let mut random = SmallRng::seed_from_u64(0);
    // Read all lists in one transaction, because a move with an unknown outcome can still be in flight.
    let lists = until(SETTLE, || {
        let reads = keys.iter().map(|key| vec!["LRANGE", key, "0", "-1"]);
        let commands: Vec<_> = [vec!["MULTI"]].into_iter().chain(reads).chain([vec!["EXEC"]]).collect();
        match connect(ground.any(&mut random), 0).ask(&commands).pop() {
            Some(Ok(Reply::List(lists))) => lists.into_iter().map(jobs_in).collect::<Result<Vec<_>, _>>(),
            other => Err(format!("cannot read the lists of jobs: {other:?}")),
        }
    })?;
    compare(&lists, clients)?;
    let delete = || ["DEL"].into_iter().chain(keys.iter().map(String::as_str)).collect();
    until(SETTLE, || {
        connect(ground.any(&mut random), 0).command(delete()).map_err(|why| format!("cannot delete the lists: {why:?}"))
    })?;
    Ok(clients.iter().map(|client| client.finished.len()).sum())
}

fn jobs_in(list: Reply) -> Result<Vec<String>, String> {
    let job =
        |job| if let Reply::Value(Some(job)) = job { Ok(job) } else { Err(format!("expected a job, found {job:?}")) };
    let Reply::List(jobs) = list else { return Err(format!("expected a list of jobs, found {list:?}")) };
    jobs.into_iter().map(job).collect()
}

/// `lists` are the queue, the list of finished jobs, and then the workers' lists.
fn compare(lists: &[Vec<String>], clients: &[Jobs]) -> Result<(), String> {
    const QUEUE: usize = 0;
    const DONE: usize = 1;
    let mut places = BTreeMap::new();
    for (place, job) in lists.iter().enumerate().flat_map(|(place, jobs)| jobs.iter().map(move |job| (place, job))) {
        if places.insert(job, place).is_some() {
            return Err(format!("job {job} exists twice"));
        }
    }
    let all = |of: fn(&Jobs) -> &Vec<String>| clients.iter().flat_map(of);
    let mut taken = BTreeMap::new();
    let flaws = [
        (all(|jobs| &jobs.pushed).find(|job| !places.contains_key(job)), "was pushed, but is lost"),
        (all(|jobs| &jobs.taken).find(|job| taken.insert(*job, ()).is_some()), "was delivered twice"),
        (
            all(|jobs| &jobs.taken).find(|job| places.get(job).is_none_or(|place| *place == QUEUE)),
            "was taken, but its move is lost",
        ),
        (all(|jobs| &jobs.finished).find(|job| places.get(job) != Some(&DONE)), "was finished, but its move is lost"),
    ];
    if let Some((job, flaw)) = flaws.into_iter().find_map(|(job, flaw)| Some((job?, flaw))) {
        return Err(format!("job {job} {flaw}"));
    }
    all(|jobs| &jobs.pushed).chain(all(|jobs| &jobs.maybe_pushed)).for_each(|job| _ = places.remove(job));
    places.pop_first().map_or(Ok(()), |(job, _)| Err(format!("job {job} exists, but its push was rejected")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_repeated_and_rejected_jobs_are_found() {
        let jobs = |names: &str| names.chars().map(String::from).collect::<Vec<_>>();
        for (lists, taken, flaw) in [
            (["c", "a", "b"], "ab", None),
            (["cu", "ab", ""], "ab", None),
            (["", "a", "b"], "ab", Some("job c was pushed, but is lost")),
            (["cb", "a", "b"], "ab", Some("job b exists twice")),
            (["c", "a", "b"], "abb", Some("job b was delivered twice")),
            (["cb", "a", ""], "ab", Some("job b was taken, but its move is lost")),
            (["c", "", "ab"], "ab", Some("job a was finished, but its move is lost")),
            (["cr", "a", "b"], "ab", Some("job r exists, but its push was rejected")),
        ] {
            let client = Jobs {
                pushed: jobs("abc"),
                maybe_pushed: jobs("u"),
                taken: jobs(taken),
                finished: jobs("a"),
                own_list: None,
            };
            assert_eq!(compare(&lists.map(jobs), &[client]).err().as_deref(), flaw);
        }
    }
}
