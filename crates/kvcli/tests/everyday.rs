//! Everyday jobs with kvcli against real servers: copy, rename, edit, `get --prefix`, and the hints for common first guesses.

use std::fs;

use kvd_testkit::{Nodes, RespConnection, Server, binary};
use serde_json::Value;
use tempfile::TempDir;

/// Runs shell lines against a server, in a directory that is also `HOME` and `TMPDIR`.
struct User<'s> {
    server: &'s Server,
    dir: TempDir,
}

impl User<'_> {
    fn of(server: &Server) -> User<'_> {
        User { server, dir: tempfile::tempdir().unwrap() }
    }

    /// Returns the exit code, standard output and standard error.
    fn run(&self, line: &str) -> (i32, String, String) {
        let path = format!("{}:/usr/bin:/bin", binary("kvcli").parent().unwrap().display());
        let mut shell = std::process::Command::new("sh");
        shell.args(["-c", line]).current_dir(&self.dir).env_clear().env("PATH", path).env("KVD_URL", self.server.url());
        let output = shell.env("HOME", self.dir.path()).env("TMPDIR", self.dir.path()).output().unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        (output.status.code().unwrap(), text(output.stdout), text(output.stderr))
    }

    #[track_caller]
    fn ok(&self, line: &str) -> String {
        let (code, stdout, stderr) = self.run(line);
        assert_eq!(code, 0, "{line}: {stderr}");
        stdout
    }

    /// Returns standard error.
    #[track_caller]
    fn fails(&self, line: &str, expected: i32) -> String {
        let (code, _, stderr) = self.run(line);
        assert_eq!(code, expected, "{line}: {stderr}");
        stderr
    }

    #[track_caller]
    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.ok(&format!("{line} --json"))).unwrap()
    }

    /// Runs the command that ends a message.
    #[track_caller]
    fn follow(&self, message: &str) {
        self.ok(&message[message.rfind("kvcli set ").expect(message)..]);
    }

    fn edited_files(&self) -> usize {
        let names = fs::read_dir(&self.dir).unwrap().map(|entry| entry.unwrap().file_name());
        names.filter(|name| name.to_string_lossy().starts_with("kvcli-edit-")).count()
    }
}

/// With two partitions, `a` and `b` are in different ones.
fn check_copy_and_rename(user: &User<'_>) {
    user.ok("kvcli set a=1 --ttl 1h --content-type text/x-one && kvcli set permanent=2 --ttl none");
    let expiry = |key: &str| user.json(&format!("kvcli ttl {key}"))["expires_at_ms"].as_u64();
    let expires = expiry("a").unwrap();

    user.ok("kvcli copy a b");
    assert_eq!(user.ok("kvcli get a,b"), "a\t1\nb\t1\n");

    for command in ["copy", "rename"] {
        assert!(user.fails(&format!("kvcli {command} permanent b"), 5).contains("--force"));
        assert_eq!(user.fails(&format!("kvcli {command} absent b --force"), 1), "missing: absent\n");
        user.fails(&format!("kvcli {command} b b --force"), 2);
    }
    assert_eq!(user.ok("kvcli get permanent,b"), "permanent\t2\nb\t1\n");

    assert_eq!(user.json("kvcli rename a b --force")["replaced"], true);
    user.fails("kvcli exists a", 1);
    assert_eq!(user.json("kvcli head b")["content_type"], "text/x-one");
    assert!(expiry("b").unwrap().abs_diff(expires) < 1_000);

    user.ok("kvcli mv permanent b -f");
    assert_eq!((user.ok("kvcli get b"), expiry("b")), ("2".to_owned(), None));

    user.ok(r"printf 'begin\nrename b c\ncopy c d\nrollback\nbegin\nrename b e\ncommit\n' | kvcli shell");
    assert_eq!(user.ok("kvcli list"), "e\n");
    assert_eq!(user.ok("export KVD_DB=3; kvcli set -f x,y=3 && kvcli rename -k x,y -k '' && kvcli get -k ''"), "3");
}

