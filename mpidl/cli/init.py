"""Write a training configuration for a dataset, with comments that explain each choice.

DATA is a folder made by 'mpidl shard' or 'mpidl index', or one with the parts of --split.
With --model job.py:NAME it may also be a custom dataset, data.py:NAME, or a number of samples.
With --model HUB_NAME, the run fine-tunes that Hugging Face model on chats, text or images.
"""

from __future__ import annotations

import re
import shlex
import tomllib
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

from msgspec import UNSET, Meta, structs

from mpidl.base.files import check_folder, refuse_existing, write_file
from mpidl.base.log import WarningText, logger, merge_notes, route_messages, route_notes
from mpidl.base.usercode.code import is_code
from mpidl.cli.command import Command, Duty, Flag, JsonObject, Positional
from mpidl.comm import launcher
from mpidl.data.custom.names import is_custom_dataset
from mpidl.errors import ConfigError, DataError, MpidlError
from mpidl.options import OneOf
from mpidl.task import AUTO, TASKS
from mpidl.task.spec import CUSTOM_LOSS

if TYPE_CHECKING:
    from mpidl.config import Config
    from mpidl.config.suggest import Block, Facts, Suggestion
    from mpidl.config.suggest.exact import TrialChoices
    from mpidl.config.suggest.refine import TransformAdvice
    from mpidl.data.schema.manifest import Manifest
    from mpidl.data.storage.mixture import Mixture

ONE_GRID = (
    "interpolate or crop (--isel) the fields to one grid, or write a model (docs/guide/model.md); "
    "if they already share a grid, name their axes with --axes"
)


class InitCommand(Command, frozen=True):
    """Options of `mpidl init`.

    Attributes:
        data: A dataset, or several datasets to mix.
        validation: The validation set, which selects the best checkpoint (default: the split
            validation of DATA, or its only held-out split).
        test: The test set (default: the split test of DATA, if it also has a validation split).
        out: File to write.
        task: The task to train (default: inferred from the label).
        ranks: Number of ranks to train on (default: chosen from the core count and batch size).
        feature: A feature field; may be given several times (default: all).
        label: A label field; may be given several times (default: all).
        overwrite: Replace an existing file.
        model: A built-in model, such as resnet; a Hugging Face model to fine-tune, as
            owner/model[@revision] or a folder; or your PyTorch module, net.py:NAME
            (default: a suitable built-in model).
        lora: Fine-tune LoRA adapters of this rank, such as 8, instead of all weights.
        truncate: Truncate records that are too long for the Hugging Face model.
        memory_gib: The memory of a GPU, for which fine-tuning is planned (default: 80).
        halo: Choose a local model, whose outputs depend only on inputs up to this many grid points
            away. It can be exported to C and Fortran, and applied to subdomains.
    """

    ACCESS = Duty(data=("data", "validation", "test"))

    data: Annotated[tuple[Path, ...], Positional()]
    test: Annotated[Path | None, Flag(metavar="DATA")] = None
    out: Path = Path("run.toml")
    task: Annotated[str, OneOf(TASKS, AUTO)] = AUTO
    ranks: Annotated[int, Meta(ge=1, le=1 << 20), Flag(metavar="N")] | None = None
    feature: Annotated[tuple[str, ...], Flag(metavar="NAME")] = ()
    label: Annotated[tuple[str, ...], Flag(metavar="NAME")] = ()
    overwrite: bool = False
    validation: Annotated[Path | None, Flag(metavar="DATA")] = None
    model: Annotated[str, Flag(metavar="MODEL")] = ""
    lora: Annotated[int, Meta(ge=0, le=1 << 16), Flag(metavar="RANK")] = 0
    truncate: bool = False
    memory_gib: Annotated[float, Meta(gt=0, le=1 << 20), Flag(metavar="GIB")] | None = None
    halo: Annotated[int, Meta(ge=0, le=64), Flag(metavar="POINTS")] | None = None

    @property
    def is_pretrained(self) -> bool:
        """Whether --model names a Hugging Face model."""
        from mpidl.models import MODELS

        return Path(self.model).is_dir() if self.model in MODELS else bool(self.model)

    def run(self) -> JsonObject:
        """Write the configuration. Needs no MPI launcher."""
        if launcher.rank():
            return {}  # only rank 0 writes the file
        _check_arguments(self)
        if self.is_pretrained:
            return _write_pretrained(self)
        warnings = _warn_of_scales(self)
        if is_code(self.model):
            return _write_custom(self)
        notes: list[str] = []
        facts, suggestion = _suggest_built_in(self, notes)
        command = f"mpirun -n {suggestion.ranks} mpidl train {shlex.quote(str(self.out))}"
        text, settings, parameters = render(self, facts, suggestion, command, notes)
        write_file(self.out, text)
        for note in merge_notes(notes):
            logger.notice(note)
        if not self.json:
            print(
                f"{self.out}: {facts.task}, {suggestion.model} with {parameters:,} parameters for "
                f"{facts.samples:,} samples; its comments explain each choice. Train it with\n"
                f"  {command}"
            )
        return {
            "out": str(self.out),
            "task": facts.task,
            "model": suggestion.model,
            "parameters": parameters,
            "ranks": suggestion.ranks,
            "command": command,
            "settings": settings,
            "notes": warnings + notes,
        }


