"""Trains generated loops whose objects count their calls, and prints the counts and the weights.

It knows nothing of mpidl. Each loop saves a checkpoint, which a second run of the script loads.
"""

import json
import random
import sys
from collections import Counter
from functools import wraps
from itertools import islice
from pathlib import Path

import torch
from torch.utils import data

CALLS = Counter()
ROWS = torch.arange(48.0).reshape(24, 2) / 48


def counting(kind):
    """Count the calls of each method and property that a class defines."""

    def count(function):
        @wraps(function)
        def call(*args, **options):
            CALLS[function.__qualname__] += 1
            return function(*args, **options)

        return call

    for name, member in list(vars(kind).items()):
        if isinstance(member, property):
            setattr(kind, name, property(count(member.fget), member.fset))
        elif callable(member):
            setattr(kind, name, count(member))
    return kind


@counting
class Watched:
    """Counts the ways in which an observer could look at an object."""

    def __getattr__(self, name):
        raise AttributeError(name)

    def __repr__(self):
        return "watched"

    def __bool__(self):
        return True


@counting
class Rows(Watched, data.Dataset):
    def __len__(self):
        return len(ROWS)

    def __getitem__(self, index):
        return ROWS[index] + random.random()


@counting
class Stream(Watched, data.IterableDataset):
    def __len__(self):
        return len(ROWS)

    def __iter__(self):
        return iter(ROWS)


@counting
class Reshuffling(Watched, data.Sampler):
    """Its length is the number of items in a new pass."""

    def __init__(self, is_batched):
        self.order, self.is_batched = list(range(len(ROWS))), is_batched

    @property
    def shuffle(self):
        return True

    def __iter__(self):
        random.shuffle(self.order)
        for low in range(0, len(ROWS), 3):
            yield from [self.order[low : low + 3]] if self.is_batched else self.order[low : low + 3]

    def __len__(self):
        return sum(1 for _ in self)


@counting
class RandomSampler(Watched, data.RandomSampler):
    @property
    def num_samples(self):
        return super().num_samples


@counting
class Indices(Watched, list):
    def __len__(self):
        return super().__len__()


@counting
class Batch(Watched, dict):
    def __iter__(self):
        return super().__iter__()

    def items(self):
        return super().items()

    def values(self):
        return super().values()


class Marked(torch.Tensor):
    @classmethod
    def __torch_function__(cls, function, types, args=(), kwargs=None):
        CALLS["Marked"] += 1
        return super().__torch_function__(function, types, args, kwargs)


@counting
class Optimizer(Watched, torch.optim.SGD):
    def step(self):
        return super().step()

    def zero_grad(self):
        return super().zero_grad()

    def state_dict(self):
        return super().state_dict()

    def load_state_dict(self, state):
        return super().load_state_dict(state)


@counting
class Wrapper(torch.optim.Optimizer):
    """Passes everything on, as Lookahead and the optimizer of Accelerate do."""

    def __init__(self, inner):
        self.inner = inner

    @property
    def param_groups(self):
        return self.inner.param_groups

    @property
    def state(self):
        return self.inner.state

    def __getattr__(self, name):
        return getattr(self.inner, name)

    def step(self):
        return self.inner.step()


def draw_loader(rng):
    indices = Indices(range(len(ROWS)))
    dataset = rng.choice(
        (Rows(), data.Subset(Rows(), indices), data.ConcatDataset([Rows()]), Rows(), Stream())
    )
    orders = [{"batch_size": 4}]
    if not isinstance(dataset, Stream):
        samplers = Reshuffling(False), RandomSampler(dataset), data.SubsetRandomSampler(indices)
        samplers += (data.DistributedSampler(dataset, 2, 1),)
        orders += [{"batch_size": 4, "sampler": sampler} for sampler in samplers]
        orders += [{"batch_size": 4, "shuffle": True}, {"batch_sampler": Reshuffling(True)}]
    kind = rng.choice((dict, Batch))
    tensor = rng.choice((torch.Tensor, Marked))

    def collate(samples):
        return kind(x=torch.stack(samples).as_subclass(tensor))

    return data.DataLoader(dataset, collate_fn=collate, **rng.choice(orders))


def train(seed):
    rng = random.Random(seed)
    random.seed(seed)
    torch.manual_seed(seed)
    CALLS.clear()
    model = torch.nn.Linear(2, 1)
    optimizer = inner = Optimizer(model.parameters(), 0.1, momentum=0.9)
    schedule = torch.optim.lr_scheduler.StepLR(inner, 5)
    if rng.random() < 0.3:
        optimizer = Wrapper(inner)
    loader = draw_loader(rng)
    path = Path(sys.argv[1], f"{seed}.pt")
    if path.exists():
        saved = torch.load(path, weights_only=False)
        model.load_state_dict(saved["model"])
        inner.load_state_dict(saved["optimizer"])
    for _ in range(2):
        for step, batch in enumerate(islice(loader, len(loader) if rng.random() < 0.3 else None)):
            inner.zero_grad()
            model(batch["x"].as_subclass(torch.Tensor)).square().mean().backward()
            optimizer.step()
            schedule.step()
            if step == 1:
                state = {"extra": Batch(a=1), "model": model.state_dict()}
                torch.save(state | {"optimizer": inner.state_dict()}, path)
    return {"calls": dict(CALLS), "weight": model.weight.tolist()}


@torch.jit.script
def save_scripted(values: torch.Tensor, path: str):
    torch.save(values, path)


Path(sys.argv[1]).mkdir(exist_ok=True)
save_scripted(ROWS, f"{sys.argv[1]}/scripted.bin")
print(json.dumps([train(seed) for seed in range(60)]))
