"""Tests redis-cli, curl and openssl against a server with TLS and tokens. test_redis_py.py also uses such a server."""

from collections.abc import Iterator

import pytest

from clients.secure_server import SecureServer, running_secure_server
from harness.commands import output, run
from harness.process import Lab
from harness.programs import program

pytestmark = pytest.mark.needs("redis-cli", "curl", "openssl")


@pytest.fixture
def server(lab: Lab) -> Iterator[SecureServer]:
    with running_secure_server(lab) as started:
        yield started


def redis_cli(server: SecureServer) -> list[object]:
    return [program("redis-cli"), "-h", "localhost", "-p", server.resp_port, "--tls", "--cacert", server.ca]


def curl(server: SecureServer, path: str) -> list[object]:
    return [program("curl"), "--silent", "--show-error", "--cacert", server.ca, f"https://localhost:{server.https_port}{path}"]


def certificate_serial(server: SecureServer, tls_version: str) -> str:
    verify = ["-CAfile", server.ca, "-verify_return_error"]
    handshake = output(program("openssl"), "s_client", "-connect", f"localhost:{server.https_port}", *verify, tls_version)
    return output(program("openssl"), "x509", "-noout", "-serial", stdin=handshake)


def test_redis_cli_gets_the_permissions_of_its_token(server: SecureServer) -> None:
    cli = redis_cli(server)
    assert "NOAUTH Authentication required." in output(*cli, "GET", "a")

    admin = {"REDISCLI_AUTH": server.admin_token}
    assert output(*cli, "SET", "a", 1, environment=admin) == "OK"
    assert output(*cli, "GET", "a", environment=admin) == "1"

    reader = {"REDISCLI_AUTH": server.reader_token}
    assert "NOPERM" in output(*cli, "--user", "reader", "SET", "a", 2, environment=reader)
    assert output(*cli, "--no-raw", "KEYS", "*", environment=reader) == '1) "a"'


def test_curl_gets_the_permissions_of_its_token(server: SecureServer) -> None:
    assert output(*redis_cli(server), "--no-auth-warning", "-a", server.admin_token, "SET", "a", 1) == "OK"
    request = curl(server, "/v1/keys/a")

    assert output(*request, "-u", f"reader:{server.reader_token}") == "1"
    assert output(*request, "-H", f"Authorization: Bearer {server.reader_token}") == "1"
    assert '"code":"forbidden"' in output(*request, "-u", f"reader:{server.reader_token}", "-X", "PUT", "-d", 2)
    assert '"code":"unauthenticated"' in output(*request)


def test_a_client_without_tls_learns_that_the_port_requires_it(server: SecureServer) -> None:
    assert '"code":"tls-required"' in output(program("curl"), "--silent", f"http://localhost:{server.https_port}/v1/keys/a")
    assert "this port requires TLS" in output(program("redis-cli"), "-h", "localhost", "-p", server.resp_port, "GET", "a")


def test_a_reload_serves_the_renewed_certificate(server: SecureServer) -> None:
    old_serial = certificate_serial(server, "-tls1_3")
    assert certificate_serial(server, "-tls1_2") == old_serial

    output(server.lab.kvd, "cert", "new", server.tls_dir)
    server.administer("reload")
    assert certificate_serial(server, "-tls1_3") != old_serial


def test_a_client_certificate_replaces_the_token(server: SecureServer) -> None:
    output(server.lab.kvd, "cert", "client", server.tls_dir, "reader")
    server.configure({"tls.client_ca": str(server.ca)})
    server.administer("reload")

    request = curl(server, "/v1/whoami")
    assert '"name":"reader"' in output(*request, "--cert", server.tls_dir / "reader.pem", "--key", server.tls_dir / "reader.key")
    assert run(*request, "-u", f"reader:{server.reader_token}").returncode != 0, "a client without a certificate was accepted"
