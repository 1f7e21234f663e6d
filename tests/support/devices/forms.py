"""Runs public calls with many forms of their arguments on a CPU and a GPU, and compares them.

A call takes a backend and a function that gives an array its form. `python -m` with this module
and a number N checks N seeded cases with the real CuPy on the PTX interpreter.
"""

import os
import random
import sys
import warnings
from functools import partial

import ml_dtypes
import numpy as np

import mpidl
from mpidl import nn, optim
from tests.support.models.layers import LAYERS


def _strided(array, xp):
    return xp.asarray(np.repeat(array, 2, -1))[..., ::2]


def _broadcast(array, xp):
    view = xp.broadcast_to(xp.asarray(array[:1]), array.shape)
    if xp is np:
        view.flags.writeable = True  # as in CuPy
    return view


def _read_only(array):
    array.flags.writeable = False
    return array


def _cast(dtype):
    return lambda array, xp: xp.asarray(array.astype(dtype))


def _on_device(form):
    return lambda array: form(array, sys.modules["cupy"])


ANYWHERE = {
    "plain": lambda array, xp: xp.asarray(array),
    "strided": _strided,
    "reversed": lambda array, xp: xp.asarray(array)[::-1],
    "fortran": lambda array, xp: xp.asarray(array.T.copy()).T,
    "offset": lambda array, xp: xp.asarray(np.insert(array, 0, 0))[1:].reshape(array.shape),
    "broadcast": _broadcast,
    **{name: _cast(name) for name in ("float16", "float64", "int32", "uint8", "bool", "complex64")},
    "bfloat16": _cast(ml_dtypes.bfloat16),
    "empty": lambda array, xp: xp.asarray(array[:0]),
    "short": lambda array, xp: xp.asarray(array[1:]),
    "one row": lambda array, xp: xp.asarray(array[:1]),
    "flat": lambda array, xp: xp.asarray(array.ravel()),
    "from one": lambda array, xp: xp.asarray(array + 1),
    "negative": lambda array, xp: xp.asarray(array - 1),
}
ARRAYS = {
    **{f"host {name}": partial(form, xp=np) for name, form in ANYWHERE.items()},
    **{f"device {name}": _on_device(form) for name, form in ANYWHERE.items()},
    "list": np.ndarray.tolist,
    "read-only": _read_only,
    "read-only broadcast": lambda array: _read_only(_broadcast(array, np)),
    "big-endian": lambda array: array.astype(array.dtype.newbyteorder(">")),
    "long double": lambda array: array.astype(np.longdouble),
    "strings": lambda array: np.full(array.shape, "x"),
}
SCALARS = {
    **{kind.__name__: kind for kind in (float, int, np.float16, np.float32, np.float64, np.int64)},
    "host 0-d": np.array,
    "host (1,)": lambda value: np.array([value]),
    "host (2,)": lambda value: np.array([value] * 2),
    "device 0-d": _on_device(lambda value, xp: xp.asarray(np.array(value, np.float32))),
    "device (1,)": _on_device(lambda value, xp: xp.asarray(np.array([value]))),
    "string": str,
    "none": lambda value: None,
}
# Forms that must give a result. Equal errors on both backends would hide a broken call.
VALID = ("plain", "strided", "reversed", "fortran", "offset", "broadcast", "float32", "0-d")


def draw(*shape, seed=0):
    return np.random.default_rng(seed).uniform(0, 3, shape).astype(np.float32)


def build(ops, layers, shape, **options):
    model = nn.Model(layers if isinstance(layers, list) else [layers], shape, ops, **options)
    model.parameters.initialize(0)
    return model


def run_pass(model, x, form_of_gradient=np.asarray):
    y, backward = model.forward(x, train=True)
    output = model.ops.to_host(y).copy()
    dx = backward(form_of_gradient(draw(*y.shape, seed=1)))
    return output, model.parameters.gradients, 0 if dx is None else dx


def layer_input(name, ops, form):
    make, shape = LAYERS[name]
    return run_pass(build(ops, make(), shape, input_gradient=True), form(draw(4, *shape)))


def layer_gradient(name, ops, form):
    make, shape = LAYERS[name]
    return run_pass(build(ops, make(), shape, input_gradient=True), draw(4, *shape), form)


class Reform(nn.Layer):
    """A custom layer that passes its output or its input gradient on in another form."""

    kind = "reform"

    def __init__(self, of_output=None, of_gradient=None):
        super().__init__()
        self.forms = of_output, of_gradient

    def output_shape(self, shape):
        return shape

    def apply(self, index, array):
        form = self.forms[index]
        return array if form is None else form(self.ops.to_host(array).copy(), self.ops.xp)

    def forward(self, x, *, train):
        return self.apply(0, x), partial(self.apply, 1)


def beside_custom(name, is_after, ops, form):
    make, shape = LAYERS[name]
    layers = make()
    layers = layers if isinstance(layers, list) else [layers]
    layers = [Reform(form), *layers] if is_after else [*layers, Reform(None, form)]
    return run_pass(build(ops, layers, shape, input_gradient=True), draw(4, *shape))


def embedding(width, ops, form):
    model = build(ops, [nn.Embedding(5, width), nn.Dense(2)], (3,))
    return run_pass(model, form(np.arange(12).reshape(4, 3) % 5))


def unrolled(ops, form):
    model = build(ops, nn.Dense(3), (3,), input_gradient=True)
    y, backward = nn.Unrolled(model, 2).forward(form(draw(4, 3)), train=True)
    backward(form(draw(4, 2, 3)))
    return y, model.parameters.gradients


def assign(ops, form):
    parameters = build(ops, nn.Dense(3), (4,)).parameters
    parameters.assign("dense1.weight", form(draw(4, 3)))
    return [parameters.values]


