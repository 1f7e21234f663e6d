"""The recipe for exact data: vectors that a solver has computed, which have no noise.

`mpidl.train.recipe_trial` measures whether it suits a dataset. docs/design/training.md has the
measurements on which the values are based.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from mpidl.base.messages import list_names
from mpidl.config.suggest.facts import Block, Facts, Setting
from mpidl.config.suggest.refine import are_small_tensors
from mpidl.config.suggest.training import BETA2, SAMPLES_A_RANK
from mpidl.storage import current_operation

ACTIVATION = "silu"
MIN_BATCH, MAX_BATCH = 32, 512
BATCH_VALUES = 1 << 17  # inputs and outputs of a batch, which determine the time of a step
MIN_STEPS, MIN_WIDE_STEPS = 12_000, 10_000  # which take about the same time
MIN_EPOCHS = 20
WIDE = 32  # inputs and outputs together, from which narrow layers limit the precision
MANY_SAMPLES = 10_000  # enough for wide layers
EASY = 0.002  # trial error below which a small network is precise enough
EASY_SURFACE = 0.01  # the same limit for one target of at most two inputs
CLEAR_WIN = 0.6  # ratio of the trial errors above which some noise is likely
NOISE_DECAY = 100  # further weight decay for such data, times the samples


@dataclass(frozen=True)
class RecipeTrial:
    """The result of a short training of both recipes.

    Attributes:
        exact: The held-out RMSE of the recipe for exact data, relative to the targets' spread.
        usual: The same error for the usual recipe.
        has_linear_path: Whether the recipe for exact data had that error with a linear path.
    """

    exact: float
    usual: float
    has_linear_path: bool

    @property
    def is_clear_win(self) -> bool:
        """Whether the errors differ more than they do on data with some noise."""
        return self.exact < CLEAR_WIN * self.usual

    def describe(self) -> str:
        """Return why the recipe for exact data was chosen."""
        if current_operation().encrypted_inputs:  # the configuration is never encrypted
            return "the recipe for exact data, which a short trial on held-out rows has favored"
        return (
            f"the recipe for exact data: in a short trial, its held-out error was only "
            f"{self.exact:.2g} of the targets' spread (the usual recipe: {self.usual:.2g})"
        )


@dataclass(frozen=True)
class TrialChoices:
    """What the trial has decided.

    Attributes:
        exact: None if the usual recipe applies.
        log: The names for `data.log`; None if all values over many decades keep their logarithm.
        faults: How the logarithm would harm each target that has lost it.
        added: The inputs over fewer decades that have gained one.
    """

    exact: RecipeTrial | None = None
    log: tuple[str, ...] | None = None
    faults: Mapping[str, str] = field(default_factory=dict)
    added: tuple[str, ...] = ()

    def describe_scales(self) -> str:
        """Return which values over many decades stay linear and why, and which others do not."""
        by_fault: dict[str, list[str]] = {}
        for name, fault in self.faults.items():
            by_fault.setdefault(fault, []).append(repr(name))
        parts = [f"{list_names(names)} ({fault})" for fault, names in by_fault.items()]
        clauses = []
        if parts or not self.added:
            clauses.append(f"has kept the linear scale for {'; '.join(parts) or 'some targets'}")
        if self.added:
            clauses.append(
                f"was more precise with the logarithm of {list_names(map(repr, self.added))}"
            )
        return f"a short trial {', and '.join(clauses)}"


def apply_scales(blocks: Sequence[Block], choices: TrialChoices) -> tuple[Block, ...]:
    """Return the sections with the value of `data.log` that the trial has chosen."""
    if choices.log is None:
        return tuple(blocks)
    why = f"a logarithmic scale for values over many decades; {choices.describe_scales()}"
    chosen = Setting("log", list(choices.log) or False, why)

    def with_log(block: Block) -> Block:
        settings = {setting.key: setting for setting in block.settings} | {"log": chosen}
        return replace(block, settings=tuple(settings.values()))

    return tuple(with_log(block) if block.name == "data" else block for block in blocks)


def may_be_exact(facts: Facts) -> bool:
    """Return whether the recipe for exact data applies to the task."""
    is_dense = facts.kind == "vector" or are_small_tensors(facts)
    return facts.task == "regression" and is_dense and not facts.lead


def apply_exact_recipe(
    blocks: Sequence[Block],
    facts: Facts,
    trial: RecipeTrial | None = None,
    batch: int | None = None,
) -> tuple[Block, ...]:
    """Return the sections of an `mlp` with the recipe for exact data instead of the usual recipe.

    Args:
        trial: The result that has chosen the recipe; None for the trial itself.
        batch: The global batch size, if it is not to be chosen.
    """
    sections = {block.name: block.settings for block in blocks}
    sections["data"] = tuple(s for s in sections["data"] if s.key not in ("robust", "ramps"))
    if trial and not trial.has_linear_path:
        sections["task"] = tuple(map(_disable_linear_path, sections["task"]))
    sections["model"] = (
        Setting("name", "mlp", trial.describe() if trial else ""),
        _choose_hidden(facts, trial),
        Setting("activation", ACTIVATION, "smooth derivatives, which Newton's method needs"),
    )
    sections["optim"] = (
        Setting("name", "adamw", "works well without much tuning"),
        Setting("lr", 0.01, "keep it for a larger batch too: a higher learning rate may diverge"),
        Setting("beta1", 0.98, "averages the gradients of more steps than the usual 0.9"),
        BETA2,
        _choose_weight_decay(facts, trial),
        Setting("schedule", "cosine", "the learning rate decays to zero at the last step"),
        Setting("warmup_steps", 200, "learning rate warmup stabilizes the first steps"),
    )
    length = {setting.key: setting for setting in _choose_length(facts, batch)}
    # The error falls mostly in the last steps of the schedule, so an early stop would be costly.
    kept = [setting for setting in sections["train"] if setting.key != "patience"]
    sections["train"] = tuple(length.get(setting.key, setting) for setting in kept)
    return tuple(replace(block, settings=sections[block.name]) for block in blocks)


def _disable_linear_path(setting: Setting) -> Setting:
    if setting.key != "linear_path" or not setting.active:
        return setting
    return replace(setting, why="off: the trial was more precise without it", active=False)


def _count_values(facts: Facts) -> int:
    """Return the number of inputs and outputs of a sample."""
    return facts.elements + sum(math.prod(label.shape) for label in facts.labels.values())


def _is_wide(facts: Facts) -> bool:
    return _count_values(facts) >= WIDE and facts.samples >= MANY_SAMPLES


def _choose_hidden(facts: Facts, trial: RecipeTrial | None) -> Setting:
    cost = "; a solver pays for each unit in every call"
    if trial and trial.exact < (EASY_SURFACE if _count_values(facts) <= 3 else EASY):
        return Setting("hidden", [32, 32], f"a small network is precise enough here{cost}")
    if _is_wide(facts):
        return Setting("hidden", [128, 128], f"wide layers for many inputs and outputs{cost}")
    return Setting("hidden", [64, 64, 64], f"wider layers may be more precise{cost}")


def _choose_weight_decay(facts: Facts, trial: RecipeTrial | None) -> Setting:
    decay = facts.elements / facts.samples
    why = "smooths the fit between the samples; raise it if the labels have noise"
    if trial and trial.exact > EASY and not trial.is_clear_win:
        decay += NOISE_DECAY / facts.samples
        why = "the trial was close, so the labels may have some noise; lower it if they have none"
    return Setting("weight_decay", float(f"{min(0.1, decay):.1g}"), why)


def _choose_length(facts: Facts, batch: int | None) -> tuple[Setting, Setting]:
    if batch is None:
        largest = min(MAX_BATCH, BATCH_VALUES // _count_values(facts))
        largest = max(largest, MIN_BATCH, 2 * SAMPLES_A_RANK * (facts.ranks or 1))
        # Equal batches, because the gradient of a small remainder would disturb a precise fit
        batch = math.ceil(facts.samples / math.ceil(facts.samples / largest))
    per_epoch = math.ceil(facts.samples / batch)
    steps = MIN_WIDE_STEPS if _is_wide(facts) else MIN_STEPS
    epochs = max(MIN_EPOCHS, math.ceil(steps / per_epoch))
    why = f"{epochs * per_epoch:,} steps; without noise, more steps give a smaller error"
    return (
        Setting("epochs", epochs, why),
        Setting("global_batch", batch, "batch size over all ranks"),
    )
