-- Makes wrk send the requests of a file in turn. Each request ends with a zero byte.

local requests = {}
local sent = 0

function init(arguments)
   local file = assert(io.open(arguments[1], "rb"))
   for request in file:read("*a"):gmatch("%Z+") do
      table.insert(requests, request)
   end
   file:close()
end

function request()
   sent = sent + 1
   return requests[sent % #requests + 1]
end

-- Prints the numbers of responses, of error statuses and of socket errors.
function done(summary)
   local errors = summary.errors
   print(summary.requests, errors.status, errors.connect + errors.read + errors.write + errors.timeout)
end