def _check_arguments(args: InitCommand) -> None:

    check_folder(args.out)
    if args.out.suffix != ".toml":
        raise ConfigError(
            "the configuration file name must end in .toml",
            file=args.out,
            option="--out",
            remedy="rename it",
        )
    if args.task == CUSTOM_LOSS:
        what = f"the task {CUSTOM_LOSS} needs a custom module and a custom loss"
        remedy = "omit --task, and name them in [model] and [loss] of the new file"
        raise ConfigError(what, option="--task", remedy=remedy)
    if args.halo is not None and args.model not in ("", "fno"):
        what = f"chooses a built-in local model, so it cannot be combined with --model {args.model}"
        raise ConfigError(what, option="--halo", remedy="omit one of the two options")
    refuse_existing(args.out, overwrite=args.overwrite)
    for folder in args.data:
        _reject_folds(folder)
    given = {"--lora": args.lora, "--truncate": args.truncate, "--memory-gib": args.memory_gib}
    if any(given.values()) and not args.is_pretrained:
        option = next(option for option, value in given.items() if value)
        what, remedy = "applies only to a Hugging Face model", "name one with --model HUB_NAME"
        raise ConfigError(what, option=option, remedy=remedy)
    for name in map(str, filter(None, (*args.data, args.validation, args.test))):
        if is_custom_dataset(name) and (args.is_pretrained or not is_code(args.model)):
            raise ConfigError(
                f"configuring a built-in or Hugging Face model requires stored samples to inspect, "
                f"but {name} is a custom dataset",
                option="--model",
                remedy="name your module with --model job.py:NAME, or store the samples with "
                "'mpidl shard'",
            )


def _reject_folds(folder: Path) -> None:
    """Reject a folder of datasets in which none is marked as the training set."""
    from mpidl.config.suggest.collect import find_splits
    from mpidl.data.schema.manifest import NAME

    if (find_splits(folder)[0] / NAME).is_file():
        return
    folds = [shlex.quote(str(path.parent)) for path in sorted(folder.glob(f"*/{NAME}"))]
    if len(folds) > 1:
        what = f"holds {len(folds)} splits, but none is named 'train'"
        remedy = f"assign them, as in: mpidl init {' '.join(folds[:-1])} --validation {folds[-1]}"
        raise DataError(what, file=folder, remedy=remedy)


