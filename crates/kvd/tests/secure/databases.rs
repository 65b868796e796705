//! Tests tokens that are restricted to certain databases. The prefixes of an unrestricted token apply in every
//! database.

use std::fs;

use crate::secure::guarded::{AuthServer, bearer};

#[test]
fn a_token_that_names_databases_reaches_no_other() {
    let guarded = AuthServer::start("", &[]);
    let anywhere = bearer(&guarded.token(&["create", "worker", "--write=jobs/"]));
    assert_eq!(guarded.request(&anywhere, "PUT /v1/keys/jobs/1?db=3", "x").status, 201);
    assert_eq!(guarded.request(&anywhere, "PUT /v1/keys/other?db=3", "x").status, 403);
    assert!(!guarded.request(&anywhere, "GET /v1/whoami", "").text().contains("databases"));

    let cache = bearer(&guarded.token(&["create", "cache", "--write", "--db", "1,2"]));
    assert!(guarded.token(&["list"]).contains("cache  may write every key; only in database 1 or 2"));
    assert!(guarded.request(&cache, "GET /v1/whoami", "").text().contains(r#""databases":[1,2]"#));
    assert_eq!(guarded.request(&cache, "PUT /v1/keys/a?db=2", "x").status, 201);
    for line in [
        "GET /v1/keys/a",
        "GET /v1/keys/jobs/1?db=3",
        "PUT /v1/keys/a",
        "GET /v1/keys?db=3",
        "DELETE /v1/keys?all=true",
        "DELETE /v1/keys?all=true&db=3",
        "DELETE /v1/keys?prefix=j&db=3",
        "GET /v1/watch",
        "GET /v1/export?db=3",
    ] {
        let refused = guarded.request(&cache, line, "");
        assert_eq!(refused.status, 403, "{line}");
        assert!(refused.text().contains("in database 1 or 2"), "{}", refused.text());
    }

    let first = bearer(&guarded.token(&["create", "first", "--read", "--db", "0"]));
    assert_eq!(guarded.request(&first, "GET /v1/export?db=all", "").status, 403);

    // An imported item is authorized against its destination database.
    for (query, db, status) in [("", 1, 200), ("", 3, 403), ("?db=1", 3, 200), ("?db=3", 1, 403)] {
        let item = format!(r#"{{"db":{db},"key":"b","value":"1"}}"#);
        let file = [r#"{"kvd_export":1}"#, &item, r#"{"end":true,"items":1}"#].join("\n");
        assert_eq!(guarded.request(&cache, &format!("POST /v1/import{query}"), &file).status, status, "{query} {db}");
    }
    assert_eq!(guarded.request(&bearer(&guarded.admin), "GET /v1/keys/b?db=3", "").status, 404);

    // Changing a token's databases invalidates the transactions that it began earlier.
    let transaction = guarded.request(&cache, "POST /v1/tx", r#"{"mode":"read-write"}"#);
    let path = guarded.path("tokens.toml");
    fs::write(&path, fs::read_to_string(&path).unwrap().replace("databases = [1, 2]", "databases = [1]")).unwrap();
    assert_eq!(guarded.request(&bearer(&guarded.admin), "POST /v1/admin/reload", "").status, 204);
    assert_eq!(
        guarded.request(&cache, &format!("POST {}/commit", transaction.header("location").unwrap()), "").status,
        410
    );

    let data = guarded.server.data_dir();
    for (flags, expected) in
        [(&["--read", "--db=16"][..], "0 to 15"), (&["--admin", "--db=1"], "--admin"), (&["--db=1"], "--read")]
    {
        let output =
            guarded.run("kvd", &[&["token", "create", "x", "--data-dir", data.to_str().unwrap()], flags].concat());
        assert!(!output.status.success() && String::from_utf8_lossy(&output.stderr).contains(expected), "{output:?}");
    }
}
