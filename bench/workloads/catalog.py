"""The cases for all data commands, and the data sets on which each of them runs."""

from .case import Case, Effect
from .datasets import Dataset, Shape

# A data command has the flag `readonly` or `write`, or is listed here.
UNFLAGGED_DATA_COMMANDS = {"EVAL", "EVALSHA", "EXEC", "FCALL", "MULTI", "PUBLISH", "SPUBLISH", "WATCH"}
# kvd replies to these commands with an error. OBJECT FREQ works only if the memory policy evicts keys.
REJECTED_COMMANDS = {"OBJECT FREQ", "OBJECT IDLETIME"}
# These commands have the flag `write`, but change no key.
LIBRARY_COMMANDS = {"FUNCTION DELETE", "FUNCTION FLUSH", "FUNCTION LOAD", "FUNCTION RESTORE"}

EXPIRE_KEY = "EXPIRE {key} 3600"
EXPIRE_FIELD = "HEXPIRE {key} {number} FIELDS 1 {member}"
DELIVER_ALL = "XREADGROUP GROUP group consumer STREAMS {key} >"
AWAIT_ENTRY = "XREADGROUP GROUP group {unique} COUNT 1 BLOCK 0 STREAMS {key} >"

STRINGS = [
    Case("GET {key}"),
    Case("MGET {key} {neighbour}"),
    Case("GETRANGE {key} 16 47"),
    Case("SUBSTR {key} 16 47"),
    Case("STRLEN {key}"),
    Case("DIGEST {key}"),
    Case("SET {key} {new_value}", Effect.ALTERS),
    Case("SET {key} {new_value} EX 3600", Effect.ALTERS, note="EX"),
    Case("SETEX {key} 3600 {new_value}", Effect.ALTERS),
    Case("PSETEX {key} 3600000 {new_value}", Effect.ALTERS),
    Case("SETNX {destination} {value}", Effect.PER_KEY),
    Case("GETSET {key} {value}", Effect.UPDATES),
    Case("MSET {key} {value} {neighbour} {value}", Effect.UPDATES),
    Case("MSETEX 2 {key} {value} {neighbour} {value} EX 3600", Effect.ALTERS),
    Case("MSETNX {destination} {value} {unique} {value}", Effect.PER_KEY),
    Case("RESTORE {key} 0 {payload} REPLACE", Effect.UPDATES),
    Case("RESTORE-ASKING {key} 0 {payload} REPLACE", Effect.UPDATES),
    Case("APPEND {key} {unique}", Effect.ALTERS),
    Case("SETRANGE {key} 16 {unique}", Effect.ALTERS),
    Case("GETDEL {key}", Effect.PER_KEY),
    Case("DELEX {key} IFEQ {value}", Effect.PER_KEY),
    Case("DELIFEQ {key} {value}", Effect.PER_KEY),
]

EXPIRY = [
    Case("TTL {key}", setup=EXPIRE_KEY),
    Case("PTTL {key}", setup=EXPIRE_KEY),
    Case("EXPIRETIME {key}", setup=EXPIRE_KEY),
    Case("PEXPIRETIME {key}", setup=EXPIRE_KEY),
    Case("EXPIRE {key} {number}", Effect.UPDATES, setup=EXPIRE_KEY),
    Case("PEXPIRE {key} {number}", Effect.UPDATES, setup=EXPIRE_KEY),
    Case("EXPIREAT {key} {unix_s}", Effect.UPDATES, setup=EXPIRE_KEY),
    Case("PEXPIREAT {key} {unix_ms}", Effect.UPDATES, setup=EXPIRE_KEY),
    Case("GETEX {key} EX {number}", Effect.UPDATES, setup=EXPIRE_KEY),
    Case("PERSIST {key}", Effect.PER_KEY, setup=EXPIRE_KEY),
]

