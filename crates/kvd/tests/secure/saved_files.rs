//! Tests that PEM and secret files are accepted in the encodings and line endings that editors produce, and that the
//! error for an unusable file states the cause.

use std::fs::{self, File};

use kvd_cluster::{Links, Purpose};
use kvd_testkit::{Server, unique_peer_address};

use crate::secure::certificates::{error_of, kvd, serve, succeeds};
use crate::secure::guarded::AuthServer;

/// Returns `text` with CRLF line endings, encoded as UTF-8, UTF-16LE and UTF-16BE, each with a byte order mark.
fn encodings(text: &str) -> [Vec<u8>; 3] {
    let text = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let utf16 = |bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect::<Vec<_>>();
    [text.clone().into_bytes(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)]
}

#[test]
fn certificates_keys_and_tokens_are_read_in_every_encoding() {
    for encoding in 0..3 {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().to_owned();
        let resave = |name: &str| {
            fs::write(path.join(name), &encodings(&fs::read_to_string(path.join(name)).unwrap())[encoding]).unwrap();
        };

        succeeds(kvd(&path, &["cert", "new", ".", "--host", "db.example"]));
        for name in ["ca.pem", "ca.key", "server.pem"] {
            resave(name);
        }
        succeeds(kvd(&path, &["cert", "new", "."]));
        succeeds(kvd(&path, &["cert", "client", ".", "ops"]));
        for name in ["server.pem", "server.key", "ops.pem", "ops.key"] {
            resave(name);
        }

        let (guarded, port) = serve(dir, &format!("client_ca = '{}/ca.pem'", path.display()));
        resave("tokens.toml");
        fs::write(path.join("token"), guarded.token(&["create", "second"]) + "\n").unwrap();
        resave("token");
        guarded.token(&["revoke", "second"]);
        guarded.token(&["create", "third", "--secret-from", "token"]);

        let url = format!("https://localhost:{port}");
        succeeds(guarded.run("kvcli", &["login", &url, "--cacert", "ca.pem", "--cert", "ops.pem", "--key", "ops.key"]));
        succeeds(kvcli(&guarded).args(["--profile", "default", "whoami"]).output().unwrap());

        let url = guarded.server.url();
        succeeds(
            kvcli(&guarded).args(["login", &url]).stdin(File::open(path.join("token")).unwrap()).output().unwrap(),
        );
        succeeds(kvcli(&guarded).env("KVD_TOKEN_FILE", "token").args(["--url", &url, "whoami"]).output().unwrap());
        succeeds(guarded.run_as(&format!("\u{feff}{}\r", guarded.admin), &["whoami"]));
    }
}

#[test]
fn a_command_trusts_the_authority_in_cacert() {
    let dir = tempfile::tempdir().unwrap();
    succeeds(kvd(dir.path(), &["cert", "new", ".", "--host", "localhost"]));
    let (guarded, port) = serve(dir, "");

    for (flags, code) in [
        (format!("https://localhost:{port} --cacert ca.pem"), 0),
        (format!("localhost:{port} --cacert ca.pem"), 0),
        (format!("https://localhost:{port}"), 3),
        (format!("{} --cacert ca.pem", guarded.server.url()), 2),
    ] {
        let mut command = kvcli(&guarded);
        command.env("KVD_TOKEN", &guarded.admin).env("KVD_CONFIG", "/dev/null");
        command.args(["set", "a=1", "--url"]).args(flags.split(' '));
        assert_eq!(command.output().unwrap().status.code(), Some(code), "{flags}");
    }
}

fn kvcli(guarded: &AuthServer) -> std::process::Command {
    let mut command = guarded.server.launch().command("kvcli");
    command.env("HOME", guarded.dir.path()).env_remove("XDG_CONFIG_HOME").current_dir(guarded.dir.path());
    command
}

/// Converts a certificate to X.509 version 1 by removing its version field and its extensions.
fn version_1(der: &[u8]) -> String {
    use base64::Engine as _;

    let items = |der: &[u8]| yasna::parse_der(der, |list| list.collect_sequence_of(|item| item.read_der())).unwrap();
    let sequence = |items: &[Vec<u8>]| {
        yasna::construct_der(|list| {
            list.write_sequence(|list| {
                for item in items {
                    list.next().write_der(item);
                }
            })
        })
    };

    let mut parts = items(der);
    parts[0] = sequence(&items(&parts[0])[1..7]);
    let body = base64::engine::general_purpose::STANDARD.encode(sequence(&parts));
    format!("-----BEGIN CERTIFICATE-----\n{body}\n-----END CERTIFICATE-----\n")
}

