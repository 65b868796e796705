//! Tests collections in a partitioned store. Their members stay in one partition, and requests that need no members work across
//! partitions. With 4 partitions, key `b` is in partition 0, `c` in 1, `d` in 2 and `a` in 3.

use std::time::Duration;

use kvd_client::{Client, Mode, blocking};
use kvd_testkit::{Nodes, RespConnection};

use super::resp::{expect, open};

/// For each type: its name, the command that creates the key `a`, and the command that counts its members.
const TYPES: [[&str; 3]; 5] = [
    ["hash", "hset a field value", "hlen a"],
    ["set", "sadd a member", "scard a"],
    ["list", "rpush a element", "llen a"],
    ["zset", "zadd a 1 member", "zcard a"],
    ["stream", "xadd a 1-1 field value", "xlen a"],
];

#[test]
fn members_stay_in_their_partition() {
    let nodes = Nodes::start(4, 3);
    for (at, [name, create, count]) in TYPES.into_iter().enumerate() {
        let mut client = open(&nodes[at % 3]);
        let created = if name == "stream" { "\"1-1\"" } else { "(integer) 1" };
        let is_intact =
            format!("{count} => (integer) 1\ntype a => {name}\nget b => \"text\"\nexists c d => (integer) 0");
        expect(&mut client, &format!("flushall => OK\nset b text => OK\n{create} => {created}\n{is_intact}"));

        refuses_members(&mut client, create, count);
        expect(&mut client, &is_intact);

        works_without_members(&mut client, name);
        expect(&mut client, &is_intact);

        open_transaction_changes_the_expiry(&nodes, &mut client);
        expect(&mut client, &is_intact);

        expect(
            &mut client,
            &format!(
                r#"rename a {{a}}2 => OK
                del {{a}}2 b => (integer) 2
                {create} => {created}
                mset a 1 b 2 => OK
                mget a b => ["1", "2"]
                del a => (integer) 1
                {create} => {created}
                rename b a => OK
                get a => "2""#
            ),
        );
    }
}

fn refuses_members(client: &mut RespConnection, create: &str, count: &str) {
    let call = count.split(' ').next().unwrap();
    expect(
        client,
        &format!(
            r#"rename a c => (error) CROSSSLOT
            copy a b replace => (error) CROSSSLOT
            lmove c d left left => (error) CROSSSLOT
            sunionstore b c d => (error) CROSSSLOT
            multi => OK
            set b changed => QUEUED
            {create} => QUEUED
            exec => (error) CROSSSLOT
            eval "redis.call('del', KEYS[2]) return redis.pcall('{call}', KEYS[1])" 2 a b => (error) CROSSSLOT"#
        ),
    );
}

fn works_without_members(client: &mut RespConnection, name: &str) {
    expect(
        client,
        &format!(
            r#"mget a b => [(nil), "text"]
            exists a b c => (integer) 2
            msetnx a 1 c 2 => (integer) 0
            watch a b => OK
            multi => OK
            type a => QUEUED
            expire a 1000 => QUEUED
            append a x => QUEUED
            set b text => QUEUED
            exec => [{name}, (integer) 1, (error) WRONGTYPE
            expire a 1001 nx => (integer) 0
            eval "redis.call('get', KEYS[2]) return redis.call('persist', KEYS[1])" 2 a b => (integer) 1
            ttl a => (integer) -1"#
        ),
    );
}

fn open_transaction_changes_the_expiry(nodes: &Nodes, client: &mut RespConnection) {
    let rest = blocking::Client::new(Client::new(&nodes[0].url()).unwrap()).unwrap();
    let transaction = rest.begin(Mode::ReadWrite).unwrap();
    assert!(transaction.expire("a", Duration::from_secs(1_000)).unwrap());
    transaction.set("b", "text").unwrap();
    transaction.commit().unwrap();
    expect(client, "persist a => (integer) 1");
}
