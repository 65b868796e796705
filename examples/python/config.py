"""Prints the settings under a key prefix as JSON, at the start and after every change."""

import argparse
import json
import sys
import time
from collections.abc import Iterator

import requests

from kvd import TIMEOUT_S, URL, check, session

CONNECTION_ERRORS = (requests.ConnectionError, requests.Timeout, requests.exceptions.ChunkedEncodingError)


def load(prefix: str) -> dict[str, str]:
    """Returns the text values under `prefix`, by the rest of their keys."""
    settings = {}
    query = {"prefix": prefix, "values": "full", "sort": "key"}
    while True:
        page = check(session.get(f"{URL}/v1/keys", params=query, timeout=TIMEOUT_S)).json()
        for item in page["items"]:
            if "key" in item and "value" in item:
                settings[item["key"].removeprefix(prefix)] = item["value"]

        if "cursor" not in page:
            return settings
        query["cursor"] = page["cursor"]


def follow(prefix: str) -> Iterator[dict[str, str]]:
    """Yields the current settings, and then the settings after each commit, until the server ends the watch."""
    # The server sends a keep-alive every 15 s, so the timeout expires only if the connection is dead.
    with session.get(f"{URL}/v1/watch", params={"prefix": prefix}, stream=True, timeout=TIMEOUT_S) as watch:
        check(watch)

        # The watch is opened before the first read, so that no change can fall between the two.
        yield load(prefix)
        for line in watch.iter_lines():
            if line == b"event: commit":
                yield load(prefix)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("prefix")
    arguments = parser.parse_args()

    while True:
        try:
            for settings in follow(arguments.prefix):
                print(json.dumps(settings, ensure_ascii=False), flush=True)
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
