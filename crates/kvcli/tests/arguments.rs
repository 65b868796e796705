//! Tests that kvcli reads arguments as the user means them, or refuses them before it changes anything.

use kvd_testkit::Server;

use crate::user::User;

const MONGODB: &str = "url=mongodb://db1:27017,db2:27017/app?replicaSet=rs0";

fn start() -> (Server, User) {
    let server = Server::start();
    let user = User::at(server.url());
    (server, user)
}

/// Returns all pairs as TSV, and deletes them.
fn take_pairs(user: &User) -> String {
    user.ok("kvcli get --all -o tsv -q && kvcli delete --all --yes -q")
}

#[test]
fn a_comma_that_looks_like_part_of_a_value_is_refused() {
    let (_server, user) = start();

    for pair in [
        MONGODB,
        "redis=localhost:6379,password=x",
        "redis=cache.local,password=x",
        "url=redis://a:1,b:2/db=3",
        "brokers=a:9092,b:9092/acks=1",
        "language=en-US,en;q=0.9",
        "options=-Xmx1g,-Dmode=fast",
        "sql=select a,b from t where c=1",
        "call=f(a,b=1)",
        "image=data:image/png;base64,aGk=",
        "secrets=YQ,Yg==",
        "url=http://h/?a=1,b=2",
        "url=http://h/?a,b=2",
        "addr=1 Main St,\u{a0}apt=2",
        r#"cfg={"name":"anna","link":"http://h/?q=2"}"#,
        r#"text=say "one,two=3""#,
    ] {
        let error = user.run(&format!("kvcli set '{pair}'"), 2);
        assert!(error.contains("for one value, write -f") && error.contains("for separate keys"), "{error}");

        assert_eq!(user.ok(&format!("kvcli set -f '{pair}'")), "");
        assert_eq!(take_pairs(&user), format!("{}\n", pair.replacen('=', "\t", 1)));
        user.ok(&format!("kvcli set '{pair}' --yes"));
        assert_eq!(take_pairs(&user).lines().count(), 2, "{pair}");
    }

    let error = user.run(&format!("printf '%s\\n' 'set a=1' 'set {MONGODB}' | kvcli txn"), 2);
    assert!(error.contains("standard input:2: a comma starts a new pair"), "{error}");
    assert_eq!(user.ok("kvcli list"), "");
}

#[test]
fn ordinary_lists_are_silent() {
    let (_server, user) = start();

    for pairs in [
        "key1=val,key2=123,key3=xyz",
        "a=http://x/,b=http://y/?q=1",
        "app/url=http://x,app/name=y",
        "name=x,user:1=y,app/b=",
        "user=ada,db/host=db.local,password=x",
        r#"disk=5",json={"a":"b"}"#,
        "k1=aGVsbA==,k2=d29ybGQ=",
        "first name=Ada,last name=King",
        r"url=http://h/?a\=1,b=2",
    ] {
        assert_eq!(user.ok(&format!("kvcli set -q '{pairs}'")), "", "{pairs}");
    }
    for keys in ["key1,key2,key3", "user:1,user:2", "1,2", "http://a/,http://b/", "id=1,id=2"] {
        assert_eq!(user.ok(&format!("kvcli delete -q '{keys}'")), "", "{keys}");
    }
}

#[test]
fn a_comma_that_looks_like_part_of_a_key_is_refused_with_both_readings() {
    let (_server, user) = start();

    for key in ["geo:51.5,7", "51.5,7", "King, Ada", "page:http://h/?tags=a,b", "cn=ada,dc=example", "f(a,b)"] {
        let (first, second) = key.split_once(',').unwrap();
        user.ok(&format!("kvcli set -k '{key}' --value 1 -k '{first}' --value 2 -k '{second}' --value 3"));

        for command in ["get", "exists", "delete --dry-run", "delete"] {
            let error = user.run(&format!("kvcli {command} '{key}'"), 2);
            let readings = error.lines().next().unwrap().split("; ").filter_map(|part| part.split_once(", write "));
            let values: Vec<_> = readings.map(|(_, keys)| user.ok(&format!("kvcli get -o raw {keys}"))).collect();
            assert_eq!(values, ["1", "23"], "{error}");
        }
    }
}

#[test]
fn a_backslash_is_stored_as_typed_or_refused() {
    let (_server, user) = start();

    for arguments in [
        r"set 'u=CORP\nancy'",
        r"set 'pw=a\\b' --yes",
        r"set 'k\t' --value 1",
        r"append log 'a\n'",
        r"append log 'a\,b'",
        r"add -t list -k jobs 'a\=b'",
        r"remove jobs '\x41'",
        r"incr 'a\tb'",
        r"incr user --field 'a\nb'",
        r"members user --name 'a\\'",
        r"pop jobs --to 'a\n'",
        r"delete 'docs\notes'",
        r"delete --prefix 'docs\n' --yes",
        r"rename a 'docs\notes'",
        r"list --after 'docs\notes'",
        r"list --delimiter '\t'",
    ] {
        for line in [format!("kvcli {arguments}"), format!("kvcli shell <<'END'\n{arguments}\nEND")] {
            assert!(user.run(&line, 2).contains("add --escapes"), "{line}");
        }
    }
    for line in [r"set 'u=CORP\nancy'", r"check u value 'a\nb'", r"check 'a\n' absent", r"incr u --member 'a\n'"] {
        assert!(user.run(&format!("kvcli txn <<'END'\n{line}\nEND"), 8).contains("add --escapes"), "{line}");
    }
    assert_eq!(user.ok("kvcli list"), "");

    assert_eq!(
        user.ok(r"kvcli set -f 'u=CORP\nancy' 'a\,b\=c=d\,e' && kvcli get u && kvcli get 'a\,b=c'"),
        r"CORP\nancyd,e"
    );
    assert_eq!(user.ok(r"kvcli set --escapes 'u=a\n\\' && kvcli get u"), "a\n\\");
    for command in ["txn", "shell"] {
        user.ok(&format!("kvcli {command} --escapes <<'END'\nappend u '\\t'\nEND"));
    }
    assert_eq!(user.ok("kvcli get u"), "a\n\\\t\t");
}

