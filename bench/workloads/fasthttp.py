"""Builds and starts bench/fasthttp, the minimal HTTP server with which REST requests are compared."""

import contextlib
import http.client

from driver import Program, expect_equal

from harness.checks import TIMEOUT_S, expect
from harness.commands import ROOT, TARGET_DIR, output, run
from harness.process import Lab, Process
from harness.programs import program

from . import minimal_server

# The Debian package with the source code of fasthttp.
PACKAGE = "golang-github-valyala-fasthttp-dev"


def build() -> Program:
    """Builds the server offline. A clean build takes a minute, so its cache is kept."""
    query = run("dpkg-query", "--show", "--showformat=${Version}", PACKAGE)
    expect(query.stdout, f"fasthttp is missing: run `apt-get install golang-go {PACKAGE}`, or select other parts with ONLY")

    directory = (TARGET_DIR / "bench-fasthttp").resolve()
    environment = {"GO111MODULE": "off", "GOPATH": "/usr/share/gocode", "GOFLAGS": "", "GOCACHE": str(directory / "go-cache")}
    path = directory / "fasthttp"
    source = ROOT / "bench/fasthttp/main.go"
    output(program("go"), "build", "-trimpath", "-o", path, source, environment=environment, timeout_s=None)
    return Program("fasthttp", f"{query.stdout} with {output(program('go'), 'env', 'GOVERSION')}", path)


def start(lab: Lab, server: Program, keys: int) -> tuple[Process, int]:
    """Starts the server, and returns it with its port."""
    return minimal_server.start(lab, "fasthttp", [server.path], keys)


def expect_same_headers(port: int, kvd_port: int, path: str) -> None:
    """Shorter responses are cheaper, so a fair comparison requires the same headers from both servers."""
    expect_equal("the headers of fasthttp", header_names(port, path), header_names(kvd_port, path))


def header_names(port: int, path: str) -> list[str]:
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)) as connection:
        connection.request("GET", path)
        response = connection.getresponse()
        response.read()

    expect_equal(f"the status of GET {path}", response.status, 200)
    return sorted(name.lower() for name in response.headers)
