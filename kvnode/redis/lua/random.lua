-- `math.random` and `math.randomseed` with the generator of POSIX's lrand48, which Redis uses. A seed
-- therefore gives the same numbers as on Redis, and the same on every node, whatever its C library.

local abs, floor, modf = math.abs, math.floor, math.modf
local error, select, tonumber, type = error, select, tonumber, type

-- The state and the multiplier are split at bit 24, so that a double holds every product exactly.
local HALF, MULTIPLIER_HIGH, MULTIPLIER_LOW, INCREMENT = 2 ^ 24, 0x5DE, 0xECE66D, 11
local OUTPUT_MAX = 2 ^ 31 - 1
local high, low = 0, 0

local function wrapped(number)
  return (number % 2 ^ 32 + 2 ^ 31) % 2 ^ 32 - 2 ^ 31
end

-- Converts an argument to a C int.
local function integer(value)
  local number = tonumber(value)
  if not number then error("bad argument (number expected, got " .. type(value) .. ")", 3) end
  return abs(number) < 2 ^ 63 and wrapped((modf(number))) or 0
end

local function next_fraction()
  local product = low * MULTIPLIER_LOW + INCREMENT
  high = (high * MULTIPLIER_LOW + low * MULTIPLIER_HIGH + floor(product / HALF)) % HALF
  low = product % HALF
  return floor((high * HALF + low) / 2 ^ 17) % OUTPUT_MAX / OUTPUT_MAX
end

local function random(...)
  local fraction, count, least, most = next_fraction(), select("#", ...), ...
  if count == 0 then return fraction end
  if count > 2 then error("wrong number of arguments", 2) end
  if count == 1 then least, most = 1, least end
  least, most = integer(least), integer(most)
  if least > most then error("bad argument #" .. count .. " to 'random' (interval is empty)", 2) end
  return floor(fraction * wrapped(most - least + 1)) + least
end

local function randomseed(seed)
  local state = integer(seed) % 2 ^ 32 * 2 ^ 16 + 0x330E
  high, low = floor(state / HALF), state % HALF
end

return random, randomseed
