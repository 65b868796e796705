"""The cases for Redis commands, in the notation of templates.py. A name has the command and the way in which it is large."""

import hashlib
import re
from typing import Unpack

from harness.rdb import compressed_list_payload
from harness.resp import encode

from .case import Case, Options, redis
from .templates import MANY, expand, key

EXEMPT = {"shutdown": "it stops the server"}

# These commands have subcommands.
CONTAINERS = "acl client cluster command config function latency memory module object pubsub script slowlog xgroup xinfo"

LARGE_REPLIES = """
    get @paged; getrange @paged 1 -2; substr @value 1 -2; getex @paged persist; getdel @paged; getset @value x
    mget [w#]4000; keys *; scan 0 count 100000; sort_ro @list alpha; sort @list by nosort get # get #
    lrange @list 0 -1; lindex @wide-list 0; lpop @list MANY; rpop @list MANY; lmpop 1 @list left count MANY
    blmpop 0.1 1 @list left count MANY; blpop @wide-list 0.1; brpop @wide-list 0.1
    lmove @wide-list @wide-list left right; blmove @wide-list @wide-list left right 1
    rpoplpush @wide-list @wide-list; brpoplpush @wide-list @wide-list 1
    hgetall @hash; hkeys @hash; hvals @hash; hget @wide-hash field; hmget @wide-hash [field]2; hscan @hash 0 count MANY
    hrandfield @hash -MANY withvalues; hgetex @wide-hash fields 1 field; hgetdel @wide-hash fields 1 field
    smembers @set; sscan @set 0 count MANY; srandmember @set -MANY; spop @set MANY
    sunion @set @set; sinter @set @set; sdiff @set @new
    zrange @zset 0 -1 withscores; zrevrange @zset 0 -1; zrangebyscore @zset -inf inf; zrevrangebyscore @zset inf -inf
    zrangebylex @zset - +; zrevrangebylex @zset + -; zscan @zset 0 count MANY; zrandmember @zset -MANY withscores
    zpopmin @zset MANY; zpopmax @zset MANY; zmpop 1 @zset min count MANY; bzmpop 0.1 1 @zset min count MANY
    zunion 2 @zset @set withscores; zinter 2 @zset @geo withscores; zdiff 2 @zset @new
    geosearch @geo fromlonlat 13 52 byradius 500 km asc withdist; georadius @geo 13 52 500 km withcoord
    georadius_ro @geo 13 52 500 km asc; georadiusbymember @geo MEMBER1 500 km; georadiusbymember_ro @geo MEMBER1 500 km
    xrange @stream - +; xrevrange @stream + -; xread streams @stream 0; xreadgroup group busy consumer streams @stream 0
    xpending @stream busy - + MANY; xclaim @stream busy other 0 [#-0]4000; xautoclaim @stream busy other 0 0 count 4000
    xinfo stream @stream full count 0; dump @stream
    eval 'return redis.call("lrange",KEYS[1],0,-1)' 1 @list; eval_ro 'return string.rep("x",4000000)' 0
"""

LARGE_VALUES = """
    set @new VALUE; setnx @new VALUE; setex @new 1000 VALUE; psetex @new 1000000 VALUE; getset @value VALUE
    append @new VALUE; setrange @paged 1 VALUE; mset [new# MEGABYTE]4; msetnx [new# MEGABYTE]4; msetex 4 [new# MEGABYTE]4 ex 1000
    delifeq @value VALUE; delex @value ifeq VALUE; echo VALUE; ping VALUE; publish channel VALUE; spublish channel VALUE
    lpush @new VALUE; rpush @new VALUE; lpushx @list VALUE; rpushx @list VALUE; lset @wide-list 0 VALUE
    linsert @list before MEMBER1 VALUE; lrem @list 0 VALUE; lpos @list VALUE
    hset @new field VALUE; hmset @new field VALUE; hsetnx @new field VALUE; hsetex @new ex 1000 fields 1 field VALUE
    hexists @hash VALUE; hstrlen @hash VALUE; hincrby @new VALUE 1; hincrbyfloat @new VALUE 1.5
    sadd @new VALUE; sismember @set VALUE; smove @set @new VALUE; pfadd @new VALUE
    zadd @new 1 VALUE; zincrby @new 1 VALUE; zscore @zset VALUE; zrank @zset VALUE; zrevrank @zset VALUE
    zlexcount @zset (VALUE +; geoadd @new 13 52 VALUE; geodist @geo VALUE MEMBER1; xadd @new * field VALUE
    eval 'return ARGV[1]' 0 VALUE; script load --VALUE
"""

