//! Checks that push messages never reveal keys or channels that a token may not read, and that they stop once it is
//! revoked.

use kvd_testkit::RespReply;

use crate::secure::guarded::AuthServer;

#[test]
fn token_receives_pushes_only_for_its_keys_until_revoked() {
    let guarded = AuthServer::start("resp.notify = 'EA'", &[]);
    let secret = guarded.token(&["create", "app", "--read=app/"]);
    let mut admin = guarded.resp(&guarded.admin);
    let mut listeners = ["PSUBSCRIBE __key*", "CLIENT TRACKING ON BCAST", "CLIENT TRACKING ON", "SUBSCRIBE app/news"]
        .map(|command| {
            let mut connection = guarded.resp(&secret);
            connection.run_line("HELLO 3");
            assert!(!connection.run_line(command).starts_with("(error)"), "{command}");
            assert!(connection.run_line("GET hidden").starts_with("(error) NOPERM"));
            connection.run_line("MGET app/1 app/2");
            connection
        });

    for command in ["SET hidden 1", "PUBLISH __keys hidden", "SET app/1 1", "PUBLISH app/news app/1"] {
        admin.run_line(command);
    }

    for listener in &mut listeners {
        let pushed = listener.read().to_string();
        assert!(pushed.contains("\"app/1\""), "{pushed}");
    }

    let mut other = guarded.resp(&guarded.admin);
    let mut client = guarded.resp(&secret);
    let RespReply::Integer(id) = other.command(&["CLIENT", "ID"]) else { panic!("no ID") };
    other.run_line("SUBSCRIBE hidden");
    assert_eq!(client.run_line("PUBSUB CHANNELS"), r#"["app/news"]"#);
    assert_eq!(client.run_line("PUBSUB NUMSUB hidden"), r#"["hidden", (integer) 0]"#);
    assert!(client.run_line(&format!("CLIENT TRACKING ON REDIRECT {id}")).contains("does not exist"));
    client.run_line("MULTI");
    assert_eq!(client.run_line("PUBLISH app/news x"), "(error) NOPERM No permissions to access a channel");

    guarded.token(&["revoke", "app"]);
    admin.run_line("SET app/2 1");
    admin.run_line("PUBLISH app/news late");
    for listener in &mut listeners {
        assert_eq!(listener.try_read(), None);
    }
}
