//! The route table, with one entry per method and path. It drives request parsing, 405 responses, openapi.json and the
//! table in docs/reference/rest-routes.md. To add a route, add an entry here and a parser in `request`.

mod collections;
mod redis;

use http::Method;

use super::admin;
use super::endpoint::{Body, Endpoint, ResponseContent, ResponseSpec, endpoint};
use crate::database::DbField;
use crate::request;
use crate::response::SUPPORTED_METHODS;
use crate::route_path::Path;

/// A path and the methods that it supports.
pub(crate) struct Route {
    pub(crate) path: Path,
    pub(crate) endpoints: &'static [Endpoint],
}

impl Route {
    /// Returns the route that matches `path`, and the number of endpoints in the routes before it.
    #[inline]
    pub(crate) fn find(path: &str) -> Option<(&'static Route, usize)> {
        let mut earlier = 0;
        for route in ROUTES {
            if route.path.matches(path) {
                return Some((route, earlier));
            }
            earlier += route.endpoints.len();
        }
        None
    }

    /// Returns the entry for a method, with its position in this route. HEAD uses the entry for GET.
    #[inline]
    pub(crate) fn endpoint(&self, method: &Method) -> Option<(usize, &'static Endpoint)> {
        let method = if matches!(*method, Method::HEAD) { &Method::GET } else { method };
        self.endpoints.iter().enumerate().find(|(_, endpoint)| endpoint.method == *method)
    }

    /// Returns the methods that the route supports.
    pub(crate) fn methods(&self) -> Vec<Method> {
        let with_head = |endpoint: &Endpoint| {
            let head = (endpoint.method == Method::GET).then_some(Method::HEAD);
            std::iter::once(endpoint.method.clone()).chain(head)
        };
        self.endpoints.iter().flat_map(with_head).collect()
    }
}

const fn answer(status: u16, text: &'static str, shows: ResponseContent) -> ResponseSpec {
    ResponseSpec { status, text, shows }
}

const fn done(schema: &'static str) -> ResponseSpec {
    answer(200, "Done", ResponseContent::Message(schema, &[]))
}

const TOML: ResponseContent = ResponseContent::Other(&[("application/toml", "Bytes")], &[]);

const STATUS: ResponseContent = ResponseContent::Other(&[("application/json", "Status")], &[]);

