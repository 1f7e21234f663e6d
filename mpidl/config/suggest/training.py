"""Suggests batch, ranks, epochs, optimizer and learning rate."""

from __future__ import annotations

import math
from dataclasses import dataclass

from mpidl.config.suggest.facts import Block, Facts, Setting, power_below
from mpidl.config.suggest.model import takes_stencils
from mpidl.errors import ConfigError

STEPS_A_PASS = 20  # minimum steps per epoch, so small datasets get small batches
SAMPLES_A_RANK = 8  # minimum per step; below it, communication dominates
NUMBERS = 1 << 24  # maximum input elements per step; activations need many times more
LONGEST, SHORTEST = 100, 3  # epochs
STENCIL_STEPS = 1_200  # at least, for a model from a field to a field
NARROW = 128  # channels up to which a transformer bears a larger learning rate


@dataclass(frozen=True)
class TrainingRecipe:
    """Default hyperparameters of a model.

    Attributes:
        batch: Largest useful global batch size.
        steps: Typical number of steps to convergence.
        clip: Gradient clipping norm; 0 disables clipping.
    """

    batch: int
    steps: int
    optimizer: str
    rate: float
    clip: float = 0.0


RECIPES = {
    "mlp": TrainingRecipe(128, 2_000, "adamw", 2e-3),
    "cnn1d": TrainingRecipe(64, 2_000, "adamw", 3e-3),
    "cnn": TrainingRecipe(128, 4_000, "adamw", 2e-3),
    "resnet": TrainingRecipe(128, 8_000, "sgd", 0.1),
    "lstm": TrainingRecipe(64, 2_000, "adamw", 3e-3, 1.0),
    "unet": TrainingRecipe(16, 2_000, "adamw", 1e-3),
    "fno": TrainingRecipe(32, 3_000, "adamw", 2e-3),
    "gpt": TrainingRecipe(32, 3_000, "adamw", 1e-3, 1.0),
    "vit": TrainingRecipe(128, 8_000, "adamw", 5e-4, 1.0),
}


def recipe_of(model: str) -> TrainingRecipe:
    """Return the default hyperparameters of a model family; "resnet18" matches "resnet"."""
    return next(
        (recipe for name, recipe in RECIPES.items() if model.startswith(name)), RECIPES["mlp"]
    )


@dataclass(frozen=True)
class StepDivision:
    """Global batch size, micro-batch count (both powers of two) and rank count."""

    batch: int
    micro_batches: int
    ranks: int


