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


INCREMENT = "return redis.call('INCR', KEYS[1])"

# A function like those of a job queue. It returns its number if the queue is empty.
OPERATION = """function(keys, args)
  local limit, moved = tonumber(args[2]) or 10, {}
  for index, id in ipairs(redis.call('ZRANGE', keys[1] .. ':waiting_NAME', 0, limit - 1)) do
    local job = redis.call('HMGET', keys[1] .. ':' .. id, 'state', 'attempts')
    if job[1] == 'delayed' and (tonumber(job[2]) or 0) < NUMBER then
      redis.call('HSET', keys[1] .. ':' .. id, 'state', 'active_NAME', 'order', index)
      moved[#moved + 1] = id
    end
  end
  return #moved > 0 and moved or NUMBER
end"""


def operations(statement: str, size: int, variant: int) -> str:
    """Returns about `size` bytes of different functions. `statement` defines one, and has placeholders for its name and code."""
    statements: list[str] = []
    while size > len(OPERATION):
        number = len(statements) + 1
        code = OPERATION.replace("NAME", f"{variant}_{number}").replace("NUMBER", str(number))
        statements.append(statement.format(name=f"operation_{number}", code=code))
        size -= len(statements[-1])
    return "".join(statements)


def large_script(size: int, variant: int = 0) -> str:
    """Returns a script that increments its key, unless an argument names one of its many functions."""
    definitions = operations("operations.{name} = {code}\n", size, variant)
    return f"if ARGV[1] then\nlocal operations = {{}}\n{definitions}return operations[ARGV[1]](KEYS, ARGV)\nend\n{INCREMENT}"


def large_library(size: int) -> str:
    """Returns a library with many functions, of which `increment` increments its key."""
    definitions = operations("redis.register_function('{name}', {code})\n", size, variant=0)
    return f"#!lua name=large\n{definitions}redis.register_function('increment', function(KEYS) {INCREMENT} end)"


def script_with_constants(size: int, variant: int) -> str:
    """Returns a script that increments its key, unless an argument selects one of its many strings."""
    constants = ",".join(f"'{variant:02}_{number:04}'" for number in range(size // len("'00_0000',")))
    return f"if ARGV[1] then return ({{{constants}}})[tonumber(ARGV[1])] end\n{INCREMENT}"
