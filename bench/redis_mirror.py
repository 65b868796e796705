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
import os
import random
import statistics
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import driver
from driver import CORES, Program, expect_equal
from workloads.store import POLL_INTERVAL_S, VALUE, Store, pipe
from workloads.transfers import COPY_TIMEOUT_S, mirror_status, time_kvcli, write_through_cutover

from harness.checks import wait_until
from harness.commands import output
from harness.process import Lab, Process, spawn, temporary_lab
from harness.resp import encode, is_error
from harness.server import Server, Settings
from harness.usage import peak_resident_bytes

VALUE_BYTES = 1_000
SOURCE_SETTINGS: Settings = {"appendonly": "no", "save": "", "repl-diskless-sync-delay": 0, "repl-backlog-size": "64mb"}
BATCHES_PER_SECOND = 200
PAUSE_BETWEEN_PROBES_S = 0.05
PAUSE_BETWEEN_READS_S = 0.002
LAG_MAX_S = 60

# Copies a source with this many keys to a target. Returns the seconds that it took, and kvcli's peak memory in megabytes.
Method = Callable[[Server, Server, int], tuple[float, float]]


def start_source(lab: Lab, valkey: Program, keys: int) -> Server:
    source = Store(lab, valkey, SOURCE_SETTINGS, cores=CORES)
    generator = random.Random(1)
    pipe(source, (encode("SET", f"key:{number:012}", generator.randbytes(VALUE_BYTES // 2).hex()) for number in range(keys)))
    expect_equal("the source's keys", source.call("DBSIZE"), keys)
    return source


def mirror_command(action: str, source: Server, target: Server) -> list[object]:
    stores = ["--from", f"redis://{source.resp_address}", "--to", target.http_address]
    return [target.lab.kvcli, "mirror", action, "--quiet", *stores]


def start_mirror(source: Server, target: Server) -> Process:
    """Starts a mirror, and waits until it has copied all keys."""
    mirror = spawn(target.lab, "mirror", *mirror_command("run", source, target))

    def is_following() -> bool:
        mirror.expect_running()
        return mirror_status(target.lab, target.http_address).get("state") == "following"

    wait_until("the mirror's copy", is_following, COPY_TIMEOUT_S, interval_s=0.1)
    return mirror


def copy(source: Server, target: Server, keys: int) -> tuple[float, float]:
    begun = time.monotonic()
    mirror = start_mirror(source, target)
    seconds = time.monotonic() - begun

    expect_equal("the target's keys, with the mirror's state", target.call("DBSIZE"), keys + 1)
    return seconds, peak_resident_bytes(mirror.pid) / 1e6


def load_snapshot(source: Server, target: Server, keys: int) -> tuple[float, float]:
    result = time_kvcli(target, "import", source.data_dir / "dump.rdb")
    expect_equal("the target's keys", target.call("DBSIZE"), keys)
    return result


def write_at_rate(source: Server, keys: int, writes_per_second: int) -> float:
    """Sets random keys until the source refuses, and returns the achieved writes per second."""
    generator = random.Random(2)
    batch_size = writes_per_second // BATCHES_PER_SECOND
    template = encode("SET", "key:__rand_int__", VALUE).replace(b"__rand_int__", b"%012d")
    begun = time.monotonic()
    batches = 0

    with source.connect() as connection:
        while True:
            time.sleep(max(0.0, begun + batches / BATCHES_PER_SECOND - time.monotonic()))
            connection.send_encoded(b"".join(template % generator.randrange(keys) for _ in range(batch_size)))
            for _ in range(batch_size):
                reply = connection.receive()
                if is_error(reply, "NOREPLICAS"):
                    return batches * batch_size / (time.monotonic() - begun)
                expect_equal("the reply to SET", reply, b"OK")
            batches += 1


def probe_lag(source: Server, target: Server, seconds: float) -> list[float]:
    """Returns the seconds that each of a series of writes takes to reach the target."""
    lags: list[float] = []
    end = time.monotonic() + seconds

    with source.connect() as writer, target.connect() as reader:
        while time.monotonic() < end:
            key = f"probe:{len(lags)}"
            writer.call("SET", key, 1)
            written_at = time.monotonic()

            wait_until(f"{key} on the target", partial(reader.call, "EXISTS", key), LAG_MAX_S, PAUSE_BETWEEN_READS_S)
            lags.append(time.monotonic() - written_at)
            time.sleep(PAUSE_BETWEEN_PROBES_S)
    return lags


def follow(kvd: Program, valkey: Program, keys: int, options: argparse.Namespace) -> list[float]:
    """Returns the achieved rate, the median and the longest lag, and the pause at the cut-over."""
    # Closing the lab stops the servers, and with them the writers.
    with ThreadPoolExecutor() as threads, temporary_lab(options.bin_dir) as lab:
        source = start_source(lab, valkey, keys)
        target = Store(lab, kvd, cores=CORES)
        mirror = start_mirror(source, target)

        rate = threads.submit(write_at_rate, source, keys, options.rate)
        lags = probe_lag(source, target, options.seconds)

        pause = threads.submit(write_through_cutover, source, target)
        wait_until("the first increment", lambda: source.call("EXISTS", "counter:0"), interval_s=POLL_INTERVAL_S)
        output(*mirror_command("cutover", source, target), timeout_s=None)
        mirror.wait_for_success()
        return [rate.result(), statistics.median(lags), max(lags), pause.result()]


def compare_copies(kvd: Program, valkey: Program, keys: int, options: argparse.Namespace) -> None:
    def measure(method: Method) -> tuple[float, float]:
        with temporary_lab(options.bin_dir) as target_lab:
            target = Store(target_lab, kvd, cores=CORES)
            os.sync()
            return method(source, target, keys)

    with temporary_lab(options.bin_dir) as lab:
        source = start_source(lab, valkey, keys)
        source.call("SAVE")
        mirrors, imports = driver.alternate(options.rounds, [copy, load_snapshot], measure).values()

    mirror_seconds, megabytes = zip(*mirrors, strict=True)
    import_seconds = [seconds for seconds, _ in imports]
    driver.print_row(
        f"{keys:,} values of {VALUE_BYTES:,} bytes",
        f"{statistics.median(mirror_seconds):.1f} s",
        f"{statistics.median(import_seconds):.1f} s",
        driver.ratio(mirror_seconds, import_seconds),
        f"{statistics.median(megabytes):.0f} MB",
    )


def main() -> None:
    parser = driver.new_parser(__doc__, rounds=3, has_peers=True)
    parser.add_argument("--keys", type=int, default=1_000_000, help="Set the size of the larger store; the smaller has a tenth")
    parser.add_argument("--rate", type=int, default=20_000, help="Set the writes per second while the lag is measured")
    parser.add_argument("--seconds", type=float, default=10, help="Set how long each round measures the lag")
    options = parser.parse_args()
    kvd = driver.find_kvd(options.bin_dir)
    valkey = driver.find_peer("Valkey", options.peers)

    print(f"The source is {valkey}.\n")
    driver.print_header("Store", "Mirror", "`kvcli import`", "Mirror / import", "Mirror's memory")
    for keys in (options.keys // 10, options.keys):
        compare_copies(kvd, valkey, keys, options)

    rounds = [follow(kvd, valkey, options.keys // 10, options) for _ in range(options.rounds)]
    rates, median_lags, longest_lags, pauses = zip(*rounds, strict=True)
    print()
    driver.print_header("Writes per second", "Lag: median, longest", "Pause: median, longest", text_columns=0)
    driver.print_row(
        f"{statistics.median(rates):,.0f}",
        f"{statistics.median(median_lags):.2f}, {max(longest_lags):.2f} s",
        f"{statistics.median(pauses):.2f}, {max(pauses):.2f} s",
    )


if __name__ == "__main__":
    driver.run(main)
