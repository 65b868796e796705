"""Installs the writers of sentinel.py, and describes how to run them.

A writer's argument is its name. It sets the key NAME:NUMBER to NUMBER for the numbers from 0, and goes on to the next number
after an error. It reads these environment variables:

- SENTINELS is a list of HOST:PORT, separated by commas.
- TIMEOUT_SECONDS is the timeout for connections and responses, in the libraries whose defaults do not suffice.
- PAUSE_SECONDS is how long the writer waits between two writes.
- RECORD is a file to which the writer appends the number of each acknowledged write, one on each line.
"""

import os
from dataclasses import dataclass
from pathlib import Path

import install
from install import HERE

WRITERS = ["redis-py", "ioredis", "node-redis", "jedis"]


@dataclass(frozen=True)
class Writer:
    version: str
    command: list[str | Path]


def redis_py(work: Path) -> Writer:
    return Writer(install.python_version("redis"), [install.python(work), "-B", HERE / "sentinel_redis_py.py", "redis-py"])


def node_writer(work: Path, name: str, package: str) -> Writer:
    return Writer(install.node_version(package), ["node", install.node(work) / "sentinel.mjs", name])


def jedis(work: Path, class_path: str) -> Writer:
    source = HERE / "SentinelWriter.java"

    def fill(directory: Path) -> None:
        install.debian("default-jdk-headless", "javac", "-version")
        install.output("javac", "-classpath", class_path, "-d", directory, source)

    classes = install.once(work / "jedis", class_path + source.read_text(), fill)
    java = ["java", "-classpath", f"{classes}{os.pathsep}{class_path}", source.stem]
    return Writer(install.output(*java, "--version"), [*java, "jedis"])


def writer(name: str, work: Path, jedis_class_path: str) -> Writer:
    if name == "redis-py":
        return redis_py(work)
    if name == "jedis":
        return jedis(work, jedis_class_path)
    return node_writer(work, name, "redis" if name == "node-redis" else name)
