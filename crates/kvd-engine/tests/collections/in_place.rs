//! Tests transactions that write a large collection several times, and so edit their own copy of it in place.

use kvd_engine::Scope;

use super::*;

/// Returns a command that edits the list, and then fails.
fn failing_write() -> Command<'static> {
    let Command::Operation(operation) = command("lpop list") else { unreachable!() };
    let function: OperationFn = |call| {
        call.keys.edit(0, Kind::List)?.cut(0..10);
        Err(Error::WrongType)
    };
    Command::Operation(Operation { function, ..operation })
}

fn client_with_list() -> Client {
    let mut client = Client::new(Config::default());
    client.fill("rpush list", 1_000);
    client
}

#[test]
fn repeated_writes_in_a_transaction_act_like_single_commands() {
    let writes = [
        command("rpush list a"),
        command("lpush list b"),
        command("lrem list 0 missing"),
        command("lset list 5000 c"),
        command("sadd list d"),
        failing_write(),
        command("lpop list 2"),
        command("lrange list 0 -1"),
    ];
    let recreate = [command("ltrim list 1 0"), command(&format!("rpush list{}", " new".repeat(200)))];
    let copy = [rename("list", "other"), rename("other", "list")];
    let commands = [&writes[..], &copy, &writes, &recreate, &writes].concat();
    let shown = |result: Result<Reply, Error>| {
        result.map(|reply| matches!(reply, Reply::Answered { .. }).then(|| text(&reply)))
    };

    let mut single = client_with_list();
    let expected = Vec::from_iter(commands.iter().map(|command| shown(single.execute(command))));

    let mut locking = client_with_list();
    let reply = locking.execute(&transaction(commands.clone(), OnFailure::Continue));
    let Ok(Reply::Transaction { replies, .. }) = reply else { panic!("{reply:?}") };
    assert_eq!(Vec::from_iter(replies.into_iter().map(shown)), expected);

    let optimistic = client_with_list();
    let mut attempt = optimistic.engine.attempt();
    attempt.begin(Scope::Long).unwrap();
    let replies = commands.iter().map(|command| attempt.execute(&optimistic.engine, command).unwrap());
    assert_eq!(Vec::from_iter(replies.map(shown)), expected);
    attempt.commit().unwrap();

    for mut client in [locking, optimistic] {
        assert_eq!(client.run("lrange list 0 -1"), single.run("lrange list 0 -1"));
    }
}

#[test]
fn repeated_writes_change_neither_the_savepoint_nor_the_stored_version() {
    let mut client = client_with_list();
    let mut attempt = client.engine.attempt();
    attempt.begin(Scope::Brief).unwrap();

    for line in ["rpush list kept", "rpush list undone"] {
        attempt.savepoint();
        for _ in 0..2 {
            attempt.execute(&client.engine, &command(line)).unwrap().unwrap();
        }
    }
    attempt.rollback_to_savepoint();
    assert_eq!(client.run("lrange list 999 -1"), "999");

    attempt.commit().unwrap();
    assert_eq!(client.run("lrange list 999 -1"), "999 kept kept");
}