def _warn_of_scales(args: InitCommand) -> list[str]:
    """Log the warnings about outliers at once, since these may make a later step fail."""
    from mpidl.data.prepare.outliers import list_scale_warnings
    from mpidl.data.storage.reader import SurveyReader
    from mpidl.storage.journal import list_split_folders

    warnings: list[str] = []
    given = filter(None, (*args.data, args.validation, args.test))
    folders = [split for path in given for split in list_split_folders(path) or [path]]
    list_warnings = partial(list_scale_warnings, decades={})
    for folder in sorted(folders, key=lambda folder: folder.name != "train"):
        # Later steps report an unusable dataset, and choose transforms for the inputs of a table.
        with suppress(MpidlError), SurveyReader(folder, verify=False) as reader:
            fields = reader.fields.items()
            features = args.feature or [
                n for n, f in fields if f.role == "feature" and not f.columns
            ]
            labels = args.label or [n for n, f in fields if f.role == "label"]
            names = [name for name in reader.fields if name in (*features, *labels)]
            warnings += list_warnings(reader, names)
    for text in warnings:
        logger.warning(text)
    return warnings


def _write_custom(args: InitCommand) -> JsonObject:
    """Write the configuration of a user's module."""
    from mpidl.assembly.custom.build import build_step_model, is_custom, step_layer
    from mpidl.backend.numpy_ops import NumpyOps
    from mpidl.config import build_config
    from mpidl.config.suggest import suggest_custom

    data, ranks = _name_data(args), args.ranks or 2
    try:
        config = build_config({"data": data, "model": {"name": args.model}}, "mpidl init")
    except ConfigError as error:
        if error.setting == "model.name" or not error.setting.startswith("model."):
            raise
        remedy = "give that argument of the constructor a default value"
        raise error.replace(remedy=remedy) from None
    name = run_name(Path(args.model.rpartition(":")[2].lower()), args.out)
    if not is_custom(config):
        return _write_module(args, config, name)
    if args.task not in (AUTO, "custom") or args.feature or args.label:
        what = f"--model {args.model} cannot be combined with --task, --feature or --label"
        remedy = "omit them: a module with training_step chooses its own fields"
        raise ConfigError(what, option="--model", remedy=remedy)
    model = build_step_model(config.model, NumpyOps())
    has_optimizers = step_layer(model).has_optimizers
    blocks = suggest_custom(
        data, args.model, name, ranks, _count_samples(config), has_optimizers=has_optimizers
    )
    what = f"the custom step of {args.model}"
    return _write_blocks(args, blocks, ranks, model.parameters.count, what, "docs/guide/model.md")


def _write_module(args: InitCommand, config: Config, name: str) -> JsonObject:
    """Write the configuration of a module without `training_step`, and try to build its run."""
    from mpidl.config.suggest import suggest_module
    from mpidl.train.rehearsal import rehearse

    if config.data.custom_splits:
        raise ConfigError(
            f"choosing a task for {args.model} requires stored samples to inspect",
            option="--model",
            remedy="store the samples with 'mpidl shard', or write the file as in "
            "docs/reference/datasets.md",
        )
    facts = _collect_facts(args)
    suggestion = suggest_module(facts, name, args.model)
    parameters, notes = 0, []
    try:
        with (
            route_messages(None),
            rehearse(_build_quietly(suggestion.blocks), 1, on_gpus=False) as parts,
        ):
            parameters = parts.model.parameters.count
    except ConfigError as error:  # the module may need options, or a loss of its own
        notes.append(f"edit {args.out} before training, because {error}")
        logger.warning(notes[0])
    what = f"{facts.task} with {args.model}"
    blocks = list(suggestion.blocks)
    result = _write_blocks(args, blocks, suggestion.ranks, parameters, what, "docs/guide/model.md")
    return {**result, "task": facts.task, "notes": notes}