METADATA = [
    Case("EXISTS {key}"),
    Case("TOUCH {key}"),
    Case("TYPE {key}"),
    Case("OBJECT ENCODING {key}"),
    Case("OBJECT REFCOUNT {key}"),
    Case("MEMORY USAGE {key}"),
]

WHOLE_KEYS = [
    Case("DUMP {key}"),
    Case("COPY {key} {destination}", Effect.PER_KEY),
    Case("RENAME {key} {destination}", Effect.PER_KEY),
    Case("RENAMENX {key} {destination}", Effect.PER_KEY),
    Case("MOVE {key} 1", Effect.PER_KEY),
    Case("DEL {key}", Effect.PER_KEY),
    Case("UNLINK {key}", Effect.PER_KEY),
]

DATABASES = [
    Case("DBSIZE"),
    Case("RANDOMKEY"),
    Case("KEYS *00", depth=1),
    Case("SCAN 0 COUNT 100"),
    Case("SWAPDB 0 1", Effect.ALTERS, depth=1),
    Case("FLUSHDB", Effect.ONCE),
    Case("FLUSHALL", Effect.ONCE),
]

MESSAGES = [
    Case("PUBLISH news {value}", subscription="SUBSCRIBE news"),
    Case("SPUBLISH news {value}", subscription="SSUBSCRIBE news"),
]

LONG_STRINGS = [
    Case("GET {key}", depth=1),
    Case("SET {key} {value}", Effect.UPDATES, depth=1),
    Case("EXPIRE {key} {number}", Effect.ALTERS, depth=1),
    Case("APPEND {key} {unique}", Effect.ALTERS),
    Case("SETRANGE {key} {index} {unique}", Effect.ALTERS),
    Case("SETBIT {key} {bit} 0", Effect.PER_MEMBER),
]

COUNTERS = [
    Case("INCR {key}", Effect.UPDATES),
    Case("DECR {key}", Effect.UPDATES),
    Case("INCRBY {key} 5", Effect.UPDATES),
    Case("DECRBY {key} 5", Effect.UPDATES),
    Case("INCRBYFLOAT {key} 0.5", Effect.ALTERS),
]

BITMAPS = [
    Case("GETBIT {key} {bit}"),
    Case("BITCOUNT {key}"),
    Case("BITPOS {key} 1 {index}"),
    Case("BITFIELD_RO {key} GET u4 {bit}"),
    Case("BITOP XOR {destination} {key} {neighbour}", Effect.UPDATES),
    Case("BITFIELD {key} INCRBY u4 {bit} 1", Effect.PER_MEMBER, note="INCRBY"),
    Case("SETBIT {key} {bit} 0", Effect.PER_MEMBER),
]

HYPERLOGLOGS = [
    Case("PFCOUNT {key}", note="of an unchanged key", setup="PFCOUNT {key}"),
    Case("PFCOUNT {key} {neighbour}", note="of two keys"),
    Case("PFADD {key} {unique}", Effect.PER_MEMBER, allows_empty=True),
    Case("PFMERGE {destination} {key} {neighbour}", Effect.PER_KEY),
]

HASHES = [
    Case("HGET {key} {member}"),
    Case("HMGET {key} {member} {member} {member}"),
    Case("HEXISTS {key} {member}"),
    Case("HSTRLEN {key} {member}"),
    Case("HLEN {key}"),
    Case("HGETALL {key}"),
    Case("HKEYS {key}"),
    Case("HVALS {key}"),
    Case("HRANDFIELD {key}"),
    Case("HSCAN {key} 0 COUNT 100"),
    Case("HSET {key} {member} {unix_ms}", Effect.UPDATES, allows_empty=True),
    Case("HMSET {key} {member} {unix_s}", Effect.UPDATES),
    Case("HINCRBY {key} {member} 1", Effect.UPDATES),
    Case("HINCRBYFLOAT {key} {member} 0.5", Effect.ALTERS),
    Case("HSETNX {key} {unique} {number}", Effect.PER_MEMBER),
    Case("HDEL {key} {member}", Effect.PER_MEMBER),
    Case("HGETDEL {key} FIELDS 1 {member}", Effect.PER_MEMBER),
    Case("EXPIRE {key} {number}", Effect.ALTERS),
]

