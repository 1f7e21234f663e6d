"""Generates ordinary PyTorch scripts, and compares each killed run with the uninterrupted one.

Run it as `python -m tests.support.pytorch.ordinary_loops FOLDER SEED...`. It prints one line for
each seed. Each job is a fork of this process, so that PyTorch is imported only once.
"""

import os
import random
import runpy
import signal
import sys
import traceback
from pathlib import Path
from textwrap import indent

EPOCHS, BATCHES = 8, 4
IMPORTS = """\
import argparse, collections, copy, logging, random
import numpy as np
import torch
from torch import nn
from torch.optim import lr_scheduler, swa_utils
from torch.utils.data import DataLoader, TensorDataset
from mpidl.torch import State

class Stopper:
    def __init__(self):
        self.lowest, self.waited = None, 0
    def __call__(self, value):
        if self.lowest is None or value < self.lowest - 0.02:
            self.lowest, self.waited = value, 0
        else:
            self.waited += 1
        return self.waited >= 2

class Average:
    def __init__(self, model):
        self.model = model
        self.shadow = {n: p.detach().clone() for n, p in model.named_parameters()}
    def update(self):
        for n, p in self.model.named_parameters():
            self.shadow[n] = 0.9 * self.shadow[n] + 0.1 * p.detach()
"""
SETUP = """\
torch.manual_seed(1)
random.seed(1)
data, held_out = torch.randn(16, 4), torch.randn(40, 4)
labels, truth = data[:, :1] + torch.randn(16, 1), held_out[:, :1]
model = nn.Sequential(nn.Linear(4, 16), nn.Tanh(), nn.Dropout(0.1), nn.Linear(16, 1))
optimizer = torch.optim.Adam(model.parameters(), lr=0.05)
log, output, steps = logging.getLogger("train"), open("log.txt", "a"), 0
"""
STEP = """\
optimizer.zero_grad()
loss = nn.functional.mse_loss(model(x), y)
loss.backward()
optimizer.step()
steps += 1
total += loss.item()
"""
VALIDATION = """\
model.eval()
with torch.no_grad():
    error = nn.functional.mse_loss(model(held_out), truth).item()
print(epoch, error, file=output)
"""
SAVE = "    torch.save(model.state_dict(), 'best.pt')"
# Each feature has variants, which add code at the named places. "result" is an expression.
BATCH_SOURCES = [
    {
        "setup": "loader = DataLoader(TensorDataset(data, labels), 4, shuffle=True)",
        "over": "loader",
    },
    {
        "setup": "loader = DataLoader(TensorDataset(data, labels), 4, shuffle=True, "
        "generator=torch.Generator().manual_seed(3))",
        "over": "loader",
    },
    {
        "head": "order = torch.randperm(16)",
        "over": "[(data[i], labels[i]) for i in order.split(4)]",
    },
    {
        "setup": "rows = list(range(16))",
        "head": "random.shuffle(rows)",
        "over": "[(data[i], labels[i]) for i in torch.tensor(rows).split(4)]",
    },
]
BEST = [
    {"setup": "best = float('inf')", "end": f"if error < best:\n    best = error\n{SAVE}"},
    {"setup": "best = None", "end": f"if best is None or error < best:\n    best = error\n{SAVE}"},
    {"setup": "best = []", "end": f"best.append(error)\nif error == min(best):\n{SAVE}"},
    {
        "setup": "best = {'error': 1e9}",
        "end": f"if error < best['error']:\n    best.update(error=error, epoch=epoch)\n{SAVE}",
    },
    {
        "setup": "args = argparse.Namespace(best=np.inf, name='run')",
        "end": f"if error < args.best:\n    args.best, best = np.float32(error), epoch\n{SAVE}",
    },
    {
        "setup": "best, kept = float('inf'), None",
        "end": "if error < best:\n    best, kept = error, copy.deepcopy(model)",
        "after": "torch.save(kept.state_dict(), 'best.pt')",
    },
    {
        "setup": "best = float('inf')",
        "end": "if error < best:\n    best, kept = error, copy.deepcopy(model.state_dict())",
        "after": "model.load_state_dict(kept)\ntorch.save(kept, 'best.pt')",
    },
    {
        "setup": "best, kept = float('inf'), model.state_dict()",
        "end": "if error < best:\n    best, kept = error, model.state_dict()",
        "after": "torch.save(kept, 'best.pt')",
    },
]
AVERAGES = [
    {
        "setup": "ema = copy.deepcopy(model).requires_grad_(False)",
        "step": "for e, p in zip(ema.parameters(), model.parameters()):\n"
        "    e.data.mul_(0.9).add_(p.data, alpha=0.1)",
        "result": "ema.state_dict()",
    },
    {
        "setup": "swa = swa_utils.AveragedModel(model)",
        "end": "if epoch >= 2:\n    swa.update_parameters(model)",
        "result": "swa.state_dict()",
    },
    {"setup": "average = Average(model)", "step": "average.update()", "result": "average.shadow"},
    {
        "setup": "means = [p.detach().clone() for p in model.parameters()]",
        "step": "for mean, p in zip(means, model.parameters()):\n    mean.lerp_(p.detach(), 0.1)",
        "result": "means",
    },
]
SECOND_MODELS = [
    {
        "setup": "critic = nn.Sequential(nn.Linear(1, 4), nn.BatchNorm1d(4), nn.Linear(4, 1))\n"
        "second = torch.optim.SGD(critic.parameters(), 0.05, momentum=0.9)",
        "step": "second.zero_grad()\n(critic(model(x).detach()) - y).square().mean().backward()\n"
        "second.step()",
        "result": "critic.state_dict()",
    },
    {
        "setup": "target = copy.deepcopy(model)",
        "batch": "y = 0.8 * y + 0.2 * target(x).detach()",
        "step": "if steps % 5 == 0:\n    target.load_state_dict(model.state_dict())",
    },
    {
        "setup": "nets = [nn.Linear(4, 1) for _ in range(2)]\n"
        "solvers = [torch.optim.RMSprop(net.parameters()) for net in nets]",
        "step": "for net, solver in zip(nets, solvers):\n    solver.zero_grad()\n"
        "    (net(x) - y).abs().mean().backward()\n    solver.step()",
        "result": "[net.state_dict() for net in nets]",
    },
]
SCHEDULERS = [
    {"setup": "decay = lr_scheduler.StepLR(optimizer, 3, 0.5)", "end": "decay.step()"},
    {"setup": "decay = lr_scheduler.OneCycleLR(optimizer, 0.1, 32)", "step": "decay.step()"},
    {
        "setup": "decay = lr_scheduler.ReduceLROnPlateau(optimizer, patience=1)",
        "end": "decay.step(total)",
    },
    {
        "setup": "decay = lr_scheduler.LambdaLR(optimizer, lambda n: 1 / (1 + n))",
        "head": "if epoch:\n    decay.step()",
    },
    {"setup": "rate = 0.05", "head": "rate *= 0.8\noptimizer.param_groups[0]['lr'] = rate"},
]
GENERATORS = [
    {
        "setup": "rng = torch.Generator().manual_seed(5)",
        "batch": "x = x + torch.rand(4, generator=rng)",
    },
    {"setup": "rng = np.random.default_rng(5)", "batch": "x = x * float(rng.uniform(0.5, 1.5))"},
    {
        "setup": "rng = random.Random(5)",
        "head": "scale = 1 + rng.random()",
        "batch": "x = x * scale",
    },
    {"head": "rng = np.random.RandomState(epoch)", "batch": "x = x + rng.rand()"},
]
BREAKS = [
    {"setup": "stopper = Stopper()", "end": "if stopper(error):\n    break"},
    {
        "setup": "lowest, waited = 1e9, 0",
        "end": "waited = 0 if error < lowest else waited + 1\nlowest = min(lowest, error)\n"
        "if waited == 2:\n    break",
    },
    {
        "setup": "recent = collections.deque(maxlen=3)",
        "end": "recent.append(error)\nif len(recent) == 3 and error > recent[0]:\n    break",
    },
]
# State that no variable holds directly, or that the loop creates
INDIRECT = [
    {
        "setup": "class CFG:\n    scale = 1.0",
        "batch": "x = x * CFG.scale",
        "end": "CFG.scale *= 0.9",
    },
    {
        "setup": "def make():\n    n = 0\n    def count():\n        nonlocal n\n        n += 1\n"
        "        return n\n    return count\ncount = make()",
        "batch": "x = x + 1 / count()",
    },
    {"head": "if epoch % 3 == 0:\n    shift = torch.rand(4)", "batch": "x = x + shift"},
    {"batch": "if steps == 0:\n    first = x.mean()\nx = x - first"},
    {
        "head": "if epoch % 4 == 0:\n    noise = torch.distributions.Normal(0.0, 0.1 + epoch / 9)",
        "batch": "x = x + noise.sample()",
    },
    {
        "head": "if epoch == 2:\n    late = lr_scheduler.ExponentialLR(optimizer, 0.9)",
        "end": "if epoch >= 2:\n    late.step()",
    },
    {
        "setup": "rows_seen = []",
        "head": "row = {'steps': 0}\nrows_seen.append(row)",
        "step": "row['steps'] += 1",
        "result": "rows_seen",
    },
    {
        "setup": "copies = []",
        "end": "copies.append(copy.deepcopy(model))",
        "result": "[each.state_dict() for each in copies]",
    },
]


