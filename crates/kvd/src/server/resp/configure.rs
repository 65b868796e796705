//! Applies CONFIG SET.
//!
//! A cluster replicates changed settings in the same map as tokens, so they apply on every member. Each entry has a
//! name that is invalid for a token and a TOML comment as its text, so an older member keeps the entry without treating
//! it as a token.

use kvd_cluster::Tokens as Agreed;
use kvd_resp::error::{LOADING, RespError};

use super::connection::Connection;
use super::settings;
use crate::server::authorize;

impl Connection<'_> {
    /// Validates a CONFIG SET, and returns an entry for each setting that it changes.
    fn changed_settings(&self, pairs: &[(&[u8], &[u8])]) -> Result<Agreed, RespError> {
        let entries =
            settings::set(&self.session.shared, self.authorize(&authorize::Permission::Control("config set"))?, pairs)?;
        // While it loads, the server does not know whether it is a member of a cluster.
        if !entries.is_empty() && !self.session.executor.is_loaded() {
            return Err(LOADING.into());
        }
        Ok(entries)
    }

    /// Runs CONFIG SET on a standalone server, or inside MULTI.
    pub(super) fn configure(&self, pairs: &[(&[u8], &[u8])]) -> Result<(), RespError> {
        let (shared, entries) = (&self.session.shared, self.changed_settings(pairs)?);
        if entries.is_empty() {
            return Ok(());
        }
        if shared.member().is_some() {
            return Err(
                "ERR changing a setting in a cluster requires replication; send CONFIG SET outside of MULTI".into()
            );
        }
        shared.override_settings(&entries);
        Ok(())
    }

    /// Runs CONFIG SET in a cluster, and replicates the changed settings to all members.
    pub(super) async fn configure_members(&mut self, pairs: &[(&[u8], &[u8])]) {
        let session = self.session;
        match (self.changed_settings(pairs), session.shared.member()) {
            (Ok(entries), Some(member)) if !entries.is_empty() => match member.change_tokens(entries).await {
                Ok(()) => self.ok(),
                Err(problem) => {
                    self.write_error(&format!("ERR CONFIG SET was not confirmed by the cluster: {}", problem.detail()))
                }
            },
            (Ok(_), _) => self.ok(),
            (Err(refusal), _) => self.write_error(&refusal),
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::server::memory_settings::{COMMENT, MAX_ENTRY, POLICY_ENTRY};
    use crate::server::resp::notify;
    use crate::tokens::{check_name, parse};

    #[test]
    fn setting_is_not_parsed_as_token() {
        for (name, value) in [(notify::ENTRY_NAME, "KEg$"), (MAX_ENTRY, "100mb"), (POLICY_ENTRY, "noeviction")] {
            assert!(check_name(name).is_err());
            assert_eq!(parse(&format!("{COMMENT}{value}")).unwrap(), []);
        }
    }
}
