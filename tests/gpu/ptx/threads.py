"""The registers and memory accesses of the threads of some blocks."""

import math

import numpy as np

from tests.gpu.ptx import memory
from tests.gpu.ptx.memory import BASE, WORDS, Fault, counts, heap
from tests.gpu.ptx.numbers import S32, S64, U64, is_float, literal

WARP = 32
EVERY = slice(None)
UNDEFINED = 0x7F7F7F7F7F7F7F00  # initial value of a register: a huge number and a wild address


class Threads:
    """Whole blocks of a launch. A block is padded with idle threads to a multiple of the warp size.

    Args:
        layout: The launch's `Layout`.
        blocks: Linear indices of the blocks.

    Attributes:
        active: Index of the threads that execute the current instruction.
        count: Their number.
        arguments: The bytes of each parameter of a call, for each thread.
        copies: Pending asynchronous copies: threads, commit groups, destinations and data.
    """

    def __init__(self, layout, blocks, grid, block):
        self.per_block = -(-math.prod(block) // WARP) * WARP
        self.size = len(blocks) * self.per_block
        self.ids = np.arange(self.size)
        owner, thread = np.divmod(self.ids, self.per_block)
        self.alive = thread < math.prod(block)
        self.active, self.count = EVERY, self.size
        self.registers, self.views, self.arguments = {}, {}, {}
        self.copies, self.commits = [], np.zeros(self.size, int)
        self._layout = layout
        stride = -(-layout.sizes["shared"] // 128) * 128
        WORDS[1][memory.SHARED : memory.SHARED + len(blocks) * stride] = memory.POISON
        self.bases = {
            "shared": memory.SHARED + owner * stride,
            "local": memory.LOCAL + self.ids * layout.sizes["local"],
        }
        self._special = {"%laneid": thread % WARP}
        for name, index, extents in (("tid", thread, block), ("ctaid", blocks[owner], grid)):
            for axis, extent in zip("xyz", extents, strict=True):
                index, self._special[f"%{name}.{axis}"] = np.divmod(index, extent)
                self._special[f"%n{name}.{axis}"] = extent

    def select(self, ids):
        self.count = len(ids)
        self.active = EVERY if self.count == self.size else ids

    def register(self, name, dtype):
        """Return a register of all threads as a view of its low bytes."""
        view = self.views.get((name, dtype))
        if view is None:
            if name not in self.registers:
                self.registers[name] = np.full(self.size, self._special.get(name, UNDEFINED), U64)
            view = self.registers[name].view(dtype)[:: 8 // dtype.itemsize]
            self.views[name, dtype] = view
        return view

    def get(self, operand, dtype):
        """Return an operand of the active threads; a constant has one element."""
        first = operand[0]
        if first != "%":
            if first in "-0123456789":
                return literal(operand, dtype)
            if first == "!":
                return ~self.get(operand[1:], dtype)
            if operand in self._layout.symbols:
                return literal(str(self._layout.symbols[operand]), dtype)
        return self.register(operand, dtype)[self.active]

    def each(self, operand, dtype):
        """Return an operand with one element per active thread."""
        values = self.get(operand, dtype)
        return values if len(values) == self.count else np.repeat(values, self.count)

    def put(self, name, dtype, values):
        if name != "_":
            self.register(name, dtype)[self.active] = values

    def put_extended(self, name, dtype, values):
        """Write a result, extending an integer to the width of any register."""
        if is_float(dtype):
            self.put(name, dtype, values)
        else:
            self.put(name, S64, values.astype(dtype, copy=False))

    def scatter(self, values):
        """Return the values of the active threads among zeros for the others."""
        everyone = np.zeros(self.size, values.dtype)
        everyone[self.active] = values
        return everyone

    def locate(self, operand, space, size, accesses=None):
        """Check an access of `size` bytes, and return each thread's offset from BASE.

        Args:
            accesses: Which of the active threads access memory; by default, all.
        """
        name, _, offset = operand[1:-1].replace(" ", "").partition("+")
        is_short = space == "shared" and not name.startswith("%rd")
        at = self.each(name, S32 if is_short else S64).astype(S64) + int(offset or 0)
        if space in self.bases:
            is_inside = (at >= 0) & (at + size <= self._layout.sizes[space])
            at += self.bases[space][self.active]
        else:
            at -= BASE
            is_inside = heap.contains(at, size)
            is_global = at >= memory.HEAP if accesses is None else accesses
            counts["bytes"] += size * np.count_nonzero(is_global)
        is_misaligned = at & (size - 1) != 0
        is_bad = is_misaligned | ~is_inside
        if accesses is not None:
            is_bad &= accesses
        if is_bad.any():
            first = is_bad.argmax()
            kind = "misaligned" if is_misaligned[first] else "illegal"
            thread = self.ids[self.active][first] % self.per_block
            raise Fault(f"{kind} address in {space} memory, thread {thread}")
        return at
