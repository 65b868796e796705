//! Parses the `Authorization` header (Bearer or Basic) and builds the `/v1/whoami` response. The server verifies the
//! credentials.

use std::fmt;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;

use kvd_types::{Database, Grant, Revision};

use super::body::{Restrictions, WhoamiAnswer};
use super::problem::Problem;
use super::response::{Response, ResponseBuilder};

/// The first line of a token listing from a member that could not reach a quorum.
pub const UNCONFIRMED: &str = "# This member cannot reach a quorum, so these tokens may be out of date.\n";

/// The start of a line in a token listing that records a revocation. The token's name follows, and then a space and the first
/// digits of its `sha256`, if the cluster knows them.
pub const REVOKED: &str = "# revoked ";

/// Unverified credentials sent by a client.
#[derive(Clone, PartialEq, Eq)]
pub struct ClientCredentials {
    /// The token name. Only the Basic scheme has one.
    pub name: Option<Vec<u8>>,
    pub secret: Vec<u8>,
}

/// Omits the secret so that it is never logged.
impl fmt::Debug for ClientCredentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Claim").field("name", &self.name).finish_non_exhaustive()
    }
}

/// Parses an `Authorization` header: `Bearer SECRET`, or `Basic` with `NAME:SECRET` in base64. Fails with 401 if the
/// header is missing or malformed.
pub fn read(header: Option<&[u8]>) -> Result<ClientCredentials, Problem> {
    let Some(header) = header else {
        let detail = "this server requires a token: send `Authorization: Bearer SECRET`; create a token with `kvd \
             token create`";
        return Err(Problem::unauthenticated(detail));
    };
    claim(header).ok_or_else(|| {
        Problem::unauthenticated(
            "invalid Authorization header: expected `Bearer SECRET`, \
         or Basic with NAME:SECRET",
        )
    })
}

fn claim(header: &[u8]) -> Option<ClientCredentials> {
    let space = header.iter().position(|byte| *byte == b' ')?;
    let scheme = &header[..space];
    let rest = header[space..].trim_ascii();
    if scheme.eq_ignore_ascii_case(b"bearer") {
        return Some(ClientCredentials { name: None, secret: rest.to_vec() });
    }

    let pair = BASE64_STANDARD.decode(rest).ok()?;
    if !scheme.eq_ignore_ascii_case(b"basic") {
        return None;
    }
    let colon = pair.iter().position(|byte| *byte == b':')?;
    Some(ClientCredentials { name: Some(pair[..colon].to_vec()), secret: pair[colon + 1..].to_vec() })
}

impl ResponseBuilder {
    /// Builds the response to `GET /v1/whoami`: the token's name, permissions and expiry time.
    pub fn whoami(
        &self,
        revision: Revision,
        name: Option<&str>,
        grant: &Grant,
        expires_at_ms: Option<u64>,
    ) -> Response {
        self.whoami_with_restrictions(revision, name, grant, Restrictions::default(), expires_at_ms)
    }

    /// Like [`whoami`](Self::whoami), for a token that may have restrictions.
    pub fn whoami_with_restrictions(
        &self,
        revision: Revision,
        name: Option<&str>,
        grant: &Grant,
        restrictions: Restrictions,
        expires_at_ms: Option<u64>,
    ) -> Response {
        let (read, read_b64) = texts(&grant.reads);
        let (write, write_b64) = texts(&grant.writes);
        let name = name.map(str::to_owned);
        let admin = grant.is_admin;
        let databases = grant.databases.map(|databases| databases.iter().map(Database::number).collect());

        let Restrictions { no_clear, publish, subscribe } = restrictions;
        let whoami = WhoamiAnswer {
            name,
            read,
            read_b64,
            write,
            write_b64,
            databases,
            admin,
            expires_at_ms,
            no_clear,
            publish,
            subscribe,
        };
        self.message(revision, &whoami)
    }
}

/// Splits key prefixes into those that are valid UTF-8 and the rest, which are encoded in base64.
fn texts(prefixes: &[Vec<u8>]) -> (Vec<String>, Vec<String>) {
    let (texts, others): (Vec<_>, Vec<_>) = prefixes.iter().partition(|prefix| str::from_utf8(prefix).is_ok());
    let text = |prefix: &Vec<u8>| String::from_utf8_lossy(prefix).into_owned();
    let texts = texts.into_iter().map(text).collect();
    let encoded = others.into_iter().map(|prefix| BASE64_STANDARD.encode(prefix)).collect();
    (texts, encoded)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bearer_and_basic_credentials_are_parsed() {
        let claim = |header: &str| read(Some(header.as_bytes())).ok();
        let credentials = |name: Option<&[u8]>| {
            Some(ClientCredentials { name: name.map(<[u8]>::to_vec), secret: b"kvd_x:y".to_vec() })
        };

        assert_eq!(claim("Bearer kvd_x:y"), credentials(None));
        assert_eq!(claim("bearer  kvd_x:y "), credentials(None));

        let basic = |pair: &str| format!("Basic {}", BASE64_STANDARD.encode(pair));
        assert_eq!(claim(&basic("worker:kvd_x:y")), credentials(Some(b"worker")));
        assert_eq!(claim(&basic(":kvd_x:y")), credentials(Some(b"")));

        for header in ["", "Bearer", "kvd_x", "Digest kvd_x", "Basic %", &basic("kvd_x")] {
            assert_eq!(claim(header), None, "{header}");
        }

        let refused = read(None).unwrap_err();
        assert_eq!((refused.status().as_u16(), refused.code()), (401, "unauthenticated"));
    }
}
