"""Opens the data of earlier releases. compat/README.md describes the checks."""

import secrets
import shutil
import sys
import tarfile

import pytest

from harness.checks import wait_until
from harness.commands import ROOT, output
from harness.process import Lab, spawn
from harness.programs import program
from harness.server import Server

COMPAT = ROOT / "tests/compat"

# opens.py has its own timeouts.
TIMEOUT_S = 1_800


def test_the_data_is_as_the_releases_wrote_it() -> None:
    output("sha256sum", "--check", "--quiet", "SHA256SUMS", directory=COMPAT)

    listed = {line.split(maxsplit=1)[1] for line in (COMPAT / "SHA256SUMS").read_text().splitlines()}
    assert {str(path.relative_to(COMPAT)) for path in (COMPAT / "data").rglob("*") if path.is_file()} == listed


def test_released_data_opens(lab: Lab) -> None:
    print(output(sys.executable, "-B", COMPAT / "opens.py", lab.bin_dir, timeout_s=TIMEOUT_S))


@pytest.mark.parametrize("release", ["0.3.0", "0.4.0"])
def test_a_released_redis_mirror_resumes(lab: Lab, release: str) -> None:
    fixture = COMPAT / f"data/{release}/redis-mirror"
    with tarfile.open(f"{fixture}.tar.xz") as archive:
        archive.extractall(lab.directory)
    target = Server(lab, fixture.name).start_and_wait()

    # The snapshot has the replication ID that the mirror knows, and one element that the target lacks.
    source = Server(lab, "source", {"repl-diskless-sync-delay": 0}, peer=program("valkey-server"))
    shutil.copy(f"{fixture}.rdb", source.data_dir / "dump.rdb")
    source.start_and_wait()
    stores = ["--from", f"redis://{source.resp_address}", "--to", target.url]

    mirror = spawn(lab, "mirror", lab.kvcli, "mirror", "run", *stores)
    wait_until("the missed element", lambda: target.get_json("/v1/members/list?db=3")["length"] == 3)
    source.call("DEL", "hash")
    wait_until("the deletion", lambda: target.call("EXISTS", "hash") == 0)

    output(lab.kvcli, "mirror", "cutover", *stores)
    mirror.wait_for_success()
    output(lab.kvcli, "mirror", "verify", *stores)
    assert target.call("APPEND", "string", "b") == 2


def test_recorded_settings_apply(lab: Lab) -> None:
    unprotected = Server(lab, "store")
    shutil.copytree(COMPAT / "data/0.7.0/settings", unprotected.data_dir)

    unprotected.start()
    assert unprotected.wait() == 2
    refusal = unprotected.log.read_text()
    assert "--set security.tokens=/var/lib/kvd/tokens.toml" in refusal
    assert "--set history.versions=3" in refusal

    server = Server(lab, "store", {"history.versions": 3}, token=secrets.token_hex()).start_and_wait()
    assert server.call("CONFIG", "GET", "maxmemory") == [b"maxmemory", b"%d" % (100 << 20)]
