//! Tests concurrent MULTI/EXEC: transactions are atomic and never commit after a watched key has changed.

use std::thread;

use kvd_testkit::{RespConnection, RespReply, Server};

/// Increments a counter with WATCH, GET and SET, retrying until the transaction commits.
fn add_one(connection: &mut RespConnection) {
    loop {
        connection.run_line("WATCH n");
        let n: i64 = match connection.command(&["GET", "n"]) {
            RespReply::Bulk(digits) => String::from_utf8(digits).unwrap().parse().unwrap(),
            _ => 0,
        };

        connection.run_line("MULTI");
        connection.run_line(&format!("SET n {}", n + 1));
        connection.run_line("INCR commits");
        match connection.command(&["EXEC"]) {
            RespReply::Array(replies) => return assert_eq!(replies.len(), 2),
            RespReply::Null => {}
            other => panic!("{other}"),
        }
    }
}

#[test]
fn no_update_is_lost_between_watch_and_exec() {
    let server = Server::start();
    thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                let mut connection = RespConnection::open(server.resp_address());
                for _ in 0..100 {
                    add_one(&mut connection);
                }
            });
        }
    });

    let mut connection = RespConnection::open(server.resp_address());
    assert_eq!(connection.run_line("MGET n commits"), r#"["400", "400"]"#);
}

#[test]
fn readers_never_see_a_partial_transfer() {
    let server = Server::start();
    let mut writer = RespConnection::open(server.resp_address());
    writer.run_line("MSET x 500 y 500");

    thread::scope(|scope| {
        let reader = scope.spawn(|| {
            let mut connection = RespConnection::open(server.resp_address());
            while connection.run_line("GET end") == "(nil)" {
                for command in ["MGET x y", "EXEC"] {
                    let reply = if command == "EXEC" {
                        connection.run_line("MULTI");
                        connection.run_line("GET x");
                        connection.run_line("GET y");
                        connection.command(&["EXEC"])
                    } else {
                        connection.command(&["MGET", "x", "y"])
                    };

                    let RespReply::Array(values) = &reply else { panic!("{reply}") };
                    let value = |at: usize| -> i64 { values[at].to_string().trim_matches('"').parse().unwrap() };
                    assert_eq!(value(0) + value(1), 1_000, "{reply}");
                }
            }
        });

        for n in 0..1_000 {
            writer.run_line("MULTI");
            writer.run_line(&format!("INCRBY x {}", n % 7));
            writer.run_line(&format!("DECRBY y {}", n % 7));
            writer.run_line("EXEC");
        }
        writer.run_line("SET end 1");
        reader.join().unwrap();
    });
}

#[test]
fn concurrent_msetnx_has_one_winner() {
    let server = Server::start();
    let wins: usize = thread::scope(|scope| {
        let clients: Vec<_> = (0..4)
            .map(|client| {
                let address = server.resp_address();
                scope.spawn(move || {
                    let mut connection = RespConnection::open(address);
                    let set = |n: usize| format!("MSETNX a{n} {client} b{n} {client}");
                    (0..200).filter(|n| connection.run_line(&set(*n)) == "(integer) 1").count()
                })
            })
            .collect();
        clients.into_iter().map(|client| client.join().unwrap()).sum()
    });

    assert_eq!(wins, 200);
    let mut connection = RespConnection::open(server.resp_address());
    for n in 0..200 {
        let RespReply::Array(pair) = connection.command(&["MGET".to_owned(), format!("a{n}"), format!("b{n}")]) else {
            panic!()
        };
        assert!(pair[0] == pair[1] && pair[0] != RespReply::Null, "{pair:?}");
    }
}

#[test]
fn script_flush_takes_effect_in_order_although_its_transaction_runs_twice() {
    let server = Server::start();
    let mut connection = RespConnection::open(server.resp_address());
    let old = connection.run_line("SCRIPT LOAD return(1)");
    let new = connection.run_line("SCRIPT LOAD return(2)");

    // KEYS abandons the first attempt, which runs on the worker thread.
    connection.run_line("MULTI");
    for line in ["EVALSHA OLD 0", "SCRIPT FLUSH", "SCRIPT LOAD return(2)", "SCRIPT EXISTS OLD NEW", "KEYS z*"] {
        assert_eq!(connection.run_line(&line.replace("OLD", &old).replace("NEW", &new)), "QUEUED");
    }

    let exists = "[(integer) 0, (integer) 1]";
    assert_eq!(connection.run_line("EXEC"), format!("[(integer) 1, OK, {new}, {exists}, []]"));
    assert_eq!(connection.run_line(&format!("SCRIPT EXISTS {old} {new}")), exists);
}

#[test]
fn hello_changes_the_later_replies_of_a_transaction_with_a_script() {
    let server = Server::start();
    let mut connection = RespConnection::open(server.resp_address());

    for line in ["HSET h f v", "MULTI", "EVAL return(1) 0", "HGETALL h", "HELLO 3", "HGETALL h"] {
        connection.run_line(line);
    }
    let reply = connection.run_line("EXEC");

    assert!(reply.starts_with(r#"[(integer) 1, ["f", "v"], {"#) && reply.ends_with(r#"{"f", "v"}]"#), "{reply}");
}
