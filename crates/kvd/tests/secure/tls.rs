//! Tests TLS for REST and RESP: data integrity, detection of closed connections, client certificates and certificate
//! renewal.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::sync::Arc;

use kvd_client::{Client, blocking};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use crate::secure::guarded::{AuthServer, bearer};

type Tls = StreamOwned<ClientConnection, TcpStream>;

/// A server with additional TLS ports, and their addresses.
struct TlsServer {
    guarded: AuthServer,
    rest: SocketAddr,
    resp: SocketAddr,
}

/// Starts a server with TLS ports. If `client_ca` is true, it requires client certificates.
fn serve(client_ca: bool) -> TlsServer {
    let certificates = tempfile::tempdir().unwrap();
    let dir = certificates.path().to_str().unwrap().to_owned();
    for args in [&["cert", "new", &dir, "--host", "db.example"][..], &["cert", "client", &dir, "worker"]] {
        let output = kvd_testkit::Launch::default().command("kvd").args(args).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }

    let client_ca_setting = if client_ca { format!("client_ca = '{dir}/ca.pem'\n") } else { String::new() };
    let settings = format!("[tls]\ncert = '{dir}/server.pem'\nkey = '{dir}/server.key'\n{client_ca_setting}");
    let args = ["--listen", "tls:127.0.0.1:0", "--set", "resp.listen=127.0.0.1:0,tls:127.0.0.1:0"];
    let guarded = AuthServer::start_in(certificates, &settings, &args);

    let ready = guarded.ready();
    let address = |key: &str| ready[key][1].as_str().unwrap().strip_prefix("tls:").unwrap().parse().unwrap();
    let rest = address("listen");
    let resp = address("resp");
    TlsServer { guarded, rest, resp }
}

/// Opens a TLS connection that trusts the CA in `dir` and presents the client certificate `certificate_name`, if any.
pub(crate) fn connect(
    address: SocketAddr,
    dir: &Path,
    version: &'static rustls::SupportedProtocolVersion,
    certificate_name: Option<&str>,
) -> Tls {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(dir.join("ca.pem")).unwrap()).unwrap();
    let builder = ClientConfig::builder_with_provider(Arc::new(default_provider()));
    let builder = builder.with_protocol_versions(&[version]).unwrap().with_root_certificates(roots);
    let config = match certificate_name {
        None => builder.with_no_client_auth(),
        Some(name) => {
            let certificate = CertificateDer::from_pem_file(dir.join(format!("{name}.pem"))).unwrap();
            let key = PrivateKeyDer::from_pem_file(dir.join(format!("{name}.key"))).unwrap();
            builder.with_client_auth_cert(vec![certificate], key).unwrap()
        }
    };
    let connection = ClientConnection::new(Arc::new(config), "db.example".try_into().unwrap()).unwrap();
    StreamOwned::new(connection, TcpStream::connect(address).unwrap())
}

pub(crate) fn read_line(stream: &mut Tls) -> String {
    let mut line = Vec::new();
    while !line.ends_with(b"\r\n") {
        let mut byte = [0];
        stream.read_exact(&mut byte).unwrap();
        line.push(byte[0]);
    }
    String::from_utf8(line).unwrap().trim_end().to_owned()
}

