//! Tests certificates created by `kvd cert` and by other tools: which ones clients accept, and the errors for the
//! others.

use std::fs;
use std::path::Path;
use std::process::Output;
use std::time::{Duration, SystemTime};

use kvd_client::{Client, blocking};
use kvd_testkit::Launch;
use kvd_tls::{Certificate, read_certificates};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, date_time_ymd,
};

use crate::secure::guarded::{AuthServer, bearer};

/// 2001-01-01, in seconds since 1970.
const YEAR_2001_S: u64 = 978_307_200;

pub(crate) fn kvd(dir: &Path, args: &[&str]) -> Output {
    Launch::default().command("kvd").current_dir(dir).args(args).output().unwrap()
}

pub(crate) fn succeeds(output: Output) {
    assert!(output.status.success(), "{output:?}");
}

pub(crate) fn error_of(output: Output) -> String {
    assert!(!output.status.success(), "{output:?}");
    String::from_utf8(output.stderr).unwrap()
}

/// Starts a server with `server.pem` and `server.key` in `dir`, and returns it with its TLS port.
pub(crate) fn serve(dir: tempfile::TempDir, more: &str) -> (AuthServer, u16) {
    let path = dir.path().display();
    let settings = format!("[tls]\ncert = '{path}/server.pem'\nkey = '{path}/server.key'\n{more}");
    let guarded = AuthServer::start_in(dir, &settings, &["--listen", "tls:127.0.0.1:0"]);
    let port = tls_port(&guarded);
    (guarded, port)
}

fn tls_port(guarded: &AuthServer) -> u16 {
    guarded.ready()["listen"][1].as_str().unwrap().rsplit_once(':').unwrap().1.parse().unwrap()
}

fn reload(guarded: &AuthServer) -> Output {
    guarded.run("kvd", &["reload", "--data-dir", guarded.server.data_dir().to_str().unwrap()])
}

/// Sends a request that trusts only the CA file named `authority`. On failure, returns the error message including its
/// causes.
fn request(guarded: &AuthServer, host: &str, authority: &str) -> Result<(), String> {
    let url = format!("https://{host}:{}", tls_port(guarded));
    let client = Client::builder(&url).token(&guarded.admin).ca_file(guarded.path(authority)).build().unwrap();
    let response = blocking::Client::new(client).unwrap().whoami();
    response.map(drop).map_err(|error| format!("{:#}", anyhow::Error::new(error)))
}

/// Returns the certificate parameters that `openssl req -x509 -subj /CN=NAME` uses: a CA certificate without a
/// subjectAltName.
fn authority(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params
}

fn changed(mut params: CertificateParams, change: impl FnOnce(&mut CertificateParams)) -> CertificateParams {
    change(&mut params);
    params
}

fn expired(params: CertificateParams) -> CertificateParams {
    changed(params, |params| params.not_after = date_time_ymd(2001, 1, 1))
}

fn leaf(host: &str) -> CertificateParams {
    CertificateParams::new([host.to_owned()]).unwrap()
}

/// Issues a certificate and writes it to `NAME.pem`, and its private key to `NAME.key`. Without an issuer, the
/// certificate is self-signed.
fn issue(
    dir: &Path,
    name: &str,
    params: CertificateParams,
    issuer: Option<&Issuer<'_, KeyPair>>,
) -> Issuer<'static, KeyPair> {
    let key = KeyPair::generate().unwrap();
    let certificate = issuer.map_or_else(|| params.self_signed(&key), |issuer| params.signed_by(&key, issuer));
    fs::write(dir.join(format!("{name}.pem")), certificate.unwrap().pem()).unwrap();
    fs::write(dir.join(format!("{name}.key")), key.serialize_pem()).unwrap();
    Issuer::new(params, key)
}

fn parsed(path: &Path) -> Certificate {
    Certificate::parse(&read_certificates(path).unwrap()[0]).unwrap()
}

