//! Every route, one record for each method of a path. From it come the reading of requests, the 405 with what the path takes,
//! openapi.json and the table in docs/rest.md. A new route is one record here and one function in `request`.

use http::Method;

use super::openapi::Shows;
use super::request::{self, Asked, Operation};
use super::route_path::{Named, Path};
use crate::rest::problem::Problem;

/// A path, and what can be done there.
pub(super) struct Route {
    pub(super) path: Path,
    pub(super) records: &'static [Record],
}

/// One method of a path.
pub(super) struct Record {
    pub(super) method: Method,
    /// Its name in openapi.json.
    pub(super) name: &'static str,
    pub(super) summary: &'static str,
    pub(super) body: Body,
    /// It can be carried out in an open transaction.
    pub(super) is_in_transaction: bool,
    /// It is answered to clients that are not known, too.
    pub(super) is_open: bool,
    /// It is about this server, and no other member of a cluster can answer it.
    pub(super) is_local: bool,
    /// It says how new what it reads must be.
    pub(super) is_read: bool,
    /// What the query field `db` means here; none where it is refused.
    pub(super) db: Option<DbField>,
    /// Query fields and headers that it knows, by their names in components.json.
    pub(super) fields: &'static [&'static str],
    pub(super) answers: &'static [Answer],
    /// Statuses that it refuses with, beside those that any route can have.
    pub(super) refusals: &'static [u16],
    /// What a request asks for.
    pub(super) read: for<'a, 'h> fn(&mut Asked<'a, 'h>) -> Result<Operation<'a>, Problem>,
}

/// The meanings of the query field `db`.
#[derive(Clone, Copy)]
pub(super) enum DbField {
    /// The database of the request's keys.
    Keys,
    /// The only database of an open transaction.
    Begin,
    /// The database to export, or all.
    Export,
    /// The database that takes all items of a file.
    Import,
}

/// What a request brings.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Body {
    Nothing,
    /// Nothing, for which some libraries send an empty object.
    EmptyObject,
    Value,
    /// JSON or CBOR of this schema.
    Message(&'static str),
    File,
}

/// An answer that is no refusal.
pub(super) struct Answer {
    pub(super) status: u16,
    pub(super) text: &'static str,
    pub(super) shows: Shows,
}

impl Route {
    /// The route of a path, and what the path names.
    pub(super) fn find(path: &str) -> Option<(&'static Route, Named<'_>)> {
        ROUTES.iter().find_map(|route| Some((route, route.path.read(path)?)))
    }

    /// The record of a method: HEAD is answered wherever GET is.
    pub(super) fn record(&self, method: &Method) -> Option<&'static Record> {
        let method = if *method == Method::HEAD { &Method::GET } else { method };
        self.records.iter().find(|record| record.method == *method)
    }

    /// What the path takes.
    pub(super) fn methods(&self) -> Vec<Method> {
        let with_head = |record: &Record| {
            let head = (record.method == Method::GET).then_some(Method::HEAD);
            std::iter::once(record.method.clone()).chain(head)
        };
        self.records.iter().flat_map(with_head).collect()
    }
}

const fn record(
    method: Method,
    name: &'static str,
    summary: &'static str,
    read: for<'a, 'h> fn(&mut Asked<'a, 'h>) -> Result<Operation<'a>, Problem>,
) -> Record {
    let (body, is_in_transaction, is_open, is_local, is_read) = (Body::Nothing, false, false, false, false);
    let (fields, answers, refusals): (&[_], &[_], &[_]) = (&[], &[], &[]);
    Record {
        method,
        name,
        summary,
        body,
        is_in_transaction,
        is_open,
        is_local,
        is_read,
        db: None,
        fields,
        answers,
        refusals,
        read,
    }
}

impl Record {
    const fn with(mut self, body: Body) -> Record {
        self.body = body;
        self
    }

    const fn in_transaction(mut self) -> Record {
        self.is_in_transaction = true;
        self.db(DbField::Keys)
    }

    const fn db(mut self, field: DbField) -> Record {
        self.db = Some(field);
        self
    }

    const fn open(mut self) -> Record {
        self.is_open = true;
        self.local()
    }

    const fn local(mut self) -> Record {
        self.is_local = true;
        self
    }

    const fn read(mut self) -> Record {
        self.is_read = true;
        self
    }

    const fn fields(mut self, fields: &'static [&'static str]) -> Record {
        self.fields = fields;
        self
    }

    const fn answers(mut self, answers: &'static [Answer], refusals: &'static [u16]) -> Record {
        (self.answers, self.refusals) = (answers, refusals);
        self
    }
}

