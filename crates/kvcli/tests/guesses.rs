//! Tests that kvcli reads files and arguments as the user means them, or warns that it may not have.

use kvd_testkit::Server;

use crate::user::User;

fn start() -> (Server, User) {
    let server = Server::start();
    let user = User::at(server.url());
    (server, user)
}

fn write(user: &User, name: &str, bytes: &[u8]) {
    let escaped: String = bytes.iter().map(|byte| format!("\\{byte:03o}")).collect();
    user.ok(&format!("printf '{escaped}' > {name}"));
}

/// Returns all pairs as TSV, and deletes them.
fn take_pairs(user: &User) -> String {
    user.ok("kvcli get --all -o tsv -q && kvcli delete --all --yes -q")
}

#[test]
fn properties_are_read_as_java_reads_them() {
    let (_server, user) = start();
    let utf16: Vec<u8> = "\u{feff}a=é\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();

    for (bytes, expected) in [
        (&b"a=1\nb : 2\n  c 3\nd\ne = = 5\nf:x=y"[..], "a\t1\nb\t2\nc\t3\nd\t\ne\t= 5\nf\tx=y\n"),
        (b"! one\\\na=1 # two \n # three\n", "a\t1 # two \n"),
        (b"a=1,\\\r\n   #2,\\\r\n\r\nb=\\\\\rc=3\\", "a\t1,#2,\nb\t\\\\\nc\t3\n"),
        (br"a\ b\:c\=d=\ http\://x\t\n\q", "a b:c=d\t http://x\\t\\nq\n"),
        (b"a=\\u00e9\\ud83d\\\n\\uDE00", "a\té😀\n"),
        (b"a=\"1\"\nb='2\nexport c=$3", "a\t\"1\"\nb\t'2\nexport\tc=$3\n"),
        (b"a=1\nb=2\na=3", "a\t3\nb\t2\n"),
        (b"\xa7=caf\xe9", "§\tcafé\n"),
        (b"[section]\nkvd_export=1", "[section]\t\nkvd_export\t1\n"),
        ("\u{feff}a=é".as_bytes(), "a\té\n"),
        (&utf16, "a\té\n"),
    ] {
        write(&user, "app.properties", bytes);
        for command in ["import app.properties", "set --from app.properties", "import - --format properties"] {
            user.ok(&format!("kvcli {command} < app.properties && kvcli diff -f app.properties"));
            assert_eq!(take_pairs(&user), expected, "{command}");
        }
    }

    for (bytes, reason) in
        [(&b"a=1\nb=C:\\users"[..], "four hexadecimal digits"), (b"a=1\nb=\\ud83d", "surrogate pair")]
    {
        write(&user, "app.properties", bytes);
        let printed = user.run("kvcli import app.properties", 8);
        assert!(printed.contains("app.properties:2: ") && printed.contains(reason), "{printed}");
    }
    assert_eq!(user.ok("kvcli list -q"), "");
}

#[test]
fn env_files_with_the_extension_of_properties_do_not_lose_keys_silently() {
    let (_server, user) = start();

    write(&user, "app.properties", b"app:1=x\napp:2=y");
    assert!(user.ok("kvcli import -q app.properties").contains("--format env"));
    assert!(!user.ok("kvcli import -q app.properties --format properties").contains("--format env"));
    assert_eq!(take_pairs(&user).lines().count(), 1);

    assert_eq!(user.ok("kvcli import -q app.properties --format env"), "");
    assert_eq!(take_pairs(&user), "app:1\tx\napp:2\ty\n");

    write(&user, "app.properties", b"a=1\na=2");
    assert!(!user.ok("kvcli import -q app.properties").contains("--format env"));
}

