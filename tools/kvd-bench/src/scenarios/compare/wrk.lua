-- Sends pipelined GETs for keys chosen in advance, and prints a JSON summary.

local PIPELINES = 4096
local pipelines, nth = {}, 0

function init(arguments)
  local depth, keys = tonumber(arguments[1]), tonumber(arguments[2])
  for pipeline = 1, PIPELINES do
    local requests = {}
    for request = 1, depth do
      local key = string.format("key:%012d", math.random(0, keys - 1))
      requests[request] = "GET /v1/keys/" .. key .. " HTTP/1.1\r\nHost: localhost\r\n\r\n"
    end
    pipelines[pipeline] = table.concat(requests)
  end
end

function request()
  nth = nth % PIPELINES + 1
  return pipelines[nth]
end

function done(summary)
  local errors = summary.errors
  local all = errors.connect + errors.read + errors.write + errors.status + errors.timeout
  print(string.format('{"requests":%d,"microseconds":%d,"errors":%d}', summary.requests, summary.duration, all))
end