def _write_pretrained(args: InitCommand) -> JsonObject:
    """Write the configuration that fine-tunes a Hugging Face model."""
    from mpidl.finetune.memory import GPU_GIB
    from mpidl.finetune.suggest import FineTuningRequest, suggest_fine_tuning

    if args.task != AUTO:
        what = "the dataset determines the task of a Hugging Face model"
        raise ConfigError(what, option="--task", remedy="omit it")
    selection = _name_data(args), args.feature, args.label
    request = FineTuningRequest(
        args.model, *selection, args.lora, args.truncate, args.ranks, args.memory_gib or GPU_GIB
    )
    plan = suggest_fine_tuning(request, run_name(args.data[0], args.out))
    note = plan.memory.describe()
    (logger.notice if plan.memory.fits else logger.warning)(note)
    what = f"{'LoRA' if args.lora else 'full'} fine-tuning of {args.model} as {plan.task}"
    ranks = plan.memory.ranks
    page = "docs/reference/fine-tuning.md"
    result = _write_blocks(args, plan.blocks, ranks, plan.parameters, what, page)
    return {**result, "notes": [note]}


def _write_blocks(
    args: InitCommand, blocks: list[Block], ranks: int, parameters: int, what: str, page: str
) -> JsonObject:
    """Write the configuration of a model that --model names, and refer to a page of the manual."""
    from mpidl.config.suggest import write_toml

    command = f"mpirun -n {ranks} mpidl train {shlex.quote(str(args.out))}"
    header = f"Train: {command}", f"See {page}."
    text = write_toml(blocks, header)
    write_file(args.out, text.encode())
    if not args.json:
        print(f"{args.out}: {what}. Train it with\n  {command}")
    about = {"task": "custom", "model": args.model, "parameters": parameters}
    files = {"out": str(args.out), "settings": tomllib.loads(text), "notes": []}
    return about | files | {"ranks": ranks, "command": command}


def _count_samples(config: Config) -> int:
    """Return the size of the training set; 0 if its class needs arguments that are not set."""
    from mpidl.assembly.datasets import open_split
    from mpidl.data.schema.manifest import load_manifest

    if "train" not in config.data.custom_splits:
        return sum(load_manifest(folder).samples for folder in config.data.folders)
    try:
        return len(open_split(config, "train"))
    except ConfigError as error:
        if error.setting != "data.train_args":
            raise
        logger.notice(f"{error.what}; add data.train_args to the file")
        return 0


def _name_data(args: InitCommand) -> dict[str, Any]:
    """Return the settings of [data] for stored or custom datasets."""
    from mpidl.config.suggest import collect
    from mpidl.data.schema.manifest import load_manifest

    parts = [collect.find_splits(folder) for folder in args.data]
    splits = parts[0][1] if len(parts) == 1 else collect.HeldOut()
    held_out = collect.choose_held_out(splits, args.validation, args.test).by_split()
    train = [str(folder) for folder, _ in parts]
    for name in (*train, *map(str, held_out.values())):
        if not is_custom_dataset(name):
            load_manifest(name)
    names = {str(split): str(folder) for split, folder in held_out.items()}
    return {"train": train if len(train) > 1 else train[0], **names}


def _collect_facts(args: InitCommand) -> Facts:
    from mpidl.comm.binding import allowed_cores
    from mpidl.config.suggest import collect

    parts = [collect.find_splits(folder) for folder in args.data]
    folders = [train for train, _ in parts]
    splits = parts[0][1] if len(parts) == 1 else collect.HeldOut()
    held_out = collect.choose_held_out(splits, args.validation, args.test)
    for split, folder in held_out.by_split().items():
        collect.check_test(folder, folders, split)
    joins = not is_code(args.model)
    request = collect.DataWish(
        args.task, tuple(args.feature), tuple(args.label), args.ranks, joins, has_any_space=True
    )
    patches = _describe_patches(folders[0]) if len(folders) == 1 else None
    return collect.collect(
        folders, held_out.test, request, len(allowed_cores()), held_out.validation, patches
    )