#[test]
fn env_files_with_the_extension_of_properties_are_recognized_or_cause_a_warning() {
    let (_server, user) = start();

    for (text, expected, has_warning) in [
        ("export HOST=db\n", "HOST\tdb\n", false),
        ("export A=1\nexport A=2\n", "A\t2\n", false),
        ("# comment\nA='x y'\n  export\tB=\"2\"\n", "A\tx y\nB\t2\n", false),
        ("A='C:\\users'\n", "A\tC:\\\\users\n", false),
        ("A=C:\\users\n", "A\tC:\\\\users\n", false),
        ("A=^\\d$\n", "A\t^d$\n", true),
        ("A='x y'\n", "A\t'x y'\n", true),
        ("A=1\nB=\"2\"\n", "A\t1\nB\t\"2\"\n", true),
        ("A=1 # one\n", "A\t1 # one\n", true),
        ("export A=1\n! comment\n", "export\tA=1\n", true),
        ("export = export=1\n", "export\texport=1\n", false),
        ("A=x \\\n  export B=1\n", "A\tx export B=1\n", false),
        ("A=say \"hi\"\nB=#fff\n", "A\tsay \"hi\"\nB\t#fff\n", false),
    ] {
        let windows_text = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        let utf16: Vec<u8> = windows_text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [text.as_bytes(), windows_text.as_bytes(), &utf16] {
            write(&user, "app.properties", bytes);
            for command in ["import", "set --from"] {
                let printed = user.ok(&format!("kvcli {command} app.properties -q"));
                assert_eq!(printed.contains("--format env"), has_warning, "{command} {text:?}: {printed}");
                assert_eq!(take_pairs(&user), expected, "{command} {text:?}");
            }
        }
    }

    write(&user, "app.properties", b"export A='1'\n");
    assert_eq!(user.ok("kvcli import -q app.properties --format properties"), "");
    assert_eq!(take_pairs(&user), "export\tA='1'\n");
}

#[test]
fn an_env_export_with_the_extension_of_properties_causes_a_warning_but_no_question() {
    let (_server, user) = start();
    user.ok("kvcli set 'A=two words' && kvcli export --format env -f app.properties");

    let mut terminal = user.on_terminal("kvcli import app.properties");
    terminal.wait_for("--format env");
    assert_eq!(terminal.finish().0.code(), Some(0));

    assert_eq!(user.ok("kvcli import -q app.properties --format env"), "");
    assert_eq!(take_pairs(&user), "A\ttwo words\n");
}

#[test]
fn properties_without_their_extension_are_not_misread_silently() {
    let (_server, user) = start();

    write(&user, "settings", br"db.url=jdbc\:h2");
    assert!(user.ok("kvcli import -q - < settings").contains("--format properties"));
    assert_eq!(take_pairs(&user), "db.url\tjdbc\\\\:h2\n");
    assert_eq!(user.ok("kvcli import -q settings --format env && cp settings .env && kvcli import -q .env"), "");

    write(&user, "settings", b"db.port=1\n! comment\n");
    assert!(user.run("kvcli import settings", 8).contains("--format properties"));
    write(&user, "settings", b"db.port=1\n");
    assert_eq!(user.ok("kvcli import -q settings"), "");
}

#[test]
fn consul_values_are_not_stored_as_base64_silently() {
    let (_server, user) = start();

    write(&user, "list.json", br#"[{"key":"a","value":"a3Zk"}]"#);
    assert!(user.ok("kvcli import -q list.json").contains("--format consul"));
    assert_eq!(take_pairs(&user), "a\ta3Zk\n");

    write(&user, "list.json", br#"[{"key":"a","value":"a3Zk\n"}]"#);
    let mut terminal = user.on_terminal("kvcli import list.json");
    terminal.wait_for("--format consul");
    assert_eq!(terminal.finish().0.code(), Some(0));
    assert_eq!(take_pairs(&user), "a\ta3Zk\\n\n");

    for (text, arguments, expected) in [
        (r#"[{"key":"a","value":"a3\nZk","namespace":"x"},{"key":"b","value":null}]"#, "import", "a\tkvd\nb\t\n"),
        (r#"[{"key":"a","value":"a3Zk"}]"#, "import --format consul", "a\tkvd\n"),
        (r#"[{"key":"a","value":"a3Zk"}]"#, "set --format consul --from", "a\tkvd\n"),
        (r#"[{"Key":"a","Value":"a3Zk"}]"#, "import --format consul", "a\tkvd\n"),
        (r#"[{"key":"a","value":"a3Zk"}]"#, "import --format wrangler", "a\ta3Zk\n"),
        (r#"[{"key":"a","value":"a3Zk","base64":false}]"#, "import", "a\ta3Zk\n"),
        (r#"[{"key":"a","value":"true"}]"#, "import", "a\ttrue\n"),
        (r#"[{"key":"a","value":"a3Zk"},{"key":"b","value":"MQ==","flags":0}]"#, "import", "a\tkvd\nb\t1\n"),
    ] {
        write(&user, "list.json", text.as_bytes());
        assert_eq!(user.ok(&format!("kvcli {arguments} list.json -q")), "", "{text}");
        assert_eq!(take_pairs(&user), expected, "{text}");
    }
}
