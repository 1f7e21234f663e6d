"""The rows of the fault matrix: what goes wrong, and what must be said about it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from pathlib import Path

STEPS = "5..55"  # of 63: where random faults strike
ANY_PHASE = "any"  # the training continues while a thread writes the checkpoint


@dataclass(frozen=True)
class Row:
    """A fault, and what is expected of the job.

    Attributes:
        name: For people.
        faults: As of --simulate.
        verdict: What `mpidl why` must say of the job that it ends: (what, ranks, phase); None: it
            ends no job.
        settings: Of the run.
        ranks: Of the job.
        between: What happens to the folder of the run before the job is started again.
        jobs: How many it takes to finish.
        launcher: Options of mpirun.
        during: What is different while the first job trains on, of the folder of data and run.
        is_cut: The ranks run on two hosts, whose link is cut while the first job trains.
        exact: Its parameters end as those of an undisturbed run, bit for bit: no sample was lost,
            and none came twice.
    """

    name: str
    faults: str
    verdict: tuple[str, tuple[int, ...], str] | None
    settings: tuple[str, ...] = ()
    ranks: int = 2
    between: Callable[[Path], None] | None = None
    jobs: int = 2
    launcher: tuple[str, ...] = ()
    during: Callable[[Path], AbstractContextManager[None]] | None = None
    is_cut: bool = False
    exact: bool = True


def newest(run: Path) -> Path:
    return max((run / "checkpoints").glob("step-*.h5"))


def corrupt(run: Path) -> None:
    """Change a byte in the middle of the newest checkpoint."""
    path = newest(run)
    with path.open("rb+") as file:
        file.seek(path.stat().st_size // 2)
        byte = file.read(1)[0]
        file.seek(-1, 1)
        file.write(bytes([byte ^ 0xFF]))


def cut(run: Path) -> None:
    """Cut the newest checkpoint in half."""
    path = newest(run)
    with path.open("rb+") as file:
        file.truncate(path.stat().st_size // 2)


@contextmanager
def shard_removed(folder: Path) -> Iterator[None]:
    """Without a shard of the training data."""
    shard = folder / "train/shard-00001.h5"
    aside = shard.rename(folder / "shard")
    yield
    aside.rename(shard)


def kills() -> list[Row]:
    """Each role at each phase."""
    zero = ("sync.strategy=zero",)
    places: dict[str, tuple[str, str, tuple[str, ...]]] = {
        "set-up": ("setup", "setup", ()),
        "first read": ("read", "read", ()),
        "forward pass": (f"forward={STEPS}", "forward", ()),
        "backward pass": (f"backward={STEPS}", "backward", ()),
        "all-reduce": (f"reduce={STEPS}", "reduce", ()),
        "reduce-scatter": (f"reduce_scatter={STEPS}", "backward", zero),
        "all-gather": (f"all_gather={STEPS}", "reduce", zero),
        "checkpoint": (f"checkpoint={STEPS}", "checkpoint", ()),
        "checkpoint, a moment later": ("checkpoint=5..40+0.01", ANY_PHASE, ()),
        "evaluation": ("evaluate=5..40", "evaluate", ()),
    }
    return [
        Row(f"kill -9, {name}, rank {rank}", f"kill:{rank}@{at}", ("killed", (rank,), phase), sets)
        for name, (at, phase, sets) in places.items()
        for rank in (0, 1)
    ]


def hangs() -> list[Row]:
    """Ranks that exist, but do not go on."""
    places = {
        "first read": ("read", "read"),
        "backward pass": (f"backward={STEPS}", "backward"),
        "checkpoint": (f"checkpoint={STEPS}", "checkpoint"),
        "evaluation": ("evaluate=5..40", "evaluate"),
    }
    kinds = {"hang": "hung", "stop": "frozen"}
    return [
        Row(
            f"{'SIGSTOP' if kind == 'stop' else 'hang'}, {name}, rank {rank}",
            f"{kind}:{rank}@{at}",
            (what, (rank,), phase),
        )
        for index, (name, (at, phase)) in enumerate(places.items())
        for kind, what in kinds.items()
        for rank in ((index + (kind == "stop")) % 2,)
    ]


def others() -> list[Row]:
    """Several ranks, other strategies, disks, files, numbers, clocks."""
    kill = f"kill:1@reduce={STEPS}"
    killed = ("killed", (1,), "reduce")
    later = "kill:1@reduce=12..55"  # the first checkpoint is complete by then
    both = "kill:0,1@reduce=20"
    return [
        Row(
            "two of three ranks at once", "kill:1,2@reduce=20", ("killed", (1, 2), "reduce"), (), 3
        ),
        Row("all ranks at once", both, ("killed", (0, 1), "reduce")),
        Row("one rank, then another", "kill:1@step=12 kill:0@step=40", None, jobs=3),
        Row("local SGD, a rank killed", kill, killed, ("sync.strategy=local_sgd",)),
        Row("gossip, a rank killed", kill, killed, ("sync.strategy=gossip",)),
        Row(
            "Hogwild!, a worker killed",
            kill,
            killed,
            ("sync.strategy=hogwild", "checkpoint.every_steps=0"),
            exact=False,
        ),
        Row("a rank 3 times slower", "slow:1x3", None, jobs=1),
        Row("disk full at a checkpoint", f"full:checkpoint={STEPS}", ("error", (), "checkpoint")),
        Row("loss not a number", f"nan:1@step={STEPS}", ("error", (1,), "backward")),
        Row("exception, backward pass", f"error:0@backward={STEPS}", ("error", (0,), "backward")),
        Row("exception, evaluation", "error:1@evaluate", ("error", (1,), "evaluate")),
        Row("newest checkpoint has a wrong byte", later, killed, between=corrupt),
        Row("newest checkpoint is cut short", later, killed, between=cut),
        Row("newest checkpoint removed", later, killed, between=lambda run: newest(run).unlink()),
        Row("clock jumps back by an hour", f"clock:0@step={STEPS}", None, jobs=1),
    ]


def roles() -> list[Row]:
    """Ranks with a task of their own, copies of the data, states in memory, ranks that survive."""
    kill = f"kill:1@reduce={STEPS}"
    servers = ("sync.strategy=parameter_server", "checkpoint.every_steps=0")
    memory = ("checkpoint.every_steps=0", "checkpoint.memory_steps=3")
    staged = ("stage.folder={folder}/copies",)
    shrink, ulfm = ("fault.mode=shrink",), ("--with-ft", "ulfm")
    return [
        Row(
            "parameter server killed",
            "kill:2@reduce=5",  # it enters a phase at the beginning of an epoch
            ("killed", (2,), "reduce"),
            servers,
            3,
            exact=False,
        ),
        Row("worker of a server killed", kill, ("killed", (1,), "reduce"), servers, 3, exact=False),
        Row("kill -9, data being copied", "kill:1@read", ("killed", (1,), "read"), staged),
        Row("kill -9, state in memory", kill, ("killed", (1,), "reduce"), memory),
        Row("a rank lost, [fault]", kill, None, shrink, 3, jobs=1, launcher=ulfm, exact=False),
        Row(
            "link between two nodes cut",
            "slow:0x20",
            ("network", (1,), "reduce"),
            ("checkpoint.every_steps=0",),
            is_cut=True,
        ),
        Row(
            "a data file removed",
            "slow:0x1.1",
            None,
            during=shard_removed,
            jobs=1,
        ),
    ]


ROWS = (*kills(), *hangs(), *others(), *roles())
