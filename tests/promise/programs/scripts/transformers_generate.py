"""`generate` without a run: greedy and seeded texts, stop strings, and files of records."""

from _common import command, context, report, write
from _files import read_jsonl
from _language import save_base


def generate(options):
    result = command(f"generate base --prompt a --prompt c --max-tokens 6 {options}")
    return [row["text"] for row in result.get("texts", [])]


if context.rank == 0:
    save_base()
write("in.jsonl", '{"id": 4, "instruction": "a b", "input": "c"}\n{"id": 2, "instruction": "f"}\n')
command("generate base --prompts in.jsonl --max-tokens 4 --temperature 0 --out out.jsonl")
report(
    greedy=generate("--temperature 0"),
    plain=generate("--temperature 0 --no-chat --ignore-eos --repetition-penalty 1.5"),
    sampled=generate("--seed 3 --top-k 6 --top-p 0.9 --num-samples 2 --ignore-eos --stop d"),
    records=read_jsonl("out.jsonl"),
)
