"""The Lua scripts of the benchmarks."""

import hashlib

# The arguments are the capacity, the tokens that are added per second, and the time in milliseconds.
TOKEN_BUCKET = """local capacity, rate, now = tonumber(ARGV[1]), tonumber(ARGV[2]), tonumber(ARGV[3])
local bucket = redis.call('HMGET', KEYS[1], 'tokens', 'time')
local elapsed = math.max(0, now - (tonumber(bucket[2]) or now))
local tokens = math.min(capacity, (tonumber(bucket[1]) or capacity) + elapsed * rate / 1000)
local allowed = tokens >= 1 and 1 or 0
redis.call('HSET', KEYS[1], 'tokens', tokens - allowed, 'time', now)
redis.call('EXPIRE', KEYS[1], 3600)
return allowed"""

# A fixed window. The arguments are its seconds and the number of requests that it allows.
LIMITER = """local count = redis.call('incr', KEYS[1])
if count == 1 then redis.call('expire', KEYS[1], ARGV[1]) end
return count <= tonumber(ARGV[2]) and 1 or 0"""

SCRIPTS = {
    "token_bucket": TOKEN_BUCKET,
    "read_field": "return redis.call('HGET', KEYS[1], ARGV[1])",
    "ten_writes": "for field = 1, 10 do redis.call('HSET', KEYS[1], field, ARGV[1]) end return 1",
}

# Two of these scripts as functions.
LIBRARY = f"""#!lua name=benchmarks
redis.register_function('token_bucket', function(KEYS, ARGV) {TOKEN_BUCKET} end)
redis.register_function{{function_name = 'read_field', flags = {{'no-writes'}},
  callback = function(KEYS, ARGV) {SCRIPTS["read_field"]} end}}"""


def sha(script: str) -> str:
    return hashlib.sha1(script.encode()).hexdigest()
