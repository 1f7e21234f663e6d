"""Gives the same new samples to each entrance of a trained model, and classifies the answers.

The reference is the dataset of `mpidl shard --like`, or the raw file if that command refuses it.
An entrance returns ("value", predictions) or ("loss", number).
"""

import contextlib
import io
import json
import re
import urllib.error
import urllib.request
import warnings
from functools import partial
from pathlib import Path

import numpy as np

import mpidl
from mpidl.cli.main import parse, perform
from mpidl.errors import MpidlError
from mpidl.inference.export import onnx_file
from mpidl.inference.quantization import quantize
from tests.support.inference.families import FAMILIES, NETS, Field, Forecast, N

KINDS = ("builtin", "module", "step")
MARKS = {  # from the best to the worst
    ".": "the same result, and the warning if one is due",
    "w": "the same result, but that warning is lost",
    "R": "a refusal",
    "d": "other numbers with a message, or NaN",
    "D": "other numbers without a message",
    "X": "a crash, or a traceback of correct user code",
}
PLAIN = ("array", "masked", "list", "tensor")
DUE = {  # the words of the message that an oddity deserves
    "category": "Gas",
    "units": r"degC|°C",
    "far": "training range",
}


def command(line):
    return perform(*parse(line.split()))


def values_of(outputs):
    if isinstance(outputs, dict) or hasattr(outputs, "files"):
        names = [name for name in outputs if name.startswith(("probability", "value"))]
        outputs = outputs[names[0]]
    return "value", np.asarray(outputs, np.float64)


def predict(run, data):
    command(f"predict {run} {data} --out out.npz --overwrite")
    return values_of(np.load("out.npz"))


def evaluate(run, data):
    return "loss", command(f"evaluate {run} --data {data}")["loss"]


class Seen(BaseException):
    """Ends a command as soon as it has read its samples."""


def stop_after(module, name, line):
    function = getattr(module, name)

    def stop(*arguments):
        raise Seen(function(*arguments))

    setattr(module, name, stop)
    try:
        command(line)
    except Seen as seen:
        return seen.args[0]
    finally:
        setattr(module, name, function)


def quantized(run, data):
    line = f"quantize {run} --data {data} --out small.h5 --overwrite"
    return "loss", stop_after(quantize, "score", line).loss


def exported(run, data):
    line = f"export {run} model.onnx --samples {data} --overwrite"
    arrays = stop_after(onnx_file, "read_real_samples", line)
    return values_of(mpidl.Predictor(run).predict(arrays))


def query(run, data):
    name = f"{Path.cwd().name}_{run}"
    options = "--output out.npz --overwrite"
    if Path("reader.py").exists():
        options += " --open reader.py:read"
    command(f"query ../models.toml --model {name} --input {data} {options}")
    return values_of(np.load("out.npz"))


def rest(address, run, x):
    if not isinstance(x, dict):
        x = {mpidl.Predictor(run).spec.features[0].name if run != "step" else step_input(): x}
    inputs = []
    for name, given in x.items():
        values = np.asarray(given)
        kind = {"f": "FP32", "u": "UINT8"}.get(values.dtype.kind, "BYTES")
        data = [None if v != v else v for v in values.ravel().tolist()]
        inputs.append({"name": name, "datatype": kind, "shape": values.shape, "data": data})
    url = f"http://{address}/v2/models/{Path.cwd().name}_{run}/infer"
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        reply = json.load(opener.open(url, json.dumps({"inputs": inputs}).encode(), 60))
    except urllib.error.HTTPError as error:
        raise MpidlError(error.read().decode()) from None
    print("note:", reply.get("parameters", {}).get("notes", ""))
    return values_of({o["name"]: np.reshape(o["data"], o["shape"]) for o in reply["outputs"]})


def step_input():
    return {"field": "t", "images": "image"}.get(Path.cwd().name, "features")


