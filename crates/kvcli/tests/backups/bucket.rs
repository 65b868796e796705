//! Tests the S3 client against a mock: listings, archived backups, checksums, proxies and certificate authorities.

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc::{Receiver, channel};
use std::{fs, thread};

use kvd_testkit::{Nodes, Server};

use super::mock::{Bucket, Identity, Mock, Request, s3_error};
use super::schedule::{assert_restores, wait_for_new_backup, wait_until};
use super::{NO_SERVER, add_every_type};

const OLD_ID: &str = "20200101T000000.000Z-00000000";

#[test]
fn backups_are_listed_restored_and_pruned_beside_foreign_objects() {
    let bucket = Bucket::default();
    let foreign = ["kvd/", "kvd/./notes", "kvd//notes", "kvd/notes.txt", "other/notes.txt"];
    bucket.objects().extend(foreign.map(|key| (key.to_owned(), Vec::new())));
    let operator = bucket.serve(None).operator();
    let source = Server::start();
    let url = source.url();

    let old = operator.ok(&url, "backup create s3://backups/kvd");
    add_every_type(&source);
    operator.ok(&url, "backup create s3://backups/kvd");
    assert_eq!(operator.ok(&url, "backup list s3://backups/kvd").lines().count(), 2);
    assert_restores(&operator, "s3://backups/kvd", &operator.contents(&url));

    assert_eq!(operator.ok(&url, "backup prune s3://backups/kvd --keep 1"), old);
    assert_eq!(bucket.objects().len(), foreign.len() + 2);
}

#[test]
fn upload_that_is_damaged_in_transit_fails() {
    let bucket = Bucket::default();
    let receiver = bucket.clone();
    let s3 = Mock::start(None, move |request| {
        let mut damaged = request.clone();
        damaged.body.reverse();
        receiver.respond(&damaged)
    });
    let source = Server::start();

    s3.operator().fails(&source.url(), "backup create s3://backups", 8, "XAmzContentSHA256Mismatch");
    assert!(bucket.objects().is_empty());
}

#[test]
fn archived_backup_is_kept_and_does_not_stop_the_schedule() {
    let bucket = Bucket::default();
    let manifest = format!("kvd/{OLD_ID}/manifest.json");
    bucket.objects().insert(manifest.clone(), Vec::new());
    let s3 = bucket.serve_with(|request| {
        (request.method == "GET" && request.target.contains(OLD_ID)).then(|| s3_error(403, "InvalidObjectState"))
    });

    let mut server = s3.scheduled_server(&["--set=backup.every=1s", "--set=backup.keep=1"]);
    let operator = s3.operator();

    operator.ok(&server.url(), "set a=1");
    wait_for_new_backup(&server);
    wait_until(|| server.log().contains("deleted backup"));
    let contents = operator.contents(&server.url());
    server.stop();

    assert!(bucket.objects().contains_key(&manifest));
    assert_restores(&operator, "s3://backups/kvd", &contents);
    operator.fails(NO_SERVER, &format!("backup verify s3://backups/kvd --id {OLD_ID}"), 8, "archive storage class");
}

#[test]
fn interrupted_backup_does_not_stop_the_schedule_if_access_to_missing_objects_is_denied() {
    let bucket = Bucket::default();
    let part = format!("kvd/{OLD_ID}/000000.zst");
    bucket.objects().insert(part.clone(), Vec::new());
    let objects = bucket.clone();
    let s3 = bucket.serve_with(move |request| {
        let is_allowed = match request.parameter("list-type") {
            Some(_) => request.parameter("prefix").is_some_and(|prefix| prefix.starts_with("kvd/")),
            None => request.method == "PUT" || objects.objects().contains_key(&request.target["/backups/".len()..]),
        };
        (!is_allowed).then(|| s3_error(403, "AccessDenied"))
    });
    let operator = s3.operator();
    assert!(operator.ok(NO_SERVER, "backup list s3://backups/kvd").contains("incomplete"));

    let server = s3.scheduled_server(&["--set=backup.every=1s"]);
    operator.ok(&server.url(), "set a=1");
    wait_for_new_backup(&server);
    wait_until(|| !bucket.objects().contains_key(&part));
}

#[test]
fn backup_that_may_not_be_read_is_not_pruned_as_incomplete() {
    for may_list_objects in [true, false] {
        let bucket = Bucket::default();
        bucket.objects().insert(format!("kvd/{OLD_ID}/manifest.json"), Vec::new());
        let s3 = bucket.serve_with(move |request| {
            let is_allowed = may_list_objects && request.parameter("list-type").is_some();
            (request.target.contains(OLD_ID) && !is_allowed).then(|| s3_error(403, "AccessDenied"))
        });

        s3.operator().fails(NO_SERVER, "backup prune s3://backups/kvd --keep 1", 6, "cannot read");
        assert_eq!(bucket.objects().len(), 1);
    }
}

#[test]
fn credential_errors_with_status_400_get_advice_about_the_credentials() {
    for (code, advice) in [
        ("ExpiredToken", "renew the credentials"),
        ("TokenRefreshRequired", "renew the credentials"),
        ("InvalidToken", "check the credentials"),
        ("AuthorizationHeaderMalformed", "the access key ID"),
    ] {
        let s3 = Mock::start(None, move |_| s3_error(400, code));
        let error = s3.operator().fails(NO_SERVER, "backup list s3://backups", 8, advice);
        assert!(error.contains(code) && !error.contains("AWS_ENDPOINT_URL"), "{error}");
    }
}

