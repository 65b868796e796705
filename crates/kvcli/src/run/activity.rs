//! Chooses the server that `top` and `slow` report on. Each server records only its own activity, so these commands use
//! one client for each URL instead of a client that fails over.

use std::time::Duration;

use kvd_client::Error;
use kvd_client::blocking::Client;

use crate::endpoint::Endpoint;
use crate::exit::{Exit, Failure};
use crate::urls;

/// The time after which a server counts as unreachable.
const TIMEOUT: Duration = Duration::from_secs(5);

/// One server, with a client that connects only to that server.
#[derive(Clone)]
pub(super) struct Server {
    pub(super) url: String,
    pub(super) client: Client,
}

/// Calls `request` for each server of the endpoint until a server responds. Returns the result and all servers, rotated so
/// that the server that responded is first.
pub(super) fn first_responding<T>(
    endpoint: &Endpoint,
    request: impl Fn(&Client) -> Result<T, Error>,
) -> Result<(T, Vec<Server>), Failure> {
    let server = |url: &str| Ok(Server { url: url.to_owned(), client: endpoint.client_with_timeout(url, TIMEOUT)? });
    let mut servers: Vec<Server> = urls::each(&endpoint.urls).map(server).collect::<Result<_, Error>>()?;

    let mut untried = servers.len();
    loop {
        untried -= 1;
        match request(&servers[0].client) {
            Ok(result) => return Ok((result, servers)),
            Err(error) if untried > 0 && Exit::of(&error) == Exit::NotReachable => servers.rotate_left(1),
            Err(error) => return Err(error.into()),
        }
    }
}
