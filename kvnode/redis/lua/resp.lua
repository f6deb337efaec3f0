-- Converts between RESP and Lua values, by the rules that Redis documents for scripts.

local byte, find, format, gsub, sub = string.byte, string.find, string.format, string.gsub, string.sub
local match, rep = string.match, string.rep
local concat, abs, floor, huge = table.concat, math.abs, math.floor, math.huge
local next, rawget, tonumber, type = next, rawget, tonumber, type

local DEPTH_MAX = 100
local resp = {}

-- Returns the fewest digits that identify a positive number, and the exponent of the first digit.
local function significant(number)
  local text
  for decimals = number < 2 ^ -1022 and 0 or 14, 16 do -- A subnormal number has less precision.
    text = format("%." .. decimals .. "e", number)
    if tonumber(text) == number then break end
  end
  local first, others, exponent = match(text, "^(%d)%.?(%d-)0*e(.*)")
  return first .. others, tonumber(exponent)
end

-- Returns a number in the notation of Redis 7.2, as `float_text` in replies.py does.
local function digits(number)
  if number ~= number then return "nan" end
  if number == floor(number) and abs(number) <= 2 ^ 62 then return format("%.0f", number) end
  if number < 0 then return "-" .. digits(-number) end
  if number == huge then return "inf" end
  local text, exponent = significant(number)
  local last = exponent + 1 - #text -- The exponent of the last digit.
  if last > 7 or last <= -7 and abs(exponent) >= 4 then
    return format("%s%s%se%+d", sub(text, 1, 1), #text > 1 and "." or "", sub(text, 2), exponent)
  end
  if last >= 0 then return text .. rep("0", last) end
  if exponent < 0 then return "0." .. rep("0", -exponent - 1) .. text end
  return sub(text, 1, exponent + 1) .. "." .. sub(text, exponent + 2)
end

local function bulk(text)
  return "$" .. #text .. "\r\n" .. text .. "\r\n"
end

local function one_line(text)
  return (gsub(text, "[\r\n]", " "))
end

-- Returns the value that begins at position `at`, and the position after it.
local function decode(data, at)
  local stop = find(data, "\r\n", at, true)
  local mark, line = sub(data, at, at), sub(data, at + 1, stop - 1)
  at = stop + 2
  if mark == "+" then return { ok = line }, at end
  if mark == "-" then return { err = line }, at end
  if mark == "_" then return nil, at end
  local number = tonumber(line)
  if mark == ":" then return number, at end
  if mark == "," then return { double = number or (byte(line) == 45 and -huge or huge) }, at end
  if number < 0 then return false, at end
  if mark == "$" then return sub(data, at, at + number - 1), at + number + 2 end
  if mark == "=" then
    local text = { format = sub(data, at, at + 2), string = sub(data, at + 4, at + number - 1) }
    return { verbatim_string = text }, at + number + 2
  end
  local items, item = {}, nil
  for index = 1, number do
    item, at = decode(data, at)
    if mark == "%" then
      items[item], at = decode(data, at)
    elseif mark == "~" then
      items[item] = true
    else
      items[index] = item
    end
  end
  return mark == "%" and { map = items } or mark == "~" and { set = items } or items, at
end

function resp.decode(data)
  return (decode(data, 1))
end

-- Returns a command in RESP, or nil if an argument is neither a string nor a number.
function resp.command(arguments, count)
  local out = { "*" .. count .. "\r\n" }
  for index = 1, count do
    local argument = arguments[index]
    if type(argument) == "number" then
      argument = argument == 0 and "0" or digits(argument) -- Commands refuse -0 as an integer.
    elseif type(argument) ~= "string" then
      return nil
    end
    out[index + 1] = bulk(argument)
  end
  return concat(out)
end

local function field(value, name, wanted)
  local found = rawget(value, name)
  return type(found) == wanted and found
end

-- Returns a script's result in the client's RESP version. It runs none of the script's metamethods.
function resp.reply(result, client_version, script_version)
  local out, is_3 = {}, client_version == 3
  local null = is_3 and "_\r\n" or "$-1\r\n"
  local add

  local function scalar(value)
    if field(value, "err", "string") then return "-" .. one_line(value.err) .. "\r\n" end
    if field(value, "ok", "string") then return "+" .. one_line(value.ok) .. "\r\n" end
    if field(value, "double", "number") then
      return is_3 and "," .. digits(value.double) .. "\r\n" or bulk(digits(value.double))
    end
    if field(value, "big_number", "string") then
      local text = one_line(value.big_number)
      return is_3 and "(" .. text .. "\r\n" or bulk(text)
    end
    local text = field(value, "verbatim_string", "table")
    if text and field(text, "format", "string") and field(text, "string", "string") then
      if not is_3 then return bulk(text.string) end
      return "=" .. sub(bulk(sub(text.format .. "   ", 1, 3) .. ":" .. text.string), 2)
    end
  end

  local function add_items(value, depth)
    local head, count = #out + 1, 0
    local map, set = field(value, "map", "table"), field(value, "set", "table")
    out[head] = ""
    if map or set then
      for key, item in next, map or set do
        count = count + 1
        add(key, depth)
        if map then add(item, depth) end
      end
    else
      while rawget(value, count + 1) ~= nil do
        count = count + 1
        add(value[count], depth)
      end
    end
    local mark = is_3 and (map and "%" or set and "~") or "*"
    out[head] = mark .. (map and not is_3 and 2 * count or count) .. "\r\n"
  end

  function add(value, depth)
    local kind, text = type(value), null
    if kind == "string" then
      text = bulk(value)
    elseif kind == "number" then
      local fits = value >= -2 ^ 63 and value < 2 ^ 63
      text = fits and format(":%d\r\n", value) or ":-9223372036854775808\r\n"
    elseif kind == "boolean" and script_version == 3 and is_3 then
      text = value and "#t\r\n" or "#f\r\n"
    elseif kind == "boolean" then
      text = value and ":1\r\n" or script_version == 3 and ":0\r\n" or null
    elseif kind == "table" then
      text = depth > DEPTH_MAX and "-ERR reached lua stack limit\r\n" or scalar(value)
      if not text then return add_items(value, depth + 1) end
    end
    out[#out + 1] = text
  end

  add(result, 1)
  return concat(out)
end

return resp
