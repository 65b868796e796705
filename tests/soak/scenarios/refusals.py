"""While writes are refused, `kvcli status` and the metrics must say so, and why. `make test-monitoring` tests the alerts."""

from harness.checks import expect, wait_while

from ..store import Store
from .writes import fill, strings, wait_until_writable, write, write_until_error

REPORT_TIMEOUT_S = 15


def find_wrong_report(store: Store, reason: str, refusing: bool) -> str | None:
    gauge = f'kvd_writes_refused{{reason="{reason}"}}'
    values = [node.metrics().get(gauge) for node in store.nodes]
    if any(values) != refusing:
        return f"writes are {'refused' if refusing else 'accepted'}, but the nodes report {values} for {gauge}"

    for node in store.nodes:
        result = node.kvcli("status")
        status = result.stdout + result.stderr
        reported = any("refus" in line and reason in line for line in status.lower().splitlines())
        if reported != refusing:
            return f"writes are {'refused' if refusing else 'accepted'}, but kvcli status at {node.name} prints:\n{status}"

    return None


def expect_not_reported(store: Store, reason: str) -> None:
    wait_while(lambda: find_wrong_report(store, reason, refusing=False))


def memory(store: Store) -> None:
    node = store.leader()
    commands = strings("key", 5000, 100 * store.memory_max)
    expect_not_reported(store, "memory")

    def find_problem() -> str | None:
        fill(node, commands)
        return find_wrong_report(store, "memory", refusing=True)

    wait_while(find_problem, REPORT_TIMEOUT_S)

    write(node, [("FLUSHALL",)])
    wait_until_writable(node)
    expect_not_reported(store, "memory")


def disk(store: Store) -> None:
    leader = store.leader()
    expect_not_reported(store, "disk")

    for node in store.nodes:
        node.disk.fill()

    # Writes succeed until the journal's preallocated space is used up.
    try:
        _, error = write_until_error(leader, strings("key", 50_000, store.memory_max * 7 // 10), depth=1)
    except ConnectionError as closed:
        error = str(closed)
    expect(error is not None, "the full disks refused no write")
    store.report.note(f"the first error: {error}")

    wait_while(lambda: find_wrong_report(store, "disk", refusing=True), REPORT_TIMEOUT_S)

    for node in store.nodes:
        node.disk.free()
    wait_until_writable(leader)
    expect_not_reported(store, "disk")
