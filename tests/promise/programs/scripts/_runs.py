"""Training runs on the table of `shard_table`."""

import json
from itertools import count
from pathlib import Path

from _common import command, shard_table, write

CONFIG = """
data = {train = "data", validation = "data"}
model = {name = "mlp", hidden = [24]}
train = {epochs = 3, global_batch = 16}
"""
_numbers = count()
shard_table()
write("run.toml", CONFIG)


def train(settings="", output="", flags=""):
    output = output or f"run{next(_numbers)}"
    options = " ".join(f"--set {setting}" for setting in settings.split())
    result = command(f"train run.toml --set train.output={output} {options} {flags}")
    return [result.get("loss"), result.get("steps"), Path(result.get("checkpoint", "")).name]


def read_rates(output):
    records = map(json.loads, Path(output, "metrics.jsonl").read_text().splitlines())
    return [record["lr"] for record in records if record["kind"] == "step"]