def run_predict(run, x):
    run = mpidl.load(run) if isinstance(run, str) else run
    has_classes = not run.predictor.is_custom and run.classes is not None
    outputs = run.predict_proba(x) if has_classes else run.predict(x)
    axes = getattr(x.get("t") if isinstance(x, dict) else x, "dims", None)
    is_transposed = isinstance(axes, tuple) and axes.index("lon") < axes.index("lat")
    if is_transposed and not run.predictor.is_custom:  # the outputs have the axes of a DataArray
        outputs = outputs.swapaxes(1, 2)
    return values_of(outputs)


def predictor(run, x):
    model = mpidl.Predictor(run)
    if model.is_custom:
        x = x if isinstance(x, dict) else {step_input(): x}
        rows = [dict(zip(x, row, strict=True)) for row in zip(*x.values(), strict=True)]
        return values_of(model.predict_records(list(map(model.prepare, rows))))
    return values_of(model.predict(x if isinstance(x, dict) else {model.spec.features[0].name: x}))


def fine_tune(tuned, run, x, y, is_far):
    """One step on all samples that changes no weight: its loss shows how they were read."""
    options = {"epochs": 1, "batch_size": N, "test": None, "optim": {"lr": 1e-30}}
    options["checkpoint"] = {"accept_changes": is_far}  # the transforms do not suit such samples
    tuned.append(mpidl.load(run).fit(x, y, output="tuned", overwrite=True, **options))
    return "loss", tuned[0].metrics["loss"][-1]


def run_evaluate(run, x, y):
    return "loss", mpidl.load(run).evaluate(x, y)["loss"]


def call_loaded(run, x):
    return values_of(mpidl.load_model(run).predict(x))


def list_entrances(family, run, case, address):
    """Yield (entrance, form, function) for one oddity. Without an address, there is no server."""
    oddity, file, y, forms = case
    commands = {"predict": predict, "evaluate": evaluate, "quantize": quantized}
    commands |= {} if run == "step" else {"export --samples": exported}
    for name, function in (commands | ({"query": query} if address else {})).items():
        yield name, "file", partial(function, run, file)
    for form, given in {"file": file, **forms}.items():
        is_series = isinstance(family, Forecast) and form == "DataFrame"
        label = family.label if form == "file" or is_series else y
        # A step reads its batch by the names of the fields.
        x = {step_input(): given} if run == "step" and form in PLAIN else given
        pair = x, label
        if run == "step" and isinstance(x, dict):
            numbers = np.unique(y, return_inverse=True)[1] if family.label is None else y
            is_table = form == "dict" and not isinstance(family, Forecast)
            name = family.label if isinstance(family, Field) or is_table else "label"
            pair = x | {name: numbers if form == "dict" else np.asarray(numbers)}, None
        yield "Run.predict", form, partial(run_predict, run, x)
        yield "Run.evaluate", form, partial(run_evaluate, run, *pair)
        if (run == "builtin" and form not in ("list", "tensor")) or form == "file":
            tuned = []
            yield "Run.fit", form, partial(fine_tune, tuned, run, x, label, oddity == "far")
            if tuned:
                yield "fit, then file", form, partial(run_predict, tuned[0], file)
        if form != "file" and (run != "step" or form == "array"):  # it refuses every step
            yield "load_model", form, partial(call_loaded, run, x)
        if form in PLAIN:
            yield "Predictor", form, partial(predictor, run, x)
        has_no_axes = form == "array" or (form == "dict" and not isinstance(family, Field))
        if address and has_no_axes:
            yield "REST", form, partial(rest, address, run, x)


def attempt(function):
    """Return the result or the exception of a function, and what it has printed."""
    text = io.StringIO()
    with (
        contextlib.redirect_stdout(text),
        contextlib.redirect_stderr(text),
        warnings.catch_warnings(action="ignore"),
    ):
        try:
            result = function()
        except Exception as error:
            result = error
    return result, text.getvalue()


