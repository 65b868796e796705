//! Numbers the Redis commands and the REST routes. Statistics are kept by these numbers, so a client cannot create labels.

use std::sync::LazyLock;

use http::{HeaderMap, Method, Uri};
use kvd_redis::{COMMANDS, CommandSpec};
use kvd_rest::request::{self, RequestHead};

/// The name of a request that matches no command or route.
const UNKNOWN: &str = "unknown";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protocol {
    Resp,
    Http,
}

/// A Redis command, or a method of a REST route.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RequestLabel(usize);

/// The protocol and the name of each operation, and whether it is part of the workload.
static OPERATIONS: LazyLock<Vec<(Protocol, &str, bool)>> = LazyLock::new(|| {
    let commands = COMMANDS.iter().map(|spec| spec.name).chain([UNKNOWN]).map(|name| (Protocol::Resp, name, true));
    let routes = [(UNKNOWN, false)].into_iter().chain(request::operations());
    commands.chain(routes.map(|(name, is_about_keys)| (Protocol::Http, name, is_about_keys))).collect()
});

impl Protocol {
    pub(crate) const ALL: [Protocol; 2] = [Protocol::Resp, Protocol::Http];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Protocol::Resp => "resp",
            Protocol::Http => "http",
        }
    }
}

impl RequestLabel {
    /// Returns the operation of a Redis command. `None` stands for an unknown command or a wrong number of arguments.
    #[inline]
    pub(crate) fn of_command(spec: Option<&CommandSpec>) -> RequestLabel {
        RequestLabel(spec.map_or(COMMANDS.len(), |spec| spec.index.into()))
    }

    pub(crate) fn of_route(head: &RequestHead<'_>) -> RequestLabel {
        RequestLabel(COMMANDS.len() + 1 + head.operation_index().map_or(0, |index| index + 1))
    }

    /// Returns the operation of a REST request for a single key.
    pub(crate) fn of_key_route(method: &Method) -> RequestLabel {
        RequestLabel::of_route(&RequestHead::new(method, &Uri::from_static("/v1/keys/key"), &HeaderMap::new()))
    }

    pub(super) fn all() -> impl Iterator<Item = RequestLabel> {
        (0..OPERATIONS.len()).map(RequestLabel)
    }

    #[inline]
    pub(super) fn index(self) -> usize {
        self.0
    }

    pub(crate) fn protocol(self) -> Protocol {
        OPERATIONS[self.0].0
    }

    /// Returns the command's name, such as `client|list`, or the route's `operationId`.
    pub(crate) fn name(self) -> &'static str {
        OPERATIONS[self.0].1
    }

    pub(crate) fn is_command(self) -> bool {
        self.0 < COMMANDS.len()
    }

    /// Returns whether this is a Redis command or a REST request for keys. Probes and the polling of dashboards are not part of
    /// the workload.
    pub(crate) fn is_workload(self) -> bool {
        OPERATIONS[self.0].2
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operations_have_the_names_of_their_commands_and_routes() {
        let route = |method, path| {
            RequestLabel::of_route(&RequestHead::new(&method, &Uri::from_static(path), &HeaderMap::new()))
        };
        for (operation, protocol, name) in [
            (RequestLabel::of_command(Some(kvd_redis::GET)), Protocol::Resp, "get"),
            (RequestLabel::of_command(None), Protocol::Resp, UNKNOWN),
            (route(Method::HEAD, "/v1/k64/YQ"), Protocol::Http, "get"),
            (route(Method::DELETE, "/v1/keys"), Protocol::Http, "deletePrefix"),
            (route(Method::GET, "/openapi.json"), Protocol::Http, "openapi"),
            (route(Method::PUT, "/v1/stats"), Protocol::Http, UNKNOWN),
        ] {
            assert_eq!((operation.protocol(), operation.name()), (protocol, name));
        }
    }
}
