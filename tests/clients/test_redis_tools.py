"""Tests redis-cli in its various modes, and redis-benchmark."""

import re

import pytest

from harness.commands import describe, output, run
from harness.programs import program
from harness.server import Server

pytestmark = pytest.mark.needs("redis-cli", "redis-benchmark")

EVERY_BYTE = bytes(range(256))
PIPED_KEYS = 1_000


def redis_cli(server: Server) -> list[object]:
    return [program("redis-cli"), "-h", server.host.address, "-p", server.resp_port]


def test_redis_cli_prints_replies(server: Server) -> None:
    cli = redis_cli(server)

    assert output(*cli, "SET", "greeting", "hello world") == "OK"
    assert output(*cli, "GET", "greeting") == "hello world"
    assert output(*cli, "--no-raw", "GET", "greeting") == '"hello world"'
    assert output(*cli, "-3", "--no-raw", "CONFIG", "GET", "save") == '1# "save" => ""'
    assert output(*cli, "-r", 3, "INCR", "n") == "1\n2\n3"


def test_redis_cli_reads_commands_from_its_input(server: Server) -> None:
    printed = output(*redis_cli(server), stdin="MULTI\nSET k 1\nINCR k\nEXEC\nGET k\nNOSUCH\n")

    assert printed == "OK\nQUEUED\nQUEUED\nOK\n2\n2\nERR unknown command 'NOSUCH', with args beginning with: \n"


def test_redis_cli_writes_and_reads_every_byte(server: Server) -> None:
    # `output` handles only text, so the shell connects redis-cli to files.
    directory = server.lab.directory
    (directory / "written").write_bytes(EVERY_BYTE)

    assert output("sh", "-c", '"$@" -x SET binary <written', "sh", *redis_cli(server), directory=directory) == "OK"
    output("sh", "-c", '"$@" GET binary >read', "sh", *redis_cli(server), directory=directory)
    assert (directory / "read").read_bytes() == EVERY_BYTE + b"\n"


def test_redis_cli_pipes_and_scans_keys(server: Server) -> None:
    cli = redis_cli(server)
    server.call("SET", "binary", EVERY_BYTE)
    keys = [f"piped:{number}" for number in range(PIPED_KEYS)]
    commands = "".join(f"SET {key} {number}\r\n" for number, key in enumerate(keys))

    assert f"errors: 0, replies: {PIPED_KEYS}" in output(*cli, "--pipe", stdin=commands)
    assert sorted(output(*cli, "--scan", "--pattern", "piped:*").splitlines()) == sorted(keys)
    assert """Biggest string found '"binary"' has 256 bytes""" in output(*cli, "--bigkeys", "-i", 0)


@pytest.mark.parametrize("options", ["-P 1", "-P 16", "-P 64 -r 10000 -3", "-c 200 -d 4096"])
def test_redis_benchmark(server: Server, options: str) -> None:
    address = ["-h", server.host.address, "-p", server.resp_port]
    result = run(program("redis-benchmark"), *address, "-q", "-n", 20_000, "-t", "ping,set,get,incr,mset", *options.split())
    assert result.returncode == 0, describe(result)

    # redis-benchmark continues after errors. It runs two tests for PING.
    printed = result.stdout + result.stderr
    assert not re.search("ERR|rror|WARNING", printed), printed
    assert printed.count("requests per second") >= 6, printed