def classify(result, text, expected, due):
    if isinstance(result, Exception):
        is_refusal = isinstance(result, MpidlError) and "Traceback" not in str(result)
        return ("R" if is_refusal else "X"), f"{type(result).__name__}: {result}"
    kind, got = result
    want = expected.get(kind)
    is_said = bool(due and re.search(due, text))
    if want is None:  # the reference has refused these samples
        return ("d" if is_said else "D"), "accepted, although the file is refused"
    if kind == "value":  # a raw series has one more window, and an export reads only a few
        count = min(len(got), len(want))
        got, want = got[:count].reshape(count, -1), want[:count].reshape(count, -1)
    if np.shape(got) == np.shape(want) and np.allclose(got, want, rtol=5e-5, atol=1e-5):
        return ("w" if due and not is_said else "."), ""
    with np.printoptions(precision=4):
        detail = f"{np.ravel(got)[:3]} instead of {np.ravel(want)[:3]}"
    is_said = is_said or np.isnan(got).any() or re.search("warning:|expects the result of", text)
    return ("d" if is_said else "D"), detail + "".join(re.findall(r"warning: .{0,90}", text))


def train(name, kinds):
    family = FAMILIES[name]
    Path("nets.py").write_text(NETS)
    command(f"shard {family.training()} {family.shard} --shards 1 --split 0.8,0.2 --out data")
    models = family.builtin, f'name = "nets.py:{name}"', f'name = "nets.py:{name}_step"'
    for kind in kinds:
        model = models[KINDS.index(kind)]
        log = f", log = {family.log}" if family.log and kind != "step" else ""
        Path(f"{kind}.toml").write_text(
            f'data = {{train = "data/train", validation = "data/test"{log}}}\n'
            f'optim = {{name = "adam", lr = 0.02}}\n'
            f'train = {{epochs = 3, global_batch = 8, output = "{kind}"}}\n[model]\n{model}\n'
        )
        command(f"train {kind}.toml")


def measure(name, kinds, address=""):
    """Return the mark and the details of each cell (entrance, form, oddity, kind)."""
    family, cells = FAMILIES[name], {}
    for case in family.cases():
        oddity, file = case[:2]
        line = f"shard {file} --like data --shards 1 --out like --overwrite"
        like, said = attempt(partial(command, line))
        is_refused = isinstance(like, Exception)
        for run in kinds:
            data = file if is_refused else "like"
            results = [attempt(partial(function, run, data)) for function in (predict, evaluate)]
            expected = dict(result for result, _ in results if not isinstance(result, Exception))
            due = DUE.get(oddity)
            result, text = (like, "") if is_refused else results[0]
            cells["shard --like", "file", oddity, run] = classify(
                result, text + said, expected, due
            )
            for entrance, form, function in list_entrances(family, run, case, address):
                result, text = attempt(function)
                cell = classify(result, text, expected, due)
                if cell[0] == "D" and (name, oddity) == ("forecast", "reversed"):  # in file order
                    cell = classify((result[0], np.flip(result[1])), text, expected, due)
                cells[entrance, form, oddity, run] = cell
    return cells


def format_table(cells):
    """Return a line for each entrance and form, with the three kinds of each oddity."""
    oddities = list(dict.fromkeys(key[2] for key in cells))
    lines = [f"{'':30}" + "".join(f"{oddity:11}" for oddity in oddities)]
    for entrance, form in sorted({key[:2] for key in cells}):
        groups = (
            "".join(cells.get((entrance, form, oddity, kind), " ")[0] for kind in KINDS)
            for oddity in oddities
        )
        lines.append(f"{entrance:18}{form:12}" + "".join(f"{group:11}" for group in groups))
    return "".join(f"{line.rstrip()}\n" for line in lines)


def parse_table(text):
    """Return the mark of each cell in the result of `format_table`."""
    head, *lines = text.splitlines()
    return {
        (line[:18].strip(), line[18:30].strip(), oddity, kind): mark
        for line in lines
        for column, oddity in enumerate(head.split())
        for kind, mark in zip(KINDS, line[30 + 11 * column :], strict=False)
        if mark != " "
    }
