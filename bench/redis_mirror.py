#!/usr/bin/env python3
"""Measures `kvcli mirror` with a Valkey source: its copy against `kvcli import`, its memory, its lag, and the cut-over's pause.

The copy lasts from the start of the mirror until its status is `following`, so it includes the source's snapshot. The import
loads an RDB file of the same data that was saved in advance. Values are 1,000 random hexadecimal digits.

The lag is the time from an acknowledged write to the source until the target returns that write, while another client sets
random keys at a constant rate. The pause lasts from a client's last acknowledged write to the source until its first acknowledged
write to the target, under the same load.

The source has no append-only file, no delay before a snapshot, and a backlog of 64 MB. The target is a standalone server with
default settings. All programs share this machine. Each result is the median of alternating rounds.
"""

import argparse
import contextlib
import json
import os
import random
import socket
import statistics
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from backups import command, measure, start
from mirror import peak_megabytes, write_through_cutover
from peers import VALUE, Program, Server, encode, expect, newest, output, wait_until

VALUE_BYTES = 1_000
SOURCE_SETTINGS = {"appendonly": "no", "save": "", "repl-diskless-sync-delay": "0", "repl-backlog-size": "64mb"}
BATCHES_PER_SECOND = 200
PAUSE_BETWEEN_PROBES = 0.05
PAUSE_BETWEEN_READS = 0.002


