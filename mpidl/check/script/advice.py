"""Orders the causes of a wrong restart by their harm, and says how to remove them."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple

from mpidl.check.script.records import SAVED_BY_MPIDL

SEED_THE_SPLIT = (
    "give the split a seed of its own that is equal on all ranks, as in random_split(..., "
    "generator=torch.Generator().manual_seed(0))"
)
_POSITION = (
    "use loader = mpidl.torch.resumable(loader), save loader.state_dict() in the checkpoint, "
    "restore it with loader.load_state_dict(...), and remove any code that skips batches"
)
_GENERATOR = (
    "on each rank, save the generator's state ({getter}) and restore it directly before the "
    "training loop; State saves the global generators, and those that you pass to it"
)
# By the kind of cause, the most harmful first
_REMEDIES = {
    "start": 'give the arguments that resume, as in --restart-args "--resume {{checkpoint}}", and '
    "an output directory without a timestamp",
    "parameter": "save the trained weights after the optimizer step, not an average or an earlier "
    "copy, and restore all of them, including {name}",
    "split": SEED_THE_SPLIT,
    "optimizer": "save optimizer.state_dict(), and restore it on every rank: "
    "optimizer.load_state_dict(...); with State, add optimizer=optimizer",
    "scheduler": "save {owner}.state_dict() after its step, and restore it: "
    "{owner}.load_state_dict(...); with State, add scheduler={owner}",
    "rate": "restore the learning rate scheduler, or the counter from which the rate is computed",
    "steps": "save the number of the next step or epoch, not of the finished one, and run only the "
    "remaining steps",
    "order": _POSITION,
    "replay": _GENERATOR,
    "ranks": "save the generators of each rank, and give each rank its own state back",
    "batch": "build the data from a fixed seed, restore the position in it, and derive the order "
    f"from the epoch, as sampler.set_epoch(epoch) does; or {_POSITION}",
    "prefetch": "on each rank, save {roots} in the checkpoint, and restore it after the first "
    "batch is fetched; with State, pass variables=lambda: ({roots},) to state.loop",
    "weights": "save {root} in the checkpoint and restore it; with State, add ema={root}",
    "buffer": "save and restore the whole state_dict(), with {name} as a persistent buffer",
    "scaler": "save {owner}.state_dict(), and restore it: {owner}.load_state_dict(...); with "
    "State, add scaler={owner}",
    **dict.fromkeys(
        ("sum", "saved", "variable", "counter"),
        "save {roots} in the checkpoint and restore it; with State, pass variables=lambda: "
        "({roots},) to state.loop or state.iterate",
    ),
    "unknown": "look for state outside the loop",
    "generator": _GENERATOR,
    "evaluation": "skip the evaluation and the checkpoint in the first iteration after a restart",
}
_WITH_STATE = {
    "start": "give State or the callback the same folder in every run, without a timestamp",
    "rate": "pass the scheduler to State. If the rate is computed from the number of the batch, "
    "replace enumerate(...) by state.enumerate(loader)",
    "order": "use loader = mpidl.torch.resumable(loader), and: for batch in state.iterate(loader)",
}
_WITH_ACCELERATE = {
    "order": "after accelerator.prepare, add loader = mpidl.torch.resumable(loader) and "
    "accelerator.register_for_checkpointing(loader), and remove the code that skips batches",
    "generator": "call accelerator.save_state on all ranks, not only on the main process; or "
    + _GENERATOR,
}
CALLBACKS = {
    "lightning": 'add mpidl.torch.lightning_callback("resume") to the callbacks of the Trainer; it '
    "resumes by itself, so drop --restart-args. Without it, trainer.fit(..., ckpt_path=FILE) "
    "restores the optimizer and the schedule, but not random numbers or a position in an epoch",
    "transformers": "call mpidl.torch.add_transformers_callback(trainer) before trainer.train(); "
    "it resumes by itself, so drop --restart-args. Without it, the Trainer resumes only with "
    "trainer.train(resume_from_checkpoint=...)",
}
_IN_CALLBACK = (
    "keep {name} in a buffer of the module, or in a callback that saves and restores its state"
)
_OWN_STATE = ("prefetch", "weights", "sum", "saved", "variable", "counter")
_GETTERS = {
    "torch": "torch.get_rng_state()",
    "torch.cuda": "torch.cuda.get_rng_state()",
    "numpy.random": "numpy.random.get_state()",
    "random": "random.getstate()",
}


class RestartCause(NamedTuple):
    """One reason why a restart differs.

    Attributes:
        kind: A key of the table of remedies.
        names: The paths of the values that differ.
        roots: The script's variables at which these paths begin.
    """

    kind: str
    text: str
    names: Sequence[str] = ()
    roots: Sequence[str] = ()


def suggest_callback(traits: Collection[str]) -> str:
    """Return how to add mpidl's callback to the script's Trainer; "" if that does not apply."""
    trainers = () if SAVED_BY_MPIDL in traits else CALLBACKS.keys() & traits
    return CALLBACKS[min(trainers)] if trainers else ""


def _remedy(cause: RestartCause, traits: Collection[str]) -> str:
    template = _REMEDIES[cause.kind]
    has_trainer = bool(CALLBACKS.keys() & traits)
    if cause.kind != "split" and (callback := suggest_callback(traits)):
        return callback
    if has_trainer and cause.kind in (*_OWN_STATE, "generator", "scheduler"):
        template = _IN_CALLBACK
    elif SAVED_BY_MPIDL in traits and (cause.kind == "start" or not has_trainer):
        template = _WITH_STATE.get(cause.kind, template)
    elif "accelerate" in traits:
        template = _WITH_ACCELERATE.get(cause.kind, template)
    names = cause.names or ["torch"]
    roots = list(dict.fromkeys(cause.roots or names))
    return template.format(
        name=names[0],
        owner=names[0].rpartition(".")[0],
        root=roots[0],
        roots=", ".join(roots[:4]),
        getter=", ".join(_GETTERS.get(name, f"the state of {name}") for name in names[:4]),
    )


def _numbered(texts: Sequence[str]) -> str:
    distinct = list(dict.fromkeys(texts))
    if len(distinct) == 1:
        return distinct[0]
    return "\n".join(f"({number}) {text}" for number, text in enumerate(distinct, 1))


def explain_causes(causes: Sequence[RestartCause], traits: Collection[str]) -> tuple[str, str]:
    """Return the text of all causes, the most harmful first, and the text of their remedies."""
    ordered = sorted(causes, key=lambda cause: list(_REMEDIES).index(cause.kind))
    remedies = [_remedy(cause, traits) for cause in ordered]
    return _numbered([cause.text for cause in ordered]), _numbered(remedies)
