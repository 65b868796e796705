-- Wrappers that keep long lists of values away from Rust functions. See `Interpreter::run_wide`.
local stock_unpack = ...
local select, tonumber, type, unpack = select, tonumber, type, unpack

for _, name in ipairs({'call', 'pcall', 'acl_check_cmd'}) do
  local command = redis[name]
  redis[name] = function(...) return command({...}, select('#', ...)) end
end

function _G.unpack(...)
  local list, first, last = ...
  if type(list) == 'table' then
    first, last = tonumber(first or 1), tonumber(last or #list)
    -- Within these bounds, the count in Lua's own function cannot overflow.
    if first and last and first > -2^29 and last < 2^29 and last - first > 7000 then return stock_unpack(...) end
  end
  return unpack(...)
end
