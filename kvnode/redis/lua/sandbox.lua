-- The main loop of a worker process: it receives scripts from the node, and runs them one at a time.
-- workers.py describes the messages.
--
-- Invariants:
-- - A script reaches only what `new_environment` lists. No Python object is among it, and nothing
--   that loads code, inspects a function, or sets a finalizer.
-- - Every table that a script can reach is created for its run, so runs share no state.
-- - A script cannot catch a failed allocation, which it would mistake for a fault in its data.

local restart_timer, load_bit, load_cjson, load_random, load_resp = ...
local resp = load_resp()
local input, output, exit, getinfo = io.stdin, io.stdout, os.exit, debug.getinfo

local OUT_OF_MEMORY = 3 -- The exit status, as in worker_main.py.
local UNPACK_MAX = 8000
local GARBAGE_KB_MAX = 2048

local script_version -- The RESP version in which the running script gets its replies.
local read_only -- The tables of the running script that it must not change.

-- ---- messages ---------------------------------------------------------------------------------

local function send_and_receive(kind, body)
  assert(output:write(kind, string.format("%015d", #body), body))
  assert(output:flush())
  local length = input:read(15) or exit(0)
  return resp.decode(input:read(tonumber(length)))
end

-- A script must not continue after half a message, so a failure ends the process.
local function exchange(kind, body)
  local is_done, answer = pcall(send_and_receive, kind, body)
  if not is_done then exit(OUT_OF_MEMORY) end
  return answer
end

-- ---- the redis library ------------------------------------------------------------------------

local redis = {
  LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
  REPL_NONE = 0, REPL_AOF = 1, REPL_SLAVE = 2, REPL_REPLICA = 2, REPL_ALL = 3,
  REDIS_VERSION = "7.2.0", REDIS_VERSION_NUM = 0x070200,
}

local function failure(text)
  return { err = "ERR " .. text }
end

local function request(kind, ...)
  local count = select("#", ...)
  if count == 0 then
    return failure("Please specify at least one argument for this redis lib call")
  end
  local command = resp.command({ ... }, count)
  if not command then
    return failure("Lua redis lib command arguments must be strings or integers")
  end
  return exchange(kind, command)
end

local function raising(reply)
  if type(reply) == "table" and reply.err then error(reply) end
  return reply
end

function redis.pcall(...)
  return request(script_version, ...)
end

function redis.call(...)
  return (raising(request(script_version, ...)))
end

function redis.acl_check_cmd(...)
  return raising(request("A", ...)) == 1
end

function redis.sha1hex(...)
  if select("#", ...) ~= 1 then error(failure("wrong number of arguments")) end
  local text = ...
  return exchange("H", (type(text) == "string" or type(text) == "number") and text .. "" or "")
end

function redis.error_reply(text, extra)
  if type(text) ~= "string" or extra ~= nil then
    return failure("wrong number or type of arguments")
  end
  text = text:gsub("^%-", "")
  return text:find(" ", 1, true) and { err = text } or failure(text)
end

function redis.status_reply(text, extra)
  if type(text) ~= "string" or extra ~= nil then
    return failure("wrong number or type of arguments")
  end
  return { ok = text }
end

function redis.setresp(version)
  version = tonumber(version)
  if version ~= 2 and version ~= 3 then error(failure("RESP version must be 2 or 3.")) end
  script_version = version
end

function redis.log(level, ...)
  local words = { ... }
  if #words == 0 then error(failure("redis.log() requires two arguments or more.")) end
  if not tonumber(level) then error(failure("First argument must be a number (log level).")) end
  if tonumber(level) < 0 or tonumber(level) > 3 then error(failure("Invalid debug level.")) end
  for index = 1, #words do words[index] = tostring(words[index]) end
  exchange("L", table.concat(words, " "))
end

-- Only a script's effects are replicated, and all of them are.
function redis.replicate_commands()
  return true
end

function redis.set_repl(targets)
  if targets ~= redis.REPL_ALL then error(failure("kvnode replicates every write of a script")) end
end

-- ---- the environment --------------------------------------------------------------------------

local function refuse_change()
  error("Attempt to modify a readonly table", 2)
end

local function unless_read_only(change)
  return function(target, ...)
    if read_only[target] then error("Attempt to modify a readonly table", 2) end
    return change(target, ...)
  end
end

-- Passes on the results of a function that catches errors, unless it has caught the memory limit.
-- Lua calls no error handler for that error, so a script cannot change its text.
local function within_memory(is_done, ...)
  if not is_done and ... == "not enough memory" then exit(OUT_OF_MEMORY) end
  return is_done, ...
end

local function with_error_text(is_done, ...)
  local problem = ...
  if not is_done and type(problem) == "table" and type(rawget(problem, "err")) == "string" then
    return false, problem.err
  end
  return is_done, ...
end

local functions = {
  assert = assert, error = error, gcinfo = gcinfo, getmetatable = getmetatable, ipairs = ipairs,
  next = next, pairs = pairs, rawequal = rawequal, rawget = rawget, select = select,
  tonumber = tonumber, tostring = tostring, type = type, _VERSION = _VERSION,
  rawset = unless_read_only(rawset), setmetatable = unless_read_only(setmetatable),
}

function functions.pcall(...)
  return with_error_text(within_memory(pcall(...)))
end

function functions.xpcall(...)
  return within_memory(xpcall(...))
end

local resume = coroutine.resume

function coroutine.resume(...)
  return within_memory(resume(...))
end

local function results_of(is_done, ...)
  if not is_done then error(..., 3) end
  return ...
end

-- The library's own function would raise the memory limit again as an ordinary error.
function coroutine.wrap(body)
  local thread = coroutine.create(body)
  return function(...) return results_of(coroutine.resume(thread, ...)) end
end

-- The library's own check of the range overflows.
function functions.unpack(list, first, last)
  if type(list) ~= "table" then
    error("bad argument #1 to 'unpack' (table expected, got " .. type(list) .. ")", 2)
  end
  if first == nil and last == nil then return unpack(list) end
  first, last = (first or 1) + 0, (last or #list) + 0
  if first > last then return end
  if not (last - first < UNPACK_MAX and first > -2 ^ 31 and last < 2 ^ 31) then
    error("too many results to unpack", 2)
  end
  return unpack(list, first, last)
end

-- The other options would change the collector for later scripts.
function functions.collectgarbage(option)
  if option == "count" then return collectgarbage("count") end
  if option == nil or option == "collect" or option == "step" then return collectgarbage(option) end
  return 0
end

setmetatable(functions, {
  __index = function(_, name)
    error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
  end,
})

math.random, math.randomseed = load_random()
string.dump = nil
getmetatable("").__metatable = false

local libraries = {
  bit = load_bit(), cjson = load_cjson(), coroutine = coroutine, math = math, redis = redis,
  string = string, table = table,
}

local function view_of(contents)
  local view = setmetatable({}, { __index = contents, __newindex = refuse_change, __metatable = false })
  read_only[view] = true
  return view
end

local function new_environment(keys, arguments)
  read_only = {}
  local globals = setmetatable({ KEYS = keys, ARGV = arguments }, { __index = functions })
  for name, library in pairs(libraries) do globals[name] = view_of(library) end
  globals.server = globals.redis -- Valkey's name for it.
  globals._G = view_of(globals)
  return globals._G
end

-- ---- running ----------------------------------------------------------------------------------

local function compile(source)
  if source:byte(1) == 27 then return nil, "user_script:1: bytecode is not accepted" end
  collectgarbage("stop") -- The parser does not protect the chunk's name from the collector.
  local script, problem = within_memory(loadstring(source, "@user_script"))
  collectgarbage("restart")
  return script, problem
end

local function current_line()
  for level = 2, 20 do
    local frame = getinfo(level, "Sl")
    if frame and frame.source == "@user_script" then return frame.currentline end
  end
end

-- Returns the kind and the body of the message that ends a run.
local function run(source, sha, client_version, seed, keys, arguments)
  local script, problem = compile(source)
  if not script then return "C", problem end
  if sha == 0 then return "R", "" end
  script_version = 2
  math.randomseed(seed)
  setfenv(script, new_environment(keys, arguments))
  local line
  local is_done, result = functions.xpcall(script, function(raised)
    line = current_line()
    if type(raised) ~= "table" then return "ERR " .. tostring(raised) end
    return type(rawget(raised, "err")) == "string" and raised.err or "ERR unknown error"
  end)
  if not is_done then
    return "E", result .. " script: " .. sha .. (line and ", on @user_script:" .. line .. "." or "")
  end
  if type(result) == "table" and type(rawget(result, "err")) == "string" then
    return "E", result.err
  end
  return "R", resp.reply(result, client_version, script_version)
end

-- Garbage counts towards the memory limit, so it is collected early.
collectgarbage("setpause", 125)
collectgarbage("setstepmul", 400)
local kind, body = "R", ""
while true do
  restart_timer()
  kind, body = run(unpack(exchange(kind, body)))
  read_only = nil
  if collectgarbage("count") > GARBAGE_KB_MAX then collectgarbage() end
end