FIELD_EXPIRY = [
    Case("HTTL {key} FIELDS 1 {member}", setup=EXPIRE_FIELD),
    Case("HPTTL {key} FIELDS 1 {member}", setup=EXPIRE_FIELD),
    Case("HEXPIRETIME {key} FIELDS 1 {member}", setup=EXPIRE_FIELD),
    Case("HPEXPIRETIME {key} FIELDS 1 {member}", setup=EXPIRE_FIELD),
    Case("HEXPIRE {key} {number} FIELDS 1 {member}", Effect.UPDATES, setup=EXPIRE_FIELD),
    Case("HPEXPIRE {key} {number} FIELDS 1 {member}", Effect.UPDATES, setup=EXPIRE_FIELD),
    Case("HEXPIREAT {key} {unix_s} FIELDS 1 {member}", Effect.UPDATES, setup=EXPIRE_FIELD),
    Case("HGETEX {key} EX {number} FIELDS 1 {member}", Effect.UPDATES, setup=EXPIRE_FIELD),
    Case("HPEXPIREAT {key} {unix_ms} FIELDS 1 {member}", Effect.UPDATES, setup=EXPIRE_FIELD),
    Case("HSETEX {key} EX {number} FIELDS 1 {member} {unix_ms}", Effect.UPDATES, setup=EXPIRE_FIELD),
    Case("HPERSIST {key} FIELDS 1 {member}", Effect.PER_MEMBER, setup=EXPIRE_FIELD),
]

SCRIPTS_AND_TRANSACTIONS = [
    Case("EVAL_RO {read_field} 1 {key} {member}"),
    Case("EVALSHA_RO {read_field_sha} 1 {key} {member}"),
    Case("EVALSHA {token_bucket_sha} 1 {destination} 100000 10 {number}", Effect.UPDATES, note="of a token bucket"),
    Case("FCALL_RO read_field 1 {key} {member}"),
    Case("FCALL token_bucket 1 {destination} 100000 10 {number}", Effect.UPDATES, note="of a token bucket"),
    Case("EVAL {ten_writes} 1 {key} {number}", Effect.ALTERS, note="of 10 HSETs"),
    Case("MULTI ; HINCRBY {key} {member} 1 ; HINCRBY {key} {member} 1 ; EXEC", Effect.UPDATES),
    Case("WATCH {key} ; MULTI ; HINCRBY {key} {member} 1 ; EXEC", Effect.UPDATES, is_ordered=True),
]

LISTS = [
    Case("LLEN {key}"),
    Case("LINDEX {key} {index}"),
    Case("LRANGE {key} 0 9"),
    Case("LPOS {key} {member}", allows_empty=True),
    Case("SORT {key} ALPHA LIMIT 0 10"),
    Case("SORT_RO {key} ALPHA LIMIT 0 10"),
    Case("LSET {key} {index} {unique}", Effect.ALTERS),
    Case("LINSERT {key} BEFORE {member} {unique}", Effect.PER_MEMBER),
    Case("LREM {key} 1 {member}", Effect.PER_MEMBER),
    Case("LTRIM {key} 1 -1", Effect.PER_MEMBER),
    Case("LPUSH {key} {unique}", Effect.PER_MEMBER),
    Case("RPUSH {key} {unique}", Effect.PER_MEMBER),
    Case("LPUSHX {key} {unique}", Effect.PER_MEMBER),
    Case("RPUSHX {key} {unique}", Effect.PER_MEMBER),
    Case("LPOP {key}", Effect.PER_MEMBER),
    Case("RPOP {key}", Effect.PER_MEMBER),
    Case("BLPOP {key} 1", Effect.PER_MEMBER),
    Case("BRPOP {key} 1", Effect.PER_MEMBER),
    Case("LMPOP 1 {key} LEFT", Effect.PER_MEMBER),
    Case("BLMPOP 1 1 {key} LEFT", Effect.PER_MEMBER),
    Case("LMOVE {key} {neighbour} LEFT RIGHT", Effect.ALTERS),
    Case("BLMOVE {key} {neighbour} LEFT RIGHT 1", Effect.ALTERS),
    Case("RPOPLPUSH {key} {neighbour}", Effect.ALTERS),
    Case("BRPOPLPUSH {key} {neighbour} 1", Effect.ALTERS),
]

