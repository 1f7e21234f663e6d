"""Run the README's program, and save its weights."""

import re

import numpy as np

from tests.paths import ROOT

variables = {}
exec(re.search(r"```python\n(.*?)```", (ROOT / "README.md").read_text(), re.S)[1], variables)
job, ops, model = (variables[name] for name in ("job", "ops", "model"))
if job.rank == 0:
    np.savez(f"{job.size}-ranks.result.npz", weights=ops.to_host(model.parameters.values))
