"""Work at sizes on both sides of the thresholds at which kvd changes its way of working. docs/bench/steps.md lists them."""

import functools
import json
import math
from collections.abc import Callable, Sequence

from harness.resp import Argument

from .datasets import key_name, member_name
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


def counting_loop(thousands: int) -> Work:
    count = thousands * 1_000
    return checked_script(f"(function() local sum = 0 for _ = 1, {count} do sum = sum + 1 end return sum end)() == {count}")


def script_memory(kilobytes: int) -> Work:
    """Keeps different strings of 10 KB, which take little time to create."""
    count = kilobytes // 10
    keep = f"local text, kept = redis.call('GET', 'text'), {{}} for index = 1, {count} do kept[index] = index .. text end"
    return checked_script(f"(function() {keep} return #kept end)() == {count}", (("SET", "text", "v" * 10 * KB), OK))


def script_keys(count: int) -> Work:
    total = f"local sum = 0 for index = 1, {count} do sum = sum + redis.call('GET', 'one:' .. index) end"
    ones: list[Exchange] = [(("SET", f"one:{index}", 1), OK) for index in range(1, count + 1)]
    return checked_script(f"(function() {total} return sum end)() == {count}", *ones)


def script_reply(size: int) -> Work:
    script = "return redis.call('GET', KEYS[1])"
    value = b"v" * size
    return reads([load_script(script), (("SET", "key", value), OK)], (("EVALSHA", sha(script), 1, "key"), value))


def reads(setup: Sequence[Exchange], *request: Exchange) -> Work:
    return Work(setup, lambda _connection, _turn: request)


def writes(request: Callable[[str, int], list[Exchange]], setup: Callable[[str], list[Exchange]] = lambda _: []) -> Work:
    """Gives each connection its own key. `request` also gets the number of the connection's earlier requests."""
    exchanges = [exchange for connection in range(CONNECTIONS) for exchange in setup(key_name(connection))]
    return Work(exchanges, lambda connection, turn: request(key_name(connection), turn))


def changing_value(size: int, turn: int) -> bytes:
    return (b"v", b"w")[turn % 2] * size


@functools.cache
def names(count: int, prefix: str = "") -> list[bytes]:
    return [f"{prefix}{member_name(number)}".encode() for number in range(count)]


def pairs(keys: Sequence[bytes], value: Argument) -> list[Argument]:
    return [word for key in keys for word in (key, value)]


def strings(count: int, value: bytes = b"v") -> list[Exchange]:
    return [(("MSET", *pairs(names(count), value)), OK)]


def get(size: int) -> Work:
    value = b"v" * size
    return reads([(("SET", "key", value), OK)], (("GET", "key"), value))


def set_string(size: int) -> Work:
    return writes(lambda key, turn: [(("SET", key, changing_value(size, turn)), OK)])


