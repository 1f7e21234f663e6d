"""The allocator of KV cache blocks, with a prefix cache."""

from __future__ import annotations

import itertools
from collections import OrderedDict
from collections.abc import Sequence

BLOCK = 16  # tokens
Key = tuple[int, tuple[int, ...]]  # the contents before, and the tokens of this block
ROOT = -1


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
