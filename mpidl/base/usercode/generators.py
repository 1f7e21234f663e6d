"""Finds, saves, restores and seeds the random number generators of PyTorch, NumPy and `random`.

This module does not import PyTorch. It handles PyTorch's generators if the process has.
"""

from __future__ import annotations

import copy
import hashlib
import random
import sys
from collections import OrderedDict, deque
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, ClassVar

import numpy as np

from mpidl.base.accelerator.gpus import current_gpu, device_module
from mpidl.base.usercode import inspection
from mpidl.base.usercode.inspection import is_a, loaded

Generators = dict[str, Any]  # by path
GPU = "torch.cuda"  # also for the GPUs of other vendors
MAX_DEPTH = 16  # of objects and containers that `find` searches
MAX_ITEMS = 256  # longer containers usually hold samples

_NUMPY: Any = np.random  # its type stubs omit the functions that exchange the bit generator
_BIT_GENERATORS = {
    name: getattr(np.random, name) for name in ("MT19937", "PCG64", "PCG64DXSM", "Philox", "SFC64")
}
_NUMPY_CLASSES: dict[str, Any] = {
    "numpy": np.random.Generator,
    "numpy-legacy": np.random.RandomState,
}


def kind_of(value: Any) -> str:
    """Return "torch", "sobol", "numpy", "numpy-legacy" or "python" for a generator, else ""."""
    cls = type(value)
    if issubclass(cls, random.Random):
        return "" if issubclass(cls, random.SystemRandom) else "python"
    if issubclass(cls, np.random.Generator | np.random.RandomState):
        return "numpy" if issubclass(cls, np.random.Generator) else "numpy-legacy"
    if issubclass(cls, loaded("torch", "Generator")):
        return "torch"
    return "sobol" if issubclass(cls, loaded("torch.quasirandom", "SobolEngine")) else ""


def host_generators() -> Generators:
    """Return the global generators of the CPU by name."""
    by_name = {"numpy.random": _NUMPY.mtrand._rand, "random": vars(random)["_inst"]}
    torch = sys.modules.get("torch")
    return by_name if torch is None else {"torch": torch.default_generator} | by_name


def global_generators() -> Generators:
    """Return the global generators by name, including those of all GPUs if one is in use.

    The current GPU's is named `GPU`, the next one's "torch.cuda+1", and so on. A restarted rank may
    thus have other GPUs.
    """
    by_name = host_generators()
    if (device := current_gpu()) is not None:
        of_gpus = device_module(device).default_generators
        for offset in range(len(of_gpus)):
            name = f"{GPU}+{offset}" if offset else GPU
            by_name[name] = of_gpus[(device.index + offset) % len(of_gpus)]
    return by_name


def find(roots: Mapping[str, Any]) -> Generators:
    """Return {path: generator} for the generators that the named objects own.

    The search covers attributes, class attributes, items, closures, bound methods and
    `functools.partial` objects, and omits the global generators. A path such as
    "train.transform.transforms.0.R" is the shortest one, and is the same in every process.

    A container of more than `MAX_ITEMS` items is searched only if its first item is a PyTorch
    dataset or owns a generator, so the time does not grow with the number of samples.
    """
    return _search(roots, 0)


def _search(roots: Mapping[str, Any], start: int) -> Generators:
    by_path: Generators = {}
    seen = {id(generator): generator for generator in global_generators().values()}
    inherited: dict[int, Generators] = {}  # by the id of a class
    barren = set(inspection.ATOMS)  # classes whose instances have nothing to search
    queue = deque((name, root, start) for name, root in roots.items())
    while queue:
        path, value, depth = queue.popleft()
        if id(value) in seen:
            continue
        seen[id(value)] = value
        if kind_of(value):
            by_path[path] = value
        elif depth < MAX_DEPTH:
            queue += [
                (f"{path}.{key}", child, depth + (not is_a(child, loaded("torch.nn", "Module"))))
                for key, child in _children(value, depth, inherited)
                if not _is_barren(child, barren)
            ]
    return by_path


def _is_barren(value: Any, barren: set[type]) -> bool:
    """Return whether a value clearly has no generator, as a module's tensors and hook tables do.

    Args:
        barren: The classes that are known to have none. This function adds to them.
    """
    cls = type(value)
    if cls in barren:
        return True
    if cls is dict or (cls is OrderedDict and not vars(value)):
        return len(value) <= MAX_ITEMS and barren.issuperset(map(type, dict.values(value)))
    if cls is set or is_a(value, loaded("torch", "Tensor")):  # `is_open` rejects them
        barren.add(cls)
        return True
    return False