def setrange(size: int) -> Work:
    return writes(
        lambda key, turn: [(("SETRANGE", key, size // 2, changing_value(8, turn)), size)],
        lambda key: [(("SET", key, "s" * size), OK)],
    )


def bitcount(size: int) -> Work:
    return reads([(("SET", "key", b"\x01" * size), OK)], (("BITCOUNT", "key"), size))


def lcs(size: int) -> Work:
    return reads(
        [(("MSET", "first", "ab" * (size // 2), "second", "ba" * (size // 2)), OK)], (("LCS", "first", "second", "LEN"), size - 1)
    )


def mget(count: int) -> Work:
    return reads(strings(count), (("MGET", *names(count)), [b"v"] * count))


def exists(count: int) -> Work:
    return reads(strings(count), (("EXISTS", *names(count)), count))


def mset(count: int) -> Work:
    return writes(lambda key, turn: [(("MSET", *pairs(names(count, key), changing_value(8, turn))), OK)])


def delete(count: int) -> Work:
    return writes(lambda key, _: [(("MSET", *pairs(names(count, key), "v")), OK), (("DEL", *names(count, key)), count)])


def scan(count: int) -> Work:
    """Scans fewer keys than any count, so that all servers return the same keys in one page."""
    return reads(strings(500), (("SCAN", 0, "MATCH", member_name(0), "COUNT", count), [b"0", names(1)]))


def pipelined_gets(count: int) -> Work:
    value = b"v" * 64
    return reads(strings(count, value), *((("GET", key), value) for key in names(count)))


def pipelined_sets(count: int) -> Work:
    return writes(lambda key, turn: [(("SET", name, changing_value(64, turn)), OK) for name in names(count, key)])


def transaction(count: int) -> Work:
    def request(key: str, turn: int) -> list[Exchange]:
        queued: list[Exchange] = [(("INCR", name), b"QUEUED") for name in names(count, key)]
        return [(("MULTI",), OK), *queued, (("EXEC",), [turn + 1] * count)]

    return writes(request)


def hincrby(fields: int) -> Work:
    return writes(
        lambda key, turn: [(("HINCRBY", key, member_name(fields // 2), 1), 100_001 + turn)],
        lambda key: [(("HSET", key, *pairs(names(fields), 100_000)), fields)],
    )


def hset(size: int) -> Work:
    return writes(
        lambda key, turn: [(("HSET", key, "field", changing_value(size, turn)), 0)],
        lambda key: [(("HSET", key, "field", "s" * size), 1)],
    )


def hget(size: int) -> Work:
    value = b"v" * size
    return reads([(("HSET", "key", "field", value), 1)], (("HGET", "key", "field"), value))


def lrange(count: int) -> Work:
    return reads([(("RPUSH", "key", *names(count)), count)], (("LRANGE", "key", 0, -1), names(count)))


def pipelined_lrem(count: int) -> Work:
    """Searches a whole list in a write command that follows another write."""
    return writes(
        lambda key, turn: [(("INCR", f"{key}:searches"), turn + 1), (("LREM", key, 0, member_name(count)), 0)],
        lambda key: [(("RPUSH", key, *names(count)), count)],
    )


def long_lrange(count: int) -> Work:
    elements = [b"v" * KB] * count
    return reads([(("RPUSH", "key", *elements), count)], (("LRANGE", "key", 0, -1), elements))


def smembers(count: int) -> Work:
    return reads([(("SADD", "key", *names(count)), count)], (("SMEMBERS", "key"), set(names(count))))


def lpos(count: int) -> Work:
    return reads([(("RPUSH", "key", *names(count)), count)], (("LPOS", "key", names(count)[-1]), count - 1))


def push_and_trim(count: int) -> Work:
    return writes(
        lambda key, _: [(("RPUSH", key, *names(count)), count + 1), (("LTRIM", key, 0, 0), OK)],
        lambda key: [(("RPUSH", key, "first"), 1)],
    )


SCRIPT_STEPS = [
    Step("evalsha", "EVALSHA of a script of {} KB", (1, 48, 96, 400, 2_000), evalsha_large),
    Step("fcall", "FCALL in a library of {} KB", (1, 48, 96, 400, 2_000), fcall_large),
    Step("eval", "EVAL of a script of {} KB", (1, 48, 96, 400), eval_large),
    Step("constants", "EVALSHA of {} scripts with 12 KB of string constants, in turn", (4, 24), many_constants),
    Step("many-scripts", "EVALSHA of {} scripts of 96 KB, in turn", (8, 40, 150), many_scripts),
    Step("json", "A script that decodes {} KB of JSON", (30, 120, 500), decode_json),
    Step("script-time", "A script that counts to {},000", (20, 100, 500), counting_loop),
    Step("script-memory", "A script that holds {} KB of strings", (1_000, 2_500), script_memory),
    Step("script-keys", "A script that reads {} keys", (480, 540), script_keys),
    Step("script-reply", "A script that returns {} B", (250_000, 270_000), script_reply),
]

DATA_STEPS = [
    Step("get", "GET of {} B", (16_000, 17_000, 250_000, 270_000, 1_000_000, 1_100_000), get),
    Step("set", "SET of {} B", (7_800, 8_400, 16_000, 17_000, 250_000, 270_000), set_string),
    Step("setrange", "SETRANGE of 8 B in {} B", (16_000, 17_000), setrange),
    Step("bitcount", "BITCOUNT of {} B", (1_000_000, 1_100_000), bitcount),
    Step("lcs", "LCS of two strings of {} B", (500, 520), lcs),
    Step("mget", "MGET of {} keys", (120, 136, 4_000, 4_200), mget),
    Step("exists", "EXISTS of {} keys", (500, 530), exists),
    Step("mset", "MSET of {} keys", (60, 70, 2_000, 2_100), mset),
    Step("del", "MSET and DEL of {} keys", (4_000, 4_200), delete),
    Step("scan", "SCAN of 500 keys with COUNT {}", (1_000, 1_001), scan),
    Step("get-pipeline", "A pipeline of {} GETs", (16, 17, 400, 500, 1_100), pipelined_gets),
    Step("set-pipeline", "A pipeline of {} SETs", (16, 17, 1_000, 1_100), pipelined_sets),
    Step("multi", "MULTI with {} INCRs", (2_000, 2_100), transaction),
    Step("hincrby", "HINCRBY among {} fields", (40, 50, 128, 129), hincrby),
    Step("hset", "HSET of {} B", (3_900, 4_100, 250_000, 270_000), hset),
    Step("hget", "HGET of {} B", (250_000, 270_000, 1_000_000, 1_100_000), hget),
    Step("lrange", "LRANGE of {} short elements", (4_000, 4_200), lrange),
    Step("lrem", "INCR and LREM among {} elements", (250, 270, 4_000, 4_200), pipelined_lrem),
    Step("lrange-bytes", "LRANGE of {} elements of 1 KB", (250, 270, 1_000, 1_100), long_lrange),
    Step("smembers", "SMEMBERS of {} members", (3_700, 4_200), smembers),
    Step("lpos", "LPOS of the last of {} elements", (4_000, 4_200, 60_000, 70_000), lpos),
    Step("rpush", "RPUSH and LTRIM of {} elements", (4_000, 4_200), push_and_trim),
]

STEPS = [*SCRIPT_STEPS, *DATA_STEPS]