SETS = [
    Case("SCARD {key}"),
    Case("SISMEMBER {key} {member}"),
    Case("SMISMEMBER {key} {member} {member} {member}"),
    Case("SMEMBERS {key}"),
    Case("SRANDMEMBER {key}"),
    Case("SSCAN {key} 0 COUNT 100"),
    Case("SDIFF {key} {neighbour}"),
    Case("SINTER {key} {neighbour}"),
    Case("SUNION {key} {neighbour}"),
    Case("SINTERCARD 2 {key} {neighbour}"),
    Case("SDIFFSTORE {destination} {key} {neighbour}", Effect.UPDATES),
    Case("SINTERSTORE {destination} {key} {neighbour}", Effect.UPDATES),
    Case("SUNIONSTORE {destination} {key} {neighbour}", Effect.UPDATES),
    Case("SADD {key} {unique}", Effect.PER_MEMBER),
    Case("SREM {key} {member}", Effect.PER_MEMBER),
    Case("SPOP {key}", Effect.PER_MEMBER),
    Case("SMOVE {key} {destination} {member}", Effect.PER_MEMBER),
]

SORTED_SETS = [
    Case("ZCARD {key}"),
    Case("ZSCORE {key} {member}"),
    Case("ZMSCORE {key} {member} {member} {member}"),
    Case("ZRANK {key} {member}", allows_empty=True),
    Case("ZREVRANK {key} {member}", allows_empty=True),
    Case("ZCOUNT {key} {score} +inf"),
    Case("ZRANGE {key} 0 9"),
    Case("ZREVRANGE {key} 0 9 WITHSCORES"),
    Case("ZRANGEBYSCORE {key} {score} +inf LIMIT 0 10"),
    Case("ZREVRANGEBYSCORE {key} {score} -inf LIMIT 0 10"),
    Case("ZRANDMEMBER {key}"),
    Case("ZSCAN {key} 0 COUNT 100"),
    Case("ZDIFF 2 {key} {neighbour}"),
    Case("ZINTER 2 {key} {neighbour}"),
    Case("ZUNION 2 {key} {neighbour}"),
    Case("ZINTERCARD 2 {key} {neighbour}"),
    Case("ZRANGESTORE {destination} {key} 0 9", Effect.UPDATES),
    Case("ZDIFFSTORE {destination} 2 {key} {neighbour}", Effect.UPDATES),
    Case("ZINTERSTORE {destination} 2 {key} {neighbour}", Effect.UPDATES),
    Case("ZUNIONSTORE {destination} 2 {key} {neighbour}", Effect.UPDATES),
    Case("ZADD {key} CH {new_score} {member}", Effect.ALTERS),
    Case("ZINCRBY {key} 7 {member}", Effect.ALTERS),
    Case("ZREM {key} {member}", Effect.PER_MEMBER),
    Case("ZREMRANGEBYRANK {key} 0 0", Effect.PER_MEMBER),
    Case("ZREMRANGEBYSCORE {key} {score} {score}", Effect.PER_MEMBER),
    Case("ZPOPMIN {key}", Effect.PER_MEMBER),
    Case("ZPOPMAX {key}", Effect.PER_MEMBER),
    Case("BZPOPMIN {key} 1", Effect.PER_MEMBER),
    Case("BZPOPMAX {key} 1", Effect.PER_MEMBER),
    Case("ZMPOP 1 {key} MIN", Effect.PER_MEMBER),
    Case("BZMPOP 1 1 {key} MIN", Effect.PER_MEMBER),
]

