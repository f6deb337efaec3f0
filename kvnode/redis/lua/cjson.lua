-- The `cjson` library, with that library's default settings. It is written in Lua, so the limits on
-- a script's time and memory cover it.

local char, find, format, gsub = string.char, string.find, string.format, string.gsub
local match, sub, concat, floor, huge = string.match, string.sub, table.concat, math.floor, math.huge
local error, next, rawget, select, tonumber, type = error, next, rawget, select, tonumber, type

local DEPTH_MAX = 1000
local null = newproxy()
local cjson = { null = null }

local UNESCAPED = {
  ['"'] = '"', ["\\"] = "\\", ["/"] = "/", b = "\b", f = "\f", n = "\n", r = "\r", t = "\t",
}
local ESCAPED = { ["\127"] = "\\u007f" }
for code = 0, 31 do ESCAPED[char(code)] = format("\\u%04x", code) end
for letter, character in next, UNESCAPED do ESCAPED[character] = "\\" .. letter end

local function only_argument(name, ...)
  if select("#", ...) ~= 1 then
    error("bad argument #1 to '" .. name .. "' (expected 1 argument)", 3)
  end
  return ...
end

-- ---- encoding ---------------------------------------------------------------------------------

local function refuse(value, why)
  error("Cannot serialise " .. type(value) .. ": " .. why, 0)
end

local function quoted(text)
  return '"' .. gsub(text, '[%c"\\/]', ESCAPED) .. '"'
end

local function digits(number)
  if number ~= number or number == huge or number == -huge then
    refuse(number, "must not be NaN or Inf")
  end
  return format("%.14g", number)
end

-- Returns a table's highest index, or 0 if the table must be encoded as an object.
local function array_length(value)
  local highest, count = 0, 0
  for key in next, value do
    if type(key) ~= "number" or key < 1 or key >= 2 ^ 31 or key ~= floor(key) then return 0 end
    highest, count = key > highest and key or highest, count + 1
  end
  if highest > 10 and highest > 2 * count then refuse(value, "excessively sparse array") end
  return highest
end

local function encode(value, depth)
  local kind = type(value)
  if kind == "string" then return quoted(value) end
  if kind == "number" then return digits(value) end
  if kind == "boolean" then return value and "true" or "false" end
  if value == nil or value == null then return "null" end
  if kind ~= "table" then refuse(value, "type not supported") end
  if depth > DEPTH_MAX then error("Cannot serialise, excessive nesting (" .. depth .. ")", 0) end
  local items, length = {}, array_length(value)
  for index = 1, length do
    items[index] = encode(rawget(value, index), depth + 1)
  end
  if length > 0 then return "[" .. concat(items, ",") .. "]" end
  for key, item in next, value do
    if type(key) ~= "string" and type(key) ~= "number" then
      refuse(key, "table key must be a number or string")
    end
    local name = quoted(type(key) == "number" and digits(key) or key)
    items[#items + 1] = name .. ":" .. encode(item, depth + 1)
  end
  return "{" .. concat(items, ",") .. "}"
end

function cjson.encode(...)
  return (encode(only_argument("encode", ...), 1))
end

-- ---- decoding ---------------------------------------------------------------------------------

local function expected(what, text, at)
  local found = at > #text and "T_END" or "invalid token"
  error("Expected " .. what .. " but found " .. found .. " at character " .. at, 0)
end

-- Returns the next character that is not white space, and its position.
local function peek(text, at)
  at = find(text, "[^ \t\r\n]", at) or #text + 1
  return sub(text, at, at), at
end

local function utf8(code)
  if code < 0x80 then return char(code) end
  local tail, room = "", 0x40
  repeat
    tail, code, room = char(0x80 + code % 0x40) .. tail, floor(code / 0x40), room / 2
  until code < room
  return char(0x100 - 2 * room + code) .. tail
end

local function code_unit(text, at)
  local hex = match(text, "^\\u(%x%x%x%x)", at)
  return hex and tonumber(hex, 16) or -1
end

local function unescape(text, at)
  local simple = UNESCAPED[sub(text, at + 1, at + 1)]
  if simple then return simple, at + 2 end
  local high, low = code_unit(text, at), code_unit(text, at + 6)
  if high >= 0xD800 and high < 0xDC00 and low >= 0xDC00 and low < 0xE000 then
    return utf8(0x10000 + (high - 0xD800) * 0x400 + low - 0xDC00), at + 12
  end
  if high < 0 or high >= 0xD800 and high < 0xE000 then expected("an escape code", text, at) end
  return utf8(high), at + 6
end

local function decode_string(text, at)
  local pieces = {}
  while true do
    local stop = find(text, '["\\]', at) or expected("the end of the string", text, #text + 1)
    pieces[#pieces + 1] = sub(text, at, stop - 1)
    if sub(text, stop, stop) == '"' then return concat(pieces), stop + 1 end
    pieces[#pieces + 1], at = unescape(text, stop)
  end
end

local WORDS = { ["true"] = true, ["false"] = false, null = null }
local CLOSING = { ["["] = "]", ["{"] = "}" }

local function decode(text, start, depth)
  local mark, at = peek(text, start)
  if mark == '"' then return decode_string(text, at + 1) end
  local closing = CLOSING[mark]
  if not closing then
    local word = match(text, "^[%w+-][%w.()+-]*", at) or ""
    local value = WORDS[word]
    if value == nil then value = tonumber(word) or expected("value", text, at) end
    return value, at + #word
  end
  if depth > DEPTH_MAX then
    error("Found too many nested data structures (" .. depth .. ") at character " .. at, 0)
  end
  local items, key = {}, 0
  local first, first_at = peek(text, at + 1)
  if first == closing then return items, first_at + 1 end
  repeat
    if closing == "]" then
      key = key + 1
    else
      mark, at = peek(text, at + 1)
      if mark ~= '"' then expected("object key string", text, at) end
      key, at = decode_string(text, at + 1)
      mark, at = peek(text, at)
      if mark ~= ":" then expected("colon", text, at) end
    end
    items[key], at = decode(text, at + 1, depth + 1)
    mark, at = peek(text, at)
  until mark ~= ","
  if mark ~= closing then
    expected(closing == "]" and "comma or array end" or "comma or object end", text, at)
  end
  return items, at + 1
end

function cjson.decode(...)
  local text = only_argument("decode", ...)
  if type(text) == "number" then text = text .. "" end
  if type(text) ~= "string" then
    error("bad argument #1 to 'decode' (string expected, got " .. type(text) .. ")", 2)
  end
  local zero = find(text, "\0", 1, true) -- Redis reads the text as a C string.
  if zero and zero <= 2 and #text >= 2 then
    error("JSON parser does not support UTF-16 or UTF-32", 0)
  end
  if zero then text = sub(text, 1, zero - 1) end
  local value, stop = decode(text, 1, 1)
  local rest, at = peek(text, stop)
  if rest ~= "" then expected("the end", text, at) end
  return value
end

return cjson
