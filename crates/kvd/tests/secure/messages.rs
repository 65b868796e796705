//! Checks that push messages never reveal keys or channels that a token may not read, and that they stop once it is
//! revoked.

use kvd_testkit::Answer;

use crate::secure::guarded::Guarded;

#[test]
fn token_receives_pushes_only_for_its_keys_until_revoked() {
    let guarded = Guarded::start("resp.notify = 'EA'", &[]);
    let secret = guarded.token(&["create", "app", "--read=app/"]);
    let mut admin = guarded.resp(&guarded.admin);
    let mut listeners = ["PSUBSCRIBE __key*", "CLIENT TRACKING ON BCAST", "CLIENT TRACKING ON", "SUBSCRIBE app/news"]
        .map(|command| {
            let mut connection = guarded.resp(&secret);
            connection.tell("HELLO 3");
            assert!(!connection.tell(command).starts_with("(error)"), "{command}");
            assert!(connection.tell("GET hidden").starts_with("(error) NOPERM"));
            connection.tell("MGET app/1 app/2");
            connection
        });
    for command in ["SET hidden 1", "PUBLISH __keys hidden", "SET app/1 1", "PUBLISH app/news app/1"] {
        admin.tell(command);
    }
    for listener in &mut listeners {
        let pushed = listener.read().to_string();
        assert!(pushed.contains("\"app/1\""), "{pushed}");
    }

    let (mut other, mut client) = (guarded.resp(&guarded.admin), guarded.resp(&secret));
    let Answer::Integer(id) = other.ask(&["CLIENT", "ID"]) else { panic!("no ID") };
    other.tell("SUBSCRIBE hidden");
    assert_eq!(client.tell("PUBSUB CHANNELS"), r#"["app/news"]"#);
    assert_eq!(client.tell("PUBSUB NUMSUB hidden"), r#"["hidden", (integer) 0]"#);
    assert!(client.tell(&format!("CLIENT TRACKING ON REDIRECT {id}")).contains("does not exist"));
    client.tell("MULTI");
    assert_eq!(client.tell("PUBLISH app/news x"), "(error) NOPERM No permissions to access a channel");

    guarded.token(&["revoke", "app"]);
    admin.tell("SET app/2 1");
    admin.tell("PUBLISH app/news late");
    for listener in &mut listeners {
        assert_eq!(listener.wait_for_answer(), None);
    }
}