def divide(
    samples: int, elements: int, largest: int, cores: int, ranks: int | None
) -> StepDivision:
    """Choose the global batch size, the number of micro-batches and the number of ranks.

    Args:
        samples: Size of the training set.
        elements: Number of elements in one input.
        largest: Maximum batch size.
        ranks: Requested number of ranks; None chooses it from `cores` and the batch size.

    Raises:
        ConfigError: There are fewer samples than ranks.
    """
    most = power_below(samples)
    bound = max(SAMPLES_A_RANK, power_below(NUMBERS / max(elements, 1)))
    batch = min(most, max(SAMPLES_A_RANK, min(largest, bound, power_below(samples / STEPS_A_PASS))))
    if ranks is None:
        ranks = min(power_below(cores), max(1, batch // SAMPLES_A_RANK))
    elif power_below(2 * ranks - 1) > most:
        raise ConfigError(
            f"{ranks} ranks are too many for {samples} training sample(s): some ranks would have "
            "no sample in a step",
            option="--ranks",
            remedy=f"choose at most {most}",
        )
    parts = power_below(2 * ranks - 1)  # the next power of two
    batch = max(batch, parts)
    return StepDivision(batch, min(batch, max(4, parts)), ranks)


def choose_epochs(samples: int, batch: int, steps: int) -> int:
    """Return the number of epochs that gives about `steps` steps."""
    return min(LONGEST, max(SHORTEST, math.ceil(steps / math.ceil(samples / batch))))


BETA2 = Setting("beta2", 0.99, "follows a falling loss more quickly than the usual 0.999")
# Commented out, and written on every machine: a login node does not have the GPUs of the job.
PRECISION = Setting(
    "precision",
    "bfloat16",
    'mixed precision, which uses the tensor cores of a GPU; on a V100 or T4, "float16"',
    active=False,
)


def suggest_training(facts: Facts, model: str, name: str) -> tuple[Block, StepDivision]:
    """Return [train] and the chosen batch size, micro-batches and ranks.

    Args:
        name: Name of the run.
    """
    recipe = recipe_of(model)
    plan = divide(facts.samples, facts.elements, recipe.batch, facts.cores, facts.ranks)
    epochs = choose_epochs(facts.samples, plan.batch, recipe.steps)
    steps = math.ceil(facts.samples / plan.batch)
    if takes_stencils(facts):  # a sweep has few samples, each with many points
        epochs = max(epochs, min(5 * LONGEST, math.ceil(STENCIL_STEPS / steps)))
    ending = []
    if facts.validation or facts.test:
        why = "early stopping: stop after this many epochs without improvement"
        ending.append(Setting("patience", max(3, epochs // 5), why, active=False))
    block = Block(
        "train",
        (
            Setting("epochs", epochs, f"{epochs * steps:,} steps, {steps:,} in each epoch"),
            *ending,
            Setting("global_batch", plan.batch, _why_batch(facts, plan.batch, steps)),
            suggest_micro_batches(plan.micro_batches),
            PRECISION,
            Setting(
                "output", f"runs/{name}", "run directory for checkpoints, metrics and the report"
            ),
        ),
    )
    return block, plan


def suggest_micro_batches(count: int) -> Setting:
    """Return a commented-out `micro_batches`, so that the run chooses a value for its model."""
    why = "gradient accumulation; needs less memory, but is slower"
    return Setting("micro_batches", count, why, active=False)


def _why_batch(facts: Facts, batch: int, steps: int) -> str:
    if facts.elements * 2 * batch > NUMBERS and batch > SAMPLES_A_RANK:
        return f"samples of {facts.elements:,} numbers: the memory of a step stays bounded"
    if steps < 2 * STEPS_A_PASS:
        return f"{facts.samples:,} samples: small enough for {steps} steps in each epoch"
    return "batch size over all ranks; a larger batch would gain little per step"


def suggest_optimizer(facts: Facts, chosen: Block, plan: StepDivision, epochs: int) -> Block:
    """Return [optim] for the [model] section `chosen`."""
    model = chosen.value("name")
    recipe = recipe_of(model)
    width = chosen.value("width")
    narrow = model == "gpt" and width is not None and width <= NARROW
    rate = 3 * recipe.rate if narrow else recipe.rate
    sgd = recipe.optimizer == "sgd"
    settings = [
        Setting(
            "name",
            recipe.optimizer,
            "the best known for residual nets" if sgd else "works well without much tuning",
        ),
        Setting(
            "lr", rate, f"a typical learning rate for {model}; also try 3x lower and 3x higher"
        ),
        Setting(
            "base_batch",
            plan.batch,
            "lr is tuned for this batch size, and is scaled if global_batch differs",
        ),
        Setting("scaling", "linear" if sgd else "sqrt", f"the usual rule for {recipe.optimizer}"),
        _weight_decay(facts.samples, model),
        Setting("schedule", "cosine", "the learning rate decays to zero at the last step"),
        Setting(
            "warmup_epochs",
            min(0.5, epochs / 20),
            "learning rate warmup stabilizes the first steps",
        ),
    ]
    settings += [Setting("nesterov", True, "converges a little faster")] if sgd else []
    if recipe.clip:
        settings.append(
            Setting(
                "clip_norm",
                recipe.clip,
                f"gradient clipping: {model} has occasional large gradients",
            )
        )
    return Block("optim", tuple(settings))


def _weight_decay(samples: int, model: str) -> Setting:
    usual = {"resnet": 5e-4, "gpt": 0.1}
    if model in usual:
        return Setting("weight_decay", usual[model], f"usual for {model}: regularization")
    value = 0.1 if samples < 1_000 else 0.03 if samples < 20_000 else 0.01
    amount = "small datasets need more" if samples < 20_000 else "many samples need little"
    return Setting("weight_decay", value, f"{samples:,} samples: {amount} regularization")
