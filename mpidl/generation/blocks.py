"""The allocator of KV cache blocks, with a prefix cache."""

from __future__ import annotations

import itertools
from collections import OrderedDict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

BLOCK = 16  # tokens
Key = tuple[int, tuple[int, ...]]  # the contents before, and the tokens of this block
ROOT = -1

GROWTH = 32  # blocks, at least


class BlockPool:
    """Allocates KV cache blocks of `block` tokens, and shares blocks between equal prefixes.

    The prefix cache looks up a full block by its tokens and by a unique id of the preceding block's
    content. These ids are never reused, so evicting a block also makes the blocks after it
    unreachable. A block that no sequence uses stays cached until its memory is needed.
    """

    def __init__(self, count: int, block: int) -> None:
        self.count = count
        self.block = block
        self._users = [0] * count
        self._empty = list(range(count - 1, -1, -1))
        self._unused: OrderedDict[int, None] = OrderedDict()  # known, without users; oldest first
        self._known: dict[Key, int] = {}
        self._keys: dict[int, Key] = {}
        self._contents: dict[int, int] = {}  # block -> number of what it holds
        self._numbers = itertools.count()

    @property
    def free(self) -> int:
        """Return the number of blocks that can be allocated."""
        return len(self._empty) + len(self._unused)

    def grow(self, count: int) -> None:
        """Add empty blocks until there are `count`."""
        self._users += [0] * (count - self.count)
        self._empty += range(count - 1, self.count - 1, -1)
        self.count = count

    def take(self) -> int | None:
        """Allocate a block, evicting a cached one if necessary; None if all are in use."""
        if self._empty:
            number = self._empty.pop()
        elif self._unused:
            number, _ = self._unused.popitem(last=False)
        else:
            return None
        self._forget(number)
        self._users[number] = 1
        return number

    def _forget(self, number: int) -> None:
        self._contents.pop(number, None)
        key = self._keys.pop(number, None)
        if key is not None and self._known.get(key) == number:
            del self._known[key]

    def give_back(self, number: int) -> None:
        """Release one reference to a block."""
        self._users[number] -= 1
        if self._users[number]:
            return
        if number in self._keys:
            self._unused[number] = None
        else:
            self._empty.append(number)

    def learn(self, number: int, before: int, tokens: Sequence[int]) -> None:
        """Register a full block in the prefix cache.

        Args:
            before: The preceding block, or ROOT for the first.
        """
        self.register(number, (ROOT if before == ROOT else self._contents[before], tuple(tokens)))

    def content(self, number: int) -> int:
        """Return the id of a registered block's tokens and of all tokens before them."""
        return self._contents[number]

    def look_up(self, key: Key) -> int | None:
        """Return the block that is registered under a key, or None."""
        return self._known.get(key)

    def acquire(self, number: int) -> None:
        """Add a reference to a registered block."""
        self._users[number] += 1
        self._unused.pop(number, None)

    def register(self, number: int, key: Key) -> None:
        """Register a full block under a key, unless another block has that key."""
        known = self._known.get(key)
        if known is not None:
            self._contents[number] = self._contents[known]
        elif number not in self._keys:
            self._contents[number] = next(self._numbers)
            self._known[key] = number
            self._keys[number] = key

    def find(self, tokens: Sequence[int]) -> list[int]:
        """Acquire and return the cached blocks of the longest prefix of `tokens`.

        The last token is never included, because its logits must be computed.
        """
        blocks: list[int] = []
        before = ROOT
        for start in range(0, len(tokens) - self.block, self.block):
            number = self._known.get((before, tuple(tokens[start : start + self.block])))
            if number is None:
                break
            self.acquire(number)
            blocks.append(number)
            before = self._contents[number]
        return blocks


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
