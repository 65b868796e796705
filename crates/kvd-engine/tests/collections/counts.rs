//! Tests the counts of HyperLogLogs that a thread remembers.

use super::*;

#[test]
fn a_remembered_count_belongs_to_one_version_of_one_key() {
    let mut client = Client::new(Config::default());
    client.fill("pfadd small", 3_000);
    client.fill("pfadd large", 6_000);
    let small = client.get("small").unwrap().value;
    let large = client.get("large").unwrap().value;
    let expected = [client.run("pfcount small small"), client.run("pfcount large large")];
    assert_ne!(expected[0], expected[1]);

    // One commit writes three keys, two of which have the same name.
    let other_database = Database::new(1).unwrap();
    let mut count_in_other = command("pfcount a");
    count_in_other.select(other_database);
    let sets = vec![
        Set::new(key("a"), small),
        Set::new(key("b"), large.clone()),
        Set::new(key("a").in_database(other_database), large.clone()),
    ];
    let sets = sets.into_iter().map(Command::Set).collect();
    client.execute(&transaction(sets, OnFailure::Abort)).unwrap();

    let revision = client.engine.revision();
    for _ in 0..2 {
        assert_eq!([client.run("pfcount a"), client.run("pfcount b")], expected);
        assert_eq!(text(&client.execute(&count_in_other).unwrap()), expected[1]);
    }
    assert_eq!(client.engine.revision(), revision);

    client.engine.execute(&mut client.engine.worker(), &Command::Set(Set::new(key("a"), large))).unwrap();
    assert_eq!(client.run("pfcount a"), expected[1]);
}