MANY_ARGUMENTS = """
    mset [new# v]; msetnx [new# v]; msetex MANY [new# v] ex 1000; mget [k#]; del [k#]; unlink [k#]; exists [k#]; touch [k#]
    watch [k#]; bitfield @new [incrby u8 # 1]; bitfield_ro @value [get u8 #]; bitop or @new [@new#]
    pfadd @new [#]; pfcount @hll [@new#]; pfmerge @new @hll [@new#]
    lpush @new [#]; rpush @new [#]; lpushx @list [#]; rpushx @list [#]; lmpop MANY [@new#] left
    blpop [@new#] 0.2; brpop [@new#] 0.2; blmpop 0.2 MANY [@new#] left
    bzpopmin [@new#] 0.2; bzpopmax [@new#] 0.2; bzmpop 0.2 MANY [@new#] min; zmpop MANY [@new#] min
    hset @new [# v]; hmset @new [# v]; hsetex @new ex 1000 fields MANY [# v]; hmget @hash [#]; hdel @hash [#]
    hgetdel @hash fields MANY [#]; hgetex @hash ex 1000 fields MANY [#]; hpersist @hash fields MANY [#]
    hexpire @hash 1000 fields MANY [#]; hpexpire @hash 1000000 fields MANY [#]
    hexpireat @hash 9000000000 fields MANY [#]; hpexpireat @hash 9000000000000 fields MANY [#]
    httl @hash fields MANY [#]; hpttl @hash fields MANY [#]
    hexpiretime @hash fields MANY [#]; hpexpiretime @hash fields MANY [#]
    sadd @new [#]; srem @set [MEMBER#]; smismember @set [#]; sunion [@new#]; sinter [@new#]; sdiff [@new#]
    zadd @new [# #]; zrem @zset [MEMBER#]; zmscore @zset [#]; zunion MANY [@new#]; zinter MANY [@new#]; zdiff MANY [@new#]
    geoadd @new [13 52 #]; geopos @geo [MEMBER#]; geohash @geo [MEMBER#]
    xadd @new * [# v]; xdel @stream [#-0]; xack @stream busy [#-0]; xread block 200 streams [@new#] [0]
    eval 'return #KEYS' MANY [@new#]; script exists [#]; command getkeys mset [# v]; command info [set]512
    command docs [set]512; config get [#]; info [#]; latency histogram [#]; latency reset [#]
    pubsub numsub [#]; pubsub shardnumsub [#]
"""

LARGE_INTERMEDIATE_RESULTS = """
    copy @zset @new replace; move @zset 1; sort @list alpha store @new; sort_ro @set by nosort get # limit 0 1
    lcs @text @text idx; bitop xor @new @value @paged; setbit @new 32000000 1; setrange @new 4000000 x
    bitcount @paged; bitpos @paged 0; digest @paged; ltrim @list 1 1; xtrim @stream maxlen 1
    sunionstore @new @set @set; sinterstore @new @set @set; sdiffstore @new @set @none; sintercard 2 @set @set
    zunionstore @new 2 @zset @geo; zinterstore @new 2 @zset @set; zdiffstore @new 2 @zset @none; zintercard 2 @zset @geo
    zrangestore @new @zset 0 -1; zremrangebyrank @zset 0 -2; zremrangebyscore @zset 0 0; zremrangebylex @zset - +
    geosearchstore @new @geo fromlonlat 13 52 byradius 500 km; georadius @geo 13 52 500 km store @new
    xgroup destroy @stream busy; xgroup delconsumer @stream busy consumer; flushdb; flushall
    eval 'local t={} for i=1,40000 do t[i]=string.rep("x",100)..i end return #t' 0
"""

