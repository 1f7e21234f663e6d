"""The table of features that cannot be combined in a run. The manual is generated from it.

`Strategy.check` finds the features of a strategy, and `mpidl.config.features` all others.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from mpidl.errors import ConfigError, SecurityError

# Name in `FEATURES` -> whether the run has it. A string lists the settings that turn it on.
ActiveFeatures = dict[str, bool | str]
STRATEGY_NAME = "strategy_name"  # an optional entry of `ActiveFeatures`, for messages


class RunFeature(NamedTuple):
    """A property of a run: its name in messages, and the setting that an error refers to."""

    title: str
    setting: str = "sync.strategy"


def _setting(name: str, value: str = "") -> RunFeature:
    return RunFeature(f"{name} = {value}" if value else name, name)


FEATURES = {
    # strategies
    "asynchronous": RunFeature("an asynchronous strategy"),
    "averaging": RunFeature("a strategy that keeps separate replicas"),
    "windows": RunFeature("a strategy that uses MPI windows"),
    "remote_windows": RunFeature("a custom strategy with MPI windows (uses_windows)"),
    "shared_windows": _setting("sync.strategy", '"hogwild"'),
    "host_memory": RunFeature("a custom strategy that needs host memory (host_only)"),
    "whole_replicas": RunFeature("a strategy for whole models"),
    "equal_shares": RunFeature("a strategy that weights all ranks equally"),
    "no_lockstep": RunFeature("a strategy whose ranks are not in lockstep"),
    "altered_sums": RunFeature("[sync] settings that alter, measure or shard gradients"),
    "optimizing_server": _setting("sync.strategy", '"parameter_server"'),
    "zero": RunFeature("ZeRO"),
    "zero3": RunFeature("ZeRO stage 3", "sync.stage"),
    "several_servers": RunFeature("several parameter servers", "sync.servers"),
    "server_overlap": _setting("sync.overlap", "true"),
    "no_staleness": _setting("sync.staleness", "0"),
    "sparse_hogwild": _setting("sync.sparse"),
    "noise_scale": _setting("sync.noise_scale"),
    "compression": _setting("sync.compression"),
    "masked": RunFeature("secure aggregation (sync.masked)", "sync.masked"),
    "native": _setting("sync.algorithm", '"native"'),
    # settings
    "parallel": RunFeature("model parallelism ([parallel])", "parallel"),
    "chunks": RunFeature("several stages per rank (parallel.chunks)", "parallel.schedule"),
    "zero_bubble": _setting("parallel.schedule", '"zero-bubble"'),
    "privacy": RunFeature("differential privacy ([privacy])", "privacy"),
    "fault": RunFeature("fault tolerance (fault.mode)", "fault.mode"),
    "gpu": RunFeature("GPUs", "backend.name"),
    "float16": _setting("train.precision", '"float16"'),
    "shares": _setting("train.shares"),
    "measured": _setting("train.shares", '"measured"'),
    "skip_nonfinite": _setting("train.skip_nonfinite"),
    "patience": _setting("train.patience"),
    "validate_every": _setting("train.validate_every"),
    "plateau": _setting("optim.schedule", '"plateau"'),
    "no_validation": RunFeature("a run without a validation set", "data.validation"),
    "ema": _setting("optim.ema"),
    "groups": RunFeature("parameter groups (optim.groups)", "optim.groups"),
    "group_momentum": RunFeature("a momentum in optim.groups", "optim.groups"),
    "momentum_cycle": RunFeature("the momentum cycle of the one_cycle schedule", "optim.one_cycle"),
    "no_momentum": RunFeature("an optimizer without momentum", "optim.schedule"),
    "per_tensor": RunFeature("LARS or LAMB", "optim.name"),
    "reads_sums": _setting("optim.name", '"lbfgs"'),
    "dense_updates": RunFeature("any optimizer but plain SGD", "optim.name"),
    "optim_settings": RunFeature("[optim] other than clip_norm and ema", "optim"),
    "drawn_samples": RunFeature("data.weights, balance or epoch_samples", "data.train"),
    "drop_last": _setting("data.drop_last"),
    "collective_reads": _setting("data.driver", '"mpio-collective"'),
    "mpio": RunFeature("the mpio drivers (MPI-IO)", "data.driver"),
    "custom_data": RunFeature("a custom dataset", "data.train"),
    "file_settings": RunFeature("staging, an access policy or required file protection", "stage"),
    "input_settings": RunFeature("data.mean, std, normalize, layout or channels", "data"),
    "fitted": RunFeature(
        "task.linear_path, task.predict_change, data.log, robust, ramps or flag_missing", "task"
    ),
    "fitting": RunFeature("transforms that the run fits itself", "task"),
    "forward_fill": _setting("data.forward_fill"),
    "tile": _setting("data.tile"),
    "spatial_weights": _setting("data.spatial_weights"),
    "collation": RunFeature("data.collate or data.ragged", "data"),
    "augment": RunFeature("[augment]", "augment"),
    "mixing": RunFeature("augment.mixup or cutmix", "augment"),
    "patches": RunFeature("augment.patch or resized_crop", "augment"),
    "distill": RunFeature("distillation (task.distill)", "task.distill"),
    "loss": _setting("loss.name"),
    "weights": _setting("model.weights"),
    "memory_steps": _setting("checkpoint.memory_steps"),
    "protected_checkpoints": RunFeature("encrypted or signed checkpoints", "security"),
    "encrypted_input": RunFeature("an encrypted input", "data.train"),
    "channel": RunFeature(
        "encrypted messages (security.channel, MPIDL_CHANNEL)", "security.channel"
    ),
    "encrypted": RunFeature("an encrypted channel between ranks", "security.channel"),
    "encrypted_nodes": RunFeature("an encrypted channel within nodes", "security.channel"),
    # models
    "batch_norm": RunFeature("batch norm", "privacy.clip"),
    "collective_layers": RunFeature("synchronized batch norm or expert parallelism", "model"),
    "half_copies": RunFeature("a built-in model in float16, or in bfloat16 on GPUs", "model"),
    "float64": RunFeature("a float64 model", "model.name"),
    "whole_task": RunFeature("the rollout task", "task.name"),
    "trained_loss": RunFeature("trainable parameters of a loss", "loss.name"),
    "training_step": RunFeature("a module's training_step", "model.name"),
    "no_training_step": RunFeature("a model without training_step", "model.name"),
    "module_optimizers": RunFeature("configure_optimizers", "model.name"),
    "other_optimizer": RunFeature("a module's optimizer other than SGD, Adam or AdamW"),
    "several_optimizers": RunFeature("several optimizers"),
    "closure": RunFeature("an optimizer that calls its closure several times"),
    "gather": RunFeature("step.gather"),
    "evaluation_gather": RunFeature("step.gather during evaluation"),
}


class FeatureConflict(NamedTuple):
    """Two names in `FEATURES` that exclude each other. The error has the setting of the first."""

    first: str
    second: str
    reason: str
    remedy: str


def _each(firsts: str, second: str, reason: str, remedy: str) -> list[FeatureConflict]:
    return [FeatureConflict(first, second, reason, remedy) for first in firsts.split()]


_SUMMED = 'set sync.strategy = "allreduce" or "zero"'
_PLAIN = 'set sync.strategy = "allreduce", without compression and noise_scale'
_EITHER = "remove one of the two"
_NO_CYCLE = "set optim.one_cycle.cycle_momentum = false"
_IN_OPTIM = "describe the optimizer in [optim] and [[optim.groups]] instead"
_BUILT_IN_TASK = "set task.name to a built-in task, which trains with forward()"
# fmt: off
CONFLICTS = (
    *_each("drawn_samples mixing", "privacy",
           "they repeat or blend samples, so a sample's influence on a step has no bound", _EITHER),
    *_each("fitting", "privacy",
           "the model would store statistics of the private data without noise", _EITHER),
    *_each("drop_last", "privacy", "its accounting does not cover shortened epochs", _EITHER),
    *_each("float16", "privacy",
           "float16 skips steps whose gradients overflow", 'use "bfloat16" or "float32"'),
    *_each("skip_nonfinite", "privacy", "a skipped step would reveal a sample", _EITHER),
    *_each("skip_nonfinite", "averaging", "the ranks cannot skip a step together", _SUMMED),
    *_each("skip_nonfinite", "closure", "an update cannot be skipped halfway", _EITHER),
    *_each("skip_nonfinite", "several_optimizers", "an update cannot be skipped halfway", _EITHER),
    *_each("altered_sums", "privacy", "noise is added to the exact sum of the gradients",
           f'{_PLAIN}, or "zero" with stage = 1'),
    *_each("batch_norm", "privacy",
           "it normalizes over the batch, so a sample's gradient cannot be clipped alone",
           "use group norm or layer norm, or a model such as cnn, mlp or vit"),
    *_each("fault", "channel", "the job could not continue after a rank fails", _EITHER),
    *_each("fault", "windows", "the job could not continue after a rank fails",
           'set fault.mode = "off", or choose another sync.strategy'),
    *_each("mpio", "fault", "MPI's files do not survive a lost rank", 'set data.driver = "auto"'),
    *_each("memory_steps", "protected_checkpoints",
           "in-memory checkpoints have no such protection", "remove checkpoint.memory_steps"),
    *_each("memory_steps", "encrypted_input", "node memory would not be encrypted",
           "remove checkpoint.memory_steps, or set security.plaintext = true"),
    *_each("plateau patience validate_every", "no_validation",
           "nothing measures an improvement", "set data.validation"),
    *_each("ema", "asynchronous", "the ranks have no common weights after a step", _SUMMED),
    *_each("float16", "asynchronous",
           "the ranks cannot keep a common loss scale", 'set train.precision = "bfloat16"'),
    *_each("collective_reads", "asynchronous",
           "the ranks read independently", 'set data.driver = "auto"'),
    *_each("whole_replicas", "parallel", "a rank has only a part of the model", _SUMMED),
    *_each("chunks", "zero", "it reduces gradients after every micro-batch",
           'set parallel.schedule = "1f1b", or sync.strategy = "allreduce"'),
    *_each("zero_bubble", "zero3", "this schedule defers weight gradients",
           'set parallel.schedule = "1f1b", or sync.stage = 2'),
    *_each("no_lockstep", "collective_layers", "all ranks must run each pass together",
           f"{_SUMMED} (stage 1 or 2 with [parallel]), or model.synchronized = false"),
    *_each("host_memory", "gpu", "the parameters are in GPU memory",
           'set backend.name = "numpy", or use a built-in strategy'),
    *_each("shares", "equal_shares", "gradients must be summed over samples", _SUMMED),
    *_each("measured", "collective_layers", "the ranks wait for each other within a pass",
           "give a list of one number for each rank"),
    *_each("measured", "zero3", "the ranks wait for each other within a pass",
           "give a list of one number for each rank"),
    *_each("server_overlap", "no_staleness", "overlap makes gradients stale", _EITHER),
    *_each("momentum_cycle", "optimizing_server", "servers do not get the momentum", _NO_CYCLE),
    *_each("no_momentum", "momentum_cycle", "there is no momentum to change", _NO_CYCLE),
    *_each("group_momentum", "momentum_cycle", "the schedule sets the momentum", _NO_CYCLE),
    *_each("groups", "reads_sums", "it updates all parameters together", "remove optim.groups"),
    *_each("several_servers", "per_tensor", "they need whole tensors, but a server has a slice",
           'set sync.servers = 1, or sync.strategy = "one_sided_server"'),
    *_each("sparse_hogwild", "dense_updates",
           "momentum and weight decay also change elements with zero gradient",
           'set optim.name = "sgd" with momentum = 0 and weight_decay = 0'),
    *_each("zero3", "half_copies", "it keeps only float32 parameters",
           'set sync.stage = 2, or train.precision = "float32"'),
    *_each("masked", "noise_scale", "no rank's own gradient may be measured", _EITHER),
    *_each("masked", "compression", "the masks cancel only in an exact sum", _EITHER),
    *_each("compression", "float64", "compressors take float32 gradients",
           "remove sync.compression, or convert the module with .float()"),
    *_each("encrypted", "remote_windows", "MPI would send the parameters unencrypted",
           "use a built-in strategy"),
    *_each("encrypted_nodes", "shared_windows", "shared memory is unencrypted",
           'use parameter_server or gossip, or the scope "nodes"'),
    *_each("mpio", "encrypted", "MPI-IO sends unencrypted data", 'set data.driver = "auto"'),
    *_each("native", "encrypted",
           "MPI's own all-reduce cannot be encrypted", 'set sync.algorithm = "auto"'),
    *_each("whole_task distill patches weights privacy shares noise_scale fitted forward_fill",
           "parallel",
           "it needs the whole model on each rank", _EITHER),
    *_each("tile spatial_weights", "parallel", "it needs whole samples on each rank", _EITHER),
    *_each("loss distill augment input_settings fitted forward_fill", "training_step",
           "it would be ignored",
           f"do it in training_step or in the dataset, or {_BUILT_IN_TASK}"),
    *_each("privacy", "training_step", "it needs the gradient of each sample", _BUILT_IN_TASK),
    *_each("parallel", "training_step", 'it needs model.kernels = "mpidl"',
           'shard the module with ZeRO: sync.strategy = "zero" and sync.stage = 3'),
    *_each("collation", "no_training_step",
           "only a custom step takes such batches", "remove it, or add that method"),
    *_each("privacy parallel", "trained_loss", "it covers only the model's parameters",
           "call requires_grad_(False) on the parameters of the loss"),
    *_each("optim_settings", "module_optimizers", "the settings would be ignored",
           "keep only clip_norm and ema in [optim], or remove configure_optimizers"),
    *_each("parallel privacy averaging trained_loss", "module_optimizers",
           "it needs one of mpidl's optimizers", _IN_OPTIM),
    *_each("several_optimizers other_optimizer", "zero",
           "only one SGD, Adam or AdamW without amsgrad, maximize, dampening or hooks is sharded",
           'change configure_optimizers, or set sync.strategy = "allreduce"'),
    *_each("several_optimizers closure", "altered_sums",
           "the gradients are summed several times per step", _PLAIN),
    *_each("float16", "closure", "an overflow cannot be skipped", 'use "bfloat16" or "float32"'),
    *_each("gather", "averaging", "there is no global batch", _SUMMED),
    *_each("zero3", "evaluation_gather", "the ranks evaluate different batches",
           "set sync.stage = 2, or define a validation_step without step.gather"),
    *_each("file_settings", "custom_data",
           "mpidl does not open its files", "store the dataset with 'mpidl shard'"),
)
# fmt: on


def find_conflicts(features: Mapping[str, bool | str]) -> list[FeatureConflict]:
    """Return the conflicts among the features that a run has."""
    return [row for row in CONFLICTS if features.get(row.first) and features.get(row.second)]


def reject_conflicts(
    features: Mapping[str, bool | str], *, agreed: bool = False, where: str | None = None
) -> None:
    """Raise one ConfigError that lists all conflicts among the features, if there are any.

    If the first conflict would send plaintext, the error is a SecurityError.
    """
    conflicts = find_conflicts(features)
    if not conflicts:
        return

    def look_up(name: str) -> RunFeature:
        value = features[name]
        if isinstance(value, str):
            return RunFeature(value, value.split(",")[0])
        title, setting = FEATURES[name]
        if " strategy" in title and STRATEGY_NAME in features:
            title += f" (sync.strategy = {features[STRATEGY_NAME]!r})"
        return RunFeature(title, setting)

    problems = [
        f"{look_up(row.first).title} cannot be used with {look_up(row.second).title}: {row.reason}"
        for row in conflicts
    ]
    first = conflicts[0]
    what = problems[0]
    remedy = first.remedy
    if len(conflicts) > 1:
        what = f"the settings have {len(conflicts)} conflicts:{_numbered(problems)}"
        remedy = f"resolve each of them:{_numbered([row.remedy for row in conflicts])}"
    is_unsafe = {first.first, first.second} & {"encrypted", "encrypted_nodes"}
    kind = SecurityError if is_unsafe else ConfigError
    setting = look_up(first.first).setting
    raise kind(what, where=where, setting=setting, remedy=remedy, agreed=agreed)


def _numbered(lines: list[str]) -> str:
    return "".join(f"\n    {number}. {line}" for number, line in enumerate(lines, 1))
