"""Compares the cases with the commands and routes that a running server lists."""

from collections import Counter

from harness.server import Server
from memory.cases import CASES
from memory.redis_cases import EXEMPT
from memory.test_bound import SAMPLE

# This is the position of the subcommands in an entry of COMMAND's reply.
SUBCOMMANDS = 9


def test_each_command_has_a_case(server: Server) -> None:
    entries = server.call("COMMAND")
    commands = {entry[0].decode() for entry in entries}
    subcommands = {each[0].decode().replace("|", " ") for entry in entries for each in entry[SUBCOMMANDS]}
    containers = {name.split()[0] for name in subcommands}

    subjects = {subject for case in CASES if not case.is_http for subject in case.subjects}
    covered = {subject if subject.split()[0] in containers else subject.split()[0] for subject in subjects} | set(EXEMPT)

    assert not (commands - containers | subcommands) - covered, "add cases for these commands to redis_cases.py"
    assert not covered - commands - subcommands, "the server does not have these commands"


def test_each_route_has_a_case(server: Server) -> None:
    paths = server.get_json("/openapi.json")["paths"]
    routes = {f"{method.upper()} {path}" for path, methods in paths.items() for method in methods if method != "parameters"}

    covered = {subject for case in CASES if case.is_http for subject in case.subjects}

    assert not routes - covered, "add cases for these routes to rest_cases.py"
    assert not covered - routes, "the server does not have these routes"


def test_each_name_selects_one_case() -> None:
    counts = Counter(case.name for case in CASES)
    sampled = {name for behaviours in SAMPLE.values() for names in behaviours.values() for name in names.split()}

    assert not [name for name in sampled | set(counts) if counts[name] != 1]