#[test]
fn an_unusable_pem_file_is_named_with_the_cause() {
    let dir = tempfile::tempdir().unwrap();
    succeeds(kvd(dir.path(), &["cert", "new", ".", "--host", "db.example"]));
    let read = |name: &str| fs::read_to_string(dir.path().join(name)).unwrap();
    let cert = read("server.pem");
    let key = read("server.key");
    let ca = read("ca.pem");
    let der = kvd_tls::read_certificates(&dir.path().join("server.pem")).unwrap()[0].to_vec();
    let with_header = key.replacen("KEY-----\n", "KEY-----\nProc-Type: 4,ENCRYPTED\n\n", 1);

    let cases: [(&str, Vec<u8>, &str); 12] = [
        ("key", key.replace("PRIVATE", "ENCRYPTED PRIVATE").into(), "passphrase"),
        ("key", with_header.into(), "openssl pkey -in '"),
        ("key", cert.clone().into(), "expected a private key, found a section of type CERTIFICATE"),
        ("key", read("ca.key").into(), "matches certificate 2"),
        ("key", rcgen::KeyPair::generate().unwrap().serialize_pem().into(), "does not match the certificate"),
        ("key", key.replace('\n', " x").into(), "the line breaks were lost"),
        ("cert", version_1(&der).into(), "found version 1"),
        ("cert", der, "-inform DER"),
        ("cert", Vec::new(), "found an empty file"),
        ("cert", cert[..200].into(), "an -----END line is missing"),
        ("cert", cert.encode_utf16().flat_map(u16::to_le_bytes).collect(), "UTF-16 without a byte order mark"),
        ("client_ca", [ca.as_bytes(), &encodings(&ca)[1]].concat(), "save each of its parts as UTF-8"),
    ];

    for (setting, contents, expected) in cases {
        fs::write(dir.path().join("bad file"), contents).unwrap();
        let good = [("cert", "server.pem"), ("key", "server.key"), ("client_ca", "ca.pem")];
        let settings =
            good.map(|(name, file)| format!("--set=tls.{name}={}", if name == setting { "bad file" } else { file }));
        let mut args = vec!["config", "check", "--listen", "tls:127.0.0.1:0"];
        args.extend(settings.iter().map(String::as_str));
        let error = error_of(kvd(dir.path(), &args));
        assert!(error.contains("bad file") && error.contains(expected), "{expected}: {error}");
        assert!(!error.contains(key.lines().nth(1).unwrap()), "{error}");
    }

    // All certificates in concatenated PEM files are loaded, except for a certificate that is commented out.
    let commented: String = ca.lines().flat_map(|line| ["# ", line, "\n"]).collect();
    fs::write(dir.path().join("joined"), format!("{}{ca}\u{feff}{ca}{commented}", ca.trim_end())).unwrap();
    assert_eq!(kvd_tls::read_certificates(&dir.path().join("joined")).unwrap().len(), 3);
}

#[test]
fn a_cluster_secret_matches_in_every_encoding_and_as_older_members_read_it() {
    let secret = "0123456789abcdefghij\nklmnopqrstuvwxyz0123\n";
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    for saved in encodings(secret) {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("secret");
        fs::write(&file, &saved).unwrap();
        let mut server = Server::start();
        server.stop();

        let address = unique_peer_address();
        let data = server.data_dir();
        let setting = format!("--set=cluster.secret_file={}", file.display());
        succeeds(kvd(dir.path(), &["cluster", "init", &address, "--data-dir", data.to_str().unwrap(), &setting]));
        server.launch_mut().args.push(setting);
        server.restart();

        let connects = |links: Links| runtime.block_on(links.connect(&address, &Purpose::Members)).is_ok();
        let links = |secret: &[u8]| Links::new(secret).unwrap();
        let text = secret.trim().as_bytes();
        let with_two = |first: &[u8], second: &[u8]| {
            let links = links(first);
            links.set_secrets(&[first, second]);
            links
        };

        assert!(connects(links(saved.trim_ascii())), "an older member with the same file");
        assert!(connects(links(text)), "a member with the clean file");
        assert!(connects(with_two(b"another encoding", text)));
        assert!(!connects(with_two(b"wrong", b"wrong too")));
    }
}
