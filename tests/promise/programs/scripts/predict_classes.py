"""The columns of a classifier's predictions."""

from _common import command, report
from _files import read_header, read_jsonl
from _runs import train

train(output="run")
headers = []
for number, source in enumerate(["data", "table.csv --join", "table.csv --ids first"]):
    command(f"predict run {source} --out {number}.csv")
    headers.append(read_header(f"{number}.csv"))
command("predict run table.csv --out rows.jsonl")
report(headers=headers, rows=read_jsonl("rows.jsonl")[::23])
