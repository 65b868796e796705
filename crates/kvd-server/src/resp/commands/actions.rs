//! Dispatches the commands that do not map directly to a store command, and implements those that cannot run inside EXEC.

use kvd_engine::Position;
use kvd_redis::{Action, Messages, ReplyMode};
use kvd_resp::encode::Protocol;
use kvd_resp::error::{CLUSTER_DISABLED, RespError};
use kvd_resp::parse::Request;
use kvd_rest::reads::Reads;
use kvd_store::{Access, AuditSubject, Backend, StoreError};
use kvd_types::{Database, Revision};

use super::{blocking, configure, exec, functions, lcs, procedure, pubsub, scan, server, transaction, wait};
use crate::boxed::boxed;
use crate::resp::access::access_of_action;
use crate::resp::session::Session;
use crate::resp::session::blocked::Blocked;

/// Executes a command and writes its response, or returns what it must wait for.
pub(crate) async fn act<'s>(
    session: &mut Session<'s>,
    action: Action<'_>,
    request: Request<'_>,
) -> Option<Blocked<'s>> {
    try_act(session, action, request).await.unwrap_or_else(|error| {
        session.write_error(&error);
        None
    })
}

async fn try_act<'s>(
    session: &mut Session<'s>,
    action: Action<'_>,
    request: Request<'_>,
) -> Result<Option<Blocked<'s>>, RespError> {
    // The large futures are boxed so that they do not add to the cost of every command.
    match action {
        Action::Multi => transaction::multi(session),
        Action::Exec => boxed(|| exec::exec(session)).await?,
        Action::Discard => transaction::discard(session)?,
        Action::Watch(keys) => Box::pin(transaction::watch(session, keys)).await?,
        Action::Unwatch => {
            session.watched.take();
            session.ok();
        }
        Action::Quit => {
            session.ok();
            session.should_close = true;
        }
        Action::ClientReply(mode) => set_reply_mode(session, mode).await,
        Action::ClientNoTouch(is_on) => set_no_touch(session, is_on)?,
        Action::Reset => reset(session).await,
        Action::ReadOnly | Action::ReadWrite => {
            let is_local = action == Action::ReadOnly;
            session.read_from_now_on(if is_local { Reads::Local(Revision(0)) } else { Reads::Linearizable }).await;
            session.ok();
        }
        Action::Wait(wait) => return Ok(Some(wait::wait(session.store()?, wait))),
        Action::Blocking(command) => return Box::pin(blocking::start(session, *command)).await,
        Action::Save => {
            // The snapshot must contain this client's earlier writes.
            session.wait_visible().await;
            let (backend, requested) = server::request_snapshots(session)?;
            let failed = |error| StoreError::Internal.explained(format!("cannot take a snapshot: {error}"));
            let saving = async move { backend.wait_for_snapshots(requested).await.map_err(failed) };
            return Ok(Some(Blocked::reply(saving, |output, _| output.simple("OK"))));
        }
        Action::Keys(_) | Action::Scan(_) | Action::RandomKey => return scan::scan(session, &action).await,
        Action::Lcs(keys, options) => Box::pin(lcs::compare(session, keys, options)).await,
        Action::Messages(Messages::Subscribe(naming, names)) => pubsub::subscribe(session, naming, &names).await,
        Action::Messages(Messages::Unsubscribe(naming, names)) => {
            return Ok(pubsub::unsubscribe(session, naming, &names).await);
        }
        Action::ConfigSet(pairs) => configure::configure(session, &pairs, false).await.map(|()| session.ok())?,
        Action::Function(command) if command.changes_libraries() => {
            Box::pin(functions::change(session, command)).await?
        }
        Action::Cluster(_) => return Err(CLUSTER_DISABLED.into()),
        Action::Monitor => monitor(session)?,
        Action::Shutdown if session.is_proxied() => {
            return Err(
                "ERR this connection is forwarded, so SHUTDOWN would stop a different cluster member; use `kvd stop`"
                    .into(),
            );
        }
        Action::Shutdown => {
            session.authorize(&Access::Control("shutdown", &AuditSubject::SERVER))?;
            session.server.stop_requests.notify_one();
            // SHUTDOWN sends no response. Closing the connection signals success.
            session.should_close = true;
        }
        action if action != Action::DbSize && procedure::is_procedure(&action, session.store) => {
            let access = [access_of_action(&action, session.database)];
            Box::pin(procedure::run(session, &[request], &access, None)).await?;
        }
        action => {
            session.record_activity();
            session.begin_action_response(Position::NONE);
            Box::pin(server::answer(session, &action)).await;
        }
    }
    Ok(None)
}

/// Runs CLIENT REPLY. Only ON has a reply.
async fn set_reply_mode(session: &mut Session<'_>, mode: ReplyMode) {
    // CLIENT REPLY SKIP has no effect while replies are turned off.
    if session.replies.mode != ReplyMode::Off || mode == ReplyMode::On {
        session.replies.mode = mode;
    }
    session.update_slow_path();
    if mode == ReplyMode::On {
        session.set_muted(false).await;
        session.ok();
    }
}

/// Runs CLIENT NO-TOUCH. ON fails if requests may run on a server that would not know the setting.
fn set_no_touch(session: &mut Session<'_>, is_on: bool) -> Result<(), RespError> {
    if is_on && !session.store()?.has_keys() {
        return Err("ERR CLIENT NO-TOUCH is not available in a partitioned store".into());
    }

    session.set_no_touch(is_on);
    session.ok();
    Ok(())
}

async fn reset(session: &mut Session<'_>) {
    // As in Redis, SKIP still discards the reply of RESET itself.
    if std::mem::take(&mut session.replies.mode) == ReplyMode::Off {
        session.set_muted(false).await;
    }

    session.end_transaction();
    session.stop_listening();
    session.select(Database::ZERO);
    session.set_no_touch(false);
    session.set_login(None);
    session.output.set_protocol(Protocol::Resp2);
    session.read_from_now_on(session.server.reads).await;

    let mut client = session.client.info();
    client.name.clear();
    client.protocol = Protocol::Resp2;
    drop(client);

    session.begin_action_response(Position::NONE);
    session.output.simple("RESET");
}

fn monitor(session: &mut Session<'_>) -> Result<(), RespError> {
    session.authorize(&Access::Control("monitor", &AuditSubject::SERVER))?;
    if session.server.backend.get().is_some_and(Backend::is_partitioned) {
        return Err("ERR MONITOR is not available in a partitioned store, because no node sees all requests".into());
    }

    // Unregister an earlier MONITOR first, because it has the same client ID.
    session.listen().monitor = None;
    session.listen().monitor = Some(session.service.shared.monitors.add(session.client.id, session.client.mailbox()));
    session.listener_changed();
    session.ok();
    Ok(())
}
