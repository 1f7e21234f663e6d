"""Usage examples that `mpidl COMMAND --help` prints. `-h` describes the options that they use."""

from __future__ import annotations

import argparse
import textwrap

from mpidl.base.installed import locate_pages

TITLE = "examples:"
EXAMPLES: dict[str, tuple[str, ...]] = {
    "shard": (
        "mpidl shard samples.csv --out data/mine --label species",
        "mpidl shard 'wrfout_*' --open readers.py:columns --label QRAIN --out data/wrf",
        "mpirun -n 4 mpidl shard images/ --out data/photos --size 224 --split 0.9,0.1",
        "mpidl shard reviews.csv --out data/reviews --text review --label mood",
    ),
    "index": (
        "mpidl index simulation.h5 --out data/simulation --label temperature",
        "mpirun -n 4 mpidl index year-*.nc --out data/years --feature t2m --label tp",
    ),
    "look": (
        "mpidl look samples.csv",
        "mpidl look samples.csv --label species --write plan.toml",
    ),
    "init": (
        "mpidl init data/mine",
        "mpidl init data/train --validation data/valid --out mine.toml",
        "mpidl init data/chat --model HuggingFaceTB/SmolLM2-135M-Instruct --lora 8",
    ),
    "check": (
        "mpidl check train.py",
        "mpirun -n 4 mpidl check run.toml",
        "mpirun -n 4 mpidl check run.toml --set train.micro_batches=1 --steps 8 --json",
        "mpidl check --restart-args '--resume {checkpoint}' train.py --out {scratch}/run",
    ),
    "launch": (
        "mpidl launch --nproc-per-node 4 train.py --epochs 5",
        "mpirun -n 4 mpidl launch --run-dir runs/mine -m package.train",
    ),
    "submit": (
        "mpidl submit run.toml --nodes 2 --time 04:00:00 --partition gpu",
        "mpidl submit train.py --nodes 2 -- --epochs 5",
        "mpidl submit predict runs/mine new.csv --out new.h5 --nodes 2",
        "mpidl submit run.toml --nodes 2 --array sweep.toml --dry-run",
    ),
    "jobs": ("mpidl jobs", "mpidl jobs 4711"),
    "train": (
        "mpirun -n 4 mpidl train run.toml",
        "mpirun -n 4 mpidl train run.toml --resume --set train.epochs=20",
    ),
    "why": ("mpidl why runs/mine", "mpidl why runs/mine --json"),
    "runs": ("mpidl runs runs/*", "mpidl runs runs/a runs/b --plot both.png"),
    "top": ("mpidl top runs/mine", "mpidl top runs/mine --once"),
    "report": ("mpidl report runs/mine", "mpidl report runs/a runs/b --output both.html"),
    "compare": (
        "mpirun -n 4 mpidl compare run.toml --strategies allreduce,local_sgd",
        "mpirun -n 4 mpidl compare run.toml --strategies allreduce,hogwild --slow 1:5",
    ),
    "evaluate": (
        "mpidl evaluate runs/mine",
        "mpirun -n 4 mpidl evaluate runs/mine --data new.csv --plot confusion.png",
    ),
    "predict": (
        "mpidl predict runs/mine new.csv --out predictions.csv",
        "mpidl predict OWNER/MODEL texts.jsonl --out out.parquet --errors bad.jsonl",
        "mpidl predict net.py:Net new.npy --weights net.safetensors --out new.npz",
        "mpirun -n 4 mpidl predict runs/mine data/new --out predictions.h5 --metrics",
    ),
    "generate": (
        'mpidl generate runs/gpt --prompt "In the beginning" --max-tokens 100',
        "mpidl generate runs/gpt --prompts prompts.txt --temperature 0.7",
        "mpidl generate OWNER/MODEL --prompts chats.jsonl --out replies.jsonl",
    ),
    "serve": (
        "mpidl serve runs/mine",
        "mpidl serve HuggingFaceTB/SmolLM2-135M-Instruct --http-port 8080",
        "mpirun -n 4 mpidl serve models.toml --identity server --host 0.0.0.0",
    ),
    "query": (
        "mpidl query runs/mine --input new.csv --output answers.csv",
        "mpidl query endpoint.json --input new.npz --model mine",
    ),
    "quantize": (
        "mpidl quantize runs/mine --out small.h5",
        "mpidl quantize runs/mine --out small.h5 --mode weight_only --data data/test",
    ),
    "export": (
        "mpidl export runs/mine model.onnx",
        "mpidl export runs/mine parameters.safetensors --names module",
        "mpidl export runs/chat merged --merge",
    ),
    "seal": ("mpidl seal data/mine --for ada", "mpidl seal results.csv --for ada --out sealed"),
    "unseal": ("mpidl unseal sealed --out plain", "mpidl unseal sealed --check"),
    "rewrap": ("mpidl rewrap data/mine --add bob", "mpidl rewrap data/mine --remove ada --new-key"),
    "sign": ("mpidl sign runs/mine", "mpidl sign data/mine --identity ada"),
    "verify": ("mpidl verify runs/mine", "mpidl verify data/mine --trusted keys.pem"),
    "audit": ("mpidl audit verify", "mpidl audit trace runs/mine/checkpoints/best.h5"),
    "bundle": ("mpidl bundle runs/mine", "mpidl bundle runs/mine --out provenance.json"),
    "reproduce": (
        "mpirun -n 4 mpidl reproduce runs/mine/provenance.json --output runs/again",
        "mpirun -n 4 mpidl reproduce p.json --output runs/again --set data.train=/new",
    ),
    "summary": (
        "mpidl summary run.toml --input 28,28,1",
        "mpidl summary resnet50 --input 224,224,3",
    ),
    "plan": (
        "mpidl plan --ranks 2..1024 --ranks-per-node 8",
        "mpidl plan --ranks 8..512 --gpu-link-gb-s 300 --measured runs/one --measured runs/two",
        "mpidl plan run.toml --split --ranks 16 --memory-gib 80",
    ),
    "tune": ("mpirun -n 4 mpidl tune", "mpirun -n 4 mpidl tune --largest-mib 256"),
    "bench": (
        "mpirun -n 4 mpidl bench collectives --plot collectives.png",
        "mpirun -n 4 mpidl bench network --output machine.json",
    ),
    "doctor": ("mpidl doctor", "mpidl doctor --cluster --partition gpu"),
    "stage-env": (
        'eval "$(mpirun -n 4 mpidl stage-env)"',
        "mpirun -n 4 mpidl stage-env --folder /scratch",
    ),
    "keys": ("mpidl keys init cluster.example.org", "mpidl keys issue --person ada"),
    "policy": (
        "mpidl policy sign policy.toml",
        "mpidl policy check person:ada train data/mine",
    ),
}


def write_examples(command: str) -> str:
    """Return the examples section of a command's help."""
    return "\n  ".join((TITLE, *EXAMPLES.get(command, ())))


class HelpFormatter(argparse.HelpFormatter):
    """Help formatter that preserves the line breaks of the examples, and keeps paths whole."""

    def _split_lines(self, text: str, width: int) -> list[str]:
        text = locate_pages(" ".join(text.split()))
        return textwrap.wrap(text, width, break_on_hyphens=False, break_long_words=False)

    def _fill_text(self, text: str, width: int, indent: str) -> str:
        if text.startswith(TITLE):
            return text
        return "\n".join(indent + line for line in self._split_lines(text, width - len(indent)))
