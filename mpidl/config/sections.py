"""The sections of a run configuration; those that choose by name take options from registries."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from typing import Annotated, Any, ClassVar, Literal, Self

from msgspec import Meta

from mpidl.config.callbacks import TRACKERS, read_callback
from mpidl.config.data import DataConfig
from mpidl.config.data import Split as Split
from mpidl.errors import ConfigError, nearest
from mpidl.models import MODELS
from mpidl.nn import LOSSES
from mpidl.optim import OPTIMIZERS, OneCycle, Plateau
from mpidl.options import (
    SET,
    Fraction,
    NotNegative,
    NotNegativeNumber,
    OneOf,
    Place,
    Positive,
    Rate,
    Section,
    Share,
    unknown_key,
)
from mpidl.own.code import is_code
from mpidl.own.registry import OpenChoice
from mpidl.registry import Choice, Registry
from mpidl.sync import STRATEGIES
from mpidl.task import AUTO, TaskConfig

MOST_EMPTY = 1024  # micro-batches, of which some have no samples
MOST_LAYERS = 100_000  # each takes time to make, however small it is


class ModelConfig(OpenChoice, frozen=True):
    """The model, with its own options in the same section.

    Attributes:
        name: See docs/reference/models.md; or a model of your own, "net.py:Net"
            (docs/how-to/pytorch.md).
        size: "tiny" or "real": a set of the model's options; those that are given win.
        weights: What to start from: a safetensors file, a folder with one, a model on the Hugging
            Face hub, or a checkpoint (.h5) of a run with the same section.
        frozen: Parameters that are not trained: names of layers or parameters, or patterns such as
            "conv*" (docs/reference/models.md).
    """

    SECTION: ClassVar[str] = "model"
    REGISTRY: ClassVar[Registry[Any]] = MODELS

    name: Annotated[str, OneOf(MODELS)] = "cnn"
    size: str = ""
    weights: str | None = None
    frozen: tuple[str, ...] = ()

    def check(self, place: Place) -> None:
        """Note what is frozen without having learned anything."""
        if self.frozen and not self.weights:
            place.note(
                f"{place.name('frozen')} keeps random values: {place.name('weights')} is not set"
            )

    def to_tree(self) -> dict[str, Any]:
        """As `Choice.to_tree`; what nobody has frozen is left out."""
        found = super().to_tree()
        return found if self.frozen else {k: v for k, v in found.items() if k != "frozen"}

    @classmethod
    def read(cls, tree: Mapping[str, Any], place: Place) -> Self:
        """As `Choice.read`, with the options of the size where none are given."""
        name, size = tree.get("name", "cnn"), tree.get("size", "")
        if size and name in MODELS:
            if is_code(name):  # the presets are part of the code, which must be allowed first
                MODELS.find(name, str(tree.get("code", "")))
            sizes = MODELS[name].sizes
            if size not in sizes:
                what = f"{place.name('size')} is {size!r}: there is no such size of {name!r}"
                raise place.error(what, "size", remedy=nearest(str(size), sizes))
            tree = {**sizes[size], **tree}
        made = super().read(tree, place)
        depth = 0 if is_code(made.name) else getattr(made.options, "depth", 0)
        if depth > MOST_LAYERS:
            what = f"{place.name('depth')} is {depth:,}, but must be at most {MOST_LAYERS:,}"
            raise place.error(what, "depth", remedy="choose fewer layers")
        return made


class LossConfig(OpenChoice, frozen=True):
    """The loss, with its own options in the same section.

    Attributes:
        name: "auto": the first loss of the task. cross_entropy compares classes, the others real
            values. Or a function of your own, "loss.py:pinball" (docs/how-to/pytorch.md).
    """

    SECTION: ClassVar[str] = "loss"
    REGISTRY: ClassVar[Registry[Any]] = LOSSES
    NONE: ClassVar[str] = AUTO

    name: Annotated[str, OneOf(LOSSES, AUTO)] = AUTO

    @classmethod
    def _unused(cls, key: str, value: Any, name: str, place: Place, known: set[str]) -> None:
        """An option without the name of its loss is refused: it would have no effect."""
        holders = [one for one in LOSSES if key in LOSSES.options(one).keys()]
        if name != AUTO or not holders:
            super()._unused(key, value, name, place, known)
            return
        what = f"{place.name(key)} is an option of the loss {holders[0]!r}, and none is named"
        raise place.error(what, key, remedy=f'add {place.name("name")} = "{holders[0]}"')


class GroupConfig(Section, frozen=True):
    """The settings of a parameter group besides the options of its optimizer.

    Attributes:
        params: Names of layers or parameters, or patterns, as in model.frozen.
        lr: The peak learning rate of the group; by default optim.lr.
    """

    params: str | Annotated[tuple[str, ...], Meta(min_length=1)]
    lr: NotNegativeNumber | None = None


class OptimConfig(Choice, frozen=True):
    """The optimizer, with its own options in the same section, and the learning rate.

    Attributes:
        name: The optimizer. A module may instead define `configure_optimizers`; then only clip_norm
            and ema apply (docs/reference/optimization.md).
        lr: The peak learning rate.
        base_batch: The global batch that lr is meant for; with another one the rate is scaled. 0:
            it is not.
        scaling: By the ratio of the batches ("linear": Goyal et al., 2017) or its root ("sqrt":
            for Adam and LAMB).
        clip_norm: Largest norm of all gradients together; 0: no limit.
        schedule: "cosine" (down to `floor` x lr), "step" (x `gamma` at each of `milestones`),
            "plateau" (lower when evaluations get no better), "one_cycle" (up to lr and down to
            almost 0) or "constant".
        warmup_epochs: Linear rise to lr.
        milestones: In epochs, of the step schedule.
        gamma: Factor at each milestone of the step schedule.
        floor: Share of `lr` at which the cosine schedule ends.
        plateau: When that schedule lowers the rate, and by how much.
        one_cycle: The shape of that schedule.
        groups: Parameter groups, written as `[[optim.groups]]`. Each has `params` (patterns as in
            model.frozen) and may set `lr` and any option of the optimizer. A parameter belongs to
            the first group that matches. The schedule scales all learning rates by the same factor.
        ema: Decay of an exponential moving average (EMA) of the weights, such as 0.999; 0 disables
            it. The average is updated after each step and used for evaluation and inference.
    """

    REGISTRY: ClassVar[Registry[Any]] = OPTIMIZERS
    FOR_ANY_OPTIMIZER: ClassVar[tuple[str, ...]] = ("clip_norm", "ema")  # also a module's own
    OTHERS: ClassVar[str] = (
        "for any other torch.optim optimizer, return it from a method configure_optimizers(self) "
        "of the module (docs/reference/optimization.md)"
    )
    NEEDS: ClassVar[dict[str, tuple[str, tuple[Any, ...]]]] = {
        "scaling": ("base_batch", SET),
        "milestones": ("schedule", ("step",)),
        "gamma": ("schedule", ("step",)),
        "floor": ("schedule", ("cosine",)),
        "warmup_epochs": ("schedule", ("cosine", "step", "plateau", "constant")),
        "plateau": ("schedule", ("plateau",)),
        "one_cycle": ("schedule", ("one_cycle",)),
    }

    name: Annotated[str, OneOf(OPTIMIZERS)] = "sgd"
    lr: Rate = 0.05
    base_batch: NotNegative = 0
    scaling: Literal["linear", "sqrt"] = "linear"
    clip_norm: NotNegativeNumber = 0.0
    schedule: Literal["constant", "cosine", "step", "plateau", "one_cycle"] = "cosine"
    warmup_epochs: NotNegativeNumber = 0.0
    milestones: tuple[Annotated[float, Meta(gt=0)], ...] = ()
    gamma: Rate = 0.1
    floor: Fraction = 0.0
    plateau: Plateau.Options = Plateau.Options()
    one_cycle: OneCycle.Options = OneCycle.Options()
    groups: tuple[dict[str, Any], ...] = ()
    ema: Share = 0.0

    @classmethod
    def read(cls, tree: Mapping[str, Any], place: Place) -> Self:
        """As `Choice.read`; the error for an unknown optimizer explains how to use it."""
        try:
            OPTIMIZERS.check(tree.get("name", "sgd"), place.origin(place.name("name")))
        except ConfigError as error:
            raise error.replace(remedy=f"{error.remedy}; {cls.OTHERS}") from None
        return super().read(tree, place)

    def check(self, place: Place) -> None:
        """Schedules need what they change."""
        if self.schedule == "step" and not self.milestones:
            what = f"the step schedule needs {place.name('milestones')}"
            raise place.error(what, "schedule", remedy="for example milestones = [3, 5]")
        if self.changes_momentum and not OPTIMIZERS[self.name].momentum_option:
            what = f"{self.name} has no momentum that the one_cycle schedule could change"
            remedy = "set optim.one_cycle.cycle_momentum = false, or take another schedule"
            raise place.error(what, "schedule", remedy=remedy)
        self._check_groups(place)

    def _check_groups(self, place: Place) -> None:
        """Reject parameter groups that are malformed or would have no effect."""
        if self.groups and self.chosen.reads_sums:
            what = f"{self.name} does not support parameter groups"
            raise place.error(what, "groups", remedy=f"remove {place.name('groups')}")
        for _, _, options in self.read_groups(place):
            if self.changes_momentum and self.chosen.momentum_option in options:
                what = "a group cannot set the momentum, because the one_cycle schedule sets it"
                remedy = "remove it from the group, or set optim.one_cycle.cycle_momentum = false"
                raise place.error(what, "groups", remedy=remedy)

    def read_groups(
        self, place: Place | None = None
    ) -> Iterator[tuple[tuple[str, ...], float, dict[str, Any]]]:
        """Yield the patterns, peak learning rate and optimizer options of each group."""
        place, keys = (place or Place(("optim",))).inside("groups"), self.options.keys()
        known = GroupConfig.keys() | keys
        for tree in self.groups:
            for key in tree:
                if key not in known:
                    raise unknown_key(place, key, known)
            group = GroupConfig.read({k: v for k, v in tree.items() if k not in keys}, place)
            options = self.options.read_values({k: tree[k] for k in keys if k in tree}, place)
            patterns = (group.params,) if isinstance(group.params, str) else group.params
            yield patterns, self.lr if group.lr is None else group.lr, options

    @property
    def buffer_count(self) -> int:
        """The number of optimizer buffers with the size of the trained parameters."""
        return len(self.chosen.buffers) + bool(self.ema)

    @property
    def changes_momentum(self) -> bool:
        """Whether the schedule sets the momentum of each step."""
        return self.schedule == "one_cycle" and self.one_cycle.cycle_momentum

    def to_tree(self) -> dict[str, Any]:
        """As `Choice.to_tree`, without the settings of schedules and features that are not used."""
        found = super().to_tree()
        others = {"plateau", "one_cycle"} - {self.schedule}
        others |= {key for key in ("groups", "ema") if not found[key]}
        return {key: value for key, value in found.items() if key not in others}

    def peak_rate(self, global_batch: int) -> float:
        """The peak learning rate for a global batch."""
        if not self.base_batch:
            return self.lr
        ratio = global_batch / self.base_batch
        return self.lr * (ratio if self.scaling == "linear" else math.sqrt(ratio))


class TrainConfig(Section, frozen=True):
    """The run.

    Attributes:
        epochs: Number of passes over the training data.
        global_batch: Samples of a step over all ranks, for any number of ranks.
        micro_batches: A power of two. Every number of ranks that is a power of two and divides it
            gives the same bits; with fewer ranks each does several in turn (less memory).
        precision: Precision of activations and matrix products; on CPUs "bfloat16" is that of the
            factors of products only. "float16" needs a GPU, and scales its loss. Parameters and
            gradients stay float32.
        seed: Seed of the initial parameters and the order of the data.
        output: Folder of the run.
        log_every: Steps between records in metrics.jsonl.
        max_steps: End the run after this many steps; 0: at the end of the epochs.
        patience: Early stopping: stop after this many evaluations on the validation set without
            improvement. 0 disables it.
        shares: Samples of a batch for each rank: "even"; "measured": by the speed of the ranks,
            after the first steps and again between epochs; or a list of one number a rank, in
            proportion to which they are divided. With allreduce and zero.
        trace: Steps that are recorded for Perfetto, such as "steps 100-120".
        callbacks: Callbacks and experiment trackers: "log.py:Tracker", "mlflow", "wandb", or tables
            with `name` and arguments (docs/reference/callbacks.md).
    """

    epochs: Positive = 1
    global_batch: Positive = 128
    micro_batches: Positive = 4
    precision: Literal["float32", "float16", "bfloat16"] = "float32"
    seed: NotNegative = 0
    output: str = "runs/default"
    log_every: Positive = 20
    max_steps: NotNegative = 0
    patience: NotNegative = 0
    shares: Literal["even", "measured"] | tuple[Rate, ...] = "even"
    trace: str | None = None
    callbacks: tuple[str | dict[str, Any], ...] = ()

    @classmethod
    def read_values(cls, tree: Mapping[str, Any], place: Place) -> dict[str, Any]:
        """As `Section.read_values`, with each callback as a validated table."""
        values = super().read_values(tree, place)
        callbacks = tuple(read_callback(entry, place) for entry in values.get("callbacks", ()))
        for tracker in TRACKERS:
            if sum(entry["name"] == tracker for entry in callbacks) > 1:
                what = f"{place.name('callbacks')} lists {tracker!r} more than once"
                raise place.error(what, "callbacks", remedy="keep one entry")
        return values | {"callbacks": callbacks}

    def to_tree(self) -> dict[str, Any]:
        """As `Section.to_tree`, without an empty list of callbacks."""
        tree = super().to_tree()
        return {key: tree[key] for key in tree if key != "callbacks" or self.callbacks}

    def check(self, place: Place) -> None:
        """Micro-batches are the leaves of a binary tree, and not more than the samples."""
        count, name = self.micro_batches, place.name("micro_batches")
        if count & (count - 1):
            remedy = "choose a power of two: 1, 2, 4, 8, ..."
            raise place.error(f"{name} is {count}", "micro_batches", remedy=remedy)
        enough = max(4, 1 << (self.global_batch - 1).bit_length())
        if count <= enough:
            return
        what = f"{name} is {count}, but a global batch has {self.global_batch} samples"
        if count <= MOST_EMPTY:
            place.note(f"{what}: {enough} do the same")
            return
        remedy = f"choose at most {enough}, or a larger {place.name('global_batch')}"
        raise place.error(what, "micro_batches", remedy=remedy)


class SyncConfig(Choice, frozen=True):
    """How the ranks combine their work: the strategy, with its own options in the same section.

    Attributes:
        strategy: See docs/reference/strategies.md.
        watchdog: Seconds until ranks that wait for others end the job and name them; 0: never;
            "auto": a limit for each phase, learned from the run (docs/how-to/resuming.md), or
            MPIDL_WATCHDOG.
    """

    KEY: ClassVar[str] = "strategy"
    REGISTRY: ClassVar[Registry[Any]] = STRATEGIES

    strategy: Annotated[str, OneOf(STRATEGIES)] = "allreduce"
    watchdog: NotNegativeNumber | Literal["auto"] = "auto"


class CheckpointConfig(Section, frozen=True):
    """When to save, how, and what to keep.

    Attributes:
        every_steps: Also within epochs; 0: at the end of each only.
        every_minutes: Also when so much time has passed since the last one; 0: never for that.
        memory_steps: Also keep the state in the memory of each node, after a multiple of so many
            steps: a run that crashes resumes from there; 0: never.
        mode: "async": the run goes on while a copy of its state, in host memory, is written;
            "sync": it waits, as it always does for sealed checkpoints and with asynchronous
            strategies.
        local: Folder on a disk of each node, such as /tmp or $TMPDIR. The copy moves there first
            and then to the run folder, so that its memory is free sooner; "": it stays in memory.
        keep: Newest checkpoints to keep, besides the best.
        keep_every: Keep those after a multiple of so many steps too; 0: none for that.
        failure_hours: Mean time between failures of the job, in hours: the run then says which
            interval between checkpoints loses the least time; 0: not known.
    """

    every_steps: NotNegative = 0
    every_minutes: NotNegativeNumber = 0.0
    memory_steps: NotNegative = 0
    mode: Literal["async", "sync"] = "async"
    local: str = ""
    keep: Positive = 2
    keep_every: NotNegative = 0
    failure_hours: NotNegativeNumber = 0.0

    @property
    def is_within_epochs(self) -> bool:
        """Whether the state is saved within epochs, in files or in memory."""
        return bool(self.every_steps or self.every_minutes or self.memory_steps)


class BackendConfig(Section, frozen=True):
    """Where to compute.

    Attributes:
        name: "auto": a GPU where CuPy finds one. MPIDL_BACKEND stands in for "auto".
        graphs: Launch a step, with exchange and update, as one CUDA graph; where ranks exchange by
            MPI, its passes, and with "auto" only if no gradients leave during backward. On a CPU
            the passes of small models are repeated as one list of calls. "auto" and "on" fall back
            to single launches where a model cannot be captured.
        tf32: Multiply float32 matrices by the tensor cores of a GPU, several times as fast. They
            round factors to TF32 (10 bits behind the point, not 23) and sum in float32: results
            differ by about 0.1 % from those of a run without it, or on a CPU. Such a run repeats
            itself on the same GPU and software as any other.
    """

    name: Literal["auto", "numpy", "cupy"] = "auto"
    graphs: Literal["auto", "on", "off"] = "auto"
    tf32: bool = False


__all__ = [
    "BackendConfig",
    "CheckpointConfig",
    "DataConfig",
    "LossConfig",
    "ModelConfig",
    "OptimConfig",
    "SyncConfig",
    "TaskConfig",
    "TrainConfig",
]