def _describe_patches(folder: Path) -> Manifest | None:
    from mpidl.config.suggest.patches import describe_patches, has_ragged_maps
    from mpidl.data.schema.manifest import load_manifest
    from mpidl.data.storage.reader import SurveyReader

    if not has_ragged_maps(load_manifest(folder)):
        return None
    from mpidl.train.rehearsal import FirstRankContext

    with SurveyReader(folder, driver="posix", verify=False) as reader:
        return describe_patches(reader, FirstRankContext.of(1))


def _open_training(facts: Facts) -> Mixture:
    from mpidl.data.storage.mixture import Mixture
    from mpidl.data.storage.reader import SurveyReader

    return Mixture([SurveyReader(folder, driver="posix", verify=False) for folder in facts.folders])


def _suggest_built_in(args: InitCommand, notes: list[str]) -> tuple[Facts, Suggestion]:
    """Inspect the data, and choose a built-in model with its transforms."""
    from mpidl.assembly.limits.advice import suggest_limits
    from mpidl.assembly.preprocessing_notes import describe_series_order
    from mpidl.assembly.transforms.advice import advise_transforms
    from mpidl.config.suggest import refine, suggest
    from mpidl.config.suggest.exact import apply_exact_recipe, apply_scales, may_be_exact
    from mpidl.config.suggest.patches import add_patches
    from mpidl.data.schema.axes import may_have_channels_first
    from mpidl.models import MODELS

    takes = MODELS[args.model].samples if args.model else "any"
    facts = refine.refine_layout(_collect_facts(args), takes)
    if takes == "any" and refine.is_layout_guessed(facts) and not refine.are_small_tensors(facts):
        kind, other = ("series", "cnn") if facts.layout == "series" else ("gray images", "cnn1d")
        notes.append(
            f"samples of shape {facts.shape[:2]} are taken for {kind}; if they are not, add "
            f"--model {other}"
        )
    for name, field in facts.features.items():
        if facts.layout == "series" and not facts.follows_names and may_have_channels_first(field):
            notes.append(describe_series_order(name, field, is_module=False))
    if problem := refine.describe_other_grid(facts):
        if args.model in ("fno", "unet") or args.halo is not None:
            raise ConfigError(
                problem, option="--model" if args.model else "--halo", remedy=ONE_GRID
            )
        bottleneck = "so all outputs pass through a narrow dense layer"
        notes.append(WarningText(f"{problem}, {bottleneck}\n  what to do: {ONE_GRID}"))
    model = args.model or refine.refine_model(facts)
    name = run_name(args.data[0], args.out)
    suggestion = suggest(facts, name, model, is_sized=True, halo=args.halo)
    blocks = refine.refine_field_recipe(suggestion.blocks, facts)
    if facts.has_patches:
        return facts, replace(suggestion, blocks=add_patches(blocks, facts))
    with route_notes(lambda text: None), _open_training(facts) as training:  # `check` has the notes
        advice = advise_transforms(_build_quietly(blocks), training)
        blocks = refine.add_transforms(blocks, facts, advice)
        if may_be_exact(facts) and not args.model and args.halo is None:
            choices = _try_recipes(facts, advice, training)
            blocks = apply_scales(blocks, choices)
            if choices.exact:
                blocks = apply_exact_recipe(blocks, facts, choices.exact)
        limits = suggest_limits(_build_quietly(blocks), training)
    blocks = tuple(
        replace(block, settings=(*block.settings, *limits)) if block.name == "task" else block
        for block in blocks
    )
    return facts, replace(suggestion, blocks=blocks)


def _try_recipes(facts: Facts, advice: TransformAdvice, training: Mixture) -> TrialChoices:
    """Run the trial with the settings for one rank, so that --ranks cannot change its result."""
    from mpidl.config.suggest import refine, suggest
    from mpidl.config.suggest.exact import apply_exact_recipe
    from mpidl.train.recipe_trial import try_recipes

    facts = replace(facts, ranks=1)
    usual = refine.add_transforms(suggest(facts, "trial", "mlp").blocks, facts, advice)
    exact = apply_exact_recipe(usual, facts)
    return try_recipes(_build_quietly(usual), _build_quietly(exact), training)


