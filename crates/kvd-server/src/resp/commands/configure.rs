//! Applies CONFIG SET. A standalone server stores the changed settings in its data directory. A cluster stores them as
//! replicated entries, so they apply on every member.

use std::sync::Arc;

use kvd_resp::error::RespError;
use kvd_store::{Access, blocking};

use crate::resp::session::Session;
use crate::resp::settings;

/// Runs CONFIG SET. In a cluster it replicates the changed settings, which is not possible inside EXEC.
pub(crate) async fn configure(
    session: &Session<'_>,
    pairs: &[(&[u8], &[u8])],
    is_in_exec: bool,
) -> Result<(), RespError> {
    session.authorize(&Access::Control("config set", &settings::audit_subject(session.server, pairs)))?;
    let entries = settings::set(session.server, pairs, is_in_exec)?;
    if entries.is_empty() {
        return Ok(());
    }

    // While it loads, the server does not know whether it is a member of a cluster.
    match session.server.backend().map_err(|error| session.error(error))?.member() {
        None => {
            session.server.override_settings(&entries);
            let server = Arc::clone(&session.service.worker.server);
            let saved = blocking::run(move |_| server.save_overrides()).await.map_err(|error| session.error(error))?;
            saved
                .map_err(|error| format!("ERR CONFIG SET is in effect, but only until the next restart: {error:#}"))?;
        }
        Some(_) if is_in_exec => {
            return Err(
                "ERR changing a setting in a cluster requires replication; send CONFIG SET outside of MULTI".into()
            );
        }
        Some(member) => {
            let changed = member.change_entries(entries).await;
            changed.map_err(|error| format!("ERR CONFIG SET was not confirmed by the cluster: {error}"))?;
        }
    }

    // A new threshold of the slow log must apply to this client's next GET.
    session.service.worker.recorder.rearm();
    Ok(())
}

#[cfg(test)]
mod tests {
    use kvd_cluster::EntryKind;
    use kvd_store::{check_name, parse_tokens};

    #[test]
    fn setting_is_not_parsed_as_token() {
        for (name, value) in [("resp.notify", "KEg$"), ("memory.max", "100mb"), ("memory.policy", "noeviction")] {
            let (name, text) = EntryKind::Setting(name).encode(Some(value)).pop_first().unwrap();
            assert!(check_name(&name).is_err());
            assert_eq!(parse_tokens(&text.unwrap()).unwrap(), []);
        }
    }
}
