"""Former names in mpidl.optim."""

from mpidl.former.rows import Call, Names, renamed_in_third


def _options(*names: str) -> Names:
    """What optimizers had as attributes is among their options."""
    return {name: f"options.{name}" for name in names}


_MOMENTS = _options("beta1", "beta2", "eps", "weight_decay")
_MOMENTUM = _options("momentum", "nesterov", "weight_decay")
NAMES: dict[str, Names] = {
    "mpidl.optim.algorithms": renamed_in_third(Moments="MomentOptions"),
    "mpidl.optim:Optimizer": {"rebind": "bind"},
    "mpidl.optim:Adam": _MOMENTS,
    "mpidl.optim:LAMB": {**_MOMENTS, "slots": "tensors"},
    "mpidl.optim:LARS": {**_MOMENTUM, **_options("trust"), "slots": "tensors"},
    "mpidl.optim:SGD": _MOMENTUM,
}
CALLS = {
    "mpidl.optim:Adam.__init__": Call(
        "AdamW(parameters, ops, ...)",
        by="mpidl.optim.former:make_adam",
        when=lambda *args, **options: "decoupled" in options,
    ),
    "mpidl.optim:LossScaler.accept": Call(names={"part": "shard"}),
    "mpidl.optim:Optimizer.__init__": Call(
        'Optimizer(parameters, ops), and name the state in the class: buffers = ("momentum",)',
        by="mpidl.optim.former:make_optimizer",
    ),
}
