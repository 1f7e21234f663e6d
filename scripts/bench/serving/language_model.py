"""Text generation with a Hugging Face model: python scripts/bench/serving/language_model.py MODE

speed     32 chats with one system prompt, greedy, in float32 on one thread. `mpidl generate`,
          `mpidl serve` with all chats at once, and transformers' `generate_batch` take turns.
pipeline  `mpidl generate` on 1 rank and on 4 stages. Each layer of a tiny model sleeps, which
          stands for a GPU, so that ranks can outnumber the cores.

Times exclude loading. Start it in the project's root.
"""

from __future__ import annotations

import argparse
import json
import re
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import torch
import transformers

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
MAX_TOKENS = 32
SYSTEM = (
    "You assist the staff of a research institute. Answer in plain English, and keep each answer "
    "as short as the question allows. Do not repeat the question, do not apologize, and do not add "
    "greetings. Use metric units, and say so if you do not know the answer."
)
QUESTIONS = (
    "What is the capital of {}?",
    "Explain how the climate of {} affects farming.",
    "Is {} in Europe? Say yes or no.",
    "Our group will travel to {} next spring to collect soil samples near three rivers, and we "
    "need to talk to the farmers who own the land. Which language is spoken there?",
)
CHATS = [
    [{"role": "system", "content": SYSTEM}, {"role": "user", "content": question.format(country)}]
    for country in ("France", "Japan", "Brazil", "Egypt", "Norway", "India", "Canada", "Kenya")
    for question in QUESTIONS
]
SLEEPING = """
import sys, time
from transformers.models.llama.modeling_llama import LlamaMLP
from mpidl.cli.main import main
forward = LlamaMLP.forward
LlamaMLP.forward = lambda self, x: time.sleep(0.1) or forward(self, x)
sys.exit(main())
"""
MPIDL = [sys.executable, "-m", "mpidl"]


def run_generate(command: list[str], folder: Path, *options: str) -> float:
    """Return the tokens per second that `mpidl generate` reports for the folder's prompts."""
    files = ["--prompts", str(folder / "in.jsonl"), "--out", str(folder / "out.jsonl")]
    defaults = ["--temperature=0", f"--max-tokens={MAX_TOKENS}", "--overwrite", "--json"]
    arguments = [*command, "generate", *files, *defaults, *options]
    result = subprocess.run(arguments, check=True, capture_output=True, text=True)
    return float(json.loads(result.stdout)["tokens_per_second"])


def run_serve() -> float:
    """Return the tokens per second of a new server that gets all chats at once."""
    ports = ["--host=127.0.0.1", "--http-port=0", "--grpc-port=0"]
    command = [*MPIDL, "serve", MODEL, "--dtype=float32", *ports]
    fetch = urllib.request.build_opener(urllib.request.ProxyHandler({})).open
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
        assert server.stdout is not None
        try:
            url = "http://" + re.findall(r"//([\d.:]+)", server.stdout.readline())[0] + "/v1"
            name = json.load(fetch(f"{url}/models"))["data"][0]["id"]

            def ask(chat: list[dict[str, str]]) -> int:
                body = {"model": name, "messages": chat, "temperature": 0, "max_tokens": MAX_TOKENS}
                headers = {"Content-Type": "application/json"}
                request = urllib.request.Request(
                    f"{url}/chat/completions", json.dumps(body).encode(), headers
                )
                return int(json.load(fetch(request))["usage"]["completion_tokens"])

            start = time.perf_counter()
            with ThreadPoolExecutor(len(CHATS)) as pool:
                return sum(pool.map(ask, CHATS)) / (time.perf_counter() - start)
        finally:
            server.terminate()


def run_transformers(batch_tokens: int) -> float:
    """Return the tokens per second of `generate_batch`, without end-of-text tokens."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(MODEL)
    model = transformers.AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
    encode = partial(tokenizer.apply_chat_template, add_generation_prompt=True, return_dict=True)
    prompts = [encode(chat)["input_ids"] for chat in CHATS]
    eos = tokenizer.eos_token_id
    config = transformers.GenerationConfig(
        max_new_tokens=MAX_TOKENS, do_sample=False, eos_token_id=eos, pad_token_id=eos
    )
    sizes = transformers.ContinuousBatchingConfig(
        page_size=16, num_blocks=256, max_batch_tokens=batch_tokens
    )
    start = time.perf_counter()
    results = model.generate_batch(
        prompts, config, continuous_batching_config=sizes, progress_bar=False
    )
    seconds = time.perf_counter() - start
    return sum(t != eos for result in results.values() for t in result.generated_tokens) / seconds


def list_speed_contenders(folder: Path) -> dict[str, Callable[[], float]]:
    (folder / "in.jsonl").write_text("".join(json.dumps({"messages": c}) + "\n" for c in CHATS))
    return {
        "generate_batch, 64 tokens per pass": partial(run_transformers, 64),
        "generate_batch, 128 tokens per pass": partial(run_transformers, 128),
        "mpidl generate": partial(run_generate, MPIDL, folder, MODEL, "--dtype=float32"),
        "mpidl serve": run_serve,
    }


def list_pipeline_contenders(folder: Path) -> dict[str, Callable[[], float]]:
    from tests.support.tiny_decoders import save_decoder
    from tests.support.tiny_models import draw_texts

    save_decoder(folder / "model", "llama", num_hidden_layers=4)
    lines = (json.dumps({"prompt": text}) + "\n" for text in draw_texts(128))
    (folder / "in.jsonl").write_text("".join(lines))
    command = [sys.executable, "-c", SLEEPING]
    options = str(folder / "model"), "--ignore-eos", "--max-tokens=12"
    return {
        "1 rank": partial(run_generate, command, folder, *options),
        "4 stages": partial(
            run_generate, ["mpirun", "-n", "4", *command], folder, *options, "--parallel=pipeline=4"
        ),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("mode", choices=["speed", "pipeline"])
    parser.add_argument("--rounds", type=int, default=3)
    args = parser.parse_args()
    sys.path.append(".")
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as folder:
        prepare = list_speed_contenders if args.mode == "speed" else list_pipeline_contenders
        contenders = prepare(Path(folder))
        rounds = [[run() for run in contenders.values()] for _ in range(args.rounds)]
    print("| contender | tokens/s | relative to the first |\n| --- | --- | --- |")
    for index, name in enumerate(contenders):
        rates = [row[index] for row in rounds]
        ratios = [row[index] / row[0] for row in rounds]
        print(
            f"| {name} | {min(rates):.1f} to {max(rates):.1f} "
            f"| {min(ratios):.2f} to {max(ratios):.2f} |"
        )


if __name__ == "__main__":
    main()
