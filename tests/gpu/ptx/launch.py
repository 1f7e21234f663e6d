"""Run a kernel: lay out its memory, and schedule its threads through branches and barriers."""

import ctypes
import math

import numpy as np

from tests.gpu.ptx import arithmetic, transfers, warps
from tests.gpu.ptx.memory import BASE, Fault, counts
from tests.gpu.ptx.numbers import PRED, U32
from tests.gpu.ptx.threads import WARP, Threads

BATCH = 1 << 16  # threads that run at once
STATIC_SHARED = 48 << 10
_BARRIERS = ("bar", "barrier")
_SYNCHRONIZING = {*_BARRIERS, "shfl", "vote", "mma", "ldmatrix"}
_NO_EFFECT = {*_BARRIERS, "membar", "fence", "nanosleep", "prefetch"}
_JUMPS = {"bra", "brx", "ret", "exit"}
_HANDLERS = arithmetic.HANDLERS | transfers.HANDLERS | warps.HANDLERS


class Layout:
    """The addresses of a kernel's variables. Creating it copies the parameters to device memory.

    Attributes:
        symbols: By name: an offset in shared or local memory, or a generic address.
        sizes: Bytes of "shared" memory per block, and of "local" memory per thread.
    """

    def __init__(self, kernel, dynamic_shared, parameters):
        self.symbols = kernel.module.addresses | {"WARP_SZ": WARP}
        self.sizes = {"shared": 0, "local": 0}
        for variable in sorted(kernel.variables.values(), key=lambda variable: not variable.size):
            if variable.space in self.sizes:  # dynamic shared memory comes last
                start = _align(self.sizes[variable.space], variable.alignment)
                self.symbols[variable.name] = start
                self.sizes[variable.space] = start + variable.size
        if self.sizes["shared"] > STATIC_SHARED:
            raise Fault(f"{kernel.name} has more than 48 KiB of static shared memory")
        self.sizes["shared"] += dynamic_shared
        self.sizes["local"] = _align(self.sizes["local"], 16)
        address = BASE
        for variable, data in zip(kernel.parameters, parameters, strict=True):
            ctypes.memmove(address, data, variable.size)
            self.symbols[variable.name] = address
            address += _align(variable.size, 16)


def _align(size, unit):
    return -(-size // unit) * unit


def launch(kernel, grid, block, dynamic_shared, parameters):
    """Run a kernel with three-dimensional `grid` and `block`, and the bytes of each parameter."""
    layout = Layout(kernel, dynamic_shared, parameters)
    blocks, step = np.arange(math.prod(grid)), BATCH // _align(math.prod(block), WARP)
    with np.errstate(all="ignore"):
        for first in range(0, len(blocks), step):
            threads = Threads(layout, blocks[first : first + step], grid, block)
            _Call(kernel, threads, threads.ids[threads.alive], {}, is_kernel=True).run()


class _Call:
    """One call of a function by some threads.

    Threads at the same instruction form a group. The group with the lowest position runs first, so
    that groups merge again after a branch.
    """

    def __init__(self, function, threads, ids, arguments, *, is_kernel=False):
        self._function, self._threads, self._is_kernel = function, threads, is_kernel
        self._groups = {0: ids}
        self._blocked = set()  # positions of groups that wait for more threads
        self._arguments = arguments | {
            name: np.zeros((threads.size, transfers.ARGUMENT_BYTES), np.uint8)
            for name, variable in function.body.variables.items()
            if variable.space == "param"
        }

    def run(self):
        threads = self._threads
        caller = threads.registers, threads.views, threads.arguments
        threads.registers, threads.views, threads.arguments = {}, {}, self._arguments
        while self._groups:
            position = min(self._groups.keys() - self._blocked, default=None)
            if position is None:
                waits = [self._function.body.code[position].text for position in self._groups]
                raise Fault(f"{self._function.name}: threads wait for each other at {waits}")
            self._advance(position, self._groups.pop(position))
        threads.registers, threads.views, threads.arguments = caller

    def _join(self, position, ids):
        if len(ids):
            if position in self._groups:
                ids = np.sort(np.concatenate([self._groups[position], ids]))
            self._groups[position] = ids
            self._blocked.discard(position)

    def _advance(self, position, group):
        """Run a group until it branches, blocks or meets another group."""
        threads, code = self._threads, self._function.body.code
        while position not in self._groups:
            instruction, ids, skipped = code[position], group, group[:0]
            counts["instructions"] += -(-len(group) // WARP)
            threads.select(group)
            if instruction.guard and not (taken := threads.get(instruction.guard, PRED)).all():
                ids, skipped = group[taken], group[~taken]
                threads.select(ids)
            if len(ids) and instruction.opcode in _JUMPS:
                self._join(position + 1, skipped)
                self._jump(instruction, ids)
                return
            if 0 < len(ids) < threads.size and instruction.opcode in _SYNCHRONIZING:
                is_ready = self._find_complete(instruction, ids)
                if not is_ready.all():
                    self._join(position + 1, skipped)
                    self._groups[position] = ids[~is_ready]
                    self._blocked.add(position)
                    threads.select(group := (ids := ids[is_ready]))
                    if not len(ids):
                        return
            if len(ids):
                self._execute(instruction)
            position += 1
        self._join(position, group)

    def _jump(self, instruction, ids):
        body, operands = self._function.body, instruction.operands
        if instruction.opcode == "bra":
            self._join(body.labels[operands[0]], ids)
        elif instruction.opcode == "brx":
            choices = self._threads.each(operands[0], U32)
            for choice, label in enumerate(body.tables[operands[1]]):
                self._join(body.labels[label], ids[choices == choice])
        elif self._is_kernel:  # barriers do not wait for threads that have exited
            self._threads.alive[ids] = False
            self._blocked.clear()

    def _find_complete(self, instruction, ids):
        """Return for each thread whether all threads that it waits for have arrived."""
        threads = self._threads
        is_block = instruction.opcode in _BARRIERS and "warp" not in instruction.modifiers
        width = threads.per_block if is_block else WARP
        arrived = np.bincount(ids // width, minlength=threads.size // width)[ids // width]
        is_complete = arrived == threads.alive.reshape(-1, width).sum(axis=1)[ids // width]
        if instruction.opcode in ("shfl", "vote"):
            is_complete |= arrived == np.bitwise_count(threads.get(instruction.operands[-1], U32))
        return is_complete

    def _execute(self, instruction):
        try:
            if instruction.opcode == "call":
                self._call(*instruction.operands)
            elif instruction.opcode not in _NO_EFFECT or "red" in instruction.modifiers:
                _HANDLERS[instruction.opcode](self._threads, instruction)
        except Exception as error:
            raise Fault(f"{self._function.name}: {instruction.text}: {error!r}") from error

    def _call(self, *operands):
        results, name, *rest = operands if isinstance(operands[0], tuple) else ((), *operands)
        callee, threads = self._function.module.functions[name], self._threads
        formal = [variable.name for variable in (*callee.results, *callee.parameters)]
        actual = [self._arguments[name] for name in (*results, *(rest[0] if rest else ()))]
        arguments = dict(zip(formal, actual, strict=True))
        _Call(callee, threads, threads.ids[threads.active], arguments).run()