#[test]
fn a_new_certificate_differs_in_name_from_its_authority_and_lasts_825_days() {
    for existing in [None, Some("kvd"), Some("Example CA")] {
        let dir = tempfile::tempdir().unwrap();
        if let Some(name) = existing {
            issue(dir.path(), "ca", authority(name), None);
        }
        succeeds(kvd(dir.path(), &["cert", "new", ".", "--host", "kvd"]));
        succeeds(kvd(dir.path(), &["cert", "client", ".", "kvd"]));

        let ca = parsed(&dir.path().join("ca.pem"));
        assert!(existing.is_none() || ca.common_name() == existing);
        for file in ["server.pem", "kvd.pem"] {
            let certificate = parsed(&dir.path().join(file));
            assert!(certificate.issuer == ca.subject && !certificate.is_self_issued(), "{certificate:?}");
            assert_eq!(certificate.not_after_s - certificate.not_before_s + 1, 825 * 24 * 60 * 60);
        }

        assert_eq!(request(&serve(dir, "").0, "localhost", "ca.pem"), Ok(()));
    }
}

#[test]
fn no_certificate_is_created_for_a_bad_host_or_by_an_unusable_authority() {
    let dir = tempfile::tempdir().unwrap();
    let new = |host| error_of(kvd(dir.path(), &["cert", "new", ".", "--host", host]));
    for host in ["db:7481", "a,b", "https://db", ""] {
        assert!(new(host).contains("one host name or IP address"), "{host}");
    }

    issue(dir.path(), "ca", expired(authority("old")), None);
    assert!(new("db").contains("ca.pem expired at 2001-01-01"));

    fs::write(dir.path().join("ca.key"), KeyPair::generate().unwrap().serialize_pem()).unwrap();
    assert!(new("db").contains("is not the key of a certificate in"));
    assert!(!dir.path().join("server.pem").exists());
}

#[test]
fn a_trusted_self_signed_certificate_must_still_have_the_right_name_period_and_purpose() {
    let dir = tempfile::tempdir().unwrap();
    issue(dir.path(), "server", authority("localhost"), None);
    issue(dir.path(), "other", authority("localhost"), None);
    let (mut guarded, _) = serve(dir, "");

    assert_eq!(request(&guarded, "localhost", "server.pem"), Ok(()));
    let error = request(&guarded, "127.0.0.1", "server.pem").unwrap_err();
    assert!(error.contains("not valid for 127.0.0.1, only for localhost"), "{error}");
    let error = request(&guarded, "localhost", "other.pem").unwrap_err();
    assert!(error.contains("is self-signed, and is not in") && error.contains("other.pem"), "{error}");

    let with_name =
        |host| changed(authority("localhost"), |params| params.subject_alt_names = leaf(host).subject_alt_names);
    let for_clients =
        |params: &mut CertificateParams| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    for (params, expected) in [
        (with_name("localhost"), None),
        (with_name("db.example"), Some("not valid for localhost, only for db.example")),
        (changed(with_name("localhost"), |params| params.not_before = date_time_ymd(2999, 1, 1)), Some("before 2999")),
        (changed(with_name("localhost"), for_clients), Some("lacks serverAuth")),
    ] {
        issue(guarded.dir.path(), "server", params, None);
        succeeds(reload(&guarded));
        match (request(&guarded, "localhost", "server.pem"), expected) {
            (Err(error), Some(expected)) => assert!(error.contains(expected), "{error}"),
            (result, expected) => assert_eq!((result, expected), (Ok(()), None)),
        }
    }

    guarded.server.stop();
    issue(guarded.dir.path(), "server", expired(with_name("localhost")), None);
    guarded.server.restart();
    let error = request(&guarded, "localhost", "server.pem").unwrap_err();
    assert!(error.contains("expired at 2001-01-01"), "{error}");
}