LEXICAL_RANGES = [
    Case("ZLEXCOUNT {key} {lex} +"),
    Case("ZRANGEBYLEX {key} {lex} + LIMIT 0 10"),
    Case("ZREVRANGEBYLEX {key} {lex} - LIMIT 0 10"),
    Case("ZREMRANGEBYLEX {key} {lex} {lex}", Effect.PER_MEMBER),
]

LONG_SORTED_SET = [
    Case("ZSCORE {key} {member}"),
    Case("ZINCRBY {key} 7 {member}", Effect.UPDATES),
    Case("ZINCRBY {key} 7 {member}", Effect.UPDATES, depth=1),
]

GEO_SETS = [
    Case("GEOPOS {key} {member}"),
    Case("GEOHASH {key} {member}"),
    Case("GEODIST {key} {member} {shared_member}"),
    Case("GEORADIUS {key} {longitude} {latitude} 2 km"),
    Case("GEORADIUS_RO {key} {longitude} {latitude} 2 km"),
    Case("GEORADIUSBYMEMBER {key} {member} 2 km"),
    Case("GEORADIUSBYMEMBER_RO {key} {member} 2 km"),
    Case("GEOSEARCH {key} FROMMEMBER {member} BYBOX 4 4 km ASC"),
    Case("GEOSEARCHSTORE {destination} {key} FROMMEMBER {member} BYRADIUS 2 km", Effect.UPDATES),
    Case("GEOADD {key} {longitude} {latitude} {unique}", Effect.PER_MEMBER),
]

STREAMS = [
    Case("XLEN {key}"),
    Case("XRANGE {key} {score} + COUNT 10"),
    Case("XREVRANGE {key} {score} - COUNT 10"),
    Case("XREAD COUNT 10 STREAMS {key} {index}"),
    Case("XINFO STREAM {key}", allows_empty=True),
    Case("XINFO GROUPS {key}", allows_empty=True),
    Case("XSETID {key} {number}", Effect.UPDATES, is_ordered=True),
    Case("XADD {key} * field {unique}", Effect.PER_MEMBER),
    Case("XDEL {key} {score}", Effect.PER_MEMBER),
    Case("XTRIM {key} MAXLEN {shorter}", Effect.PER_MEMBER, is_ordered=True),
    Case("XREADGROUP GROUP group consumer COUNT 1 STREAMS {key} >", Effect.PER_MEMBER),
    Case("XGROUP CREATE {key} {unique} $ ; XGROUP DESTROY {key} {unique}", Effect.UPDATES),
    Case("XGROUP CREATECONSUMER {key} group {index} ; XGROUP DELCONSUMER {key} group {index}", Effect.UPDATES, allows_empty=True),
    Case("XGROUP SETID {key} group {score}", Effect.UPDATES, setup=DELIVER_ALL),
    Case("XINFO CONSUMERS {key} group", allows_empty=True, setup=DELIVER_ALL),
    Case("XPENDING {key} group - + 10", allows_empty=True, setup=DELIVER_ALL),
    Case("XCLAIM {key} group other 0 {score}", Effect.UPDATES, setup=DELIVER_ALL),
    Case("XAUTOCLAIM {key} group third 0 {score} COUNT 1", Effect.UPDATES, allows_empty=True, setup=DELIVER_ALL),
    Case("XACK {key} group {score}", Effect.PER_MEMBER, setup=DELIVER_ALL),
]

WAITERS = [
    Case(AWAIT_ENTRY, Effect.ALTERS, note="BLOCK, 1,000 consumers start", setup=DELIVER_ALL, blocks=True),
    Case("XADD {key} * field value", Effect.ALTERS, note="to 1,000 consumers", setup=DELIVER_ALL, serves=AWAIT_ENTRY, depth=1),
    Case("BLPOP jobs 0", Effect.ALTERS, note="on an empty list, 1,000 clients start", blocks=True),
    Case("RPUSH jobs {unique}", Effect.ALTERS, note="to 1,000 blocked clients", serves="BLPOP jobs 0", depth=1),
]

