"""Shard a table, train, resume, evaluate and predict."""

import csv
from pathlib import Path

from _common import command, report, shard_table, summarize, write

CONFIG = """
data = {train = "data", validation = "data"}
model = {name = "mlp", hidden = [6]}
train = {epochs = 3, global_batch = 20, output = "run"}
"""

shard_table()
write("run.toml", CONFIG)
command("train run.toml --set train.max_steps=4")
trained = command("train run.toml --resume")
evaluated = command("evaluate run")
command("predict run table.csv --out predicted.csv")
header, *rows = csv.reader(Path("predicted.csv").read_text().splitlines())
report(
    trained=[trained.get(key) for key in ("loss", "steps")],
    evaluated=[evaluated.get(key) for key in ("loss", "accuracy", "samples")],
    header=header,
    classes="".join(row[header.index("class")] for row in rows),
    probabilities=summarize([row[1:4] for row in rows]),
)
