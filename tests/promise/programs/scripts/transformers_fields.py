"""Fields that only have the names of a preset or of an id are ordinary fields."""

import json

from _common import command, context, report, write
from _files import as_release, read_jsonl
from _language import save_base
from _records import predict

if context.rank == 0:
    save_base()
write("counts.jsonl", '{"text": "a b", "conversations": 3}\n')
command("generate base --prompts counts.jsonl --max-tokens 3 --temperature 0 --out replies.jsonl")
rows = [{"instruction": "ab"[n % 2], "input": "cde"[n % 3], "label": n % 2} for n in range(12)]
write("tasks.jsonl", "\n".join(map(json.dumps, rows)))
sharded = command("shard tasks.jsonl --out data")
with as_release("0.5.0"):
    items = predict("Item", "items.jsonl", '{"id": 1, "item_id": 5}\n{"id": 2, "item_id": 6}\n')
report(replies=read_jsonl("replies.jsonl"), fields=sharded.get("fields"), items=items)
