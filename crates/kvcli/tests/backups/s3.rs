//! Tests backups in a real S3 server, with long listings, damaged parts, failing requests and killed leaders.

use std::sync::mpsc::channel;

use kvd_testkit::{Launch, Nodes, Server};

use super::add_every_type;
use super::schedule::{assert_restores, wait_for_new_backup, wait_until};
use super::seaweed::{ACCESS_KEY, Fault, SECRET_KEY, Seaweed};

#[test]
#[ignore = "needs SeaweedFS: make test-backups"]
fn backups_are_found_on_later_pages_of_a_listing_and_damage_is_refused() {
    let s3 = Seaweed::start();
    let source = Server::start();
    let target = Server::start();
    let operator = s3.operator();
    let url = source.url();

    // This incomplete backup fills the first page of each listing.
    let abandoned = "20200101T000000.000Z-00000000";
    for part in 0..1_100 {
        s3.put(&format!("kvd/{abandoned}/{part:06}.zst"), b"1").unwrap();
    }
    add_every_type(&source);
    operator.add_megabytes(&url, 9);

    let nested = operator.ok(&url, "backup create s3://backups/kvd/é+&=%20");
    let [old, new] = [(); 2].map(|()| operator.ok(&url, "backup create s3://backups/kvd"));
    assert_eq!(operator.ok(&target.url(), "backup restore s3://backups/kvd/"), new);
    assert!(operator.contents(&target.url()) == operator.contents(&url));

    assert_eq!(operator.ok(&url, "backup prune s3://backups/kvd --keep 1"), format!("{abandoned}\n{old}"));
    assert_eq!(operator.ok(&url, "backup list s3://backups/kvd").lines().count(), 1);
    assert_eq!(operator.ok(&url, "backup verify s3://backups/kvd/é+&=%20"), nested);

    s3.put(&format!("kvd/{new}/000002.zst"), b"damaged").unwrap();
    operator.fails(&target.url(), "backup restore s3://backups/kvd --replace --yes", 8, "000002.zst has 7 bytes");
    assert!(operator.contents(&target.url()) == operator.contents(&url));
}

#[test]
#[ignore = "needs SeaweedFS: make test-backups"]
fn failed_and_slow_requests_are_retried_and_errors_have_no_credentials() {
    let s3 = Seaweed::start();
    let source = Server::start();
    let target = Server::start();
    let url = source.url();
    let mut requests = 0;
    let unreliable = s3.operator_with(move |line| {
        requests += 1;
        match requests % 8 {
            _ if requests == 2 => Fault::Stall,
            1 => Fault::Error(503, "SlowDown"),
            3 => Fault::Error(400, "RequestTimeout"),
            5 => Fault::Cut(if line.starts_with("GET") { 600 } else { 0 }),
            7 => Fault::Error(500, "InternalError"),
            _ => Fault::None,
        }
    });

    unreliable.add_megabytes(&url, 9);
    // The stalled request belongs to this listing, which has a shorter timeout than an upload.
    unreliable.ok(&url, "backup list s3://backups");
    unreliable.ok(&url, "backup create s3://backups");
    unreliable.ok(&target.url(), "backup restore s3://backups");
    assert!(unreliable.contents(&target.url()) == unreliable.contents(&url));

    let second_part = |status, code| {
        s3.operator_with(
            move |line| if line.contains("/000001.zst") { Fault::Error(status, code) } else { Fault::None },
        )
    };
    let mut wrong = s3.operator();
    wrong.set("AWS_SECRET_ACCESS_KEY", "wrong");

    for (operator, line, code, expected) in [
        (second_part(403, "AccessDenied"), "backup create s3://backups/new", 6, "403 Forbidden (AccessDenied)"),
        (second_part(503, "SlowDown"), "backup verify s3://backups", 3, "503 Service Unavailable (SlowDown)"),
        (s3.operator(), "backup list s3://misspelled", 2, "NoSuchBucket"),
        (wrong, "backup list s3://backups", 6, "SignatureDoesNotMatch"),
    ] {
        let error = operator.fails(&url, line, code, expected);
        assert!([ACCESS_KEY, SECRET_KEY, "X-Amz"].iter().all(|secret| !error.contains(secret)), "{error}");
    }
    assert_eq!(s3.operator().ok(&url, "backup list s3://backups/new"), "", "a failed backup is removed");
}

#[test]
#[ignore = "needs SeaweedFS: make test-backups"]
fn backup_starts_again_when_a_leader_is_killed() {
    let s3 = Seaweed::start();
    for is_partitioned in [false, true] {
        let mut nodes = if is_partitioned { Nodes::start(3, 3) } else { Nodes::unpartitioned(3) };
        let urls = nodes.iter().map(Server::url).collect::<Vec<_>>().join(",");

        let (uploading, wait_for_upload) = channel();
        let (killed, wait_for_kill) = channel::<()>();
        let mut once = Some(uploading);
        let operator = s3.operator_with(move |_| {
            if let Some(uploading) = once.take() {
                uploading.send(()).unwrap();
                wait_for_kill.recv().unwrap();
            }
            Fault::None
        });

        // The export must be larger than the buffers between the server and kvcli.
        operator.add_megabytes(&urls, 60);
        let location = format!("s3://backups/{is_partitioned}");

        let (code, id, notes) = std::thread::scope(|scope| {
            let backup = scope.spawn(|| operator.run(&urls, &format!("backup create {location}")));
            wait_for_upload.recv().unwrap();
            // The first node has created the cluster, so it is the leader. With partitions, every node leads one.
            nodes[usize::from(is_partitioned)].kill();
            killed.send(()).unwrap();
            backup.join().unwrap()
        });
        assert!(code == 0 && notes.contains("starting again"), "{notes}");

        operator.ok(&nodes[2].url(), &format!("backup create {location}"));
        let target = Server::start();
        operator.ok(&target.url(), &format!("backup restore {location} --id {id}"));
        assert!(operator.contents(&target.url()) == operator.contents(&urls));

        assert_eq!(
            operator.ok(&urls, &format!("backup prune {location} --keep 1")),
            id,
            "all nodes name the same store"
        );
        assert_eq!(operator.ok(&urls, &format!("backup list {location}")).lines().count(), 1);
    }
}

#[test]
#[ignore = "needs SeaweedFS: make test-backups"]
fn scheduled_backup_is_pruned_and_restored() {
    let s3 = Seaweed::start();
    let operator = s3.operator();
    let launch = Launch::with(&["--set=backup.to=s3://backups/kvd", "--set=backup.every=1s", "--set=backup.keep=1"]);
    let mut server = Server::launched(Launch { env: operator.launch.env.clone(), ..launch });

    add_every_type(&server);
    wait_for_new_backup(&server);
    wait_until(|| server.log().contains("deleted backup"));
    let contents = operator.contents(&server.url());
    server.stop();

    assert_restores(&operator, "s3://backups/kvd", &contents);
}
