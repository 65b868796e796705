//! A reliable job queue. Producers push numbered jobs. A worker moves each job to its own list with LMOVE or BLMOVE, and then
//! acknowledges it by moving it to the list of finished jobs. Every acknowledged job must end up in exactly one list.

use std::collections::BTreeMap;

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
    worker_list: Option<String>,
}

/// Pushes jobs until the run is over.
pub(crate) fn produce(context: &RoundContext, partition: usize, id: u32) -> Jobs {
    let queue = context.key(partition, "j/queue");
    let mut count = 0;
    repeat(context, id, Jobs::default(), |client, _, jobs| {
        count += 1;
        let job = unique(id, count).to_string();
        let outcome = context.timed(|| client.command(vec!["LPUSH", &queue, &job]));
        match outcome {
            Ok(_) => jobs.pushed.push(job),
            Err(Failure::Unknown(_)) => jobs.maybe_pushed.push(job),
            Err(Failure::Refused(_)) => {}
        }
        outcome.map(drop)
    })
}

/// Takes and finishes jobs until the run is over.
pub(crate) fn work(context: &RoundContext, partition: usize, id: u32) -> Jobs {
    let [queue, worker_list, done] =
        ["j/queue", &format!("j/worker/{id}"), "j/done"].map(|name| context.key(partition, name));
    repeat(context, id, Jobs { worker_list: Some(worker_list.clone()), ..Jobs::default() }, |client, random, jobs| {
        let take = if random.random() {
            vec!["LMOVE", &queue, &worker_list, "RIGHT", "LEFT"]
        } else {
            vec!["BLMOVE", &queue, &worker_list, "RIGHT", "LEFT", BLOCK_SECONDS]
        };
        jobs.taken.extend(moved(client, take)?);
        // Finish the oldest job first. After a failure, the list can hold a job whose response was lost.
        jobs.finished.extend(moved(client, vec!["LMOVE", &worker_list, &done, "RIGHT", "LEFT"])?);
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
    context: &RoundContext,
    id: u32,
    mut jobs: Jobs,
    mut turn: impl FnMut(&mut Resp, &mut SmallRng, &mut Jobs) -> Result<(), Failure>,
) -> Jobs {
    let mut random = SmallRng::seed_from_u64(id.into());
    let mut client = connect(context.any(&mut random), 0);
    while !context.is_over() {
        if let Err(failure) = turn(&mut client, &mut random, &mut jobs) {
            context.note_failure(&failure);
            client = connect(context.any(&mut random), 0);
        }
        context.pause();
    }
    jobs
}

/// Checks the lists against the clients' results, and deletes the lists. Returns the number of finished jobs.
pub(crate) fn check(context: &RoundContext, partition: usize, clients: &[Jobs]) -> Result<usize, String> {
    let mut keys = vec![context.key(partition, "j/queue"), context.key(partition, "j/done")];
    keys.extend(clients.iter().filter_map(|client| client.worker_list.clone()));
    let mut random = SmallRng::seed_from_u64(0);

    // Read all lists in one transaction, because a move with an unknown outcome can still be in flight.
    let lists = until(SETTLE, || {
        let reads = keys.iter().map(|key| vec!["LRANGE", key, "0", "-1"]);
        let commands: Vec<_> = [vec!["MULTI"]].into_iter().chain(reads).chain([vec!["EXEC"]]).collect();
        match connect(context.any(&mut random), 0).ask(&commands).pop() {
            Some(Ok(Reply::List(lists))) => lists.into_iter().map(jobs_in).collect::<Result<Vec<_>, _>>(),
            other => Err(format!("cannot read the lists of jobs: {other:?}")),
        }
    })?;
    compare(&lists, clients)?;

    let delete = || ["DEL"].into_iter().chain(keys.iter().map(String::as_str)).collect();
    until(SETTLE, || {
        connect(context.any(&mut random), 0)
            .command(delete())
            .map_err(|why| format!("cannot delete the lists: {why:?}"))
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
    let mut list_of_job = BTreeMap::new();
    for (list, job) in lists.iter().enumerate().flat_map(|(list, jobs)| jobs.iter().map(move |job| (list, job))) {
        if list_of_job.insert(job, list).is_some() {
            return Err(format!("job {job} exists twice"));
        }
    }

    let all = |of: fn(&Jobs) -> &Vec<String>| clients.iter().flat_map(of);
    let mut taken = BTreeMap::new();
    let flaws = [
        (all(|jobs| &jobs.pushed).find(|job| !list_of_job.contains_key(job)), "was pushed, but is lost"),
        (all(|jobs| &jobs.taken).find(|job| taken.insert(*job, ()).is_some()), "was delivered twice"),
        (
            all(|jobs| &jobs.taken).find(|job| list_of_job.get(job).is_none_or(|list| *list == QUEUE)),
            "was taken, but its move is lost",
        ),
        (
            all(|jobs| &jobs.finished).find(|job| list_of_job.get(job) != Some(&DONE)),
            "was finished, but its move is lost",
        ),
    ];
    if let Some((job, flaw)) = flaws.into_iter().find_map(|(job, flaw)| Some((job?, flaw))) {
        return Err(format!("job {job} {flaw}"));
    }

    for job in all(|jobs| &jobs.pushed).chain(all(|jobs| &jobs.maybe_pushed)) {
        list_of_job.remove(job);
    }
    list_of_job.pop_first().map_or(Ok(()), |(job, _)| Err(format!("job {job} exists, but its push was rejected")))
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
                worker_list: None,
            };
            assert_eq!(compare(&lists.map(jobs), &[client]).err().as_deref(), flaw);
        }
    }
}
