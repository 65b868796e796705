//! Runs the commands whose writes depend on what they read, such as scripts, as jobs. The job's replies become the session's.

use futures_util::future::OptionFuture;
use kvd_engine::Scope;
use kvd_redis::{Action, Plan};
use kvd_resp::error::RespError;
use kvd_resp::parse::Request;
use kvd_store::{
    Access, Account, CLIENTS, Claims, Group, Store, StoreError, claims, confirm_libraries, must_confirm_function,
};
use kvd_types::Check;
use tokio::sync::mpsc;

use super::server;
use crate::resp::jobs;
use crate::resp::jobs::types::{ClientContext, JobResult, Planned, Question};
use crate::resp::service::Service;
use crate::resp::session::Session;

/// The largest reply that a script can get from another node, in bytes.
const REPLY_BYTES_MAX: usize = 16 << 20;

/// Returns whether a command must run as a job. Inside EXEC, it makes the whole transaction a job.
pub(crate) fn is_procedure(action: &Action<'_>, store: Option<&Store>) -> bool {
    match action {
        Action::Eval(_) | Action::SwapDb(..) => true,
        Action::DbSize | Action::Keys(_) | Action::RandomKey | Action::Scan(_) | Action::Sort(_) => true,
        // A job can compile a large script on a blocking thread, but it only reaches this server's script cache.
        Action::ScriptLoad(_) | Action::ScriptExists(_) | Action::ScriptFlush => store.is_some_and(Store::has_keys),
        _ => false,
    }
}

/// Tries to run a single script without waiting, and writes its response. Returns `false` if the request
/// has had no effect and must take the normal path. Most requests succeed here, and so avoid the cost of its futures.
pub(crate) fn try_run_at_once(session: &mut Session<'_>, request: Request<'_>, planned: Planned<'_>) -> bool {
    let Plan::Action(Action::Eval(_)) = planned.plan else { return false };
    let Some(store) = session.store.filter(|store| store.has_keys()) else { return false };
    if session.login.principal.check_permission(&Access::Transaction).is_err()
        || store.is_replica() && must_confirm_libraries(session, &request)
    {
        return false;
    }

    let service = session.service;
    let tried = service.jobs.try_at_once((&service.shared, store), client_context(session), request, planned);
    let Ok(done) = tried.inspect_err(|scope| session.job_scope.set(*scope)) else { return false };
    begin_response(session, &done);
    end_response(session, done);
    true
}

/// Returns whether a request calls a function of which this node may have an outdated version.
fn must_confirm_libraries(session: &Session<'_>, request: &Request<'_>) -> bool {
    let is_named = |name: &[u8]| request.get(0).eq_ignore_ascii_case(name);
    let name = request.from(1).next().filter(|_| is_named(b"fcall") || is_named(b"fcall_ro"));
    name.zip(session.service.worker.store()).is_some_and(|(name, store)| must_confirm_function(store, name))
}

