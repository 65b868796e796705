"""Describes how to run the writers, which are clients that find the leader through Sentinel.

A writer's argument is its name. It sets the key NAME:NUMBER to NUMBER for the numbers from 0, and goes on to the next number
after an error. It reads these environment variables:

- SENTINELS is a list of HOST:PORT, separated by commas.
- TIMEOUT_SECONDS is the timeout for connections and responses, in the libraries whose defaults do not suffice.
- PAUSE_SECONDS is how long the writer waits between two writes.
- RECORD is a file to which the writer appends the number of each acknowledged write, one on each line.
"""

import os
from collections.abc import Sequence
from pathlib import Path

from harness.programs import program
from harness.server import Server

HERE = Path(__file__).parent

WRITER_PROGRAMS = {
    "redis-py": ["libraries-python"],
    "ioredis": ["test-packages"],
    "node-redis": ["test-packages"],
    "jedis": ["javac", "java"],
}

JEDIS_CLASSPATH = [os.path.abspath(entry) for entry in os.environ.get("JEDIS_CLASSPATH", "").split(os.pathsep) if entry]

KEYS_PER_READ = 500


def writer_command(name: str) -> list[object]:
    if name == "redis-py":
        return [program("libraries-python"), "-B", HERE / "redis_py_writer.py", name]
    if name == "jedis":
        return [program("java"), "-classpath", os.pathsep.join(JEDIS_CLASSPATH), HERE / "SentinelWriter.java", name]
    return [program("node"), HERE / "node_writer.mjs", name]


def lost_writes(master: Server, writer_name: str, acknowledged: Sequence[int]) -> list[int]:
    """Returns the numbers of the acknowledged writes that the master does not have."""
    lost = []

    for start in range(0, len(acknowledged), KEYS_PER_READ):
        numbers = acknowledged[start : start + KEYS_PER_READ]
        values = master.call("MGET", *(f"{writer_name}:{number}" for number in numbers))
        lost += [number for number, value in zip(numbers, values, strict=True) if value != b"%d" % number]
    return lost