def start_source(stack: contextlib.ExitStack, valkey: Program, keys: int) -> Server:
    source = Server(stack, valkey, valkey.path.parent, cores=os.sched_getaffinity(0))
    for name, value in SOURCE_SETTINGS.items():
        source.ask("CONFIG", "SET", name, value)

    generator = random.Random(1)
    loading = [str(source.tools / "valkey-cli"), "-p", str(source.port), "--pipe"]
    for first in range(0, keys, 100_000):
        numbers = range(first, min(first + 100_000, keys))
        sets = b"".join(encode("SET", f"key:{number:012}", generator.randbytes(VALUE_BYTES // 2).hex()) for number in numbers)
        subprocess.run(loading, input=sets, capture_output=True, check=True)
    expect("the source's keys", source.ask("DBSIZE"), str(keys))
    return source


def mirror_command(action: str, source: Server, target: Server) -> list[str]:
    stores = ["--from", f"redis://127.0.0.1:{source.port}", "--to", f"127.0.0.1:{target.http_port}"]
    return [str(target.tools / "kvcli"), "mirror", action, "--quiet", *stores]


def start_mirror(stack: contextlib.ExitStack, source: Server, target: Server) -> subprocess.Popen[bytes]:
    """Starts a mirror, and waits until it has copied all keys."""
    mirror = stack.enter_context(subprocess.Popen(mirror_command("run", source, target)))
    stack.callback(mirror.kill)

    status = [str(target.tools / "kvcli"), "mirror", "status", "--json", "--to", f"127.0.0.1:{target.http_port}"]
    while True:
        time.sleep(0.1)
        expect("the exit code of the mirror", mirror.poll(), None)
        result = subprocess.run(status, capture_output=True, check=False)
        if result.returncode == 0 and json.loads(result.stdout)["state"] == "following":
            return mirror


def keys_in(target: Server) -> int:
    return int(output(*command(target, "redis", "DBSIZE")))


def copy(binaries: Path, source: Server, keys: int) -> tuple[float, float]:
    """Returns the seconds of a mirror's copy, and its peak memory in megabytes."""
    with contextlib.ExitStack() as stack:
        target = start(stack, binaries)
        os.sync()
        begun = time.monotonic()
        mirror = start_mirror(stack, source, target)
        seconds = time.monotonic() - begun

        expect("the target's keys, with the mirror's state", keys_in(target), keys + 1)
        return seconds, peak_megabytes(mirror)


def load_snapshot(binaries: Path, source: Server, keys: int) -> tuple[float, float]:
    """Returns the seconds of `kvcli import`, and its peak memory in megabytes."""
    with contextlib.ExitStack() as stack:
        target = start(stack, binaries)
        os.sync()
        result = measure(target, "import", source.directory / "dump.rdb")

        expect("the target's keys", keys_in(target), keys)
        return result


def write_at_rate(port: int, keys: int, writes_per_second: int) -> float:
    """Sets random keys until the source refuses, and returns the achieved writes per second."""
    generator = random.Random(2)
    batch_size = writes_per_second // BATCHES_PER_SECOND
    template = encode("SET", "key:__rand_int__", VALUE).replace(b"__rand_int__", b"%012d")
    begun = time.monotonic()
    batches = 0

    with socket.create_connection(("127.0.0.1", port)) as connection, connection.makefile("rb") as replies:
        while True:
            time.sleep(max(0.0, begun + batches / BATCHES_PER_SECOND - time.monotonic()))
            connection.sendall(b"".join(template % generator.randrange(keys) for _ in range(batch_size)))
            for _ in range(batch_size):
                reply = replies.readline()
                if reply.startswith(b"-NOREPLICAS"):
                    return batches * batch_size / (time.monotonic() - begun)
                expect("the reply to SET", reply, b"+OK\r\n")
            batches += 1


def probe_lag(source: Server, target: Server, seconds: float) -> list[float]:
    """Returns the seconds that each of a series of writes takes to reach the target."""
    lags: list[float] = []
    end = time.monotonic() + seconds
    with contextlib.ExitStack() as stack:
        writer = stack.enter_context(socket.create_connection(("127.0.0.1", source.port)))
        reader = stack.enter_context(socket.create_connection(("127.0.0.1", target.port)))
        acknowledgements = stack.enter_context(writer.makefile("rb"))
        answers = stack.enter_context(reader.makefile("rb"))

        while time.monotonic() < end:
            key = f"probe:{len(lags)}"
            writer.sendall(encode("SET", key, 1))
            expect("the reply to SET", acknowledgements.readline(), b"+OK\r\n")
            written_at = time.monotonic()

            while True:
                reader.sendall(encode("EXISTS", key))
                if answers.readline() == b":1\r\n":
                    break
                expect("the mirror is within a minute of the source", time.monotonic() - written_at < 60, True)
                time.sleep(PAUSE_BETWEEN_READS)
            lags.append(time.monotonic() - written_at)
            time.sleep(PAUSE_BETWEEN_PROBES)
    return lags


def follow(binaries: Path, valkey: Program, keys: int, writes_per_second: int, seconds: float) -> list[float]:
    """Returns the achieved rate, the median and the longest lag, and the pause at the cut-over."""
    # Closing the stack stops the servers, and with them the writers.
    with ThreadPoolExecutor() as threads, contextlib.ExitStack() as stack:
        source = start_source(stack, valkey, keys)
        target = start(stack, binaries)
        mirror = start_mirror(stack, source, target)

        rate = threads.submit(write_at_rate, source.port, keys, writes_per_second)
        lags = probe_lag(source, target, seconds)

        pause = threads.submit(write_through_cutover, source.port, target.port)
        wait_until("the first increment", lambda: source.ask("EXISTS", "counter:0") == "1")
        output(*mirror_command("cutover", source, target))
        expect("the exit code of the mirror", mirror.wait(), 0)
        return [rate.result(), statistics.median(lags), max(lags), pause.result()]


def print_copies(binaries: Path, valkey: Program, sizes: list[int], rounds: int) -> None:
    print("| Store | Mirror | `kvcli import` | Mirror / import | Mirror's memory |\n|---|--:|--:|--:|--:|")
    for keys in sizes:
        mirrors: list[tuple[float, float]] = []
        imports: list[tuple[float, float]] = []
        with contextlib.ExitStack() as stack:
            source = start_source(stack, valkey, keys)
            source.ask("SAVE")
            methods = [(copy, mirrors), (load_snapshot, imports)]
            for _ in range(rounds):
                for method, results in methods:
                    results.append(method(binaries, source, keys))
                methods.reverse()

        mirror_seconds, megabytes = zip(*mirrors, strict=True)
        import_seconds = [seconds for seconds, _ in imports]
        ratio = statistics.median(ours / theirs for ours, theirs in zip(mirror_seconds, import_seconds, strict=True))
        cells = [f"{keys:,} values of {VALUE_BYTES:,} bytes", f"{statistics.median(mirror_seconds):.1f} s"]
        cells += [f"{statistics.median(import_seconds):.1f} s", f"{ratio:.2f}", f"{statistics.median(megabytes):.0f} MB"]
        print("|", " | ".join(cells), "|", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--bin-dir", type=Path, default="target/release", help="the directory of kvd and kvcli")
    parser.add_argument("--peers", type=Path, default="target/peers", help="a directory whose */bin is searched, like PATH")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--keys", type=int, default=1_000_000, help="the larger store; the smaller one has a tenth")
    parser.add_argument("--rate", type=int, default=20_000, help="the writes per second while the lag is measured")
    parser.add_argument("--seconds", type=float, default=10, help="how long each round measures the lag")
    options = parser.parse_args()
    binaries = options.bin_dir.resolve()
    valkey = newest("Valkey", [*options.peers.glob("*/bin"), *map(Path, os.get_exec_path())])

    print(f"The source is Valkey {valkey.version}.\n")
    print_copies(binaries, valkey, [options.keys // 10, options.keys], options.rounds)

    rounds = [follow(binaries, valkey, options.keys // 10, options.rate, options.seconds) for _ in range(options.rounds)]
    rates, median_lags, longest_lags, pauses = zip(*rounds, strict=True)
    print("\n| Writes per second | Lag: median, longest | Pause: median, longest |\n|--:|--:|--:|")
    cells = [f"{statistics.median(rates):,.0f}", f"{statistics.median(median_lags):.2f}, {max(longest_lags):.2f} s"]
    print("|", " | ".join([*cells, f"{statistics.median(pauses):.2f}, {max(pauses):.2f} s"]), "|")


if __name__ == "__main__":
    try:
        main()
    except subprocess.CalledProcessError as error:
        sys.exit(f"error: {error.cmd[0]} failed: {error.stdout}{error.stderr}")
    except OSError as error:
        sys.exit(f"error: {error}")
