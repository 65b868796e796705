-- Replaces the functions that catch errors. Each passes the error through `caught`, which re-raises it if the run was aborted.
local caught = ...
local error, pcall, rawget, type = error, pcall, rawget, type
local create, resume = coroutine.create, coroutine.resume

local function after_pcall(is_ok, ...)
  if is_ok then return true, ... end
  local problem = caught((...))
  local kind = type(problem) == 'table' and type(rawget(problem, 'err'))
  if kind == 'string' or kind == 'number' then return false, problem.err end
  return false, problem
end

function _G.pcall(...)
  return after_pcall(pcall(...))
end

-- Runs the handler after unwinding. Lua's own xpcall could run it inside the hook, where it could not be interrupted.
local function after_xpcall(handler, is_ok, ...)
  if is_ok then return true, ... end
  local problem = caught((...))
  for _ = 1, 200 do
    is_ok, problem = pcall(handler, problem)
    if is_ok then return false, problem end
    problem = caught(problem)
  end
  return false, 'error in error handling'
end

function _G.xpcall(body, handler)
  return after_xpcall(handler, pcall(body))
end

local function after_resume(is_ok, ...)
  if is_ok then return true, ... end
  return false, caught((...))
end

function coroutine.resume(...)
  return after_resume(resume(...))
end

local function after_wrapped(is_ok, ...)
  if is_ok then return ... end
  error(caught((...)), 0)
end

function coroutine.wrap(body)
  local thread = create(body)
  return function(...) return after_wrapped(resume(thread, ...)) end
end
