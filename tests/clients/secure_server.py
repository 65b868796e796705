"""A server with TLS and tokens, set up as described in docs/SECURITY.md."""

import re
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager

from harness.checks import expect
from harness.commands import describe, run
from harness.process import Lab
from harness.server import Server


class SecureServer(Server):
    """Its RESP port and `https_port` require TLS. The token `ops` is an admin, and the token `reader` can only read."""

    def __init__(self, lab: Lab) -> None:
        super().__init__(lab)
        self.tls_dir = lab.directory / "tls"
        self.ca = self.tls_dir / "ca.pem"
        self.tokens_file = lab.directory / "tokens.toml"
        self.https_port = lab.reserve_port()

        self.configure(
            {
                "server.listen": [self.http_address, f"tls:127.0.0.1:{self.https_port}"],
                "resp.listen": f"tls:{self.resp_address}",
                "security.tokens": str(self.tokens_file),
                "log.format": "json",
            }
        )
        self._create_certificate()
        self.admin_token = self.administer("token", "create", "ops", "--admin")
        self.reader_token = self.administer("token", "create", "reader", "--read")

    def _create_certificate(self) -> None:
        """Uses the settings that `kvd cert new` prints, to check that they work."""
        created = run(self.lab.kvd, "cert", "new", self.tls_dir.name, "--host", "localhost", directory=self.lab.directory)
        expect(created.returncode == 0, describe(created))

        [section] = re.findall(r"^\[tls\].*?^key[^\n]*", created.stderr, re.MULTILINE | re.DOTALL)
        self.configure({f"tls.{name}": value for name, value in tomllib.loads(section)["tls"].items()})

    def administer(self, *arguments: object) -> str:
        """Runs a command of kvd that must succeed, and returns its output."""
        result = self.kvd(*arguments)
        expect(result.returncode == 0, describe(result))
        return result.stdout.strip()


@contextmanager
def running_secure_server(lab: Lab) -> Iterator[SecureServer]:
    """Yields a running server. Afterwards, checks that it has written no secret to its log or its file of tokens."""
    server = SecureServer(lab).start_and_wait()
    yield server
    server.stop()

    for path in (server.log, server.tokens_file):
        for secret in (server.admin_token, server.reader_token):
            expect(secret not in path.read_text(), f"{path} contains a secret")
