"""Runs Redis Cluster clients against three nodes, with and without `cluster.redirect`.

Each client gets keys that one node leads and the address of another node. The nodes' counters show where its requests went.
"""

import argparse
import contextlib
import itertools
import json
import os
import shutil
import socket
import sys
import tempfile
from pathlib import Path

import install
from install import HERE, output

KEYS = 100

# Allowance for the commands that a client sends to discover the topology.
GREETING_REQUESTS_MAX = 30

# The nodes advertise their ports to each other, so the ports cannot be left to the operating system.
PORTS = range(22_100, 22_200)


def free_ports():
    for port in PORTS:
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            probe.close()
            yield port


def cli(port, *words):
    return output("redis-cli", "-p", str(port), *words)


@contextlib.contextmanager
def nodes(bin_dir, redirect):
    """Starts three nodes and yields their RESP ports."""
    kvd, ports, resp = bin_dir / "kvd", free_ports(), []
    with tempfile.TemporaryDirectory() as name, contextlib.ExitStack() as stops:
        first, secret = f"127.0.0.1:{next(ports)}", Path(name, "0/cluster.secret")
        output(kvd, "cluster", "init", first, "--partitions=6", "--data-dir", secret.parent)
        for number in range(3):
            data, rest, joining = Path(name, str(number)), f"127.0.0.1:{next(ports)}", []
            if number > 0:
                data.mkdir()
                shutil.copy(secret, data)
                joining = ["--cluster", f"127.0.0.1:{next(ports)}", "--join", first]
            resp.append(next(ports))
            flags = ["--listen", rest, "--resp", f"127.0.0.1:{resp[-1]}", "--set", f"cluster.redirect={json.dumps(redirect)}"]
            output(kvd, "start", "--data-dir", data, *flags, *joining)
            stops.callback(output, kvd, "stop", "--data-dir", data)
        output(bin_dir / "kvcli", "--url", f"http://{rest}", "status", "--wait")
        yield resp


def keys_of(port):
    """Returns keys whose partitions this node leads."""
    ranges = [(first, last) for first, last, node in json.loads(cli(port, "--json", "cluster", "slots")) if node[1] == port]
    names = [f"key:{number}" for number in range(10 * KEYS)]
    slots = output("redis-cli", "-p", str(port), input="".join(f"cluster keyslot {name}\n" for name in names)).split()
    led = [name for name, slot in zip(names, slots) if any(first <= int(slot) <= last for first, last in ranges)]
    assert len(led) >= KEYS, f"the node at {port} leads too few slots: {ranges}"
    return led[:KEYS]


def requests(port):
    return int(cli(port, "info", "stats").split("total_commands_processed:")[1].split()[0])


def go_redis(work, gopath):
    """Yields the go-redis version and the built client, if the sources exist. Older Debian releases have only version 5."""
    if not any(Path(root, "src/github.com/redis/go-redis/v9").exists() for root in gopath.split(":")):
        print("!! NOT TESTED HERE: go-redis. --gopath has no src/github.com/redis/go-redis/v9", file=sys.stderr)
        return
    install.debian("golang-go", "go", "version")
    environment = {**os.environ, "GO111MODULE": "off", "GOPATH": gopath, "GOCACHE": str(work / "go-cache")}
    output("go", "build", "-o", work / "cluster-go", HERE / "cluster.go", env=environment)
    yield output(work / "cluster-go"), work / "cluster-go"


def clients(work, gopath):
    """Maps each client's name to a function that connects to a port and sets the given keys to their own names."""
    python, node = install.python(work), install.node(work)

    def program(*command):
        return lambda port, keys: output(*command, str(port), *keys, timeout=60)

    def redis_cli(port, keys):
        output("redis-cli", "-c", "-p", str(port), input="".join(f"set {key} {key}\n" for key in keys))

    redis_py, ioredis = f"redis-py {install.python_version('redis')}", f"ioredis {install.node_version('ioredis')}"
    return {
        " ".join(output("redis-cli", "--version").split()[:2]) + " -c": redis_cli,
        f"{redis_py} RedisCluster": program(python, "-B", HERE / "cluster_redis_py.py", "cluster"),
        f"{ioredis} Cluster": program("node", node / "cluster.mjs", "ioredis"),
        f"node-redis {install.node_version('redis')} createCluster": program("node", node / "cluster.mjs", "node-redis"),
        **{f"go-redis {version} ClusterClient": program(built) for version, built in go_redis(work, gopath)},
        f"{redis_py} plain": program(python, "-B", HERE / "cluster_redis_py.py", "plain"),
        f"{ioredis} plain": program("node", node / "cluster.mjs", "plain"),
    }


def is_straight(run, ports, seed, leader, keys):
    """Runs a client and returns whether its requests went only to the leader."""
    cli(leader, "flushall")
    before = {port: requests(port) for port in ports}
    run(seed, keys)
    sent = {port: requests(port) - before[port] for port in ports}
    assert cli(leader, "mget", *keys).split() == keys, "the client has not set its keys"
    return sent.pop(leader) >= KEYS and max(sent.values()) <= GREETING_REQUESTS_MAX


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--bin-dir", type=Path, required=True, help="directory that contains kvd and kvcli")
    parser.add_argument("--work", type=Path, required=True, help="directory in which to install the clients")
    parser.add_argument("--gopath", default="/usr/share/gocode", help="a GOPATH with go-redis 9 and its dependencies")
    arguments = parser.parse_args()
    os.environ["KVD_CONFIG"] = os.devnull
    all_clients, is_good = clients(arguments.work.resolve(), arguments.gopath), True
    for redirect in [False, True]:
        with nodes(arguments.bin_dir.resolve(), redirect) as ports:
            ways = [(seed, leader, keys_of(leader)) for seed, leader in itertools.pairwise(ports + ports[:1])]
            for name, run in all_clients.items():
                if redirect and name.endswith("plain"):
                    continue
                straight = [is_straight(run, ports, *way) for way in ways]
                # redis-cli never requests the slot map, so it changes nodes only after MOVED.
                is_wanted = not name.endswith("plain") and (redirect or not name.startswith("redis-cli"))
                is_good &= straight == [is_wanted] * len(ways)
                print(f"redirect={redirect!s:5} {name:40} works; straight to {sum(straight)} of {len(ways)} leaders", flush=True)
    sys.exit(0 if is_good else "error: a client sent its requests to an unexpected node")


if __name__ == "__main__":
    main()