#[test]
fn copy_and_rename_keep_metadata_and_overwrite_only_with_force() {
    check_copy_and_rename(&User::of(&Server::start_with(&["--set", "expiry.default_ttl=5h"])));
}

#[test]
fn copy_and_rename_work_across_partitions_and_json_keeps_revisions() {
    let nodes = Nodes::start(2, 1);
    let user = User::of(&nodes[0]);
    check_copy_and_rename(&user);

    fs::write(user.dir.path().join("pairs.csv"), "a,1\nb,2\n").unwrap();
    fs::write(user.dir.path().join("script"), "incr a\nincr b\n").unwrap();
    for line in [
        "set a=1,b=2",
        "set a=1,b=2 --get",
        "get a,b",
        "get --all",
        "list",
        "txn script",
        "import pairs.csv",
        "delete a,b",
        "delete --all --yes",
    ] {
        let response = user.json(&format!("kvcli {line}"));
        let revisions = ["0", "1"].map(|partition| response["revisions"][partition].as_u64().expect(line));
        assert_eq!(response["revision"], revisions[0].max(revisions[1]), "{line}");
    }
}

#[test]
fn rename_that_frees_memory_works_at_the_memory_limit() {
    let server = Server::start_with(&["--in-memory", "--max-memory", "64MiB"]);
    let user = User::of(&server);
    user.ok("for key in a b $(seq 20); do head -c 200000 /dev/zero | kvcli set $key --value-file -; done");
    assert_eq!(RespConnection::open(server.resp_address()).run_line("config set maxmemory 2mb"), "OK");

    assert_ne!(user.run("kvcli copy a d").0, 0);
    user.ok("kvcli rename a b --force");
    assert_eq!(user.ok("kvcli list | grep '[a-z]'"), "b\n");
}

#[test]
fn only_one_of_several_concurrent_renames_succeeds() {
    let server = Server::start();
    let user = User::of(&server);
    let winners = user.ok("kvcli set a=1; for n in 1 2 3 4 5 6; do (kvcli rename a to$n && echo to$n) & done; wait");
    assert_eq!(winners.lines().count(), 1, "{winners}");
    assert_eq!(user.ok("kvcli list"), winners);
}

