"""Instructions that access memory."""

import numpy as np

from tests.gpu.ptx.arithmetic import BITWISE
from tests.gpu.ptx.memory import BASE, WORDS
from tests.gpu.ptx.numbers import S64, U32, U64, UNSIGNED

ARGUMENT_BYTES = 256  # the largest parameter of a device function
_VECTORS = WORDS[8].reshape(-1, 2)  # memory in units of 16 bytes
_ATOMICS = BITWISE | {"add": np.add, "min": np.minimum, "max": np.maximum, "exch": lambda _, y: y}
_order = np.random.default_rng(0)  # of the threads in an atomic operation


def _resolve(threads, instruction, address, count):
    """Return an array, and the index in it of each of `count` consecutive elements."""
    size = instruction.types[-1].itemsize
    name, _, offset = address[1:-1].partition("+")
    if instruction.space == "param" and name in threads.arguments:
        first = int(offset or 0) // size
        array = threads.arguments[name].view(UNSIGNED[size])
        return array, [(threads.active, first + index) for index in range(count)]
    first = threads.locate(address, instruction.space, size * count) // size
    return WORDS[size], [first + index for index in range(count)]


def load(threads, instruction):
    dtype, (targets, address) = instruction.types[-1], instruction.operands
    targets = targets if isinstance(targets, tuple) else (targets,)
    array, indices = _resolve(threads, instruction, address, len(targets))
    for target, index in zip(targets, indices, strict=True):
        threads.put_extended(target, dtype, array[index].view(dtype))


def store(threads, instruction):
    dtype, (address, sources) = instruction.types[-1], instruction.operands
    sources = sources if isinstance(sources, tuple) else (sources,)
    array, indices = _resolve(threads, instruction, address, len(sources))
    for source, index in zip(sources, indices, strict=True):
        array[index] = threads.get(source, dtype).view(array.dtype)


def convert_address(threads, instruction):
    """Convert between a generic address and an offset in shared or local memory."""
    target, source = instruction.operands
    address = threads.get(source, S64)
    if instruction.space in threads.bases:
        base = BASE + threads.bases[instruction.space][threads.active]
        address = address - base if "to" in instruction.modifiers else address + base
    threads.put(target, S64, address)


def update_atomically(threads, instruction):
    """Execute `atom` or `red`. Threads with the same address take turns in a random order."""
    opcode, modifiers, (*_, dtype), space, operands, *_ = instruction
    target, address, *sources = operands if opcode == "atom" else ("_", *operands)
    array = WORDS[dtype.itemsize].view(dtype)
    at = threads.locate(address, space, dtype.itemsize) // dtype.itemsize
    values = [threads.each(source, dtype) for source in sources]
    before, waiting = np.empty(len(at), dtype), _order.permutation(len(at))
    while len(waiting):
        first = np.unique(at[waiting], return_index=True)[1]
        turn, waiting = waiting[first], np.delete(waiting, first)
        old = before[turn] = array[at[turn]]
        if "cas" in modifiers:
            array[at[turn]] = np.where(old == values[0][turn], values[1][turn], old)
        else:
            (operation,) = _ATOMICS.keys() & modifiers
            array[at[turn]] = _ATOMICS[operation](old, values[0][turn])
    threads.put(target, dtype, before)


def copy_asynchronously(threads, instruction):
    """Execute `cp.async`. Its destination holds NaN until the thread has waited for the copy."""
    operands = instruction.operands
    if "commit_group" in instruction.modifiers:
        threads.commits[threads.active] += 1
    elif "wait_group" in instruction.modifiers:
        complete = threads.scatter(threads.commits[threads.active] - int(operands[0]))
        pending, threads.copies = threads.copies, []
        for ids, groups, targets, data in pending:
            arrives = groups < complete[ids]
            _VECTORS[targets[arrives]] = data[arrives]
            if not arrives.all():
                threads.copies.append([part[~arrives] for part in (ids, groups, targets, data)])
    else:
        reads = threads.each(operands[3], U32) == 16  # otherwise it writes zeros
        targets = threads.locate(operands[0], "shared", 16) // 16
        sources = threads.locate(operands[1], "global", 16, reads) // 16
        data = np.zeros((threads.count, 2), U64)
        data[reads] = _VECTORS[sources[reads]]
        _VECTORS[targets] = np.iinfo(U64).max
        groups = threads.commits[threads.active].copy()
        threads.copies.append([threads.ids[threads.active], groups, targets, data])


HANDLERS = {
    "ld": load,
    "ldu": load,
    "st": store,
    "cvta": convert_address,
    "atom": update_atomically,
    "red": update_atomically,
    "cp": copy_asynchronously,
}
