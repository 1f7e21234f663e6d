"""`generate` with a built-in language model."""

from _common import command, report, write

CONFIG = """
data = {train = "data"}
model = {name = "gpt", width = 16, depth = 1, heads = 2}
optim = {name = "adam", lr = 0.02}
train = {epochs = 4, global_batch = 8, output = "run"}
"""


def generate(options):
    result = command(f"generate run --prompt the --max-tokens 8 {options}")
    return [row["text"] for row in result.get("texts", [])]


write("text.txt", "the quick fox. " * 80)
write("run.toml", CONFIG)
command("shard text.txt --window 16 --out data")
command("train run.toml")
report(greedy=generate("--temperature 0 --stop f"), sampled=generate("--seed 1 --top-k 3"))
