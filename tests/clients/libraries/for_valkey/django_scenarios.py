"""Tests concurrent use of django-valkey, which its own tests do not cover. run.py starts the server and runs these tests."""

import os
from concurrent.futures import ThreadPoolExecutor

from django.conf import settings  # type: ignore[import-not-found]
from django.core.cache import cache  # type: ignore[import-not-found]


def test_concurrent_increments_count_8000_of_8000() -> None:
    """If its script fails, django-valkey silently uses GET and SET instead, and loses increments."""
    location = os.environ["SERVER_URL"] + "/1"
    settings.configure(CACHES={"default": {"BACKEND": "django_valkey.cache.ValkeyCache", "LOCATION": location}})
    cache.set("count", 0)

    with ThreadPoolExecutor(8) as pool:
        counts = list(pool.map(lambda _: cache.incr("count"), range(8000)))

    assert cache.get("count") == 8000
    assert sorted(counts) == list(range(1, 8001))
