"""Draws correct programs of the core for three ranks, and plants one mistake in them."""

from __future__ import annotations

import random

REPORTED = 90  # the exit status after a warning or a note of the watchdog
MISTAKES = ("skips", "repeats", "swaps", "raises", "returns", "has fewer batches")
HEAD = f"""\
import logging, os, sys, threading, time
import numpy as np
from mpi4py import MPI
from mpidl import collectives, create_ops, data, fleet, init, nn, optim, save_model
from mpidl.comm.hangs import watchdog
from mpidl.comm.hangs import inquiry
from mpidl.data.writing import meeting
os.chdir(sys.path[0])
world = MPI.COMM_WORLD
rank = world.rank

class EndAfterReport(logging.Handler):
    def emit(self, record):
        if record.levelno < logging.ERROR and " wait" in record.msg:
            os._exit({REPORTED})

def shorten_delays():
    watchdog._tick, watchdog.LEFT, meeting.FAILURE_SECONDS = 0.05, 0.5, 1.0
    inquiry.FIRST_INQUIRY, inquiry.UNPROVEN, inquiry.REPEAT = 0.4, 0.8, 0.05
"""
SETUP = """
logging.getLogger("mpidl").addHandler(EndAfterReport())
job = init()
part, solver = world.Split(rank // 2), world.Dup()
beside = collectives.Group(world, name="of a thread")
right, left = (rank + 1) % 3, (rank - 1) % 3
small, large = np.zeros(6), np.zeros(300_000, "f4")
model = nn.Model([nn.Dense(2)], (2,), create_ops("numpy"))
with data.ShardWriter("shards", comm=job) as writer:
    writer.append(x=small)

def pass_on(comm):
    if rank:
        collectives.recv(small, left, comm=comm)
    collectives.send(small, right, comm=comm)
    if not rank:
        collectives.recv(small, left, comm=comm)

def sum_later(seconds):
    time.sleep(seconds)
    collectives.all_reduce(np.zeros(5), comm=beside, algorithm="ring")

def is_mistaken(condition):
    if condition:
        print("planted", flush=True)
    return condition
"""
CALLS = (
    "collectives.all_reduce(small, comm=COMM)",
    "collectives.all_reduce(small, comm=COMM, algorithm='ring')",
    "collectives.all_reduce(large, comm=COMM, algorithm='ring', op='mean')",
    "collectives.all_reduce(large, comm=COMM, algorithm='native')",
    "collectives.all_reduce(small, comm=part, algorithm='ring')",
    "collectives.broadcast(large, comm=COMM, root=1)",
    "collectives.gather(small, comm=COMM)",
    "collectives.all_gather(small, comm=COMM)",
    "collectives.barrier(comm=COMM)",
    "collectives.run_rounds([collectives.Exchange(right, (0, 1), left, (1, 2), False)], small, "
    "comm=COMM, what='halo')",
    "pass_on(COMM)",
    "job.barrier()",
    "fleet.should_stop(comm=COMM)",
    "save_model('model.h5', model, comm=COMM)",
    "data.Reader('shards', comm=COMM).close()",
    "writer.commit()",
)


def draw_program(seed: int, *, has_mistake: bool, late_seconds: float | None = None) -> str:
    """Return a program's source.

    Args:
        late_seconds: How late a rank and a thread are. If given, the watchdog keeps its delays.
    """
    rng = random.Random(seed)
    calls = [call.replace("COMM", rng.choice(["job", "world"])) for call in rng.sample(CALLS, 5)]
    *steps, last = calls
    culprit, slow_rank, place, step = (rng.randrange(3) for _ in range(4))
    here = f"is_mistaken(rank == {culprit} and step == {step})"
    mistake = MISTAKES[seed % len(MISTAKES)] if has_mistake else ""
    first, second = steps[place : place + 2]
    steps[place : place + 2] = {
        "skips": [f"if not {here}: {first}", second],
        "repeats": [f"for _ in range(1 + {here}): {first}", second],
        "swaps": [f"if {here}: {second}; {first}", f"else: {first}; {second}"],
        "raises": [f"if {here}: raise ValueError('a mistake')", first, second],
        "returns": [f"if {here}: return", first, second],
    }.get(mistake, [first, second])
    if mistake == "has fewer batches":
        steps.insert(0, f"if is_mistaken(rank == {culprit} and step == 2): break")
    if rng.random() < 0.3:
        steps.append("solver.Sendrecv_replace(large, right, source=left)")
    late = 0 if has_mistake else late_seconds or 2.0
    steps.insert(0, f"time.sleep({late} * (rank == {slow_rank} and step == {step}))")
    before = [] if late_seconds else ["shorten_delays()"]
    if has_mistake and not late_seconds:
        before.append("inquiry.SLOW_RANK = 8.0")
    if rng.random() < 0.3:
        before.append("threading.Thread(target=time.sleep, args=[999], daemon=True).start()")
    if rng.random() < 0.4:
        delay = f"{late} * (rank == {culprit})"
        before.append(f"threading.Thread(target=sum_later, args=[{delay}]).start()")
    body = ["for step in range(3):", *_indent(steps), last]
    if "writer.commit()" in calls:
        opening = "with data.ShardWriter('more', comm=world) as writer:"
        body = [opening, *_indent(["writer.append(x=small)", *body])]
    return "\n".join([HEAD + SETUP, "def main():", *_indent(before + body), "main()\n"])


def _indent(lines: list[str]) -> list[str]:
    return [f"    {line}" for line in lines]
