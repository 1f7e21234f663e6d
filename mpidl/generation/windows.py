"""The KV cache blocks of sliding-window layers, which a sequence frees as its window moves on."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from mpidl.generation.blocks import BLOCK, BlockPool

GROWTH = 32  # blocks, at least


@dataclass
class WindowTable:
    """The blocks of one sequence in a `WindowPool`.

    Attributes:
        blocks: A number for each of its blocks in the main pool.
        first: The entries before this index are no longer valid.
        prefix: The window at the end of its cached prefix, which it keeps for later requests.
    """

    blocks: list[int] = field(default_factory=list)
    first: int = 0
    prefix: list[int] = field(default_factory=list)


class WindowPool:
    """A second pool, whose cached blocks are identified by their contents in the main pool.

    Args:
        window: The number of keys that a query sees, including its own.
        reserve: Enlarges the cache to a number of blocks, and returns whether it could.
    """

    def __init__(self, main: BlockPool, window: int, reserve: Callable[[int], bool]) -> None:
        self.pool = BlockPool(0, BLOCK)
        self._main = main
        self._window = window
        self._reserve = reserve

    def _first_needed(self, position: int) -> int:
        return max(position - self._window + 1, 0) // BLOCK

    def extend(self, table: WindowTable) -> bool:
        """Append a block to a table; return False if there is no memory for it."""
        extra = max(self.pool.count // 4, GROWTH)
        while extra and not self.pool.free:
            if self._reserve(self.pool.count + extra):
                self.pool.grow(self.pool.count + extra)
            extra //= 4
        if (number := self.pool.take()) is not None:
            table.blocks.append(number)
        return number is not None

    def find(self, blocks: Sequence[int]) -> WindowTable:
        """Acquire the longest prefix of some main blocks whose last window is still cached."""
        numbers = []
        count = 0
        gap = -1  # the index of the latest block that has been evicted
        for index, block in enumerate(blocks):
            number = self.pool.look_up((self._main.content(block), ()))
            numbers.append(number or 0)
            if number is None:
                gap = index
            elif gap < self._first_needed((index + 1) * BLOCK):
                count = index + 1
        first = self._first_needed(count * BLOCK)
        table = WindowTable(numbers[:count], first, numbers[first:count])
        for number in [*table.blocks[first:], *table.prefix]:
            self.pool.acquire(number)
        return table

    def learn(self, number: int, block: int) -> None:
        """Register a full block in the prefix cache, after its main `block`."""
        self.pool.register(number, (self._main.content(block), ()))

    def slide(self, table: WindowTable, position: int) -> None:
        """Release the blocks that no query sees from this position on."""
        while table.first < self._first_needed(position):
            self.pool.give_back(table.blocks[table.first])
            table.first += 1

    def release(self, table: WindowTable) -> None:
        """Release all blocks of a table."""
        for number in reversed([*table.prefix, *table.blocks[table.first :]]):
            self.pool.give_back(number)