#[test]
fn a_certificate_from_an_authority_gets_no_exception() {
    let dir = tempfile::tempdir().unwrap();
    let ca = issue(dir.path(), "ca", authority("ca"), None);
    issue(dir.path(), "server", leaf("localhost"), Some(&ca));
    let (guarded, _) = serve(dir, "");

    let error = request(&guarded, "localhost", "server.pem").unwrap_err();
    assert!(error.contains("was not signed by an authority in"), "{error}");

    let only_common_name = changed(authority("localhost"), |params| params.is_ca = IsCa::ExplicitNoCa);
    for (params, expected) in [(authority("localhost"), "(CA:TRUE)"), (only_common_name, "has no subjectAltName")] {
        issue(guarded.dir.path(), "server", params, Some(&ca));
        succeeds(reload(&guarded));
        let error = request(&guarded, "localhost", "ca.pem").unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn the_earliest_expiry_in_the_chain_counts_and_an_expired_chain_fails_a_reload() {
    let dir = tempfile::tempdir().unwrap();
    let ca = issue(dir.path(), "ca", authority("ca"), None);
    let write_chain = |dir: &Path, params| {
        let intermediate = issue(dir, "intermediate", params, Some(&ca));
        issue(dir, "server", leaf("localhost"), Some(&intermediate));
        let chain = ["server.pem", "intermediate.pem"].map(|file| fs::read(dir.join(file)).unwrap());
        fs::write(dir.join("server.pem"), chain.concat()).unwrap();
    };

    let expires_s = |guarded: &AuthServer| {
        let stats = guarded.request(&bearer(&guarded.admin), "GET /v1/stats", "");
        serde_json::from_slice::<serde_json::Value>(&stats.body).unwrap()["certificate_expires_s"].as_u64().unwrap()
    };

    let soon_s = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs() + 60 * 60 * 60;
    let soon = date_time_ymd(1970, 1, 1) + Duration::from_secs(soon_s);
    write_chain(dir.path(), changed(authority("middle"), |params| params.not_after = soon));
    let (mut guarded, _) = serve(dir, "");

    assert_eq!(expires_s(&guarded), soon_s);
    let log = guarded.server.log();
    assert!(log.contains("certificate 2 in") && log.contains("expires in 2 days"), "{log}");
    assert!(log.contains("does not cover this server's address 127.0.0.1"), "{log}");

    write_chain(guarded.dir.path(), expired(authority("middle")));
    let error = error_of(reload(&guarded));
    assert!(error.contains("server.pem") && error.contains("expired at 2001-01-01"), "{error}");
    assert_eq!((expires_s(&guarded), request(&guarded, "localhost", "ca.pem")), (soon_s, Ok(())));

    // A server with an expired certificate chain still starts, and its tokens can still be changed.
    guarded.server.stop();
    guarded.server.restart();
    assert_eq!(expires_s(&guarded), YEAR_2001_S);
    assert!(error_of(reload(&guarded)).contains("was reloaded, but a certificate in tls.cert expired"));
    let token = guarded.token(&["create", "late"]);
    assert_eq!(guarded.request(&bearer(&token), "GET /v1/whoami", "").status, 200);
}

#[test]
fn a_server_warns_only_of_addresses_that_its_certificate_does_not_cover() {
    let dir = tempfile::tempdir().unwrap();
    let check = |host: &str, settings: &[&str]| {
        succeeds(kvd(dir.path(), &["cert", "new", ".", "--host", host]));
        let common = ["tls.cert=server.pem", "tls.key=server.key", "tls.client_ca=ca.pem"];
        let flags = common.iter().chain(settings).flat_map(|setting| ["--set", setting]);
        let output = kvd(dir.path(), &["config", "check"].into_iter().chain(flags).collect::<Vec<_>>());
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stderr).unwrap()
    };

    let one_address = "server.listen=tls:192.0.2.1:1";
    let all_addresses = "server.listen=tls:0.0.0.0:1";
    assert!(check("192.0.2.2", &[one_address]).contains("--host 192.0.2.1"));
    assert!(check("localhost", &[all_addresses]).contains("covers no network address"));
    assert!(check("db.example", &[all_addresses, "cluster.address=192.0.2.3:2"]).contains("address 192.0.2.3"));
    for (host, listen) in [("192.0.2.1", one_address), ("db.example", all_addresses)] {
        assert!(!check(host, &[listen]).contains("warning"), "{host}");
    }
}

#[test]
fn the_parser_survives_truncated_and_changed_certificates() {
    let params = changed(leaf("127.0.0.1"), |params| {
        params.is_ca = IsCa::ExplicitNoCa;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    });
    let der = params.self_signed(&KeyPair::generate().unwrap()).unwrap().der().to_vec();
    assert_eq!(Certificate::parse(&der[..].into()).unwrap().hosts(), ["127.0.0.1"]);

    for index in 0..der.len() {
        assert!(Certificate::parse(&der[..index].into()).is_none(), "{index}");
        for byte in [0, 1, 0x1f, 0x30, 0x39, 0x7f, 0x80, 0x88, 0xff] {
            let mut bytes = der.clone();
            bytes[index] = byte;
            if let Some(certificate) = Certificate::parse(&bytes.into()) {
                assert!(kvd_tls::timestamp(certificate.not_after_s).ends_with('Z'));
            }
        }
    }
}
