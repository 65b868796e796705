"""Increments a counter atomically, and prints its new value."""

import argparse

from kvd import TIMEOUT_S, check, key_url, session


def increment(key: str, amount: int) -> int:
    """Adds `amount` to a counter and returns the sum. A missing key counts as 0."""
    # A request that times out may still have been applied, so a retry could count twice.
    response = session.post(key_url("incr", key), params={"by": amount}, timeout=TIMEOUT_S)
    return int(check(response).json()["value"])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("key")
    parser.add_argument("amount", type=int, nargs="?", default=1)
    arguments = parser.parse_args()

    print(increment(arguments.key, arguments.amount))


if __name__ == "__main__":
    main()
