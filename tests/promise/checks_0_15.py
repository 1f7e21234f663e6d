"""The checks that the files of 0.15.0 add to those of `checks_0_14.py`."""

import json
import subprocess
import sys

from tests.jobs.helpers import LIMIT, environment
from tests.promise.checks_0_10 import resume_marked
from tests.promise.checks_0_14 import predict_values


def resume_loop(run):
    """The script does not pass its best score, its scheduler and its generator to `State`."""
    command = [sys.executable, "loop.py"]
    output = subprocess.check_output(command, env=environment(), text=True, timeout=LIMIT)
    *epochs, values = output.splitlines()
    return {"epochs": len(epochs), "values": json.loads(values)}


CHECKS_OF_0_15 = [
    (r"loop: resume with found values", resume_loop),
    (r"0.15.0: gated: predict its dataset", predict_values, "gated", "data/rate"),
    (r"0.15.0: (\w+): predict its dataset", predict_values, r"\1", r"data/\1"),
    (r"joined: predict a raw file", predict_values, "joined", "raw/keyed.csv"),
    (r"offset: predict a raw file", predict_values, "offset", "raw/offset.csv"),
    (r"written: predict a raw file", predict_values, "written", "raw/x.npy"),
    (r"(shares|gated): predict a raw file", predict_values, r"\1", "raw/x.csv"),
    (r"0.15.0: (shares|gated): resume", resume_marked, r"\1", "", 2),
    (r"0.15.0: (\w+): resume", resume_marked, r"\1"),
]
