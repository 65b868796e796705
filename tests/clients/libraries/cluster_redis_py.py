"""The redis-py client for test_cluster_clients.py. Arguments: `cluster` or `plain`, a port, and keys to set to their own names."""

import sys

import redis

kind, port, *keys = sys.argv[1:]
client = (redis.RedisCluster if kind == "cluster" else redis.Redis)(host="127.0.0.1", port=int(port), decode_responses=True)
for key in keys:
    assert client.set(key, key) and client.get(key) == key
counter = f"{{{keys[0]}}}:count"
assert client.evalsha(client.script_load("return redis.call('incr', KEYS[1])"), 1, counter) == 1
assert client.pipeline(transaction=True).incr(counter).get(keys[0]).execute() == [2, keys[0]]
assert client.eval_ro("return redis.call('get', KEYS[1])", 1, counter) == "2"
assert set(client.scan_iter("key:*", count=1000)) == set(keys)
subscriber = client.pubsub()
subscriber.subscribe("news")
assert subscriber.get_message(timeout=30)["type"] == "subscribe"
assert client.publish("news", "1") >= 1 and subscriber.get_message(timeout=30)["data"] == "1"
if kind == "plain":
    other = redis.Redis(host="127.0.0.1", port=int(port), db=1)
    assert other.set(keys[0], "other") and other.dbsize() == 1