#[test]
fn values_of_any_size_arrive_intact_over_tls() {
    let served = serve(false);
    let guarded = &served.guarded;
    let dir = served.guarded.dir.path();
    let url = format!("https://localhost:{}", served.rest.port());
    let client = Client::builder(&url).token(&guarded.admin).ca_file(dir.join("ca.pem")).build().unwrap();
    let client = blocking::Client::new(client).unwrap();

    for size in [0, 1, 16_000, 16_384, 70_000, 20 << 20] {
        let value: Vec<u8> = (0..size).map(|n: usize| (n * 7 + n / 251) as u8).collect();
        client.set("k", value.clone()).unwrap();
        assert!(client.get("k").unwrap().unwrap().bytes == value, "{size} bytes");
    }

    // Without a CA option, kvcli trusts the certificate configured in the local kvd.toml.
    let output = guarded.run_as(&guarded.admin, &["get", "none"]);
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    let mut command = guarded.server.launch().command("kvcli");
    let output = command.env("KVD_TOKEN", &guarded.admin).args(["--url", &url, "get", "none"]).output().unwrap();
    assert_eq!(output.status.code(), Some(1), "{output:?}");

    // Using the wrong URL scheme for a port produces an error with a hint.
    let wrong = format!("http://127.0.0.1:{}", served.rest.port());
    for (url, hint) in [(&wrong, "use https://"), (&guarded.server.url().replace("http:", "https:"), "use http://")] {
        let output = command_of(guarded, url);
        let error = String::from_utf8(output.stderr).unwrap();
        assert!(error.contains(hint), "{url}: {error}");
    }
}

fn command_of(guarded: &AuthServer, url: &str) -> std::process::Output {
    guarded.server.launch().command("kvcli").args(["--url", url, "get", "a"]).output().unwrap()
}

#[test]
fn pipelines_work_when_split_at_any_byte() {
    let served = serve(false);
    let guarded = &served.guarded;
    let dir = served.guarded.dir.path();

    for version in [&rustls::version::TLS12, &rustls::version::TLS13] {
        let mut resp = connect(served.resp, dir, version, None);
        writeln!(resp, "AUTH {}\r", guarded.admin).unwrap();
        assert_eq!(read_line(&mut resp), "+OK");
        let requests = b"SET a 1\r\nINCR a\r\nGET a\r\nPING\r\n";
        for cut in 0..requests.len() {
            for part in [&requests[..cut], &requests[cut..]] {
                resp.write_all(part).unwrap();
                resp.flush().unwrap();
            }
            let responses: Vec<String> = (0..5).map(|_| read_line(&mut resp)).collect();
            assert_eq!(responses, ["+OK", ":2", "$1", "2", "+PONG"], "cut at {cut}");
        }

        let mut rest = connect(served.rest, dir, version, None);
        let get =
            format!("GET /v1/keys/a HTTP/1.1\r\nHost: db.example\r\nAuthorization: {}\r\n\r\n", bearer(&guarded.admin));
        // Send more requests at once than fit in one TLS record or one read.
        rest.write_all(get.repeat(1_000).as_bytes()).unwrap();
        for _ in 0..1_000 {
            assert_eq!(read_line(&mut rest), "HTTP/1.1 200 OK");
            while !read_line(&mut rest).is_empty() {}
            rest.read_exact(&mut [0]).unwrap();
        }
    }
}

#[test]
fn a_watch_over_tls_ends_with_its_client() {
    let served = serve(false);
    let guarded = &served.guarded;
    let dir = served.guarded.dir.path();

    let mut watch = connect(served.rest, dir, &rustls::version::TLS13, None);
    let authorization = bearer(&guarded.admin);
    write!(watch, "GET /v1/watch HTTP/1.1\r\nHost: localhost\r\nAuthorization: {authorization}\r\n\r\n").unwrap();
    assert_eq!(read_line(&mut watch), "HTTP/1.1 200 OK");

    let watches = || {
        let stats = guarded.request(&authorization, "GET /v1/stats", "");
        serde_json::from_slice::<serde_json::Value>(&stats.body).unwrap()["watch"]["watches"].as_u64().unwrap()
    };
    assert_eq!(watches(), 1);

    // Send close_notify without closing the TCP connection.
    watch.conn.send_close_notify();
    watch.flush().unwrap();
    let started = std::time::Instant::now();
    while watches() > 0 {
        assert!(started.elapsed().as_secs() < 30, "the watch is still open");
    }
}