#[test]
fn edit_keeps_metadata_and_drops_only_the_newline_that_an_editor_adds() {
    let server = Server::start();
    let user = User::of(&server);
    user.ok(r"kvcli set n=5 --ttl 1h --content-type text/x-count && kvcli set --escapes 'lines=a\n'");

    for (key, text, stored) in
        [("n", r"6\n", "6"), ("lines", r"b\n", "b\n"), ("new", r"c\n", "c"), ("long", r"d\ne\n", "d\ne\n")]
    {
        assert_eq!(user.ok(&format!(r#"EDITOR="printf '{text}' >" kvcli edit {key} && kvcli get {key}"#)), stored);
    }
    let head = user.json("kvcli head n");
    assert!(head["content_type"] == "text/x-count" && head["ttl_ms"].is_u64(), "{head}");

    assert_eq!(user.json("EDITOR='echo >>' kvcli edit n")["changed"], false);
    assert_eq!(user.json("kvcli head n")["revision"], head["revision"]);
    user.fails("EDITOR=true kvcli edit absent; kvcli exists absent", 1);

    assert_eq!(user.ok(r"printf 'edit n\nget n\n' | EDITOR='cat > /dev/null; echo 7 >' kvcli shell"), "7");
    // A Ctrl-C in the editor is sent to kvcli too.
    assert_eq!(user.ok("EDITOR='kill -INT $PPID; echo 8 >' kvcli edit n && kvcli get n"), "8");

    assert!(user.fails("kvcli edit n", 2).contains("EDITOR"));
    assert!(user.fails("EDITOR=false kvcli edit n", 2).contains("the editor `false` failed"));
    assert!(user.fails(r"kvcli set --escapes 'binary=\x00'; EDITOR=true kvcli edit binary", 2).contains("binary data"));
    assert_eq!(user.edited_files(), 0);
}

#[test]
fn edit_keeps_the_text_when_it_cannot_be_stored() {
    let server = Server::start_with(&["--set", "limits.value_bytes_max=100"]);
    let user = User::of(&server);
    let get = "kvcli --db 2 get 'my $key'";

    for (editor, code, current) in [
        (r"kvcli --db 2 set my\ \$key=theirs; echo mine >", 5, "theirs"),
        (r"kvcli --db 2 delete my\ \$key; echo mine >", 5, ""),
        (r#"echo mine > "$1"; false"#, 2, "old"),
    ] {
        user.ok("kvcli --db 2 set 'my $key=old' --content-type 'text/plain; charset=utf-8'");
        let message = user.fails(&format!("EDITOR='{editor}' kvcli --db 2 edit 'my $key'"), code);
        assert_eq!(user.run(get).1, current);

        user.follow(&message);
        let item = &user.json(get)["items"][0];
        assert!(item["value"] == "mine" && item["content_type"] == "text/plain; charset=utf-8", "{item}");
    }

    user.fails("EDITOR='kvcli set new=theirs; echo mine >' kvcli edit new", 5);
    assert!(user.fails("EDITOR='seq 100 >' kvcli edit large", 7).contains("your text is in"));
    assert_eq!(user.edited_files(), 5);
}

#[test]
fn get_prefix_prints_every_page_in_order() {
    let server = Server::start();
    let user = User::of(&server);
    let lines = user.ok("kvcli set other=x; seq -w 1500 | sed 's|.*|app/&\t&|' | tee pairs.tsv");

    assert_eq!(user.ok("kvcli import pairs.tsv && kvcli get --prefix app/"), lines);
    assert_eq!(user.json("kvcli get --prefix app/")["items"].as_array().unwrap().len(), 1500);
    assert_eq!(user.ok("kvcli get --prefix app/15 --strip-prefix"), "00\t1500\n");

    user.ok("kvcli set 'env/A=two words' env/B=2");
    user.ok("kvcli get --prefix env/ --strip-prefix -o env > vars && kvcli get other -o env >> vars");
    let evaluated = user.ok(r#". ./vars; echo "$A,$B,$other""#);
    assert_eq!(evaluated, "two words,2,x\n");
    assert!(user.fails("kvcli get --prefix env/ -o env", 8).contains("--strip-prefix"));
    assert!(user.fails("kvcli get --prefix 'app/*'", 1).contains("omit the *"));
}

#[test]
fn first_guesses_work_or_get_a_hint_that_does() {
    let server = Server::start();
    let user = User::of(&server);
    fs::write(user.dir.path().join("my c.json"), "{}\n").unwrap();

    assert_eq!(
        user.ok("kvcli set cfg --value-file 'my c.json' two --value 2 && kvcli get cfg,two"),
        "cfg\t{}\\n\ntwo\t2\n"
    );

    for value in ["'@my c.json'", "'my c.json'"] {
        user.follow(&user.fails(&format!("kvcli delete cfg; kvcli set cfg {value}"), 2));
        assert_eq!(user.ok("kvcli get cfg"), "{}\n");
    }

    assert!(user.fails("kvcli set cfg @absent.json", 2).ends_with("kvcli set cfg --value-file absent.json\n"));
    assert!(user.fails("kvcli set 'cfg=@my c.json'", 2).contains("--value-file 'my c.json'"));
    for line in ["kvcli set cfg < 'my c.json'", "echo 1 | kvcli set cfg"] {
        assert!(user.fails(line, 2).ends_with("kvcli set cfg -\n"), "{line}");
    }

    user.ok("kvcli set user/1=a");
    assert!(user.fails("kvcli get 'user/*'", 1).ends_with("--prefix user/\n"));
    assert_eq!(user.fails("kvcli set 'user/*=b' && kvcli delete -k 'user/*'", 0), "deleted 1, missing 0\n");
}

#[test]
fn a_stray_path_in_the_url_is_not_reported_as_a_missing_key() {
    let server = Server::start();
    let user = crate::user::User::at(format!("{}/0", server.url()));

    for line in ["kvcli get a", "kvcli set a=1", "kvcli delete a", "kvcli redis get a"] {
        assert!(user.run(line, 2).contains("remove any path from the URL"), "{line}");
    }
}
