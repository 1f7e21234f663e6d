"""What the stand-in for a device is like: `MPIDL_STANDIN`, a comma list such as
`devices=4,capability=8.0,seed=3`.

- devices: how many GPUs there are
- capability: the compute capability of each
- seed: work of different streams runs in a random order, some of it early; without a seed all of
  it runs as late as the program allows. The same seed gives the same order.
- late=0: work runs at once, as when every call waited for the device
- memory: bytes of each device
- nccl=0: libnccl is not there
- full: the number of a device whose memory another process has filled, so that it cannot be opened
- isolated=1: each process sees only its own devices, and MPI cannot send their memory to another
"""

from __future__ import annotations

import os
import random
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, fields


@dataclass
class Settings:
    """See the module."""

    devices: int = 1
    capability: float = 9.0
    seed: int = 0
    late: int = 1
    memory: int = 64 << 30
    nccl: int = 1
    full: int = -1
    isolated: int = 0
    random: random.Random = field(default_factory=random.Random)
    early: float = 0.0  # how often work runs before something waits for it

    def read(self, text: str) -> None:
        """Change the settings that `text` names.

        Raises:
            ValueError: It names another one.
        """
        kinds = {known.name: type(getattr(self, known.name)) for known in fields(self)[:8]}
        for part in filter(None, text.split(",")):
            name, _, value = part.partition("=")
            if name not in kinds:
                raise ValueError(f"MPIDL_STANDIN: no setting {name!r}, known: {', '.join(kinds)}")
            setattr(self, name, kinds[name](value))
        self.random = random.Random(self.seed)
        self.early = self.random.choice((0.0, 0.05, 0.5)) if self.seed else 0.0


settings = Settings()
settings.read(os.environ.get("MPIDL_STANDIN", ""))


@contextmanager
def configured(text: str) -> Iterator[Settings]:
    """Other settings for a while, as `MPIDL_STANDIN` writes them."""
    kept = dict(vars(settings))
    settings.read(text)
    try:
        yield settings
    finally:
        vars(settings).update(kept)