def write_script(draw):
    """Return the text of a script. It calls `tick()` after each step, and after the loop."""
    chosen = [draw.choice(BATCH_SOURCES), draw.choice(BEST)]
    for variants in (AVERAGES, SECOND_MODELS, SCHEDULERS, GENERATORS, BREAKS, INDIRECT, INDIRECT):
        if draw.random() < 0.5 and (variant := draw.choice(variants)) not in chosen:
            chosen.append(variant)

    def code(place):
        return "".join(f"{variant[place]}\n" for variant in chosen if place in variant)

    batches = chosen[0]["over"]
    if draw.random() < 0.5:
        batches = f"state.iterate({batches})"
    epoch = f"model.train()\ntotal = 0.0\n{code('head')}for x, y in {batches}:\n"
    epoch += indent(f"{code('batch')}{STEP}{code('step')}tick()\n", "    ")
    results = ", ".join(variant["result"] for variant in chosen if "result" in variant)
    body = f"{SETUP}{code('setup')}state = State('run', model=model, optimizer=optimizer)\n"
    body += f"for epoch in state.loop(range({EPOCHS}), every_steps={draw.choice([1, 3, 6])}):\n"
    body += indent(epoch + VALIDATION + code("end"), "    ")
    body += f"tick()\n{code('after')}"
    body += f"torch.save([model.state_dict(), [{results}]], 'weights.pt')\n"
    body += "open('numbers.txt', 'w').write(repr([best, epoch, steps, total, error]))\n"
    if draw.random() < 0.5:
        return IMPORTS + body
    return f"{IMPORTS}def main():\n{indent(body, '    ')}main()\n"


