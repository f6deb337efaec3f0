"""Scripts compute the same numbers as on a real Redis server, of version 7.0 or later."""

import json
import shutil
import struct

import pytest

from kvnode.redis.protocol.replies import float_text
from tests.differential.wire import redis_server
from tests.support.clients.resp import RespClient
from tests.unit.redis.builders import on_a_node

pytestmark = pytest.mark.slow

CASES = 400
EACH = """
local function shown(is_done, value)
  if not is_done then return 'error' end
  if type(value) == 'number' then return value ~= value and 'nan' or ('%.17g'):format(value) end
  if type(value) ~= 'table' then return value == cjson.null and 'null' or tostring(value) end
  local items = {}
  for key, item in pairs(value) do items[#items + 1] = key .. type(item) .. shown(true, item) end
  return '{' .. table.concat(items, ',') .. '}'
end
local function compute(text, x, y) return EXPRESSION end
local results = {}
for at, text in ipairs(ARGV) do
  results[at] = shown(pcall(compute, text, tonumber(text), tonumber(ARGV[at % #ARGV + 1])))
end
return results
"""
"""Evaluates an expression for each argument `text`, with its number `x` and the next number `y`."""


@pytest.fixture
def evaluate(tmp_path):
    """Return a function that lists each expression and input with kvnode's result and Redis's."""
    if shutil.which("redis-server") is None:
        pytest.skip("needs redis-server: apt-get install redis-server")

    def on_both(expressions, inputs):
        rows = []

        async def test(site):
            for expression in expressions:
                command = "EVAL", EACH.replace("EXPRESSION", expression), 0, *inputs
                results = zip(inputs, await site.connect()(*command), real(*command), strict=True)
                rows.extend((expression, *each) for each in results)

        on_a_node(test, script_ms=120_000, timeout_ms=60_000)
        return rows

    with redis_server(tmp_path) as address, RespClient(address) as real:
        yield on_both


def number(rng):
    return rng.choice((1, -1)) * rng.choice((
        rng.randrange(100) / rng.choice((1, 2, 3, 4)),
        rng.getrandbits(rng.randrange(1, 70)),
        2.0 ** rng.choice((31, 32, 51, 52, 53, 62, 63)) + rng.randrange(-4, 5) / 2,
        float(f"{rng.randrange(10 ** rng.randrange(1, 18))}e{rng.randrange(-25, 12)}"),
        struct.unpack("d", struct.pack("Q", rng.randrange(0x7FF << 52)))[0],
    ))  # fmt: skip


def numbers(rng, below=float("inf")):
    return [repr(each) for _ in range(CASES) if abs(each := number(rng)) < below]


def document(rng, depth=0):
    def text():
        return "".join(rng.choices('ab"\\/\0\n\x1f\x7fé€😀', k=rng.randrange(4)))

    if depth == 3 or rng.random() < 0.5:
        return rng.choice((number(rng), number(rng), text(), rng.choice((True, False, None))))
    items = [document(rng, depth + 1) for _ in range(rng.randrange(4))]
    return rng.choice((items, {text(): each for each in items}))


def differing(rows):
    return [row for row in rows if row[-2] != row[-1]]


def test_bit_operations_agree_with_redis(evaluate, rng):
    binary = ("band", "bor", "bxor", "lshift", "rshift", "arshift", "rol", "ror")
    expressions = [f"bit.{name}(x, y)" for name in binary]
    expressions += [f"bit.{name}(text)" for name in ("tobit", "bnot", "bswap", "tohex")]
    expressions += ["bit.tohex(x, bit.tobit(y) % 21 - 10)", "bit.tohex(x, nil)", "bit.bor(x, y, 5)"]
    assert not differing(evaluate(expressions, [*numbers(rng), "inf", "nan", "0x1f", "word"]))


def test_seeded_random_numbers_agree_with_redis(evaluate, rng):
    draws = ("()", "(1000)", "(y)", "(-7.5, y % 1e9)", "(1, 2, 3)", "() + math.random()")
    expressions = [f"math.randomseed(x) or math.random{each}" for each in draws]
    assert not differing(evaluate(expressions, numbers(rng, below=2.0**62)))


def test_valid_and_damaged_json_is_read_and_written_as_by_redis(evaluate, rng):
    valid = [json.dumps(document(rng), ensure_ascii=rng.random() < 0.5) for _ in range(CASES)]
    pieces = [*'"\\,:[]{}.+-eEx0 \t\f\0', "", "inf", "NaN", "nan(1)", "\\ud800", "null"]
    damaged = []
    for text in 3 * valid:
        at = rng.randrange(len(text) + 1)
        damaged.append(text[:at] + rng.choice(pieces) + text[at + rng.randrange(2) :])
    expressions = ["cjson.decode(text)", "cjson.encode(cjson.decode(text))"]
    assert not differing(evaluate(expressions, valid + damaged))


def test_numbers_are_converted_inside_a_script_as_by_redis(evaluate, rng):
    expressions = [
        "tostring(x)", "x % 7", "math.floor(x)", "redis.sha1hex(x)", "cjson.encode(x)",
        "cjson.decode(x)", "cjson.encode({[x % 16] = y})", "cjson.encode()", "cjson.decode(x, y)",
    ]  # fmt: skip
    assert not differing(evaluate(expressions, numbers(rng, below=2.0**53)))


def test_a_command_gets_the_same_number_as_on_redis_in_the_notation_of_7_2(evaluate, rng):
    for _, text, ours, theirs in evaluate(["redis.call('echo', x)"], numbers(rng)):
        assert float(ours) == float(theirs), text
        # Redis 7.0 prints 17 digits, so the notation is compared with that of scores.
        assert ours == float_text(float(theirs) or 0.0), text


@pytest.mark.site(script_ms=120_000, timeout_ms=60_000)
async def test_scripts_return_the_numbers_that_redis_7_2_returns(site):
    echoed = (
        "0.00001", "0.000001", "1e-7", "1.5e-6", "0.0012345678", "1.2345678e-4", "1234.1234567",
        "1.23451234567e+4", "4611686018427387904", "4611686018427389000", "5e+18", "5e-324", "-inf",
        "123456789012345670000000", "1.2345678901234568e+24",
    )  # fmt: skip
    cases = {
        "return bit.tobit(-10/3)": -3,
        "math.randomseed(42) return math.random(1000)": 745,
        "local x = tonumber('-0') return {redis.call('echo', x), {double = x}}": [b"0", b"-0"],
        "return cjson.encode({[2^40] = 1})": b'{"1099511627776":1}',
    }
    redis = site.connect()
    for script, reply in cases.items():
        assert await redis("EVAL", script, 0) == reply, script
    both = "local x = tonumber(ARGV[1]) return {redis.call('echo', x), {double = x}}"
    for text in echoed:
        assert await redis("EVAL", both, 0, text) == 2 * [text.encode()]