/// All routes. They are matched in order, so the most frequently used routes come first.
pub(crate) static ROUTES: &[Route] = &[
    Route {
        path: Path::Key("/v1/keys/", "/v1/k64/"),
        endpoints: &[
            endpoint(Method::GET, "get", "get a value, a `Range` of it, or an old version (`?rev=`)", request::get)
                .in_transaction()
                .read()
                .fields(&["Rev", "Range", "IfRange", "IfMatch", "IfNoneMatch"])
                .success_responses(
                    &[
                        answer(200, "The value", ResponseContent::Value),
                        answer(206, "The requested range", ResponseContent::Part),
                        answer(304, "Not modified", ResponseContent::Version),
                    ],
                    &[404, 409, 410, 412, 416, 422],
                ),
            endpoint(Method::PUT, "put", "set a key to the body", request::put)
                .with(Body::Value)
                .in_transaction()
                .fields(&["Ttl", "Return", "Prefer", "IfMatch", "IfNoneMatch"])
                .success_responses(
                    &[
                        answer(201, "Created", ResponseContent::Created),
                        answer(204, "Replaced", ResponseContent::Version),
                        answer(200, "The previous or new value, if requested", ResponseContent::Written),
                    ],
                    &[409, 410, 412, 413, 422, 507],
                ),
            endpoint(Method::DELETE, "delete", "delete", request::delete)
                .with(Body::EmptyObject)
                .in_transaction()
                .fields(&["Return", "IfMatch", "IfNoneMatch"])
                .success_responses(
                    &[
                        answer(204, "Deleted", ResponseContent::Revision),
                        answer(200, "The previous value, if requested", ResponseContent::Deleted),
                    ],
                    &[404, 409, 410, 412, 422, 507],
                ),
        ],
    },
    Route {
        path: Path::Exact("/v1/mget"),
        endpoints: &[endpoint(Method::POST, "mget", "get several keys at one revision", request::get_many)
            .with(Body::Message("Keys"))
            .in_transaction()
            .read()
            .fields(&["Enc"])
            .success_responses(&[done("ManyFound")], &[404, 409, 410, 422])],
    },
    Route {
        path: Path::Exact("/v1/mset"),
        endpoints: &[endpoint(Method::POST, "mset", "set several keys atomically", request::set_many)
            .with(Body::Message("Sets"))
            .in_transaction()
            .fields(&["Ttl"])
            .success_responses(&[done("ManyWritten")], &[409, 410, 412, 422, 507])],
    },
    Route {
        path: Path::Exact("/v1/mdelete"),
        endpoints: &[endpoint(Method::POST, "mdelete", "delete several keys atomically", request::delete_many)
            .with(Body::Message("Deletes"))
            .in_transaction()
            .success_responses(&[done("ManyDeleted")], &[404, 409, 410, 412, 422, 507])],
    },
    Route {
        path: Path::Exact("/v1/txn"),
        endpoints: &[endpoint(Method::POST, "txn", "run a transaction in one request", request::transact)
            .command()
            .with(Body::Message("Transaction"))
            .fields(&["Enc", "Ttl"])
            .success_responses(&[done("TransactionResult")], &[409, 412, 422, 507])],
    },
    Route {
        path: Path::Exact("/v1/keys"),
        endpoints: &[
            endpoint(Method::GET, "list", "list keys, optionally sorted or grouped", request::list)
                .in_transaction()
                .read()
                .fields(&["Prefix", "Sort", "Delimiter", "After", "Limit", "Cursor", "Values", "Enc"])
                .success_responses(&[done("Page")], &[409, 410, 422]),
            endpoint(Method::DELETE, "deletePrefix", "delete keys by prefix, or all keys", request::delete_prefix)
                .db(DbField::Keys)
                .fields(&["Deletion"])
                .success_responses(&[done("Deleted")], &[409, 507]),
        ],
    },
    Route {
        path: Path::Key("/v1/ttl/", "/v1/ttl64/"),
        endpoints: &[
            endpoint(Method::GET, "getTtl", "get a key's expiry", request::ttl)
                .in_transaction()
                .read()
                .success_responses(&[done("Expiry")], &[404, 409, 410, 422]),
            endpoint(Method::PUT, "putTtl", "set a key's TTL", request::set_ttl)
                .in_transaction()
                .fields(&["NewTtl", "Prefer", "IfMatch", "IfNoneMatch"])
                .success_responses(EXPIRED, &[404, 409, 410, 412, 422, 507]),
            endpoint(Method::DELETE, "deleteTtl", "remove a key's expiry", request::delete_ttl)
                .in_transaction()
                .fields(&["Prefer", "IfMatch", "IfNoneMatch"])
                .success_responses(EXPIRED, &[404, 409, 410, 412, 422, 507]),
        ],
    },
    Route {
        path: Path::Key("/v1/incr/", "/v1/incr64/"),
        endpoints: &[endpoint(Method::POST, "incr", "increment an integer value", request::increment)
            .in_transaction()
            .fields(&["By", "Ttl", "Prefer", "IfMatch", "IfNoneMatch"])
            .success_responses(
                &[answer(200, "Done", ResponseContent::Message("Sum", &["Preference-Applied"]))],
                &[409, 410, 412, 422, 507],
            )],
    },
    Route {
        path: Path::Key("/v1/history/", "/v1/history64/"),
        endpoints: &[endpoint(Method::GET, "history", "list a key's retained versions", request::history)
            .db(DbField::Keys)
            .read()
            .success_responses(&[done("History")], &[404, 409])],
    },
    Route {
        path: Path::Key("/v1/rollback/", "/v1/rollback64/"),
        endpoints: &[endpoint(Method::POST, "rollback", "restore an old version of a key", request::rollback)
            .db(DbField::Keys)
            .with(Body::Message("RollbackTo"))
            .fields(&["IfMatch", "IfNoneMatch"])
            .success_responses(
                &[answer(200, "Done", ResponseContent::Message("Written", &["ETag"]))],
                &[404, 409, 410, 412, 422, 507],
            )],
    },
    collections::MEMBERS,
    collections::ADD,
    collections::INCREMENT,
    collections::REMOVE,
    collections::POP,
    collections::COPY,
    collections::RENAME,
    redis::SINGLE,
    redis::PIPELINE,
    redis::TRANSACTION,
    redis::SUBSCRIBE,
    redis::PSUBSCRIBE,
    Route {
        path: Path::Exact("/v1/tx"),
        endpoints: &[endpoint(Method::POST, "begin", "begin a transaction", request::begin)
            .db(DbField::Begin)
            .with(Body::Message("Begin"))
            .success_responses(&[answer(201, "Open", ResponseContent::Message("Begun", &["Location"]))], &[422, 429])],
    },
    Route {
        path: Path::Transaction("/commit"),
        endpoints: &[endpoint(Method::POST, "commit", "commit a transaction", request::commit)
            .success_responses(&[done("Committed")], &[409, 410, 507])],
    },
    Route {
        path: Path::Transaction(""),
        endpoints: &[endpoint(Method::DELETE, "abort", "abort a transaction", request::abort)
            .success_responses(&[answer(204, "Aborted", ResponseContent::Nothing)], &[409, 410])],
    },
    Route {
        path: Path::Exact("/v1/watch"),
        endpoints: &[endpoint(Method::GET, "watch", "stream new and recent commits", request::watch)
            .watch()
            .streamed()
            .db(DbField::Keys)
            .fields(&["Watched", "From", "LastEventId", "Enc", "WatchFormat", "WatchGaps"])
            .success_responses(
                &[answer(200, "Events", ResponseContent::Other(&[("text/event-stream", "WatchEvent")], STREAM))],
                &[410],
            )],
    },
    Route {
        path: Path::Exact("/v1/export"),
        endpoints: &[endpoint(Method::GET, "export", "export keys at one revision", request::export)
            .streamed()
            .db(DbField::Export)
            .read()
            .fields(&["Prefix", "Sort", "WithLibraries"])
            .success_responses(&[answer(200, "The file", ResponseContent::Other(FILE, EXPORT))], &[410, 429])],
    },
    Route {
        path: Path::Exact("/v1/import"),
        endpoints: &[endpoint(Method::POST, "import", "import keys from an export", request::import)
            .long_write()
            .streamed()
            .db(DbField::Import)
            .with(Body::File)
            .fields(&["Mode", "Skip"])
            .success_responses(&[done("Imported")], &[409, 422, 507])],
    },
    Route {
        path: Path::Exact("/v1/functions"),
        endpoints: &[
            endpoint(Method::GET, "functions", "list the function libraries", admin::functions)
                .read()
                .success_responses(
                    &[answer(200, "The libraries", ResponseContent::Other(&[("application/json", "Libraries")], &[]))],
                    &[],
                ),
            endpoint(Method::PUT, "setFunctions", "replace all function libraries", admin::functions)
                .with(Body::Other("application/json", "Libraries"))
                .success_responses(&[answer(204, "Loaded", ResponseContent::Nothing)], &[409, 422]),
            endpoint(Method::POST, "addFunctions", "add or replace some function libraries", admin::functions)
                .with(Body::Other("application/json", "Libraries"))
                .success_responses(&[answer(204, "Loaded", ResponseContent::Nothing)], &[409, 422]),
        ],
    },
    Route {
        path: Path::Exact("/v1/stats"),
        endpoints: &[endpoint(Method::GET, "stats", "show one server's statistics", admin::stats)
            .local()
            .fields(&["Local"])
            .success_responses(&[done("Stats")], &[])],
    },
    Route {
        path: Path::Exact(crate::activity::TOTALS_PATH),
        endpoints: &[endpoint(Method::GET, "totals", "show statistics with the totals of all members", admin::totals)
            .local()
            .success_responses(&[done("Stats")], &[])],
    },
    Route {
        path: Path::Exact("/metrics"),
        endpoints: &[endpoint(Method::GET, "metrics", "show Prometheus metrics", admin::metrics)
            .local()
            .success_responses(
                &[answer(200, "The metrics", ResponseContent::Other(&[("text/plain", "Text")], &[]))],
                &[],
            )],
    },
    Route {
        path: Path::Exact("/v1/samples"),
        endpoints: &[endpoint(Method::GET, "samples", "show activity per second", admin::samples)
            .local()
            .fields(&["Since", "ActivityMember"])
            .success_responses(
                &[answer(200, "Done", ResponseContent::Other(&[("application/json", "Samples")], &[]))],
                &[],
            )],
    },
    Route {
        path: Path::Exact("/v1/popular"),
        endpoints: &[endpoint(Method::GET, "popular", "list hot keys", admin::popular)
            .local()
            .fields(&["Entries", "ActivityMember"])
            .success_responses(
                &[answer(200, "Done", ResponseContent::Other(&[("application/json", "Popular")], &[]))],
                &[],
            )],
    },
    Route {
        path: Path::Exact("/v1/slow"),
        endpoints: &[
            endpoint(Method::GET, "slow", "list slow requests", admin::slow)
                .local()
                .fields(&["Entries", "ActivityMember"])
                .success_responses(
                    &[answer(200, "Done", ResponseContent::Other(&[("application/json", "Slow")], &[]))],
                    &[],
                ),
            endpoint(Method::DELETE, "clearSlow", "empty the slow log", admin::clear_slow)
                .with(Body::EmptyObject)
                .local()
                .fields(&["ActivityMember"])
                .success_responses(&[answer(204, "Emptied", ResponseContent::Nothing)], &[]),
        ],
    },
    Route {
        path: Path::Exact("/v1/clients"),
        endpoints: &[
            endpoint(Method::GET, "clients", "list the server's connections", admin::clients)
                .local()
                .fields(&["Entries", "ActivityMember"])
                .success_responses(
                    &[answer(200, "Done", ResponseContent::Other(&[("application/json", "Clients")], &[]))],
                    &[],
                ),
            endpoint(Method::DELETE, "closeClient", "close a connection", admin::close_client)
                .with(Body::EmptyObject)
                .local()
                .fields(&["ClientId", "ActivityMember"])
                .success_responses(&[answer(204, "Closed", ResponseContent::Nothing)], &[404]),
        ],
    },
    Route {
        path: Path::Exact("/v1/info"),
        endpoints: &[endpoint(Method::GET, "info", "show version and limits", admin::info)
            .local()
            .success_responses(&[done("Info")], &[])],
    },
    Route {
        path: Path::Exact("/v1/cluster"),
        endpoints: &[endpoint(Method::GET, "cluster", "list the members and their roles", admin::cluster)
            .leader_optional()
            .success_responses(&[done("Cluster")], &[])],
    },
    Route {
        path: Path::Exact("/v1/health"),
        endpoints: &[endpoint(Method::GET, "health", "show redundancy and alarms", admin::health)
            .local()
            .success_responses(&[done("Health")], &[])],
    },
    Route {
        path: Path::Exact("/v1/partitions"),
        endpoints: &[endpoint(Method::GET, "partitions", "list nodes and partitions", admin::partitions)
            .local()
            .success_responses(&[done("Partitions")], &[])],
    },
    Route {
        path: Path::Exact("/v1/whoami"),
        endpoints: &[endpoint(Method::GET, "whoami", "show your identity and permissions", admin::whoami)
            .success_responses(&[done("Whoami")], &[])],
    },
    Route {
        path: Path::Exact("/v1/admin/snapshot"),
        endpoints: &[endpoint(
            Method::POST,
            "snapshot",
            "take a snapshot; with `?wait=true`, respond when it is complete",
            admin::snapshot,
        )
        .local()
        .fields(&["Wait"])
        .success_responses(
            &[answer(202, "Started", ResponseContent::Nothing), answer(204, "Completed", ResponseContent::Snapshot)],
            &[],
        )],
    },
    Route {
        path: Path::Exact("/v1/admin/reload"),
        endpoints: &[endpoint(Method::POST, "reload", "reload the configuration", admin::reload)
            .local()
            .success_responses(
                &[
                    answer(204, "All changes took effect", ResponseContent::Nothing),
                    answer(
                        200,
                        "Some settings need a restart",
                        ResponseContent::Other(&[("application/json", "Reloaded")], &[]),
                    ),
                ],
                &[422],
            )],
    },
    Route {
        path: Path::Exact("/v1/admin/settings"),
        endpoints: &[endpoint(Method::GET, "settings", "list the server's settings", admin::settings)
            .local()
            .success_responses(
                &[answer(200, "The settings", ResponseContent::Other(&[("application/json", "Settings")], &[]))],
                &[],
            )],
    },
    Route {
        path: Path::Exact("/v1/admin/lead"),
        endpoints: &[endpoint(Method::POST, "lead", "transfer leadership to a member", admin::lead)
            .fields(&["Member"])
            .success_responses(&[answer(204, "Transferred", ResponseContent::Nothing)], &[409])],
    },
    Route {
        path: Path::Exact("/v1/admin/remove"),
        endpoints: &[endpoint(Method::POST, "remove", "remove a member from the cluster", admin::remove)
            .fields(&["Member"])
            .success_responses(&[answer(204, "Removed", ResponseContent::Nothing)], &[409])],
    },
    Route {
        path: Path::Exact("/v1/admin/tokens"),
        endpoints: &[
            endpoint(Method::GET, "tokens", "list tokens in tokens.toml format", admin::tokens)
                .success_responses(&[answer(200, "The tokens, without secrets", TOML)], &[]),
            endpoint(Method::POST, "createTokens", "create tokens on all members", admin::create_tokens)
                .with(Body::Other("application/toml", "Text"))
                .success_responses(&[answer(204, "Created", ResponseContent::Nothing)], &[409, 422]),
            endpoint(Method::DELETE, "revokeToken", "revoke a token on all members", admin::revoke_token)
                .fields(&["Name"])
                .success_responses(&[answer(204, "Revoked", ResponseContent::Nothing)], &[409, 422]),
        ],
    },
    Route {
        path: Path::Exact("/v1/admin/access"),
        endpoints: &[
            endpoint(Method::GET, "access", "show the access mode", admin::access).success_responses(
                &[answer(200, "The access mode", ResponseContent::Other(&[("application/json", "Access")], &[]))],
                &[409],
            ),
            endpoint(Method::PUT, "setAccess", "make the store read-only or read-write", admin::set_access)
                .with(Body::Other("application/json", "Access"))
                .success_responses(&[answer(204, "Changed", ResponseContent::Nothing)], &[409, 422]),
        ],
    },
    Route {
        path: Path::Exact("/healthz"),
        endpoints: &[
            endpoint(Method::GET, "healthz", "check liveness", admin::healthz)
                .open()
                .success_responses(&[answer(200, "Yes", STATUS)], &[]),
            endpoint(Method::OPTIONS, "healthzOptions", "check liveness with OPTIONS", admin::healthz)
                .open()
                .success_responses(&[answer(200, "Yes", STATUS)], &[]),
        ],
    },
    Route {
        path: Path::Exact("/readyz"),
        endpoints: &[
            endpoint(Method::GET, "readyz", "check readiness", admin::readyz)
                .fields(&["Synced", "Reads"])
                .open()
                .success_responses(&[answer(200, "Yes", STATUS)], &[]),
            endpoint(Method::OPTIONS, "readyzOptions", "check readiness with OPTIONS", admin::readyz)
                .fields(&["Synced", "Reads"])
                .open()
                .success_responses(&[answer(200, "Yes", STATUS)], &[]),
        ],
    },
    Route {
        path: Path::Exact("/openapi.json"),
        endpoints: &[endpoint(Method::GET, "openapi", "get the OpenAPI 3.1 document", admin::openapi)
            .open()
            .success_responses(
                &[answer(200, "The document", ResponseContent::Other(&[("application/json", "Any")], &[]))],
                &[],
            )],
    },
];

const EXPIRED: &[ResponseSpec] = &[
    answer(204, "Done", ResponseContent::Version),
    answer(200, "The new expiry, if requested", ResponseContent::Message("Expiry", &["ETag", "Preference-Applied"])),
];

const FILE: &[(&str, &str)] = &[("application/x-ndjson", "Bytes"), ("application/cbor-seq", "Bytes")];

/// The headers of a watch response.
const STREAM: &[&str] = &["Kvd-Store", "Kvd-Revision", "Kvd-Revisions", "X-Accel-Buffering", "X-Content-Type-Options"];
const EXPORT: &[&str] =
    &["Kvd-Store", "Kvd-Revision", "Kvd-Revisions", "Kvd-Other-Databases", "Vary", "X-Content-Type-Options"];

/// Returns whether `method` is a standard HTTP method. A standard method that a route does not support gets status 405,
/// and a non-standard method gets 501.
pub(crate) fn is_known(method: &Method) -> bool {
    SUPPORTED_METHODS.contains(method)
        || [Method::OPTIONS, Method::PATCH, Method::TRACE, Method::CONNECT].contains(method)
}