def _build_quietly(blocks: Sequence[Block]) -> Config:
    from mpidl.config import build_config
    from mpidl.config.suggest import write_toml

    tree = tomllib.loads(write_toml(blocks, ()))
    return build_config(tree, "mpidl init", note=lambda text: None)


def run_name(data: Path, out: Path) -> str:
    """Return an unused run name: the stem of `out`, or the dataset's name if `out` is run.toml."""
    folder = data.resolve()
    dataset_name = folder.parent.name if folder.name == "train" else folder.name
    name = re.sub(r"[^\w.-]", "_", out.stem if out.stem != "run" else dataset_name) or "run"
    number, candidate = 1, name
    while Path("runs", candidate).exists():
        number += 1
        candidate = f"{name}-{number}"
    return candidate


def render(
    args: InitCommand,
    facts: Facts,
    suggestion: Suggestion,
    command: str,
    notes: list[str],
) -> tuple[bytes, dict[str, Any], int]:
    """Return the TOML file's content, its settings, and the model's parameter count.

    Raises:
        MpidlError: The suggested settings do not match the data.
    """
    from mpidl.config.suggest import write_toml

    blocks = suggestion.blocks
    body = write_toml(blocks, ())
    parameters = check(body, facts, str(args.out), notes)
    data = " ".join(map(str, args.data))
    header = (
        f"Written by 'mpidl init {data}': {facts.task}, {suggestion.model} with "
        f"{parameters:,} parameters.",
        f"Train: {command}",
        "Change what you like; docs/reference/settings.md says what each setting means.",
    )
    try:
        text = write_toml(blocks, header).encode()
    except UnicodeEncodeError as error:
        raise ConfigError(
            "a path or field name is not valid UTF-8, which TOML requires",
            file=data,
            remedy="rename it",
        ) from error
    return text, tomllib.loads(body), parameters


def check(text: str, facts: Facts, where: str, notes: list[str]) -> int:
    """Build the model from the TOML text as a run would, and return its parameter count.

    Raises:
        MpidlError: The settings do not match the data.
    """
    from mpidl.assembly.build import build_for_data
    from mpidl.assembly.inputs import Inputs, choose_task
    from mpidl.assembly.preprocessing_notes import doubt_classes
    from mpidl.assembly.transforms.automatic import choose_transforms
    from mpidl.assembly.transforms.fit import fit_transforms
    from mpidl.backend.numpy_ops import NumpyOps
    from mpidl.config import build_config
    from mpidl.config.transforms import settle_transforms
    from mpidl.data.schema.manifest import load_manifest
    from mpidl.train.feed.augmentation import augment

    config = build_config(tomllib.loads(text), where, note=notes.append)
    with route_notes(notes.append):
        config = settle_transforms(
            config, choose_transforms(config, facts.manifest, has_step=False)
        )
        task = choose_task(facts.manifest, config)
    if config.transform_settings:
        with _open_training(facts) as training:
            task = task.with_transforms(fit_transforms(config, task, training))
    model = build_for_data(config.model, task, NumpyOps())
    augment(config.augment, config.model, config.train.seed, Inputs(task, model), None)
    for folder in config.data.held_out.values():
        manifest = load_manifest(folder)
        if facts.has_patches:
            fields = {
                name: structs.replace(field, shape=facts.manifest.fields[name].shape, ragged=UNSET)
                for name, field in manifest.fields.items()
                if name in task.spec.field_names
            }
            manifest = structs.replace(manifest, fields=fields)
        task.check(manifest, folder)
    if advice := doubt_classes(task.spec):
        notes.append(advice)
    return model.parameters.count
