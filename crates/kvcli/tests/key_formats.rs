//! Tests that `--key-format` lets every command take a key as kvcli prints it.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kvd_testkit::Server;

use crate::user::User;

/// Keys in byte order, written as `kvcli list` prints them.
const KEYS: [&str; 12] = [
    "",
    r"\x00",
    r"\x01\r\n\t",
    "--json",
    "-x",
    r"C:\\temp",
    "a,b=c",
    r"docs\\notes1",
    r"docs\\notes2",
    r"z\\",
    r"\xef\xbb\xbfmark",
    r"\xff",
];

/// The key `-a,b=\n`, followed by a carriage return and an invalid byte, as a shell word in each format.
const SPELLINGS: [(&str, &str); 3] =
    [("literal", r#""$(printf '\055a,b=\\n\r\377')""#), ("escaped", r"'-a,b=\\n\r\xff'"), ("base64", "LWEsYj1cbg3/")];

const PRINTED: &str = r"-a,b=\\n\r\xff";

fn user_with_keys(server: &Server) -> User {
    let user = User::at(server.url());
    for key in KEYS {
        user.ok(&format!("kvcli --key-format escaped set --key='{key}' --value 1"));
    }
    assert_eq!(user.ok("kvcli list --sort").lines().collect::<Vec<_>>(), KEYS);
    user
}

#[test]
fn every_printed_key_continues_a_listing() {
    let server = Server::start();
    let user = user_with_keys(&server);
    let listing = user.json("kvcli list --sort");

    for (index, [key, next]) in KEYS.array_windows().enumerate() {
        let item = &listing["items"][index];
        let text = item["key"].as_str();
        let encoded = text.map_or_else(|| item["key_b64"].as_str().unwrap().to_owned(), |text| STANDARD.encode(text));

        let mut spellings = vec![("escaped", *key), ("base64", &encoded)];
        // An argument cannot contain a NUL byte.
        spellings.extend(text.filter(|text| !text.contains('\0')).map(|text| ("literal", text)));
        for (format, after) in spellings {
            let line = format!("kvcli --key-format {format} list --after '{after}' -n 1 2>/dev/null");
            assert_eq!(user.ok(&line), format!("{next}\n"), "{line}");
        }
    }

    let hint = user.ok("kvcli list --key-format literal -n 8 -o table");
    assert!(hint.contains("continue with --after and the last key"), "{hint}");
}

#[test]
fn a_listing_is_a_file_of_keys() {
    let server = Server::start();
    let user = user_with_keys(&server);

    user.ok("kvcli list --sort | kvcli delete --require --keys-from - --key-format escaped");
    assert_eq!(user.ok("kvcli list"), "");

    user.ok(r"kvcli set --escapes '\xff=1' -k '' --value 2");
    assert_eq!(user.ok(r"printf '/w==\r\n\n' | kvcli get --keys-from - --key-format base64"), "\\xff\t1\n\t2\n");
    assert_eq!(user.ok(r"printf '/w==\0' | kvcli get --keys-from - -0 --key-format base64"), "1");
}

#[test]
fn every_command_takes_a_key_or_prefix_in_each_format() {
    let server = Server::start_with(&["--history", "4"]);
    let user = User::at(server.url());
    let listed = format!("{PRINTED}\n");
    let pair = format!("{PRINTED}\t5\n");

    for (format, key) in SPELLINGS {
        // KV has the option. Each line fails if its command uses another key.
        for (line, expected) in [
            ("KV set -k KEY --value 1 && kvcli list", &*listed),
            ("printf 2 | KV set -- KEY - && KV get -- KEY", "2"),
            ("KV incr -- KEY 2 && KV incr -k KEY", "4\n5\n"),
            ("KV get --prefix KEY", &pair),
            ("KV list -- KEY", &listed),
            ("KV exists -- KEY && KV head -- KEY > out && KV history -- KEY > out", ""),
            ("KV expire -- KEY 1h > out && KV persist --prefix KEY > out && KV ttl -- KEY", "none\n"),
            ("KV expire --prefix KEY 1h > out && KV persist -- KEY > out && KV ttl -- KEY", "none\n"),
            (r"KV append --escapes -- KEY '\t' && KV get -k KEY", "2\n5\t"),
            ("KV rename -- KEY '' && KV copy -- '' KEY && KV delete '' > out && kvcli list", &listed),
            ("KV export -- KEY | grep -c key_b64", "1\n"),
            ("KV top --largest -- KEY | grep -c xff", "1\n"),
            ("KV diff -- KEY KEY 2>&1", ""),
            (
                "sh -c 'echo $$ > pid; exec \"$@\"' sh KV watch --initial KEY -- sh -c 'cat; kill $(cat pid)'; true",
                &listed,
            ),
            ("kvcli backup create saved > out && KV delete --prefix KEY --yes > out && kvcli list", ""),
            ("KV backup restore saved --prefix KEY > out && kvcli list", &listed),
            ("KV delete --require -- KEY > out && KV lock -k KEY -- kvcli list", &listed),
            ("KV add -t list -- KEY x y z && KV remove -- KEY y && KV members -- KEY", "3\n1\nx\nz\n"),
            ("KV rename -- KEY '' && KV pop '' --to KEY -n 2 && kvcli list", &format!("x\nz\n{listed}")),
            ("kvcli delete --all --yes > out && echo k=1 > k.env", ""),
            ("KV import k.env --prefix KEY > out && kvcli list", &format!("{PRINTED}k\n")),
            ("kvcli delete --all --yes > out && rm -r saved", ""),
        ] {
            let line = line.replace("KV", &format!("kvcli --key-format {format}")).replace("KEY", key);
            let line = format!("({line}) 2> errors || (cat errors; false)");
            assert_eq!(user.ok(&line), expected, "{line}");
        }
    }
}

#[test]
fn scripts_and_shells_inherit_the_format() {
    let server = Server::start();
    let user = User::at(server.url());

    user.ok(r"printf 'check YSxi absent\nset YSxi --value 1\nincr YSxi 2\nget YSxi\n' | kvcli txn --key-format base64");
    assert_eq!(user.ok("echo 'get a,b' | kvcli shell --key-format literal").trim(), "3");
    assert_eq!(user.ok("echo 'get YSxi --key-format base64' | kvcli shell --key-format literal").trim(), "3");
    assert_eq!(user.ok("echo 'redis ping' | kvcli shell --key-format literal"), "PONG\n");
}

#[test]
fn arguments_that_the_format_misses_are_refused() {
    let server = Server::start();
    let user = User::at(server.url());

    for (line, code, message) in [
        ("kvcli --key-format base64 set a=1", 2, "does not apply to KEY=VALUE"),
        ("echo set a=1 | kvcli --key-format base64 txn", 2, "does not apply to KEY=VALUE"),
        ("kvcli --key-format base64 redis get a", 2, "--key-format is ignored"),
        ("kvcli --key-format base64 get a", 2, "not valid base64"),
        (r"kvcli --key-format escaped get 'a\q'", 2, "use --key-format literal"),
        // Without the option, a missing value is still an error.
        ("kvcli delete --prefix --yes", 2, "a value is required"),
    ] {
        let text = user.run(line, code);
        assert!(text.contains(message), "{line}: {text}");
    }
}
