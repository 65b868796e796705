"""Generates clients with the commands in docs/rest.md, and runs the manual's programs and the scenarios in clients/."""

import os
import re
import secrets
import shutil
import sys
from pathlib import Path
from urllib.parse import urljoin

import pytest

from harness.commands import ROOT, output
from harness.process import Lab, spawn
from harness.programs import program
from harness.server import Server

MANUAL_URL = "http://127.0.0.1:7480"
SCENARIOS = Path(__file__).parent / "clients"


@pytest.fixture
def secure_server(lab: Lab) -> Server:
    return Server(lab, "secure", token=secrets.token_hex(32)).start_and_wait()


def manual_block(heading: str, language: str, server: Server) -> str:
    """Returns the first code block in `language` after a heading of the manual, adapted to the test's server."""
    manual = (ROOT / "docs/rest.md").read_text()
    block = re.search(rf"^### {heading}\n.*?^```{language}\n(.*?)^```", manual, re.DOTALL | re.MULTILINE)
    assert block, f"docs/rest.md has no {language} block under {heading}"
    assert MANUAL_URL in block[1], f"the {language} block under {heading} must name the server as {MANUAL_URL}"
    return block[1].replace(MANUAL_URL, server.url)


def generate(heading: str, server: Server, directory: Path) -> None:
    """Runs the manual's commands, except for the installations, which the pinned packages replace."""
    lines = manual_block(heading, "sh", server).splitlines()
    script = "\n".join(line for line in lines if not line.startswith(("pip install", "npm install")))

    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    # The generator ends before Java's optimizing compiler would pay off.
    output("sh", "-ec", script, environment={"PATH": path, "JAVA_OPTS": "-XX:TieredStopAtLevel=1"}, directory=directory)


@pytest.mark.needs("java", "curl")
def test_python(lab: Lab, server: Server, secure_server: Server) -> None:
    generate("Python", server, lab.directory)
    (lab.directory / "kvd_api").symlink_to("kvd-api/kvd_api")
    (lab.directory / "manual.py").write_text(manual_block("Python", "python", server))
    shutil.copy(SCENARIOS / "scenario.py", lab.directory)

    # The type check runs while the programs do. Errors within the generated code are not reported.
    type_check = spawn(lab, "mypy", sys.executable, "-m", "mypy", "--strict", "--follow-imports=silent", "scenario.py")
    assert output(sys.executable, "manual.py", directory=lab.directory) == "['greeting']"
    output(sys.executable, "-m", "pytest", "scenario.py", environment=secure_server.client_environment(), directory=lab.directory)
    type_check.wait_for_success()


@pytest.mark.needs("generator-python")
def test_openapi_python_client(lab: Lab, secure_server: Server) -> None:
    python = program("generator-python")
    source = ["--url", f"{secure_server.url}/openapi.json"]
    # The generator formats its output with the ruff of its own environment.
    environment = {"PATH": f"{python.parent}{os.pathsep}{os.environ['PATH']}", **secure_server.client_environment()}
    options = ["--meta", "none", "--output-path", "kvd_api"]
    output(python, "-m", "openapi_python_client", "generate", *source, *options, environment=environment, directory=lab.directory)

    shutil.copy(SCENARIOS / "defaults.py", lab.directory)
    output(python, "-m", "pytest", "defaults.py", environment=environment, directory=lab.directory)


def test_hey_api(lab: Lab, secure_server: Server) -> None:
    (lab.directory / "node_modules").symlink_to(program("example-packages"))
    for source in [ROOT / "examples/package.json", ROOT / "examples/tsconfig.json", SCENARIOS / "hey-api.ts"]:
        shutil.copy(source, lab.directory)
    generator = lab.directory / "node_modules/.bin/openapi-ts"
    output(generator, "--input", f"{secure_server.url}/openapi.json", "--output", "./kvd-api", directory=lab.directory)

    type_check = spawn(lab, "tsc", lab.directory / "node_modules/.bin/tsc")
    node = [program("node"), "--import", "tsx"]
    output(*node, "hey-api.ts", environment=secure_server.client_environment(), directory=lab.directory)
    type_check.wait_for_success()


@pytest.mark.parametrize("base", ["http://127.0.0.1:9000", "https://kv.example.com/kvd"])
def test_the_document_names_the_server_that_served_it(server: Server, base: str) -> None:
    [named] = server.get_json("/openapi.json")["servers"]
    assert urljoin(f"{base}/openapi.json", named["url"]) == f"{base}/"


def test_typescript(lab: Lab, server: Server, secure_server: Server) -> None:
    (lab.directory / "node_modules").symlink_to(program("example-packages"))
    for source in [ROOT / "examples/package.json", ROOT / "examples/tsconfig.json", SCENARIOS / "scenario.ts"]:
        shutil.copy(source, lab.directory)
    generate("TypeScript", server, lab.directory)
    (lab.directory / "manual.ts").write_text(manual_block("TypeScript", "ts", server))

    type_check = spawn(lab, "tsc", lab.directory / "node_modules/.bin/tsc")
    node = [program("node"), "--import", "tsx"]
    assert output(*node, "manual.ts", directory=lab.directory) == "hello"
    output(*node, "scenario.ts", environment=secure_server.client_environment(), directory=lab.directory)
    type_check.wait_for_success()