# These commands have nothing large, so the clients send deep pipelines.
PIPELINES = """
    get @small; set @new KILOBYTE; strlen @value; getbit @value 1; type @list; randomkey; dbsize; time; lastsave; role
    incr @new; decr @new; incrby @new 2; decrby @new 2; incrbyfloat @new 1.5
    expire @small 1000; pexpire @small 1000000; expireat @small 9000000000; pexpireat @small 9000000000000; persist @small
    ttl @small; pttl @small; expiretime @small; pexpiretime @small
    llen @list; hlen @hash; scard @set; zcard @zset; zcount @zset 0 1; xlen @stream; xsetid @stream 5000-0
    xgroup createconsumer @stream idle KILOBYTE; xgroup setid @stream idle 0; xinfo groups @stream; xinfo consumers @stream busy
    object encoding @list; object refcount @list; memory usage @small; module list; acl whoami
    select 1; reset; hello 2; unwatch; wait 0 0; readonly; readwrite; client no-touch off
    client id; client info; client getname; client getredir; client trackinginfo; client no-evict off; client reply on
    client setname MEMBER; client setinfo lib-name MEMBER; client kill id 999999999; client unblock 999999999
    command count; config resetstat; config set slowlog-max-len 128; latency doctor; latency latest; latency history command
    pubsub channels; pubsub shardchannels; pubsub numpat; unsubscribe a; punsubscribe a; sunsubscribe a
    slowlog len; slowlog reset; script flush; function stats
"""

# Each of these commands needs a certain state or mode, and is as useful for this test if it fails.
FALLIBLE_PIPELINES = """
    asking; auth KILOBYTE; client caching yes; script kill; object freq @list; object idletime @list; swapdb 1 2
    cluster info; cluster keyslot KILOBYTE; cluster myid; cluster nodes; cluster shards; cluster slots
    xgroup create @stream KILOBYTE 0; function kill; function delete KILOBYTE
"""

LONG_REPLY_PIPELINES = "command; command docs; command list; client list; config get *; info everything; slowlog get 128"

SCRIPT = 'return redis.call("get",KEYS[1])'
SCRIPT_SHA = hashlib.sha1(SCRIPT.encode()).hexdigest()

LONG_SCRIPT = "--VALUE"
LONG_SCRIPT_SHA = hashlib.sha1(expand(LONG_SCRIPT)[0].encode()).hexdigest()

LIBRARY = (
    '#!lua name=l\nredis.register_function{function_name="f", flags={"no-writes"}, callback=function(KEYS) ' + SCRIPT + " end}"
)
LOAD_LIBRARY = f"function load replace '{LIBRARY}'"

NOT_WITH_PARTITIONS = "ERR .* is not available in a partitioned store"
SUBSCRIPTION_LIMIT = "OOM the subscriptions of all clients"


def table(kind: str, templates: str, **options: Unpack[Options]) -> list[Case]:
    cases = []
    for template in re.split(r"\s*[;\n]\s*", templates.strip()):
        words = template.split()
        command = words[:2] if words[0] in CONTAINERS.split() else words[:1]
        cases.append(redis("-".join([*command, kind]), template, **options))
    return cases


def restore(name: str, elements: int, element_bytes: int, command: str = "restore") -> Case:
    """Returns a case that restores a list from a payload which is a small fraction of the list's size."""

    def build() -> list[bytes]:
        return [encode(command, key("new"), 0, compressed_list_payload(elements, element_bytes), "replace")]

    return Case(name, (f"{command} @new",), build, is_http=False)