# All servers pack the small collections into one allocation, and use their general structures for the large ones.
SMALL = Shape(keys=2_000, size=16)
LARGE = Shape(keys=32, size=2_000)
SMALL_STRINGS = Shape(keys=20_000, size=64)
LARGE_STRINGS = Shape(keys=2_000, size=4_096)

GROUPS: list[tuple[str, list[Shape], list[Case]]] = [
    ("string", [SMALL_STRINGS, LARGE_STRINGS], STRINGS + EXPIRY + METADATA + WHOLE_KEYS + MESSAGES),
    ("string", [SMALL_STRINGS], [Case("GET {key}", depth=1), Case("SET {key} {value}", Effect.UPDATES, depth=1)]),
    ("string", [Shape(1_000, 64), SMALL_STRINGS], DATABASES),
    ("string", [SMALL_STRINGS, Shape(500, 8_192)], BITMAPS),
    ("string", [SMALL_STRINGS, Shape(1_000, 512)], [Case("LCS {key} {neighbour}")]),
    ("string", [Shape(100, 100_000)], LONG_STRINGS),
    ("string", [Shape(1, 64)], [Case("APPEND {key} {unique}", Effect.ALTERS)]),
    ("counter", [Shape(20_000, 3), Shape(20_000, 15)], COUNTERS),
    ("HyperLogLog", [SMALL, Shape(32, 5_000)], HYPERLOGLOGS),
    ("hash", [SMALL, LARGE], HASHES + FIELD_EXPIRY + SCRIPTS_AND_TRANSACTIONS),
    ("hash", [LARGE], WHOLE_KEYS),
    ("list", [SMALL, LARGE], LISTS),
    ("set", [SMALL, LARGE], SETS),
    ("zset", [SMALL, LARGE], SORTED_SETS),
    ("zset", [Shape(1, 100_000)], LONG_SORTED_SET),
    ("lexical zset", [SMALL, LARGE], LEXICAL_RANGES),
    ("geo set", [SMALL, LARGE], GEO_SETS),
    ("stream", [SMALL, Shape(32, 1_000)], STREAMS),
    ("stream", [Shape(1, 16)], WAITERS),
]


def by_dataset() -> dict[Dataset, list[Case]]:
    """Returns the cases of each data set, in the order that needs the fewest refills."""
    plan: dict[Dataset, list[Case]] = {}
    for kind, shapes, cases in GROUPS:
        for shape in shapes:
            plan.setdefault(Dataset(kind, shape), []).extend(cases)

    for cases in plan.values():
        cases.sort(key=lambda case: (case.setup, case.effect.value))
    return plan


def title(case: Case, dataset: Dataset) -> str:
    return f"{case}: {dataset}"


def large_copies() -> set[str]:
    """Returns the titles of the cases that copy a large value or a database. kvd journals the data, and the peers the command."""
    titles: set[str] = set()
    for dataset, cases in by_dataset().items():
        is_large = dataset.shape in (LARGE, LARGE_STRINGS)
        commands = {"SWAPDB", "COPY", "MOVE", "RENAME", "RENAMENX"} if is_large else {"SWAPDB"}
        titles.update(title(case, dataset) for case in cases if commands.intersection(case.commands))
    return titles


def uncovered(command_flags: dict[str, list[bytes]]) -> list[str]:
    """Returns the data commands that have no case."""
    flagged = {name for name, flags in command_flags.items() if b"readonly" in flags or b"write" in flags}
    covered = {command for _, _, cases in GROUPS for case in cases for command in case.commands}
    return sorted((flagged | UNFLAGGED_DATA_COMMANDS) - REJECTED_COMMANDS - LIBRARY_COMMANDS - covered)
