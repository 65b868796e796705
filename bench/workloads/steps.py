"""Work at sizes on both sides of the thresholds at which kvd changes its way of working."""

import json
import math
from collections.abc import Sequence

from .datasets import key_name
from .scripts import INCREMENT, large_library, large_script, script_with_constants, sha
from .step_runner import CONNECTIONS, Exchange, Step, Work

KB = 1_000
OK = b"OK"


def load_script(script: str) -> Exchange:
    return ("SCRIPT", "LOAD", script), sha(script).encode()


def increments(command: str, targets: Sequence[str], setup: Sequence[Exchange]) -> Work:
    """Calls the scripts or functions in turn. Each call increments the key of its connection."""

    def request(connection: int, turn: int) -> list[Exchange]:
        target = targets[(turn * CONNECTIONS + connection) % len(targets)]
        return [((command, target, 1, key_name(connection)), turn + 1)]

    return Work(setup, request, period=math.ceil(len(targets) / CONNECTIONS))


def evalsha(scripts: Sequence[str], *setup: Exchange) -> Work:
    return increments("EVALSHA", list(map(sha, scripts)), [*map(load_script, scripts), *setup])


def evalsha_large(kilobytes: int) -> Work:
    script = large_script(kilobytes * KB)
    return evalsha([script], (("EVALSHA", sha(script), 1, "queue", "operation_1"), 1))


def eval_large(kilobytes: int) -> Work:
    return increments("EVAL", [large_script(kilobytes * KB)], [])


def fcall_large(kilobytes: int) -> Work:
    load: Exchange = ("FUNCTION", "LOAD", large_library(kilobytes * KB)), b"large"
    return increments("FCALL", ["increment"], [load, (("FCALL", "operation_1", 1, "queue"), 1)])


def many_constants(count: int) -> Work:
    return evalsha([script_with_constants(12 * KB, variant) for variant in range(count)])


def many_scripts(count: int) -> Work:
    return evalsha([large_script(96 * KB, variant) for variant in range(count)])


def checked_script(condition: str, *setup: Exchange) -> Work:
    """Calls a script whose work is the evaluation of `condition`, and which fails unless that is true."""
    return evalsha([f"assert({condition})\n{INCREMENT}"], *setup)


def decode_json(kilobytes: int) -> Work:
    def job(number: int) -> object:
        return {"id": 100_000 + number, "name": f"job-{number:06}", "tags": ["mail", "daily"], "done": False}

    count = kilobytes * KB // len(f"{json.dumps(job(0))}, ")
    document = json.dumps([job(number) for number in range(count)])
    return checked_script(f"#cjson.decode(redis.call('GET', 'document')) == {count}", (("SET", "document", document), OK))


SCRIPT_STEPS = [
    Step("evalsha", "EVALSHA of a script of {} KB", (1, 48, 96, 400, 2_000), evalsha_large),
    Step("fcall", "FCALL in a library of {} KB", (1, 48, 96, 400, 2_000), fcall_large),
    Step("eval", "EVAL of a script of {} KB", (1, 48, 96, 400), eval_large),
    Step("constants", "EVALSHA of {} scripts with 12 KB of string constants, in turn", (4, 24), many_constants),
    Step("many-scripts", "EVALSHA of {} scripts of 96 KB, in turn", (8, 40, 150), many_scripts),
    Step("json", "A script that decodes {} KB of JSON", (30, 120, 500), decode_json),
]

STEPS = SCRIPT_STEPS
