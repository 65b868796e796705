"""The small REST requests that applications send, with the headers of common clients."""

import json
import random
import urllib.request
from dataclasses import dataclass, replace
from string import Template

from harness.checks import TIMEOUT_S
from harness.server import Server

KEYS = 4_096
CONNECTIONS = 50
JSON = "Content-Type: application/json"
RANDOM = random.Random(0)


def key_name(number: int) -> str:
    """Returns a name in the format that bench/fasthttp also has."""
    return f"key:{number % KEYS:012}"


@dataclass(frozen=True)
class RestRequest:
    """A template in which `$key`, `$keys`, `$value`, `$etag` and `$id` are replaced for each request."""

    name: str
    title: str
    line: str
    headers: tuple[str, ...] = ()
    body: str = ""
    status: int = 200
    writes: bool = False

    def encode(self, etag: str) -> bytes:
        number = RANDOM.randrange(KEYS)
        fields = {
            "key": key_name(number),
            "keys": json.dumps([key_name(number + offset) for offset in range(3)]),
            "value": RANDOM.randbytes(32).hex(),
            "etag": etag,
            "id": RANDOM.randbytes(16).hex(),
        }

        body = Template(self.body).substitute(fields)
        length = [] if self.line.startswith("GET") else [f"Content-Length: {len(body)}"]
        head = "\r\n".join([f"{self.line} HTTP/1.1", "Host: 127.0.0.1:7480", *self.headers, *length])
        return f"{Template(head).substitute(fields)}\r\n\r\n{body}".encode()


def prepare(server: Server) -> str:
    """Creates the keys, and returns their entity tag. They have the same one, because one commit writes them."""
    names = [key_name(number) for number in range(KEYS)]
    with server.connect() as connection:
        for database in (1, 0):
            connection.call("SELECT", database)
            connection.call("MSET", *[word for name in names for word in (name, "v" * 64, f"count:{name}", "1")])

    headers = {"Authorization": f"Bearer {server.token}"} if server.token else {}
    request = urllib.request.Request(f"{server.url}/v1/keys/{names[0]}", headers=headers)
    with urllib.request.urlopen(request, timeout=TIMEOUT_S) as response:
        return str(response.headers["ETag"])


GET = RestRequest("get", "Plain GET", "GET /v1/keys/$key")
PUT = RestRequest("put", "Plain PUT", "PUT /v1/keys/$key", body="$value", status=204, writes=True)
PUT_WITH_TTL = replace(PUT, name="put-ttl", title="PUT with `?ttl=1h`", line=f"{PUT.line}?ttl=1h")

ROUTES = [
    GET,
    RestRequest("get-typed", "GET with `Content-Type`", GET.line, (JSON,)),
    RestRequest("get-unchanged", "GET with `If-None-Match` that gets 304", GET.line, ("If-None-Match: $etag",), status=304),
    RestRequest("get-db", "GET with `?db=`", f"{GET.line}?db=1"),
    RestRequest("get-missing", "GET of a missing key", "GET /v1/keys/no-$key", status=404),
    PUT,
    PUT_WITH_TTL,
    RestRequest("incr", "`incr`", "POST /v1/incr/count:$key", writes=True),
    RestRequest("mget", "`mget` of three keys", "POST /v1/mget", (JSON,), '{"keys":$keys}'),
    RestRequest("redis", "GET through `/v1/redis`", "POST /v1/redis", (JSON,), '["GET","$key"]'),
]

CURL = ("User-Agent: curl/7.88.1", "Accept: */*")
FORM = "Content-Type: application/x-www-form-urlencoded"
TEXT = "Content-Type: text/plain;charset=UTF-8"
REQUESTS = ("User-Agent: python-requests/2.34.2", "Accept-Encoding: gzip, deflate", "Accept: */*", "Connection: keep-alive")
NODE = (
    "connection: keep-alive",
    "accept: */*",
    "accept-language: *",
    "sec-fetch-mode: cors",
    "user-agent: node",
    "accept-encoding: gzip, deflate",
)
CHROMIUM = (
    "Connection: keep-alive",
    'sec-ch-ua-platform: "Linux"',
    "User-Agent: Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36 (KHTML, like Gecko) HeadlessChrome/156.0.0.0 Safari/537.36",
    'sec-ch-ua: "Not:A-Brand";v="8", "Chromium";v="156"',
    "sec-ch-ua-mobile: ?0",
    "Accept: */*",
    "Sec-Fetch-Site: same-origin",
    "Sec-Fetch-Mode: cors",
    "Sec-Fetch-Dest: empty",
    "Referer: http://127.0.0.1:7480/ui/",
    "Accept-Encoding: gzip, deflate, br, zstd",
    "Accept-Language: en-US,en;q=0.9",
)
# nginx keeps its connections open here, and gives each request an ID, so no two requests have the same headers.
NGINX = ("X-Forwarded-For: 127.0.0.1", "X-Request-ID: $id", *CURL)


def client(
    name: str, title: str, headers: tuple[str, ...], *put_headers: str, put: RestRequest = PUT_WITH_TTL
) -> list[RestRequest]:
    return [
        replace(GET, name=f"{name}-get", title=f"GET from {title}", headers=headers),
        replace(put, name=f"{name}-put", title=f"PUT with a TTL from {title}", headers=headers + put_headers),
    ]


# The headers were captured from the versions that they name, and from Node 20, kvd-client 0.3 and nginx 1.22.
CLIENTS = [
    *client("curl", "curl", CURL, FORM),
    *client("requests", "Python's requests", REQUESTS),
    *client("node", "Node's fetch", NODE, TEXT),
    *client("chromium", "Chromium", CHROMIUM, TEXT, "Origin: http://127.0.0.1:7480"),
    *client("kvd-client", "kvd-client", (), "kvd-ttl: 3600000ms", put=PUT),
    *client("nginx", "curl through nginx", NGINX, FORM),
]
