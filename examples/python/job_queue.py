"""Adds jobs to a queue, or works on them. Every job runs at least once, even if its worker crashes."""

import argparse

from kvd import TIMEOUT_S, check, key_url, session


def add(queue: str, jobs: list[str]) -> None:
    body = {"type": "list", "members": [{"value": job} for job in jobs]}
    check(session.post(key_url("add", queue), json=body, timeout=TIMEOUT_S))


def unfinished(active: str) -> list[str]:
    """Returns the jobs that an earlier run of this worker took, but did not acknowledge."""
    response = session.get(key_url("members", active), timeout=TIMEOUT_S)
    if response.status_code == 404:
        return []
    return [member["value"] for member in check(response).json()["members"]]


def take(queue: str, active: str) -> list[str]:
    """Moves the oldest job to the list `active`, and returns it. Returns no job if none arrives within 30 s."""
    response = session.post(key_url("pop", queue), params={"to": active, "wait": "30s"}, timeout=TIMEOUT_S)
    return [member["value"] for member in check(response).json()["members"]]


def acknowledge(active: str, job: str) -> None:
    check(session.post(key_url("remove", active), params={"once": "true"}, json={"names": [job]}, timeout=TIMEOUT_S))


def work(queue: str, worker: str) -> None:
    # The braces are a hash tag, which keeps both lists in the same partition.
    active = f"{{{queue}}}:active:{worker}"

    jobs = unfinished(active)
    while True:
        for job in jobs:
            print(f"working on {job}", flush=True)
            acknowledge(active, job)
        jobs = take(queue, active)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("queue")
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("add").add_argument("jobs", nargs="+")
    commands.add_parser("work").add_argument("worker", help="a name that is unique, and stays the same after a restart")
    arguments = parser.parse_args()

    if arguments.command == "add":
        add(arguments.queue, arguments.jobs)
    else:
        work(arguments.queue, arguments.worker)


if __name__ == "__main__":
    main()