def _children(
    value: Any, depth: int, inherited: dict[int, Generators]
) -> Iterator[tuple[Any, Any]]:
    cls = type(value)
    module = str(cls.__module__)
    if not inspection.is_open(value):
        yield from inspection.captured_by(value).items()
    elif not module.startswith("mpidl.") or module.startswith("mpidl.torch."):
        if id(cls) not in inherited:
            members = (member for base in cls.__mro__[::-1] for member in vars(base).items())
            inherited[id(cls)] = {name: item for name, item in members if kind_of(item)}
        is_searched = inspection.size_of(value) <= MAX_ITEMS or _starts_with_owner(value, depth)
        contents = inspection.ObjectView(value) if is_searched else inspection.attributes_of(value)
        children: dict[Any, Any] = dict(inherited[id(cls)])
        children.update(contents)
        if is_a(value, loaded("torch.nn", "Module")):
            from mpidl.base.patches.private import SUBMODULES_KEY

            yield from children.pop(SUBMODULES_KEY, {}).items()
        yield from children.items()


def _starts_with_owner(container: Any, depth: int) -> bool:
    _, first = next(inspection.items_of(container))
    is_dataset = is_a(first, loaded("torch.utils.data", "Dataset"))
    return is_dataset or bool(_search({"": first}, max(depth, MAX_DEPTH // 2) + 1))


def capture(by_path: Generators) -> dict[str, Any]:
    """Return a copy of each generator's state, keyed by its path."""
    return {path: state_of(generator) for path, generator in by_path.items()}


def restore(by_path: Generators, states: Mapping[str, Any]) -> list[str]:
    """Restore the result of `capture`, and return the paths that only one of the arguments has."""
    for path in by_path.keys() & states.keys():
        load_state(by_path[path], states[path])
    return sorted(by_path.keys() ^ states.keys())


def fingerprint(generator: Any) -> bytes:
    """Return a checksum that changes whenever a generator draws a number."""
    digest, pending = hashlib.sha256(), [state_of(generator)["state"]]
    while pending:
        if isinstance(part := pending.pop(), dict):
            pending += part.values()
        else:
            is_array = isinstance(part, (np.ndarray, loaded("torch", "Tensor")))
            digest.update(np.asarray(part).tobytes() if is_array else repr(part).encode())
    return digest.digest()


def host_fingerprints() -> dict[str, bytes]:
    """Return the `fingerprint` of the global generators of `random` and NumPy, by name."""
    by_name = global_generators()
    return {name: fingerprint(by_name[name]) for name in ("random", "numpy.random")}


def state_of(generator: Any) -> dict[str, Any]:
    """Return a copy of the state of a generator."""
    kind = kind_of(generator)
    if kind == "torch":
        return {"kind": kind, "device": generator.device.type, "state": generator.get_state()}
    if kind == "python":
        return {"kind": kind, "state": generator.getstate()}
    if kind == "sobol":
        return {"kind": kind, "state": copy.deepcopy(vars(generator))}
    state = generator.bit_generator.state if kind == "numpy" else generator.get_state(legacy=False)
    seeds = generator.bit_generator.seed_seq if kind == "numpy" else None
    spawner = seeds.state if isinstance(seeds, np.random.SeedSequence) else None
    return {"kind": kind, "state": state, "seeds": spawner}


def load_state(generator: Any, saved: dict[str, Any]) -> None:
    """Restore a random generator from a state that `state_of` returned."""
    kind, state = kind_of(generator), saved["state"]
    if kind != saved["kind"]:
        raise ValueError(f"expected the state of a {kind} generator, got {saved['kind']}")
    if kind == "python":
        generator.setstate(state)
    elif kind == "sobol":
        vars(generator).update(copy.deepcopy(state))
    elif kind == "numpy":
        _check_position(state)
        generator.bit_generator.state = state
        seeds = generator.bit_generator.seed_seq
        if saved["seeds"] and isinstance(seeds, np.random.SeedSequence):
            # The attributes that `spawn` uses are read-only.
            np.random.SeedSequence.__init__(seeds, **_checked_seeds(saved["seeds"]))
    else:
        if kind != "torch":
            _check_position(state)
        generator.set_state(state)


def can_create(generator: Any) -> bool:
    """Return whether `create` can build this generator: no subclass or foreign bit generator."""
    kind = kind_of(generator)
    if kind not in _NUMPY_CLASSES:
        return bool(kind) and type(generator).__module__.partition(".")[0] in ("torch", "random")
    is_plain = type(generator) is _NUMPY_CLASSES[kind]
    return is_plain and state_of(generator)["state"]["bit_generator"] in _BIT_GENERATORS


def create(saved: dict[str, Any]) -> Any:
    """Return a new generator with the state that `state_of` returned."""
    generator = _construct(saved, 0)
    load_state(generator, saved)
    return generator


def reseeded(saved: dict[str, Any], seed: int) -> dict[str, Any]:
    """Return the state of a new generator of the same kind as `saved`, seeded with `seed`."""
    return state_of(_construct(saved, seed))


def _construct(saved: dict[str, Any], seed: int) -> Any:
    kind = saved["kind"]
    if kind == "python":
        return random.Random(seed)
    if kind == "torch":
        return sys.modules["torch"].Generator(saved["device"]).manual_seed(seed)
    if kind == "sobol":
        engine = sys.modules["torch"].quasirandom.SobolEngine(1)
        load_state(engine, saved)
        set_seed(engine, seed)
        return engine
    return _NUMPY_CLASSES[kind](_BIT_GENERATORS[saved["state"]["bit_generator"]](seed))


def set_seed(generator: Any, seed: int) -> None:
    """Seed a generator in place with an integer from 0 to 2**64 - 1.

    A `SobolEngine` keeps its sequence, and continues at a position that the seed selects.
    """
    kind = kind_of(generator)
    if kind == "torch":
        generator.manual_seed(seed)
    elif kind == "python":
        generator.seed(seed)
    elif kind == "sobol":
        position = seed % 2 ** (generator.MAXBIT - 1)
        generator.quasi, generator.num_generated = generator.shift.clone(), position + 1
        for bit in range(generator.MAXBIT):
            if (position ^ position >> 1) >> bit & 1:  # the points are in Gray code order
                generator.quasi ^= generator.sobolstate[:, bit]
    elif kind == "numpy":
        bits = generator.bit_generator
        bits.state = type(bits)(seed).state
        if isinstance(bits.seed_seq, np.random.SeedSequence):  # which `spawn` uses
            np.random.SeedSequence.__init__(bits.seed_seq, seed)
    elif type(generator._bit_generator) is np.random.MT19937:
        generator.seed(divmod(seed, 2**32))
    else:
        generator.set_state(type(generator._bit_generator)(seed).state)


def seed_owned(by_path: Generators, seed: int) -> None:
    """Seed each generator with a hash of `seed` and its path, so that no two draw alike."""
    for path, generator in by_path.items():
        digest = hashlib.blake2b(f"{seed} {path}".encode(), digest_size=8).digest()
        set_seed(generator, int.from_bytes(digest))


class Seeding:
    """A context manager that seeds the global generators, and restores them on exit.

    Args:
        generators: The global generators of PyTorch, one for each device.
        seed: An integer below 2**63; None if the block calls `reseed` before it draws.
        exact: Also save and restore the extra normal sample that NumPy caches. This requires
            reading NumPy's full state, which takes as long as a small forward pass. Forward and
            backward passes therefore only swap NumPy's bit generator.
        python: Also seed Python's `random`, which accounts for most of the overhead.
    """

    _unused: ClassVar[list[Any]] = []  # bit generators, which are slow to construct

    def __init__(
        self,
        generators: Sequence[Any],
        seed: int | None = None,
        *,
        exact: bool = False,
        python: bool = True,
    ) -> None:
        self._generators = generators
        self.seed = seed
        self._exact = exact
        self._includes_python = python

    def following(self, *, python: bool = True) -> Seeding:
        """Return a new `Seeding` with another seed, for example for the backward pass."""
        return Seeding(self._generators, (self.seed or 0) ^ 0x5DEECE66D, python=python)

    def reseed(self, seed: int, python_seed: int) -> None:
        """Seed the generators again inside the block, which costs less than a new block."""
        for generator in self._generators:
            generator.manual_seed(seed)
        _NUMPY.seed(seed >> 31)  # PyTorch's Mersenne Twister takes the low bits
        if self._includes_python:
            random.seed(python_seed)

    def __enter__(self) -> Seeding:
        self._torch = [generator.get_state() for generator in self._generators]
        self._python = random.getstate() if self._includes_python else None
        self._legacy = _NUMPY.get_state(legacy=False) if self._exact else None
        self._numpy = _NUMPY.get_bit_generator()
        self._seeded_bits = self._unused.pop() if self._unused else np.random.MT19937(0)
        _NUMPY.set_bit_generator(self._seeded_bits)
        if self.seed is not None:
            self.reseed(self.seed, self.seed)
        return self

    def __exit__(self, *error: object) -> None:
        for generator, state in zip(self._generators, self._torch, strict=True):
            generator.set_state(state)
        if self._python is not None:
            random.setstate(self._python)
        _NUMPY.set_bit_generator(self._numpy)
        if self._legacy is not None:
            _NUMPY.set_state(self._legacy)
        self._unused.append(self._seeded_bits)


def _check_position(state: dict[str, Any]) -> None:
    """Reject a generator state with an out-of-range buffer index, which NumPy would not check."""
    if not (0 <= state["state"].get("pos", 0) <= 624 and 0 <= state.get("buffer_pos", 0) <= 4):
        raise ValueError("the position of a NumPy generator is out of range")


def _checked_seeds(seeds: dict[str, Any]) -> dict[str, Any]:
    if seeds["pool_size"] > 1024:
        raise ValueError("the entropy pool of a NumPy generator is too large")
    return seeds
