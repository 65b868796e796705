//! Tests passwords, ACL permissions and TLS.

use std::fs;

use kvd_testkit::{Flavor, Server, unique_peer_address};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use tempfile::TempDir;

use super::contents::assert_equal;
use super::{Running, ask, expect, mirror, mirror_command, run_all, start_source, stores};

const PASSWORD: &str = "hunter2";

/// Returns the rules of the ACL user that the manual creates.
fn documented_permissions() -> &'static str {
    let manual = include_str!("../../../../../docs/migration.md");
    manual.lines().find_map(|line| line.strip_prefix("ACL SETUSER mirror on >PASSWORD ")).unwrap()
}

/// A certificate authority that saves its files in a temporary directory.
pub(super) struct Authority {
    issuer: CertifiedIssuer<'static, KeyPair>,
    directory: TempDir,
}

impl Authority {
    pub(super) fn new() -> Authority {
        let mut parameters = CertificateParams::default();
        parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        parameters.distinguished_name.push(DnType::CommonName, "authority");

        let issuer = CertifiedIssuer::self_signed(parameters, KeyPair::generate().unwrap()).unwrap();
        Authority { issuer, directory: tempfile::tempdir().unwrap() }
    }

    fn save(&self, name: &str, pem: &str) -> String {
        let path = self.directory.path().join(name);
        fs::write(&path, pem).unwrap();
        path.display().to_string()
    }

    /// Returns the path of the authority's own certificate.
    pub(super) fn certificate(&self) -> String {
        self.save("ca.pem", &self.issuer.pem())
    }

    /// Returns the paths of a certificate for `host` and of its key.
    pub(super) fn issue(&self, host: &str) -> [String; 2] {
        let key_pair = KeyPair::generate().unwrap();
        let certificate =
            CertificateParams::new([host.to_owned()]).unwrap().signed_by(&key_pair, &self.issuer).unwrap();
        [
            self.save(&format!("{host}.pem"), &certificate.pem()),
            self.save(&format!("{host}.key"), &key_pair.serialize_pem()),
        ]
    }
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn documented_user_moves_the_data_over_tls() {
    let issuer = Authority::new();
    let authority = issuer.certificate();
    let [certificate, key] = issuer.issue(unique_peer_address().split(':').next().unwrap());

    for flavor in Flavor::ALL {
        let address = unique_peer_address();
        let port = address.split(':').nth(1).unwrap();
        let tls =
            format!("tls-port {port}\ntls-cert-file {certificate}\ntls-key-file {key}\ntls-ca-cert-file {authority}");
        let source = start_source(flavor, &format!("{tls}\nuser mirror on >{PASSWORD} {}", documented_permissions()));
        let target = Server::start();
        let stores = stores(&format!("rediss://mirror@{address}"), &target.url());
        let files = format!("--source-cacert {authority} --source-cert {certificate} --source-key {key}");
        let command = |line: String| {
            let mut command = mirror_command(&line);
            command.env("REDISCLI_AUTH", PASSWORD);
            command
        };
        run_all(source.address(), "SET before 1");

        expect(&mut command(format!("check {stores}")), 3, "--source-cacert");
        expect(&mut command(format!("check {stores} --source-cacert {authority}")), 3, "--source-cert");
        expect(&mut command(format!("check {stores} {files}")), 0, "no problem");

        let mut running = Running::spawn(&mut command(format!("run {stores} {files}")));
        running.catch_up(&target.url());
        run_all(source.address(), "MSETEX 1 after 2 PXAT 4000000000500\nSWAPDB 0 1");
        expect(&mut command(format!("cutover --max-pause 1m {stores} {files}")), 0, "the target accepts writes");
        assert_equal(source.address(), target.resp_address());
    }
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn password_is_neither_printed_nor_stored() {
    let source = start_source(Flavor::Redis, &format!("requirepass {PASSWORD}"));
    let without_auth = start_source(Flavor::Valkey, "rename-command AUTH ''");
    let target = Server::start();
    let to = target.url();
    let address = source.address();

    let mut printed = mirror(&format!("run --from redis://{address} --to {to}"), 6, "REDISCLI_AUTH");
    for url in [
        format!("redis://:{PASSWORD}x@{address}"),
        format!("redis://{PASSWORD}@{address}"),
        format!("redis://:{PASSWORD}@{}", without_auth.address()),
    ] {
        printed += &mirror(&format!("run --from {url} --to {to}"), 6, "refused the user name or the password");
    }
    printed += &mirror(&format!("run --from redis://:{PASSWORD}@127.0.0.1:0 --to {to}"), 3, "cannot connect");

    let running = Running::following(&format!("redis://:{PASSWORD}@{address}"), &to);
    printed += &running.log();
    printed += &mirror(&format!("status --to {to}"), 0, &format!("source redis://{address}\n"));
    printed += &ask(target.resp_address(), "GET __kvd_mirror__");
    printed += &target.log();
    assert!(!printed.contains(PASSWORD), "{printed}");
}

#[test]
fn misplaced_or_malformed_url_is_not_printed() {
    for line in [
        "run --from redis://user:SECRET --to 127.0.0.1:0",
        "run --from redis://127.0.0.1:0?password=SECRET --to 127.0.0.1:0",
        "run --from redis+sentinel://:SECRET@127.0.0.1:0 --to 127.0.0.1:0",
        "run --from user:SECRET@127.0.0.1:0 --to 127.0.0.1:0",
        "run redis://:SECRET@127.0.0.1:0 --to 127.0.0.1:0",
        "redis://:SECRET@127.0.0.1:0",
        "status --to redis://:SECRET@127.0.0.1:0",
        "verify --from redis://:SECRET@127.0.0.1:0 --to 127.0.0.1:0 --source-cacert ca.pem",
        "verify --from 127.0.0.1:0 --to redis://user:SECRET",
    ] {
        let printed = mirror(line, 2, "error");
        assert!(!printed.contains("SECRET"), "{printed}");
    }
}