#[test]
fn checksum_header_is_sent_only_to_a_bucket_that_requires_it() {
    let source = Server::start();
    let has_checksum = |request: &Request| !request.header("x-amz-checksum-sha256").is_empty();

    for (needs_checksum, code, refusals) in
        [(true, "InvalidRequest", 1), (true, "MissingContentMD5", 1), (false, "InvalidArgument", 0)]
    {
        let is_refused = move |request: &Request| request.method == "PUT" && has_checksum(request) != needs_checksum;
        let s3 = Bucket::default().serve_with(move |request| is_refused(request).then(|| s3_error(400, code)));

        s3.operator().ok(&source.url(), "backup create s3://backups");
        s3.operator().ok(NO_SERVER, "backup verify s3://backups");
        assert_eq!(s3.requests().into_iter().filter(is_refused).count(), refusals, "{code}");
    }
}

#[test]
fn schedule_lists_no_parts_and_reads_each_manifest_once() {
    let bucket = Bucket::default();
    let s3 = bucket.serve(None);
    let mut nodes = Nodes::unpartitioned(3);
    let id = s3.operator().ok(&nodes[0].url(), "backup create s3://backups/kvd");
    bucket.objects().extend((1..2_500).map(|part| (format!("kvd/{id}/{part:06}.zst"), Vec::new())));

    // Only the follower has a schedule, so all requests belong to its rounds.
    let follower_s3 = bucket.serve(None);
    nodes[1].stop();
    let launch = nodes[1].launch_mut();
    launch.args.extend(["--set=backup.to=s3://backups/kvd", "--set=backup.every=1s"].map(str::to_owned));
    launch.env.extend(follower_s3.operator().launch.env);
    nodes[1].restart();

    let is_listing = |request: &Request| request.parameter("list-type").is_some();
    wait_until(|| follower_s3.requests().iter().filter(|request| is_listing(request)).count() >= 3);

    let (listings, reads): (Vec<_>, Vec<_>) = follower_s3.requests().into_iter().partition(is_listing);
    assert!(listings.iter().all(|listing| bucket.respond(listing).1.len() < 500), "{listings:?}");
    assert_eq!(reads.len(), 1, "{reads:?}");
}

#[test]
fn certificate_authority_comes_from_either_variable() {
    let identity = Identity::new();
    let s3 = Bucket::default().serve(Some(&identity));

    for (variables, code, expected) in [
        ("AWS_CA_BUNDLE=own.pem", 0, ""),
        ("SSL_CERT_FILE=own.pem", 0, ""),
        ("SSL_CERT_FILE=own.pem AWS_CA_BUNDLE=other.pem", 0, ""),
        ("AWS_CA_BUNDLE=other.pem", 3, "certificate"),
        ("AWS_CA_BUNDLE=missing.pem", 2, "cannot use AWS_CA_BUNDLE"),
        ("SSL_CERT_FILE=/dev/null", 2, "no trusted certificate authority"),
    ] {
        let mut operator = s3.operator();
        fs::write(operator.path("own.pem"), &identity.pem).unwrap();
        fs::write(operator.path("other.pem"), Identity::new().pem).unwrap();
        operator.set_all(variables);

        operator.fails(NO_SERVER, "backup list s3://backups", code, expected);
    }
}

#[test]
fn endpoint_without_tls_needs_no_certificate_authority() {
    let mut operator = Bucket::default().serve(None).operator();
    operator.set_all("SSL_CERT_FILE=/dev/null AWS_CA_BUNDLE=missing.pem");

    assert_eq!(operator.ok(NO_SERVER, "backup list s3://backups"), "");
}

/// Starts a proxy that connects every tunnel to `server`. Returns its URL, and the first line of each request.
fn start_proxy(server: SocketAddr) -> (String, Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let (sender, first_lines) = channel();

    thread::spawn(move || {
        for mut client in listener.incoming().map(Result::unwrap) {
            let lines = BufReader::new(&client).lines().map(Result::unwrap);
            let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
            sender.send(head[0].clone()).unwrap();
            client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").unwrap();

            let server = TcpStream::connect(server).unwrap();
            for (mut from, mut to) in [(client.try_clone().unwrap(), server.try_clone().unwrap()), (server, client)] {
                thread::spawn(move || io::copy(&mut from, &mut to));
            }
        }
    });
    (url, first_lines)
}

#[test]
fn requests_go_through_the_proxy_unless_the_host_is_excluded() {
    let identity = Identity::new();
    let s3 = Bucket::default().serve(Some(&identity));
    let (proxy_url, tunnels) = start_proxy(s3.address);
    let mut operator = s3.operator();
    fs::write(operator.path("ca.pem"), &identity.pem).unwrap();

    operator.set_all(&format!("AWS_CA_BUNDLE=ca.pem HTTPS_PROXY={proxy_url}"));
    operator.ok(NO_SERVER, "backup list s3://backups");
    assert_eq!(tunnels.try_iter().collect::<Vec<_>>(), [format!("CONNECT {} HTTP/1.1", s3.address)]);

    operator.set("NO_PROXY", "127.0.0.1");
    operator.ok(NO_SERVER, "backup list s3://backups");
    assert_eq!(tunnels.try_iter().count(), 0);
    assert_eq!(s3.requests().len(), 2);
}
