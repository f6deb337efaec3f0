-- The `bit` library: operations on 32-bit integers, with signed results.

local floor, frexp, abs, min = math.floor, math.frexp, math.abs, math.min
local format, sub, upper = string.format, string.sub, string.upper
local error, select, tonumber, type = error, select, tonumber, type

local bit = {}

local function unsigned(value)
  local number = tonumber(value)
  if not number then error("bad argument (number expected, got " .. type(value) .. ")", 3) end
  -- As in Redis, the result is the low 32 bits of this sum's mantissa. The addition rounds to the
  -- nearest integer.
  number = frexp(abs(number + (2 ^ 52 + 2 ^ 51))) * 2 ^ 53 % 2 ^ 32
  return number == number and number or 0
end

local function signed(number)
  number = number % 2 ^ 32
  return number >= 2 ^ 31 and number - 2 ^ 32 or number
end

local function both(a, b)
  local result, place = 0, 1
  while a > 0 and b > 0 do
    local low_a, low_b = a % 2, b % 2
    result = result + low_a * low_b * place
    a, b, place = (a - low_a) / 2, (b - low_b) / 2, 2 * place
  end
  return result
end

local function folding(combine)
  return function(first, ...)
    local result, others = unsigned(first), { ... }
    for index = 1, select("#", ...) do
      result = combine(result, unsigned(others[index]))
    end
    return signed(result)
  end
end

local function rotated(number, count)
  return signed(number * 2 ^ count % 2 ^ 32 + floor(number / 2 ^ (32 - count)))
end

bit.band = folding(both)
bit.bor = folding(function(a, b) return a + b - both(a, b) end)
bit.bxor = folding(function(a, b) return a + b - 2 * both(a, b) end)

function bit.tobit(x) return signed(unsigned(x)) end
function bit.bnot(x) return signed(-1 - unsigned(x)) end
function bit.lshift(x, n) return signed(unsigned(x) * 2 ^ (unsigned(n) % 32)) end
function bit.rshift(x, n) return signed(floor(unsigned(x) / 2 ^ (unsigned(n) % 32))) end
function bit.arshift(x, n) return floor(signed(unsigned(x)) / 2 ^ (unsigned(n) % 32)) end
function bit.rol(x, n) return rotated(unsigned(x), unsigned(n) % 32) end
function bit.ror(x, n) return rotated(unsigned(x), -unsigned(n) % 32) end

function bit.bswap(x)
  local number, result = unsigned(x), 0
  for _ = 1, 4 do
    number, result = floor(number / 256), 256 * result + number % 256
  end
  return signed(result)
end

function bit.tohex(x, ...)
  local count = select("#", ...) == 0 and 8 or signed(unsigned((...)))
  local text = sub(format("%08x", unsigned(x)), 9 - min(abs(count), 8))
  return count < 0 and upper(text) or text
end

return bit