#[test]
fn no_empty_argument_selects_or_grants_everything() {
    let (_server, user) = start();
    let before = user.ok("kvcli set a=1 && kvcli backup create saved > id && kvcli export | tee all.ndjson");

    for (line, advice) in [
        ("kvcli delete --prefix '' --yes", "--all"),
        ("kvcli delete --prefix= --key-format base64 --yes", "--all"),
        ("kvcli expire --prefix '' 1s --yes", "--all"),
        ("kvcli persist --prefix '' --yes", "--all"),
        ("kvcli copy --prefix '' new/", "--all"),
        ("kvcli copy --prefix a '' --force", "-k ''"),
        ("kvcli get --prefix ''", "--all"),
        ("kvcli watch '' -- true", "--all"),
        ("kvcli list -0 ''", "omit the prefix"),
        ("kvcli export ''", "omit the prefix"),
        ("kvcli top --largest ''", "omit the prefix"),
        ("kvcli diff '' -f all.ndjson", "kvcli diff -f FILE"),
        ("kvcli import all.ndjson --prefix ''", "omit --prefix"),
        ("kvcli backup restore saved --prefix '' --replace --yes", "omit --prefix"),
        ("kvd rewind --to-time 1s -f out --prefix '' --data-dir unused", "omit --prefix"),
        ("kvd token create app --read= --data-dir unused", "without ="),
        ("kvd token create app --write= --data-dir unused", "without ="),
    ] {
        let error = user.run(line, 2);
        assert!(error.contains("found an empty argument") && error.contains(advice), "{line}: {error}");
    }
    assert_eq!(user.ok("kvcli export"), before);

    user.ok("kvcli expire --all 1h --yes && kvcli persist --all --yes && kvcli copy --all new/");
    assert_eq!(user.ok("kvcli get --all && kvcli ttl new/a"), "a\t1\nnew/a\t1\nnone\n");
}

#[test]
fn a_pattern_among_the_keys_of_a_deletion_is_refused() {
    let (_server, user) = start();
    user.ok("kvcli set m=1");

    for line in ["kvcli delete 'user:*,m'", "kvcli delete m 'user:*:x'", "echo 'delete m,user:*' | kvcli txn"] {
        assert!(user.run(line, 2).contains("looks like a pattern"), "{line}");
    }
    assert_eq!(user.ok("kvcli delete m -k 'user:*'"), "deleted 1, missing 1\n");
}

#[test]
fn a_watch_refuses_a_prefix_that_looks_like_a_command_or_a_pattern() {
    let (_server, user) = start();
    assert!(user.run("kvcli watch 'user:*'", 2).contains("omit the *"));
    assert!(user.run("kvcli watch -- ./absent", 2).contains("kvcli watch --all -- COMMAND"));
    assert!(user.run("kvcli watch --all --initial -- ./absent", 2).contains("./absent"));
}

#[test]
fn less_common_options_have_their_effect() {
    let server = Server::start_with(&["--history=1"]);
    let user = User::at(server.url());

    for (line, expected) in [
        ("kvcli add -t hash h a 1 && kvcli add -t hash h b 2 && kvcli members h --rev 1", "1\n1\na\t1\n"),
        ("kvcli set --key-b64 AP8= --value-b64 YQ== && kvcli list --sort", "\\x00\\xff\nh\n"),
        ("kvcli append --key-b64 AP8= --value-b64 Yg==", "2\n"),
        ("printf c > value && kvcli append --key-b64 AP8= --value-file value", "3\n"),
        ("kvcli get --key-b64 AP8=", "abc"),
        ("kvcli stats --all-members | grep '^keys '", "keys 2\n"),
        ("kvcli set t/key=value && echo key,value | kvcli diff t/ --file - --format csv --no-header --quiet", ""),
    ] {
        assert_eq!(user.ok(line), expected, "{line}");
    }
    assert!(user.json("kvcli top --once")["sample"].is_object());
}

#[test]
fn login_saves_the_permission_to_send_a_token_without_tls() {
    let (_server, user) = User::with_token("--read");
    assert!(!user.ok("cat .config/kvd/cli.toml").contains("plain"));

    user.ok("kvcli login $KVD_URL --plain < app");
    assert!(user.ok("cat .config/kvd/cli.toml").contains("plain = true"));
}
