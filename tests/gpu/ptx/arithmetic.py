"""Instructions that compute on the registers of each thread separately."""

import numpy as np

from tests.gpu.ptx.numbers import (
    F64,
    PRED,
    S32,
    TF32_BITS,
    TYPES,
    U16,
    U32,
    U64,
    UNSIGNED,
    flush,
    is_float,
    round_to,
)

BITWISE = {"and": np.bitwise_and, "or": np.bitwise_or, "xor": np.bitwise_xor}
_COMMON = {"add": np.add, "sub": np.subtract, "mul": np.multiply, "abs": np.abs, "neg": np.negative}
_FLOAT = _COMMON | {
    "div": np.divide,
    "min": np.fmin,
    "max": np.fmax,
    "ex2": np.exp2,
    "lg2": np.log2,
    "sqrt": np.sqrt,
    "rcp": np.reciprocal,
    "sin": np.sin,
    "cos": np.cos,
    "tanh": np.tanh,
    **dict.fromkeys(("fma", "mad"), lambda x, y, z: x * y + z),
    "rsqrt": lambda x: 1 / np.sqrt(x),
    "copysign": lambda sign, x: np.copysign(x, sign),
}
_WITH_NAN = {"min": np.minimum, "max": np.maximum}
_INTEGER = _COMMON | _WITH_NAN | {"rem": np.fmod, "div": lambda x, y: (x - np.fmod(x, y)) // y}
_COMPARISONS = {
    "eq": np.equal,
    "ne": np.not_equal,
    **dict.fromkeys(("lt", "lo"), np.less),
    **dict.fromkeys(("le", "ls"), np.less_equal),
    **dict.fromkeys(("gt", "hi"), np.greater),
    **dict.fromkeys(("ge", "hs"), np.greater_equal),
}
_TO_INTEGER = {"rni": np.rint, "rzi": np.trunc, "rmi": np.floor, "rpi": np.ceil}
_CLASSES = {"finite": np.isfinite, "infinite": np.isinf, "notanumber": np.isnan}


def calculate(threads, instruction):
    """Execute an arithmetic instruction of any type."""
    opcode, modifiers, (*_, dtype), _, (target, *sources), *_ = instruction
    if modifiers[-1].endswith("x2"):  # two 16-bit floats in a register
        half = TYPES[modifiers[-1][:-2]]
        values = [threads.each(source, U32).copy().view(half) for source in sources]
        threads.put(target, U32, _calculate_floats(opcode, modifiers, half, values).view(U32))
    elif is_float(dtype):
        values = [threads.get(source, dtype) for source in sources]
        threads.put(target, dtype, _calculate_floats(opcode, modifiers, dtype, values))
    else:
        result = _calculate_integers(threads, opcode, modifiers, dtype, sources)
        threads.put(target, result.dtype, result)


def _calculate_floats(opcode, modifiers, dtype, values):
    if "ftz" in modifiers:
        values = map(flush, values)
    exact = np.longdouble if dtype == F64 and opcode in ("fma", "mad") else F64
    function = (_WITH_NAN if "NaN" in modifiers else _FLOAT)[opcode]
    return _finish(function(*(value.astype(exact) for value in values)), dtype, modifiers)


def _finish(exact, dtype, modifiers):
    if "sat" in modifiers:
        exact = np.clip(np.nan_to_num(exact), 0, 1)
    result = round_to(exact, dtype, modifiers)
    return flush(result) if "ftz" in modifiers else result


def _calculate_integers(threads, opcode, modifiers, dtype, sources):
    values = [threads.get(source, dtype) for source in sources[:2]]
    if opcode in ("mul", "mul24", "mad", "madc"):
        product = _multiply(*values, modifiers)
        if opcode.startswith("mul"):
            return product
        opcode, values = "add" + opcode[3:], [product, threads.get(sources[2], product.dtype)]
    if opcode in ("addc", "subc") or "cc" in modifiers:
        return _add_with_carry(threads, opcode, modifiers, values)
    return _INTEGER[opcode](*values)


def _multiply(x, y, modifiers):
    dtype = x.dtype
    if "wide" not in modifiers and "hi" not in modifiers:
        return x * y
    double = object if dtype.itemsize == 8 else f"{dtype.kind}{2 * dtype.itemsize}"
    product = x.astype(double) * y.astype(double)
    return product if "wide" in modifiers else (product >> 8 * dtype.itemsize).astype(dtype)


def _add_with_carry(threads, opcode, modifiers, values):
    x, y = (value.view(UNSIGNED[value.itemsize]) for value in values)
    carry = threads.get("%carry" if opcode.endswith("c") else "0", PRED).astype(x.dtype)
    if opcode.startswith("add"):
        result = x + y + carry
        overflows = (result < x) | (result == x) & (carry != 0)
    else:
        result = x - y - carry
        overflows = (x < y) | (x == y) & (carry != 0)
    if "cc" in modifiers:
        threads.put("%carry", PRED, overflows)
    return result


def compare(threads, instruction):
    """Execute `setp`, which writes predicates, or `set`, which writes a number."""
    opcode, modifiers, types, _, (target, *sources), *_ = instruction
    x, y = (threads.get(source, types[-1]) for source in sources[:2])
    relation = modifiers[0]
    if not is_float(types[-1]):
        result = _COMPARISONS[relation](x, y)
    else:
        x, y = (flush(value) if "ftz" in modifiers else value.astype(F64) for value in (x, y))
        unordered = np.isnan(x) | np.isnan(y)
        if relation in ("nan", "num"):
            result = unordered == (relation == "nan")
        else:
            result = np.where(unordered, relation.endswith("u"), _COMPARISONS[relation[:2]](x, y))
    results = [result, ~result]
    if modifiers[1] in BITWISE:
        results = [BITWISE[modifiers[1]](each, threads.get(sources[2], PRED)) for each in results]
    if opcode == "setp":
        for name, value in zip(target.split("|"), results, strict=False):
            threads.put(name.strip(), PRED, value)
    else:
        true = 1 if is_float(types[0]) else -1
        threads.put(target, types[0], (results[0] * true).astype(types[0]))


def convert(threads, instruction):
    _, modifiers, (dtype, source_type), _, (target, *sources), *_ = instruction
    values = threads.get(sources[0], source_type)
    kind = next(modifier for modifier in modifiers if modifier in TYPES)
    if "ftz" in modifiers:
        values = flush(values)
    if kind == "tf32":  # to nearest, ties away from zero
        bits = values.view(U32)
        result = np.where(np.isfinite(values), bits + np.uint32(0x1000), bits) & TF32_BITS
    elif kind.endswith("x2"):
        halves = (threads.get(source, source_type).astype(TYPES[kind[:-2]]) for source in sources)
        high, low = (half.view(U16).astype(U32) for half in halves)
        result = high << 16 | low
    elif is_float(source_type) or is_float(dtype):
        exact = _TO_INTEGER.get(modifiers[0], np.asarray)(values.astype(F64))
        result = _finish(exact, dtype, modifiers) if is_float(dtype) else _saturate(exact, dtype)
    else:
        result = values
    threads.put_extended(target, dtype, result)


def _saturate(values, dtype):
    limits = np.iinfo(dtype)
    inside = np.clip(np.nan_to_num(values), limits.min, None).astype(dtype)
    return np.where(values >= limits.max, dtype.type(limits.max), inside)


def move(threads, instruction):
    """Execute `mov`, which can also pack or unpack the parts of a register."""
    (dtype,), (target, source) = instruction.types, instruction.operands
    parts = target if isinstance(target, tuple) else source
    if not isinstance(parts, tuple):
        threads.put(target, dtype, threads.get(source, dtype))
        return
    whole, part = UNSIGNED[dtype.itemsize], UNSIGNED[dtype.itemsize // len(parts)]
    if parts is target:
        columns = threads.each(source, whole).copy().view(part).reshape(-1, len(parts))
        for name, column in zip(parts, columns.T, strict=True):
            threads.put(name, part, column)
    else:
        columns = np.stack([threads.each(name, part) for name in parts], axis=1)
        threads.put(target, whole, columns.view(whole)[:, 0])


def _elementwise(function, kinds, result=None):
    """Return the handler of an instruction.

    Args:
        function: Takes the modifiers and the operands.
        kinds: For each operand, "t" (the instruction's type), "u" (uint32) or "p" (predicate).
        result: The dtype of the result, if it is not the instruction's type.
    """

    def execute(threads, instruction):
        dtype, (target, *sources) = instruction.types[-1], instruction.operands
        dtypes = [{"t": dtype, "u": U32, "p": PRED}[kind] for kind in kinds]
        values = map(threads.get, sources, dtypes)
        threads.put(target, dtype if result is None else result, function(instruction[1], *values))

    return execute


def _shift(shift):
    def execute(modifiers, x, count):
        bits = 8 * x.itemsize
        shifted = shift(x, np.minimum(count, bits - 1).astype(x.dtype))
        return shifted if x.dtype.kind == "i" else np.where(count >= bits, x.dtype.type(0), shifted)

    return _elementwise(execute, "tu")


def _bit_length(x):
    return sum((x.astype(U64) >> np.uint64(bit) != 0).astype(int) for bit in range(8 * x.itemsize))


def _find_bit(modifiers, x):
    length = _bit_length(x)
    position = 8 * x.itemsize - length if "shiftamt" in modifiers else length - 1
    return np.where(length == 0, -1, position)


def _reverse_bits(modifiers, x):
    bits = 8 * x.itemsize
    return sum((x >> bit & 1) << (bits - 1 - bit) for bit in range(bits))


def _extract_bits(modifiers, x, start, length):
    unused = (8 * x.itemsize - length).astype(x.dtype)
    return np.where(length == 0, x.dtype.type(0), x >> start.astype(x.dtype) << unused >> unused)


def _insert_bits(modifiers, field, x, start, length):
    mask = ((x.dtype.type(1) << length) - x.dtype.type(1)) << start
    return x & ~mask | field << start & mask


def _funnel_shift(modifiers, low, high, count):
    both = low.astype(U64) | high.astype(U64) << 32
    count = count & 31 if "wrap" in modifiers else np.minimum(count, 32)
    return (both << count >> 32 if "l" in modifiers else both >> count).astype(U32)


def _permute_bytes(modifiers, low, high, selectors):
    both, result = low.astype(U64) | high.astype(U64) << 32, 0
    for index in range(4):
        selector = selectors >> 4 * index & 15
        byte = both >> (selector & 7) * 8 & 255
        result = result | np.where(selector & 8, (byte >> 7) * 255, byte) << 8 * index
    return result.astype(U32)


def _apply_truth_table(modifiers, x, y, z, table):
    result = np.zeros(1, U32)
    for row in range(8):
        if table[0] >> row & 1:
            result = result | (x if row & 4 else ~x) & (y if row & 2 else ~y) & (
                z if row & 1 else ~z
            )
    return result


HANDLERS = {
    **dict.fromkeys((*_FLOAT, *_INTEGER, "mul24", "addc", "subc", "madc"), calculate),
    **{name: _elementwise(lambda _, x, y, f=f: f(x, y), "tt") for name, f in BITWISE.items()},
    "setp": compare,
    "set": compare,
    "cvt": convert,
    "mov": move,
    "shl": _shift(np.left_shift),
    "shr": _shift(np.right_shift),
    "not": _elementwise(lambda _, x: ~x, "t"),
    "selp": _elementwise(lambda _, x, y, condition: np.where(condition, x, y), "ttp"),
    "testp": _elementwise(lambda modifiers, x: _CLASSES[modifiers[0]](x), "t", PRED),
    "popc": _elementwise(lambda _, x: np.bitwise_count(x), "t", U32),
    "clz": _elementwise(lambda _, x: 8 * x.itemsize - _bit_length(x), "t", S32),
    "bfind": _elementwise(_find_bit, "t", S32),
    "brev": _elementwise(_reverse_bits, "t"),
    "bfe": _elementwise(_extract_bits, "tuu"),
    "bfi": _elementwise(_insert_bits, "ttuu"),
    "shf": _elementwise(_funnel_shift, "uuu"),
    "prmt": _elementwise(_permute_bytes, "uuu"),
    "lop3": _elementwise(_apply_truth_table, "uuuu"),
}
