"""Prints the settings under a key prefix as JSON, at the start and after every change."""

import argparse
import json
import sys
import time
from collections.abc import Iterator

import requests

from kvd import TIMEOUT_S, URL, check, session

CONNECTION_ERRORS = (requests.ConnectionError, requests.Timeout, requests.exceptions.ChunkedEncodingError)


def load(prefix: str) -> tuple[dict[str, str], list[int]]:
    """Returns a snapshot of the text values under `prefix`, and its revision in each partition."""
    export = check(session.get(f"{URL}/v1/export", params={"prefix": prefix}, timeout=TIMEOUT_S))
    items = (json.loads(line) for line in export.content.splitlines())
    settings = {item["key"].removeprefix(prefix): item["value"] for item in items if "key" in item and "value" in item}

    revisions = export.headers.get("Kvd-Revisions", export.headers["Kvd-Revision"])
    return settings, [int(entry.split("=")[-1]) for entry in revisions.split(",")]


def follow(prefix: str) -> Iterator[dict[str, str]]:
    """Yields the current settings, and then the settings after each commit, until the server ends the watch."""
    # The server sends a keep-alive every 15 s, so the timeout expires only if the connection is dead.
    with session.get(f"{URL}/v1/watch", params={"prefix": prefix}, stream=True, timeout=TIMEOUT_S) as watch:
        check(watch)

        # The watch is opened before the snapshot, so that no change can fall between the two.
        settings, revisions = load(prefix)
        yield settings

        for line in watch.iter_lines():
            if not line.startswith(b"data:"):
                continue
            commit = json.loads(line.removeprefix(b"data:"))
            # The final `lagged` event has no changes, and the snapshot can already contain the first commits.
            if "events" not in commit or commit["revision"] <= revisions[commit.get("partition", 0)]:
                continue

            for event in commit["events"]:
                if event["op"] == "clear":
                    # Each partition reports its own clear, so take a new snapshot.
                    settings, revisions = load(prefix)
                    break
                if "key" in event and "value" in event:
                    settings[event["key"].removeprefix(prefix)] = event["value"]
                elif "key" in event:
                    settings.pop(event["key"].removeprefix(prefix), None)
            yield settings


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("prefix")
    arguments = parser.parse_args()

    while True:
        try:
            for settings in follow(arguments.prefix):
                print(json.dumps(settings, ensure_ascii=False, sort_keys=True), flush=True)
        except CONNECTION_ERRORS as error:
            print(f"reconnecting: {error}", file=sys.stderr)
        except requests.HTTPError as error:
            # 503 means that the server is starting or has no leader.
            if error.response is None or error.response.status_code != 503:
                raise
            print(f"reconnecting: {error}", file=sys.stderr)
        time.sleep(1)


if __name__ == "__main__":
    main()
