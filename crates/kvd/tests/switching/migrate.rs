//! Tests that a node of Redis Cluster can move its keys to kvd with MIGRATE.

use kvd_testkit::{Flavor, Nodes, RedisServer, RespConnection, Server};

use crate::resp::deployments::{eventually, expect};

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn a_node_of_redis_cluster_migrates_keys_in_every_mode() {
    let standalone = Server::start();
    let cluster = Nodes::unpartitioned(2);
    let partitions = Nodes::start(2, 2);

    for flavor in [Flavor::Redis, Flavor::Valkey] {
        let node = RedisServer::start(flavor, "cluster-enabled yes");
        let source = &mut RespConnection::open(node.address());
        expect(source, "CLUSTER ADDSLOTSRANGE 0 16383", &["OK"]);
        eventually(|| source.run_line("CLUSTER INFO").contains("cluster_state:ok"));

        for server in [&standalone, &cluster[0], &cluster[1], &partitions[0], &partitions[1]] {
            let address = server.resp_address();
            let target = &mut RespConnection::open(address);

            expect(source, "SET {k}string a EX 1000; RPUSH {k}list a b", &["OK", "(integer) 2"]);
            let migrate =
                format!(r#"MIGRATE {} {} "" 0 30000 KEYS {{k}}string {{k}}list"#, address.ip(), address.port());
            expect(source, &format!("{migrate}; DBSIZE"), &["OK", "(integer) 0"]);

            expect(target, "GET {k}string; PERSIST {k}string", &[r#""a""#, "(integer) 1"]);
            expect(target, "LRANGE {k}list 0 -1; DEL {k}string {k}list", &[r#"["a", "b"]"#, "(integer) 2"]);
        }
    }
}