const fn answer(status: u16, text: &'static str, shows: Shows) -> Answer {
    Answer { status, text, shows }
}

const fn done(schema: &'static str) -> Answer {
    answer(200, "Done", Shows::Message(schema, &[]))
}

const TOML: Shows = Shows::Other(&[("application/toml", "Text")], &[]);

const STATUS: Shows = Shows::Other(&[("application/json", "Status")], &[]);

/// The shortest and the most frequent first.
pub(super) static ROUTES: &[Route] = &[
    Route {
        path: Path::Key("/v1/keys/", "/v1/k64/"),
        records: &[
            record(Method::GET, "get", "the value's bytes; one `Range`; `?rev=` for an old version", request::get)
                .in_transaction()
                .read()
                .fields(&["Rev", "Range", "IfRange", "IfMatch", "IfNoneMatch"])
                .answers(
                    &[
                        answer(200, "The value", Shows::Value),
                        answer(206, "A range of it", Shows::Part),
                        answer(304, "The client has it", Shows::Version),
                    ],
                    &[404, 409, 410, 412, 416, 422],
                ),
            record(Method::PUT, "put", "set; the body is the value", request::put)
                .with(Body::Value)
                .in_transaction()
                .fields(&["Ttl", "Return", "Prefer", "IfMatch", "IfNoneMatch"])
                .answers(
                    &[
                        answer(201, "Created", Shows::Created),
                        answer(204, "Replaced", Shows::Version),
                        answer(200, "The previous or the new value, as asked", Shows::Written),
                    ],
                    &[409, 410, 412, 413, 422, 507],
                ),
            record(Method::DELETE, "delete", "delete", request::delete)
                .with(Body::EmptyObject)
                .in_transaction()
                .fields(&["Return", "IfMatch", "IfNoneMatch"])
                .answers(
                    &[
                        answer(204, "Deleted", Shows::Revision),
                        answer(200, "The previous value, as asked", Shows::Deleted),
                    ],
                    &[404, 409, 410, 412, 422, 507],
                ),
        ],
    },
    Route {
        path: Path::Exact("/v1/mget"),
        records: &[record(Method::POST, "mget", "many values of one revision", request::get_many)
            .with(Body::Message("Keys"))
            .in_transaction()
            .read()
            .fields(&["Enc"])
            .answers(&[done("ManyFound")], &[404, 409, 410, 422])],
    },
    Route {
        path: Path::Exact("/v1/mset"),
        records: &[record(Method::POST, "mset", "many sets, all or none", request::set_many)
            .with(Body::Message("Sets"))
            .in_transaction()
            .answers(&[done("ManyWritten")], &[409, 410, 412, 422, 507])],
    },
    Route {
        path: Path::Exact("/v1/mdelete"),
        records: &[record(Method::POST, "mdelete", "many deletes, all or none", request::delete_many)
            .with(Body::Message("Deletes"))
            .in_transaction()
            .answers(&[done("ManyDeleted")], &[404, 409, 410, 412, 422, 507])],
    },
    Route {
        path: Path::Exact("/v1/txn"),
        records: &[record(Method::POST, "txn", "checks and operations as one commit", request::transact)
            .db(DbField::Keys)
            .with(Body::Message("Transaction"))
            .fields(&["Enc"])
            .answers(&[done("TransactionResult")], &[409, 412, 422, 507])],
    },
    Route {
        path: Path::Exact("/v1/keys"),
        records: &[
            record(Method::GET, "list", "a page of keys, sorted and as folders if asked", request::list)
                .in_transaction()
                .read()
                .fields(&["Prefix", "Sort", "Delimiter", "Limit", "Cursor", "Values", "Enc"])
                .answers(&[done("Page")], &[409, 410, 422]),
            record(Method::DELETE, "deletePrefix", "all keys that begin so, or all there are", request::delete_prefix)
                .db(DbField::Keys)
                .fields(&["Deletion"])
                .answers(&[done("Deleted")], &[507]),
        ],
    },
    Route {
        path: Path::Key("/v1/ttl/", "/v1/ttl64/"),
        records: &[
            record(Method::GET, "getTtl", "when the key goes by itself", request::ttl)
                .in_transaction()
                .read()
                .answers(&[done("Expiry")], &[404, 409, 410, 422]),
            record(Method::PUT, "putTtl", "another time to live", request::set_ttl)
                .in_transaction()
                .fields(&["NewTtl", "Prefer", "IfMatch", "IfNoneMatch"])
                .answers(EXPIRED, &[404, 409, 410, 412, 422, 507]),
            record(Method::DELETE, "deleteTtl", "the key stays", request::delete_ttl)
                .in_transaction()
                .fields(&["Prefer", "IfMatch", "IfNoneMatch"])
                .answers(EXPIRED, &[404, 409, 410, 412, 422, 507]),
        ],
    },
    Route {
        path: Path::Key("/v1/incr/", "/v1/incr64/"),
        records: &[record(Method::POST, "incr", "add to a decimal value", request::increment)
            .in_transaction()
            .fields(&["By", "Prefer", "IfMatch", "IfNoneMatch"])
            .answers(
                &[answer(200, "Done", Shows::Message("Sum", &["Preference-Applied"]))],
                &[409, 410, 412, 422, 507],
            )],
    },
    Route {
        path: Path::Key("/v1/history/", "/v1/history64/"),
        records: &[record(Method::GET, "history", "the versions that are kept", request::history)
            .db(DbField::Keys)
            .read()
            .answers(&[done("History")], &[404, 409])],
    },
    Route {
        path: Path::Key("/v1/rollback/", "/v1/rollback64/"),
        records: &[record(Method::POST, "rollback", "an old value becomes a new version", request::rollback)
            .db(DbField::Keys)
            .with(Body::Message("RollbackTo"))
            .fields(&["IfMatch", "IfNoneMatch"])
            .answers(&[answer(200, "Done", Shows::Message("Written", &["ETag"]))], &[404, 409, 410, 412, 422, 507])],
    },
    Route {
        path: Path::Exact("/v1/tx"),
        records: &[record(Method::POST, "begin", "open a transaction", request::begin)
            .db(DbField::Begin)
            .with(Body::Message("Begin"))
            .answers(&[answer(201, "Open", Shows::Message("Begun", &["Location"]))], &[422, 429])],
    },
    Route {
        path: Path::Transaction("/commit"),
        records: &[record(Method::POST, "commit", "commit it", request::commit)
            .answers(&[done("Committed")], &[409, 410, 507])],
    },
    Route {
        path: Path::Transaction(""),
        records: &[record(Method::DELETE, "abort", "give it up", request::abort)
            .answers(&[answer(204, "Given up", Shows::Nothing)], &[409, 410])],
    },
    Route {
        path: Path::Exact("/v1/watch"),
        records: &[record(Method::GET, "watch", "commits as they come, and those before", request::watch)
            .db(DbField::Keys)
            .fields(&["Watched", "From", "LastEventId", "Enc"])
            .answers(&[answer(200, "A stream", Shows::Other(&[("text/event-stream", "WatchEvent")], STREAM))], &[410])],
    },
    Route {
        path: Path::Exact("/v1/export"),
        records: &[record(Method::GET, "export", "all keys as a file, as of one revision", request::export)
            .db(DbField::Export)
            .read()
            .fields(&["Prefix", "Sort"])
            .answers(&[answer(200, "The file", Shows::Other(FILE, EXPORT))], &[410, 429])],
    },
    Route {
        path: Path::Exact("/v1/import"),
        records: &[record(Method::POST, "import", "set the keys of such a file", request::import)
            .db(DbField::Import)
            .with(Body::File)
            .fields(&["Mode", "Skip"])
            .answers(&[done("Imported")], &[422, 507])],
    },
    Route {
        path: Path::Exact("/v1/stats"),
        records: &[record(Method::GET, "stats", "counters and sizes", request::stats)
            .local()
            .answers(&[done("Stats")], &[])],
    },
    Route {
        path: Path::Exact("/metrics"),
        records: &[record(Method::GET, "metrics", "the same for Prometheus", request::metrics)
            .local()
            .answers(&[answer(200, "The text format", Shows::Other(&[("text/plain", "Text")], &[]))], &[])],
    },
    Route {
        path: Path::Exact("/v1/info"),
        records: &[record(Method::GET, "info", "version, epoch, limits", request::info)
            .local()
            .answers(&[done("Info")], &[])],
    },
    Route {
        path: Path::Exact("/v1/cluster"),
        records: &[record(Method::GET, "cluster", "the members of the cluster, and which leads", request::cluster)
            .answers(&[done("Cluster")], &[])],
    },
    Route {
        path: Path::Exact("/v1/health"),
        records: &[record(Method::GET, "health", "the redundancy of the store, and its alarms", request::health)
            .local()
            .answers(&[done("Health")], &[])],
    },
    Route {
        path: Path::Exact("/v1/partitions"),
        records: &[record(Method::GET, "partitions", "the nodes, and where each partition is", request::partitions)
            .local()
            .answers(&[done("Partitions")], &[])],
    },
    Route {
        path: Path::Exact("/v1/whoami"),
        records: &[record(Method::GET, "whoami", "who asks, and with which rights", request::whoami)
            .answers(&[done("Whoami")], &[])],
    },
    Route {
        path: Path::Exact("/v1/admin/snapshot"),
        records: &[record(
            Method::POST,
            "snapshot",
            "put all data into a snapshot; with `?wait=true` it answers when that is made",
            request::snapshot,
        )
        .local()
        .fields(&["Wait"])
        .answers(&[answer(202, "It will be made", Shows::Nothing), answer(204, "It is made", Shows::Snapshot)], &[])],
    },
    Route {
        path: Path::Exact("/v1/admin/reload"),
        records: &[record(Method::POST, "reload", "read the configuration again", request::reload).local().answers(
            &[
                answer(204, "All of it is in force", Shows::Nothing),
                answer(200, "Some settings need a restart", Shows::Other(&[("application/json", "Reloaded")], &[])),
            ],
            &[422],
        )],
    },
    Route {
        path: Path::Exact("/v1/admin/lead"),
        records: &[record(Method::POST, "lead", "have another member of the cluster lead", request::lead)
            .fields(&["Member"])
            .answers(&[answer(204, "It leads", Shows::Nothing)], &[409])],
    },
    Route {
        path: Path::Exact("/v1/admin/remove"),
        records: &[record(Method::POST, "remove", "take a member out of the cluster", request::remove)
            .fields(&["Member"])
            .answers(&[answer(204, "It is none any more", Shows::Nothing)], &[409])],
    },
    Route {
        path: Path::Exact("/v1/admin/tokens"),
        records: &[
            record(Method::GET, "tokens", "who may use the server, as in tokens.toml", request::tokens)
                .answers(&[answer(200, "The tokens, without secrets", TOML)], &[]),
            record(Method::POST, "createTokens", "let clients in, on all members of a cluster", request::create_tokens)
                .with(Body::Value)
                .answers(&[answer(204, "They may come in", Shows::Nothing)], &[409, 422]),
            record(Method::DELETE, "revokeToken", "let a client in no more, likewise", request::revoke_token)
                .fields(&["Name"])
                .answers(&[answer(204, "It stays out", Shows::Nothing)], &[409, 422]),
        ],
    },
    Route {
        path: Path::Exact("/healthz"),
        records: &[
            record(Method::GET, "healthz", "whether the process serves at all", request::healthz)
                .open()
                .answers(&[answer(200, "Yes", STATUS)], &[]),
            record(Method::OPTIONS, "healthzOptions", "the same, for balancers that ask so", request::healthz)
                .open()
                .answers(&[answer(200, "Yes", STATUS)], &[]),
        ],
    },
    Route {
        path: Path::Exact("/readyz"),
        records: &[
            record(Method::GET, "readyz", "whether it serves what it is for", request::readyz)
                .open()
                .answers(&[answer(200, "Yes", STATUS)], &[]),
            record(Method::OPTIONS, "readyzOptions", "the same, for balancers that ask so", request::readyz)
                .open()
                .answers(&[answer(200, "Yes", STATUS)], &[]),
        ],
    },
    Route {
        path: Path::Exact("/openapi.json"),
        records: &[record(Method::GET, "openapi", "all of this for programs: OpenAPI 3.1", request::openapi)
            .open()
            .answers(&[answer(200, "The document", Shows::Other(&[("application/json", "Any")], &[]))], &[])],
    },
];

const EXPIRED: &[Answer] = &[
    answer(204, "Done", Shows::Version),
    answer(200, "The new state, as asked", Shows::Message("Expiry", &["Preference-Applied"])),
];

const FILE: &[(&str, &str)] = &[("application/x-ndjson", "ExportLines"), ("application/cbor-seq", "Any")];

/// Headers of answers without an end.
const STREAM: &[&str] = &["Kvd-Store", "Kvd-Revision", "Kvd-Revisions", "X-Accel-Buffering", "X-Content-Type-Options"];
const EXPORT: &[&str] =
    &["Kvd-Store", "Kvd-Revision", "Kvd-Revisions", "Kvd-Other-Databases", "Vary", "X-Content-Type-Options"];

/// The methods that any route takes.
pub(super) const TAKEN: [Method; 5] = [Method::GET, Method::HEAD, Method::PUT, Method::POST, Method::DELETE];

/// Whether HTTP defines the method: one that it does a route can refuse, another the whole server does not have.
pub(super) fn is_known(method: &Method) -> bool {
    TAKEN.contains(method) || [Method::OPTIONS, Method::PATCH, Method::TRACE, Method::CONNECT].contains(method)
}