FIELDS = draw(4, 5, 2, seed=2) / 3
LOSSES = {  # the loss, the shape of the outputs, and the targets
    "few classes": (nn.CrossEntropy, (4, 3), np.array([0, 1, 2, 1])),
    "many classes": (nn.CrossEntropy, (4, 2, 11), np.arange(8).reshape(4, 2) * 5 % 11),
    "class weights": (partial(nn.CrossEntropy, class_weights=(1, 2, 3)), (3, 3), np.arange(3)),
    "probabilities": (nn.CrossEntropy, (4, 3), draw(4, 3, seed=2) / 3),
    "mse": (nn.MSELoss, FIELDS.shape, FIELDS),
    "weighted mae": (partial(nn.MAELoss, weights=(1, 2)), FIELDS.shape, FIELDS),
    "huber": (nn.HuberLoss, FIELDS.shape, FIELDS),
    "bce": (partial(nn.BCEWithLogitsLoss, pos_weight=(1, 2)), FIELDS.shape, FIELDS),
    "relative l2": (nn.RelativeL2Loss, FIELDS.shape, FIELDS),
    "h1": (nn.H1Loss, FIELDS.shape, FIELDS),
    "frames": (lambda ops: nn.FrameLoss(nn.MSELoss(ops)), FIELDS.shape, FIELDS),
}


def loss(name, positions, ops, form):
    make, shape, targets = LOSSES[name]
    arguments = [draw(*shape), targets.copy(), 4]
    for position in positions:
        arguments[position] = form(arguments[position])
    result = make(ops)(*arguments)
    return result.total, result.correct, result.gradient


def with_gradients(ops):
    parameters = build(ops, nn.Dense(3), (4,)).parameters
    parameters.gradients[...] = ops.to_device(draw(parameters.length))
    return parameters


def optimizer_step(name, ops, form):
    parameters = with_gradients(ops)
    optimizer = optim.OPTIMIZERS[name](parameters, ops)
    for _ in range(2):
        optimizer.step(form(1.25))
    return [parameters.values]


def clip(ops, form):
    parameters, extra = with_gradients(ops), draw(3)
    norm = optim.clip_by_global_norm(parameters, ops, form(1.25), extra)
    return norm, parameters.gradients, extra


LAYOUTS = {name: ANYWHERE[name] for name in ANYWHERE if name in VALID}
CALLS = {
    "ids": (partial(embedding, 3), ARRAYS),
    "ids of wide rows": (partial(embedding, 8), ARRAYS),
    "unrolled": (unrolled, {name: ARRAYS[name] for name in ARRAYS if name != "strings"}),
    "assign": (assign, ARRAYS),
    "clip": (clip, SCALARS),
    **{f"rate of {name}": (partial(optimizer_step, name), SCALARS) for name in optim.OPTIMIZERS},
}
for _name in LOSSES:
    CALLS[f"outputs of {_name}"] = partial(loss, _name, [0]), ARRAYS
    CALLS[f"targets of {_name}"] = partial(loss, _name, [1]), ARRAYS
    CALLS[f"both of {_name}"] = partial(loss, _name, [0, 1]), ARRAYS
    CALLS[f"count of {_name}"] = partial(loss, _name, [2]), SCALARS
for _name in LAYERS:
    CALLS[f"input of {_name}"] = partial(layer_input, _name), ARRAYS
    CALLS[f"gradient of {_name}"] = partial(layer_gradient, _name), ARRAYS
    CALLS[f"custom input of {_name}"] = partial(beside_custom, _name, True), LAYOUTS
    CALLS[f"custom gradient of {_name}"] = partial(beside_custom, _name, False), LAYOUTS


def find_outcome(call, ops, form):
    """Return the results of a call as host arrays, or its error."""
    try:
        with warnings.catch_warnings(action="ignore"):
            return [np.array(ops.to_host(value), np.complex128) for value in call(ops, form)]
    except Exception as error:
        return error


def compare(expected, actual, form, *, is_valid):
    """Return how two outcomes differ, or ""."""
    errors = [outcome for outcome in (expected, actual) if isinstance(outcome, Exception)]
    if errors:
        if type(expected) is type(actual) and not is_valid:
            return ""
        return " / ".join(repr(x)[:150] if x in errors else "a result" for x in (expected, actual))
    tolerance = 2e-2 if "float16" in form else 2e-4
    for first, second in zip(expected, actual, strict=True):
        scale = tolerance * np.abs(first).max(initial=1)
        if first.shape != second.shape or not np.allclose(first, second, 0, scale):
            return f"{first.real.ravel()[:4]} / {second.real.ravel()[:4]}"
    return ""


def find_differences(cases, cpu, gpu):
    """Yield a line for each pair of a call's and a form's name on which the backends differ."""
    for name, form in cases:
        call, forms = CALLS[name]
        outcomes = [find_outcome(call, ops, forms[form]) for ops in (cpu, gpu)]
        if difference := compare(*outcomes, form, is_valid=form.endswith(VALID)):
            yield f"{name}, {form}: {difference}"


def list_cases(names=CALLS):
    return [(name, form) for name in names for form in CALLS[name][1]]


if __name__ == "__main__":
    from tests.gpu.ptx.install import install

    os.environ["MPIDL_GPU_TRIALS"] = "off"  # its subprocess would not have the interpreter
    install()
    indexed = "ids", "ids of wide rows", "targets of few classes", "targets of many classes"
    sample = [(name, f"device {form}") for name in indexed for form in ("from one", "negative")]
    sample += random.Random(0).sample(list_cases(), int(sys.argv[1]))
    backends = map(mpidl.create_ops, ("numpy", "cupy"))
    sys.exit("\n".join(find_differences(sample, *backends)) or 0)
