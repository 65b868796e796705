"""Generates clients with the commands in docs/rest.md, and runs the manual's programs and the scenarios in clients/.

WORK_DIR names a directory for the generated code, and MYPY the path of mypy.
"""

import os
import re
import shutil
import sys
import unittest
from pathlib import Path

from servers import EXAMPLES, Server, run, serve

MANUAL_URL = "http://127.0.0.1:7480"
WORK_DIR = Path(os.environ["WORK_DIR"])


def manual_block(heading: str, language: str, server: Server) -> str:
    """Returns the first code block in `language` after a heading of the manual, adapted to the test's server."""
    manual = (EXAMPLES.parent / "docs/rest.md").read_text()
    block = re.search(rf"^### {heading}\n.*?^```{language}\n(.*?)^```", manual, re.DOTALL | re.MULTILINE)
    assert block, f"docs/rest.md has no {language} block under {heading}"
    assert MANUAL_URL in block[1], f"the {language} block under {heading} must name the server as {MANUAL_URL}"
    return block[1].replace(MANUAL_URL, server.url)


class GeneratedClients(unittest.TestCase):
    def setUp(self) -> None:
        self.open_server = self.enterContext(serve())
        self.secure_server = self.enterContext(serve(needs_token=True))

    def generate(self, heading: str) -> Path:
        """Runs the manual's commands in a new directory, which it returns. The pinned packages replace the installations."""
        directory = WORK_DIR / heading.lower()
        if directory.exists():
            shutil.rmtree(directory)
        directory.mkdir(parents=True)
        (directory / "node_modules").symlink_to(EXAMPLES / "node_modules")
        shutil.copy(EXAMPLES / "package.json", directory)

        lines = manual_block(heading, "sh", self.open_server).splitlines()
        script = "\n".join(line for line in lines if not line.startswith(("pip install", "npm install")))
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        # The generator ends before Java's optimizing compiler would pay off.
        variables = {"PATH": path, "JAVA_OPTS": "-XX:TieredStopAtLevel=1"}
        run(["sh", "-ec", script], self.open_server.environment() | variables, directory)
        return directory

    def test_python(self) -> None:
        directory = self.generate("Python")
        (directory / "manual.py").write_text(manual_block("Python", "python", self.open_server))
        shutil.copy(EXAMPLES / "tests/clients/scenario.py", directory)
        paths = {"PYTHONPATH": "kvd-api", "MYPYPATH": "kvd-api"}

        printed = run([sys.executable, "manual.py"], self.open_server.environment() | paths, directory)
        self.assertEqual(printed, "['greeting']\n")
        run([sys.executable, "scenario.py"], self.secure_server.environment() | paths, directory)

        # Errors within the generated code are not reported.
        mypy_flags = ["--strict", "--follow-imports=silent", f"--python-executable={sys.executable}"]
        run([os.environ["MYPY"], *mypy_flags, "scenario.py"], self.open_server.environment() | paths, directory)

    def test_typescript(self) -> None:
        directory = self.generate("TypeScript")
        (directory / "manual.ts").write_text(manual_block("TypeScript", "ts", self.open_server))
        shutil.copy(EXAMPLES / "tests/clients/scenario.ts", directory)
        shutil.copy(EXAMPLES / "tsconfig.json", directory)

        run([directory / "node_modules/.bin/tsc"], self.open_server.environment(), directory)
        printed = run(["node", "--import", "tsx", "manual.ts"], self.open_server.environment(), directory)
        self.assertEqual(printed, "hello\n")
        run(["node", "--import", "tsx", "scenario.ts"], self.secure_server.environment(), directory)
