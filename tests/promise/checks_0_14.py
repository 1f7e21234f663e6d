"""The checks that the files of 0.14.0 add to those of `checks_0_13.py`."""

import os
from importlib.util import find_spec
from pathlib import Path
from unittest import mock

import numpy as np

import mpidl
from mpidl.data.storage.hdf5 import open_file
from tests.promise.checks_0_10 import resume_marked

DATASETS = {
    "pair": "pair",
    "plain": "pair",
    "squeezed": "drag",
    "absolute": "drag",
    "logit": "stall",
    "survival": "life",
}


def predict_values(run, name, data=""):
    run(f"predict runs/{name} {data or 'data/' + DATASETS[name]} --out predicted.h5")
    with open_file(Path("predicted.h5")) as file:
        keys = [key for key in ("value", "probability", "output") if key in file]
        return {"values": [float(value) for key in keys for value in np.ravel(file[key])[4:10]]}


def with_torch_loss(run, check, *arguments):
    """A loss of PyTorch is code, which needs the user's consent."""
    code = f"{os.environ['MPIDL_CODE']}:{find_spec('torch.nn').origin}"
    with mock.patch.dict(os.environ, MPIDL_CODE=code):
        return check(run, *arguments)


def call_converted(run):
    return {"values": mpidl.load_model("models/converted.h5")([[1.1, 1.7, -2.5]]).ravel().tolist()}


CHECKS_OF_0_14 = [
    (r"model: converted in float64", call_converted),
    (r"(\w+): predict its dataset", with_torch_loss, predict_values, r"\1"),
    (r"(\w+): predict a table", with_torch_loss, predict_values, r"\1", "raw/x.csv"),
    (r"0.14.0: (plain|squeezed): resume", resume_marked, r"\1", "", 2),
    (r"0.14.0: (\w+): resume", with_torch_loss, resume_marked, r"\1"),
]
