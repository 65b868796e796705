"""The data that the cases find in the store. Keys that a case creates must start with NEW_PREFIX."""

from enum import Enum

from harness.bounds import MIB

from .templates import key

MEMORY_MAX = 128 * MIB

NEW_PREFIX = "new"

# Each entry has a key, and the commands that create it. If a case changes that key, the commands run again.
Contents = dict[str, list[str]]

COMMON: Contents = {
    key("small"): ["set @small KILOBYTE"],
    key("value"): ["set @value VALUE"],
    key("control"): ["set @control CONTROL"],
    # SETRANGE splits a string into pages, which a GET has to copy.
    key("paged"): ["set @paged VALUE", "setrange @paged 1 x"],
    key("text"): ["setrange @text 2999 a"],
    key("hll"): ["pfadd @hll [#]"],
    key("page"): ["rpush @page [KILOBYTE]200"],
    key("list"): ["rpush @list [MEMBER#]"],
    key("hash"): ["hset @hash [# MEMBER#]"],
    key("set"): ["sadd @set [MEMBER#]"],
    key("zset"): ["zadd @zset [0 MEMBER#]"],
    key("geo"): ["geoadd @geo [13.# 52.# MEMBER#]"],
    key("stream"): [
        *(f"xadd @stream {number}-0 [# MEMBER#]10" for number in range(1, 4001)),
        "xgroup create @stream idle 0",
        "xgroup create @stream busy 0",
        "xreadgroup group busy consumer streams @stream >",
    ],
    key("wide-list"): ["rpush @wide-list VALUE"],
    key("wide-hash"): ["hset @wide-hash field VALUE"],
    # These keys have no hash tag, so a request for many of them crosses partitions.
    "k0": ["mset [k# v]10000"],
    "w0": ["mset [w# KILOBYTE]4000"],
}

SORTED_SETS: Contents = {
    key(name): [f"zadd @{name} [# {name}:{batch:03}:{'m' * 26}#]10000" for batch in range(42)] for name in ("one", "two")
}

# The bound covers exports of values up to an eighth of `memory.max`. The string follows a collection.
LONG_VALUES: Contents = {
    key("string-0"): ["rpush @string-0 v"],
    key("string-1"): ["set @string-1 VALUEVALUEVALUEVALUE"],
    # The last member needs base64, so its record is longer than the member.
    key("list"): ["rpush @list [#]1000", "rpush @list " + "CONTROL" * 8],
    # These keys have no hash tag, so a sorted export merges them from several partitions.
    **{f"merged-{number}": [f"set merged-{number} VALUEVALUEVALUE"] for number in range(6)},
}

# Each of these has 100 MB of values, which one request can read across the partitions. A REST batch has at most 10,000 keys.
KILOBYTES: Contents = {f"v{batch}:0": [f"mset [v{batch}:# KILOBYTE]1000"] for batch in range(100)}
TEN_KILOBYTES: Contents = {f"v{batch}:0": [f"mset [v{batch}:# {'KILOBYTE' * 10}]100"] for batch in range(100)}

MEBIBYTE: Contents = {key("mebibyte"): [f"set @mebibyte {'v' * MIB}"]}


class Dataset(Enum):
    """The contents of a store, the share of `memory.max` up to which other keys fill it, and `memory.max`."""

    COMMON = (COMMON, 0.9)
    SORTED_SETS = (SORTED_SETS, 0.9)
    LONG_VALUES = (LONG_VALUES, 0.9)
    KILOBYTES = (KILOBYTES, 0.9)
    TEN_KILOBYTES = (TEN_KILOBYTES, 0.9)
    EMPTY = (Contents(), 0.0)
    # A large response can use most of the memory of a small, nearly empty store.
    SMALL = (MEBIBYTE, 0.0, 16 * MIB)

    def __init__(self, contents: Contents, fullness: float, memory_max: int = MEMORY_MAX) -> None:
        self.contents = contents
        self.fullness = fullness
        self.memory_max = memory_max