REDIS_CASES = [
    *table("reply", LARGE_REPLIES),
    *table("value", LARGE_VALUES),
    *table("arguments", MANY_ARGUMENTS),
    *table("result", LARGE_INTERMEDIATE_RESULTS),
    *table("pipeline", PIPELINES, clients=250, depth=400),
    *table("pipeline", FALLIBLE_PIPELINES, clients=100, depth=100, errors="ERR|WRONGPASS|NOTBUSY|BUSYGROUP"),
    # A cluster replicates these changes one at a time, and finishes them after their clients have left.
    *table("pipeline", "function flush", clients=100, depth=10),
    *table("pipeline", LONG_REPLY_PIPELINES, clients=100, depth=20),
    *table("pipeline", ";".join(f"{name} help" for name in CONTAINERS.split()), clients=100, depth=100, errors="ERR unknown"),
    *table("result", "rename @zset @new; renamenx @zset @new", errors="ERR no such key"),
    *table("result", "save; bgsave", clients=8, errors="ERR .*in progress"),
    *table("key", "get LONG; set newLONG v; del newLONG; keys LONG", depth=70),
    redis("quit-pipeline", *["get @small"] * 1000, "quit", clients=100),
    redis("scan-page", "scan 0 count 1000", "scan 0", "randomkey", clients=100, depth=10),
    # Each of these scans can start a blocking thread.
    redis("scan-threads", "scan 0 count 1000", clients=400, depth=10),
    redis("hgetex-medium", "hgetex @new persist fields 1 field", setup="hset @new field MEDIUM", clients=500, depth=2),
    redis("exec-medium", "multi", *["lindex @new 0"] * 3, "incr @new1", "exec", setup="rpush @new MEDIUM", clients=300),
    redis("dump-paged", "dump @paged"),
    restore("restore-value", 1, 4_000_000),
    restore("restore-members", 10_000, 400),
    restore("restore-asking-value", 1, 4_000_000, "restore-asking"),
    redis("set-huge", "set @new HUGE", clients=4),
    redis("lcs-paged", "lcs @paged k0 len", errors="CROSSSLOT"),
    redis("mget-huge", "mget [@paged]30", clients=2),
    redis("evalsha-reply", f"script load '{SCRIPT}'", f"evalsha {SCRIPT_SHA} 1 @paged"),
    redis("evalsha_ro-reply", f"script load '{SCRIPT}'", f"evalsha_ro {SCRIPT_SHA} 1 @paged"),
    redis("script-show-reply", f"script load '{SCRIPT}'", f"script show {SCRIPT_SHA}", clients=100, depth=100),
    redis("script-show-value", f"script show {LONG_SCRIPT_SHA}", setup=f"script load {LONG_SCRIPT}", clients=100),
    redis("fcall-reply", LOAD_LIBRARY, "fcall f 1 @paged"),
    redis("fcall_ro-reply", LOAD_LIBRARY, "fcall_ro f 1 @paged"),
    redis("function-list-reply", f"function load replace '{LIBRARY} --MEGABYTE'", "function list withcode", "function dump"),
    redis("function-restore-value", "function restore VALUE", errors="ERR"),
    redis("script-load-distinct", *(f"script load --{number}LONG" for number in range(2000)), clients=1),
    # A client that stops in the middle of its last request leaves its transaction queued.
    redis("exec-values", "multi", *["set @new MEGABYTE"] * 4, "exec"),
    redis("exec-commands", "multi", *["incr @new"] * 20_000, "exec"),
    redis("exec-reply", "multi", *["lrange @page 0 -1"] * 20, "exec"),
    # Most of these transactions have encoded a part of their reply when they must wait for memory.
    redis("exec-partial-replies", "multi", *["lrange @page 0 -1"] * 20, "exec", clients=300),
    redis("discard-values", "multi", *["set @new MEGABYTE"] * 4, "discard"),
    redis("watch-key", "watch [#LONG]70"),
    redis("client-tracking-keys", "hello 3", "client tracking on", "exists [k#]", errors=NOT_WITH_PARTITIONS),
    redis("subscribe-arguments", "subscribe [#]", responses=MANY, errors=SUBSCRIPTION_LIMIT),
    redis("ssubscribe-arguments", "ssubscribe [@#]", responses=MANY, errors=SUBSCRIPTION_LIMIT),
    redis("psubscribe-arguments", "psubscribe [#KILOBYTE]1000", responses=1000, errors=SUBSCRIPTION_LIMIT),
    *table("arguments", "unsubscribe [#]; punsubscribe [#]; sunsubscribe [@#]", responses=MANY),
    redis("subscribe-messages", "subscribe a", feed="publish a LONG", clients=100, responses=30),
    redis("psubscribe-messages", "psubscribe a* *a", feed="publish a LONG", clients=100, responses=30),
    redis("ssubscribe-messages", "ssubscribe a", feed="spublish a LONG", clients=100, responses=30),
    redis("monitor-messages", "monitor", feed="set @new LONG", clients=100, responses=30, errors=NOT_WITH_PARTITIONS),
    redis("blpop-blocked", "blpop @new 0", feed="rpush @new MEGABYTE", clients=100),
    redis("blmove-blocked", "blmove @new @new left right 0", feed="rpush @new MEGABYTE", clients=100),
    redis("xread-blocked", "xread block 0 streams @new $", feed="xadd @new maxlen 1 * field MEGABYTE", clients=100),
]