#[test]
fn client_certificates_authenticate_and_reload_renews_the_server_certificate() {
    let served = serve(true);
    let guarded = &served.guarded;
    let dir = served.guarded.dir.path();
    guarded.token(&["create", "worker", "--read=config/"]);

    let whoami_with = |connection: &mut Tls, header: &str| {
        write!(connection, "GET /v1/whoami HTTP/1.1\r\nHost: localhost\r\n{header}\r\n").unwrap();
        let status = read_line(connection);
        while !read_line(connection).is_empty() {}
        status
    };
    let whoami = |connection: &mut Tls| whoami_with(connection, "");

    let mut first = connect(served.rest, dir, &rustls::version::TLS13, Some("worker"));
    assert_eq!(whoami(&mut first), "HTTP/1.1 200 OK");
    let mut resp = connect(served.resp, dir, &rustls::version::TLS13, Some("worker"));
    resp.write_all(b"ACL WHOAMI\r\n").unwrap();
    assert_eq!((read_line(&mut resp), read_line(&mut resp)), ("$6".to_owned(), "worker".to_owned()));

    let mut without = connect(served.rest, dir, &rustls::version::TLS12, None);
    assert!(without.write_all(b"GET / HTTP/1.1\r\n\r\n").and_then(|()| without.read_exact(&mut [0])).is_err());

    let url = format!("https://localhost:{}", served.rest.port());
    let client = Client::builder(&url).ca_file(dir.join("ca.pem"));
    let client = client.certificate(dir.join("worker.pem"), dir.join("worker.key")).build().unwrap();
    let identity = blocking::Client::new(client).unwrap().whoami().unwrap();
    assert_eq!((identity.name.as_deref(), identity.read), (Some("worker"), vec!["config/".to_owned()]));

    let renewed = guarded.run("kvd", &["cert", "new", dir.to_str().unwrap()]);
    assert!(renewed.status.success(), "{renewed:?}");
    let data = guarded.server.data_dir();
    assert!(guarded.run("kvd", &["reload", "--data-dir", data.to_str().unwrap()]).status.success());

    let mut second = connect(served.rest, dir, &rustls::version::TLS13, Some("worker"));
    assert_eq!(whoami(&mut second), "HTTP/1.1 200 OK");
    let shown = |connection: &Tls| connection.conn.peer_certificates().unwrap()[0].clone();
    assert!(shown(&first) != shown(&second), "new connections must get the new certificate");

    // The unread body of the previous response precedes the status line.
    let response = whoami_with(&mut second, "Authorization:\r\n");
    assert!(
        response.ends_with("HTTP/1.1 401 Unauthorized"),
        "an invalid token must be rejected despite the \
         certificate: {response}"
    );
}

#[test]
fn a_client_certificate_does_not_replace_an_imported_password() {
    let served = serve(true);
    let guarded = &served.guarded;
    let dir = served.guarded.dir.path();
    std::fs::write(guarded.path("users.acl"), "user worker on >s3cret ~* +@all").unwrap();
    guarded.token(&["import", "--redis", "users.acl"]);

    let first_line = |address, request: &str| {
        let mut connection = connect(address, dir, &rustls::version::TLS13, Some("worker"));
        connection.write_all(request.as_bytes()).unwrap();
        read_line(&mut connection)
    };
    let whoami =
        |header: &str| first_line(served.rest, &format!("GET /v1/whoami HTTP/1.1\r\nHost: localhost\r\n{header}\r\n"));

    assert!(first_line(served.resp, "SET a 1\r\n").starts_with("-NOAUTH"));
    assert_eq!(whoami(""), "HTTP/1.1 401 Unauthorized");
    assert_eq!(first_line(served.resp, "AUTH worker s3cret\r\n"), "+OK");
    assert_eq!(whoami("Authorization: Bearer s3cret\r\n"), "HTTP/1.1 200 OK");

    // A token that version 0.2.0 has imported lacks this field, and keeps accepting the certificate.
    let file = std::fs::read_to_string(guarded.path("tokens.toml")).unwrap();
    std::fs::write(guarded.path("tokens.toml"), file.replace("needs_password = true", "")).unwrap();
    assert_eq!(guarded.request(&bearer(&guarded.admin), "POST /v1/admin/reload", "").status, 204);
    assert_eq!(whoami(""), "HTTP/1.1 200 OK");
}
