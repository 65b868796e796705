"""The HTTP session that the examples share. It reads the server's URL from KVD_URL, and a token from KVD_TOKEN."""

import os
from urllib.parse import quote

import requests

URL = os.environ.get("KVD_URL", "http://127.0.0.1:7480").rstrip("/")
TIMEOUT_S = 60

session = requests.Session()
if token := os.environ.get("KVD_TOKEN"):
    session.headers["Authorization"] = f"Bearer {token}"


def key_url(route: str, key: str) -> str:
    """Returns the URL of a key on a route such as `keys` or `incr`."""
    return f"{URL}/v1/{route}/{quote(key, safe='')}"


def check(response: requests.Response) -> requests.Response:
    """Returns a successful response. Raises an error with the server's explanation for any other response."""
    if not response.ok:
        raise requests.HTTPError(f"{response.status_code} {response.text}", response=response)
    return response
