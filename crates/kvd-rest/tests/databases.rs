//! Tests the `db` query parameter. Every key route must use the selected database, and an invalid number must be
//! rejected.

use kvd_rest::body::Format;
use kvd_rest::database::{Selection, of_command};
use kvd_rest::request::RequestKind;
use kvd_types::{Database, Databases};

use crate::support::{batch, expect_problem, status_and_code, with_request};

const ROUTES: [(&str, &str); 23] = [
    ("GET /v1/keys/a?", ""),
    ("HEAD /v1/k64/YQ?", ""),
    ("GET /v1/keys/a?rev=1&", ""),
    ("PUT /v1/keys/a?return=previous&", "1"),
    ("DELETE /v1/keys/a?return=previous&", ""),
    ("POST /v1/mget?", r#"{"keys":["a","b"]}"#),
    ("POST /v1/mdelete?", r#"{"keys":["a"]}"#),
    ("POST /v1/mset?", r#"{"items":[{"key":"a","value":"1"}]}"#),
    (
        "POST /v1/txn?",
        r#"{"checks":[{"key":"a","absent":true}],"ops":[{"op":"get","key":"b"}],"else":[{"op":"get","key":"c"}]}"#,
    ),
    ("GET /v1/keys?", ""),
    ("GET /v1/keys?delimiter=/&", ""),
    ("DELETE /v1/keys?prefix=a&", ""),
    ("DELETE /v1/keys?all=true&", ""),
    ("GET /v1/ttl/a?", ""),
    ("PUT /v1/ttl/a?ttl=1s&", ""),
    ("DELETE /v1/ttl/a?", ""),
    ("POST /v1/incr/a?", ""),
    ("GET /v1/history/a?", ""),
    ("POST /v1/rollback/a?", r#"{"to_revision":1}"#),
    ("POST /v1/tx?", ""),
    ("GET /v1/watch?key=a&", ""),
    ("GET /v1/export?", ""),
    ("POST /v1/import?", ""),
];

fn databases(line: &str, body: &'static str) -> Databases {
    with_request(line, &[], |request| {
        let mut request = request.unwrap();
        match request.operation {
            RequestKind::Run(command) => of_command(&command),
            RequestKind::Put(put) => of_command(&put.command(body.into())),
            RequestKind::Batch(batch) => {
                of_command(&batch.command(body.as_bytes(), &mut request.response_builder).unwrap())
            }
            RequestKind::Rollback(rollback) => of_command(&rollback.command(body.as_bytes()).unwrap()),
            RequestKind::DeletePrefix(prefix) => prefix.database().into(),
            RequestKind::Begin(begin) => begin.database.unwrap().into(),
            RequestKind::Watch(watch) => watch.filter.database().into(),
            RequestKind::Export(export) => export.databases(),
            RequestKind::Import(_, target) => target.unwrap().into(),
            other => panic!("{other:?}"),
        }
    })
}

#[test]
fn every_key_route_uses_the_selected_database() {
    for (line, body) in ROUTES {
        for database in Database::all() {
            assert_eq!(databases(&format!("{line}db={database}"), body), database.into(), "{line}");
        }

        for bad in ["16", "256", "-1", "+1", "1,2", "", "one", "%FF"] {
            let problem = expect_problem(&format!("{line}db={bad}"), &[]);
            assert_eq!(status_and_code(&problem), (400, "bad-query"), "{line}db={bad}");
            assert!(problem.detail().starts_with("`db`: a database is a number from 0 to 15"), "{problem:?}");
        }
    }
}

#[test]
fn database_is_rejected_where_it_would_be_ignored() {
    for line in ["GET /v1/stats?db=1", "DELETE /v1/keys?all=true&db=all", "GET /v1/watch?db=all"] {
        assert_eq!(status_and_code(&expect_problem(line, &[])), (400, "bad-query"), "{line}");
    }

    let problem = batch("POST /v1/mset", Format::Json, br#"{"items":[{"db":1,"key":"a","value":"1"}]}"#).unwrap_err();
    assert_eq!(problem.errors()[0].pointer.as_deref(), Some("#/items/0/db"));
}

#[test]
fn client_adds_db_parameter_only_where_needed() {
    for (selection, method, url, added) in [
        ("0", "GET", "/v1/keys/a", ""),
        ("3", "GET", "/v1/keys/a", "?db=3"),
        ("3", "GET", "/v1/stats", ""),
        ("0", "POST", "/v1/import?skip=0", "&db=0"),
        ("all", "POST", "/v1/import", ""),
        ("all", "GET", "/v1/export", "?db=all"),
    ] {
        let mut request = http::Request::builder().method(method).uri(url).body(()).unwrap();
        selection.parse::<Selection>().unwrap().ask(&mut request);
        assert_eq!(request.uri().to_string(), format!("{url}{added}"));
    }
}
