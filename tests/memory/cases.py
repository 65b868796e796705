"""All cases, beginning with the loads that have broken the bound in a release."""

from .case import redis, rest
from .datasets import Dataset
from .redis_cases import REDIS_CASES
from .rest_cases import IN_TRANSACTION, REST_CASES, keys
from .templates import expand, key

# This is long enough for the server to close stalled connections, and to admit the requests that waited for their memory.
STALL_S = 4

REGRESSIONS = [
    redis("many-lranges", "lrange @page 0 -1", clients=100, depth=20, stall_s=STALL_S),
    redis("many-gets", "get @small", clients=250, depth=3000, stall_s=STALL_S),
    redis("many-sets", "set @new VALUE", clients=30, stall_s=STALL_S),
    rest("open-transactions", "POST /v1/mget", None, lambda: keys("k", 2000), IN_TRANSACTION, clients=150),
    rest("escaped-mget", "POST /v1/mget", None, lambda: {"keys": [key("control")]}, clients=16),
    rest("escaped-redis", "POST /v1/redis", None, lambda: expand("get @control"), clients=16),
]

# Each of these cases needs a store of its own, so they run last.
OTHER_DATASETS = [
    redis("one-zunionstore", "zunionstore @new 2 @one @two", clients=1, dataset=Dataset.SORTED_SETS),
    redis("one-mset", "mset [new:# v]300000", clients=1, dataset=Dataset.EMPTY),
]

CASES = [*REGRESSIONS, *REDIS_CASES, *REST_CASES, *OTHER_DATASETS]