/// Runs requests atomically, and writes their response. `parts` describe what they access. With `checks`, they are the queue of
/// an EXEC with these preconditions.
pub(crate) async fn run(
    session: &mut Session<'_>,
    requests: &[Request<'_>],
    parts: &[Access<'_>],
    checks: Option<&[Check<'static>]>,
) -> Result<(), RespError> {
    let attempt =
        async |session: &mut Session<'_>| Box::pin(finish(session, requests, parts, checks.unwrap_or_default())).await;
    let finished = session.bounded(attempt).await.map_err(|no_room| session.error(no_room))?;
    let mut done = match finished {
        // The sender of a forwarded batch waits for memory and then sends the request again.
        Err(_) if claims::is_refused() => return Ok(()),
        Err(error) if session.withdraw_after(&error) => return Ok(()),
        finished => finished?,
    };

    begin_response(session, &done);
    if !done.checks_hold {
        session.output.null_array();
        return Ok(());
    }
    if checks.is_some() {
        session.output.array(requests.len());
    }

    let mut taken = 0;
    let mut action_bytes = 0;
    for (offset, index) in std::mem::take(&mut done.deferred) {
        session.output.take_from(&mut done.output, offset - taken);
        taken = offset;
        let Ok((_, Plan::Action(action))) = jobs::plan(&requests[index]) else {
            unreachable!("only actions are left to the session")
        };
        Box::pin(server::answer_queued(session, &action, &mut action_bytes)).await;
    }
    end_response(session, done);
    Ok(())
}

fn begin_response(session: &mut Session<'_>, done: &JobResult) {
    session.begin_response(done.position);
    for key in &done.written {
        session.wrote(key, done.position);
    }
}

/// Writes the rest of a job's output, and applies the job's effects on the session.
fn end_response(session: &mut Session<'_>, mut done: JobResult) {
    let rest = done.output.len();
    session.output.take_from(&mut done.output, rest);

    session.select(done.database);
    if let Some(loaded) = done.scripts_after_flush {
        session.service.shared.scripts.replace(&loaded);
    }
    for message in done.messages {
        session.publish_later(message);
    }
    if let Some(turn) = done.turn {
        session.publish_in_turn(turn);
    }
    session.service.jobs.reuse(done.output);
}

fn client_context(session: &Session<'_>) -> ClientContext {
    ClientContext {
        principal: (*session.login.principal).clone(),
        protocol: session.output.protocol(),
        database: session.database,
        is_tracking: session.tracking().is_some(),
        tracker: session.tracker(),
        claims: Claims::current(),
        questions: None,
    }
}

async fn finish(
    session: &Session<'_>,
    requests: &[Request<'_>],
    parts: &[Access<'_>],
    checks: &[Check<'static>],
) -> Result<JobResult, RespError> {
    let scope = session.job_scope.replace(Scope::Brief);
    let service = session.service;
    let store = session.store()?;

    let is_partitioned = store.is_replica() || !store.has_keys();
    if is_partitioned && requests.iter().any(|request| must_confirm_libraries(session, request)) {
        let node_store = service.worker.store().expect("only a loaded store runs jobs");
        Box::pin(confirm_libraries(node_store)).await.map_err(|error| session.error(error))?;
    }

    let run = async |supplied| {
        let (questions, asked) = is_partitioned.then(mpsc::unbounded_channel).unzip();
        let client = || ClientContext { questions: questions.clone(), ..client_context(session) };
        let job = service.jobs.finish((&service.shared, store), client, (requests, parts), (checks, scope), supplied);
        let mut result = tokio::select! {
            biased;
            result = job => result,
            Some(()) = OptionFuture::from(asked.map(|asked| Box::pin(forward_questions(service, asked)))) => {
                unreachable!("the questions end only after the job")
            }
        };

        let write_set = result.as_mut().ok().and_then(|done| done.write_set.take());
        (result, write_set)
    };
    store.run_procedure(&session.context(), parts, run).await.map_err(|error| session.error(error))?
}

/// Sends a job's questions to the leader of the node group, and returns the replies to the job.
async fn forward_questions(service: &Service, mut asked: mpsc::UnboundedReceiver<Question>) {
    while let Some(Question { batch, reply_to }) = asked.recv().await {
        let node_store = service.worker.store().expect("only a loaded store runs jobs");
        let local = async |store: &Store| (service.run_batch)(service, store, &batch, &[]).await;
        let forwarding = Box::pin(node_store.forward(Group::Nodes, &batch, local));

        let response = Account::new(&CLIENTS, None).within(REPLY_BYTES_MAX, forwarding).await;
        let response = response.map_or(Err(StoreError::NoResponseMemory), |(response, _)| response);
        // Sending fails only if the job has been stopped meanwhile.
        let _ = reply_to.send(response.map(|response| response.answers).map_err(|error| error.to_resp("pubsub")));
    }
}