def run_job(script, folder, kill_at=None):
    """Run a script in a new process; return its exit status, and how often it has called `tick`."""
    folder.mkdir(exist_ok=True)
    ticks = folder / "ticks"
    ticks.write_bytes(b"")

    def tick():
        with ticks.open("ab") as file:
            file.write(b".")
        if ticks.stat().st_size == kill_at:
            os.kill(os.getpid(), signal.SIGKILL)

    if (child := os.fork()) == 0:
        try:
            os.chdir(folder)
            os.dup2(os.open("errors.txt", os.O_WRONLY | os.O_CREAT | os.O_APPEND), 2)
            runpy.run_path(str(script), {"tick": tick}, "__main__")
            os._exit(0)
        except BaseException:
            traceback.print_exc()
            os._exit(1)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), ticks.stat().st_size


def compare(seed, folder):
    """Return "equal", or how a killed and restarted script differs from the uninterrupted one."""
    import torch

    draw = random.Random(seed)
    folder.mkdir()
    script, whole, parts = folder / "train.py", folder / "whole", folder / "parts"
    script.write_text(write_script(draw))
    status, ticks = run_job(script, whole)
    if status:
        return "stopped"
    assert run_job(script, parts, draw.randint(1, ticks))[0] == -signal.SIGKILL
    if run_job(script, parts)[0]:
        return "failed after the restart"
    for name in ("weights.pt", "best.pt"):
        try:
            tensors = torch.load(parts / name), torch.load(whole / name)
            torch.testing.assert_close(*tensors, rtol=0, atol=0)
        except AssertionError:
            return f"differs in {name}"
    is_equal = (parts / "numbers.txt").read_text() == (whole / "numbers.txt").read_text()
    return "equal" if is_equal else "differs in its numbers"


def main():
    import torch

    from mpidl.comm import context
    from mpidl.torch import State  # noqa: F401

    torch.set_num_threads(1)
    torch.optim.SGD([torch.zeros(1)]).step()  # the first optimizer imports the compiler
    context.init()  # one rank sends no messages, so the forks can share its context
    for seed in sys.argv[2:]:
        print(seed, compare(int(seed), Path(sys.argv[1]).absolute() / seed), flush=True)


if __name__ == "__main__":
    main()
