"""Embed texts with `mpidl predict` on 2 ranks, and with sentence-transformers on 2 cores.

    python scripts/bench/serving/embed.py [--texts 20000] [--rounds 1]

Each contender is a whole command that reads a JSONL file and writes the embeddings. It also runs on
a tenth of the texts, which gives its rate without start-up and the growth of its memory.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np

MODEL = "sentence-transformers/all-MiniLM-L6-v2"
WORDS = "the a of in river model wind city data small green runs measures under storm light"
MPIDL = "mpidl, 2 ranks"
PEERS = {"sentence-transformers, 2 threads": 1, "sentence-transformers, 2 processes": 2}
PEER_BATCH = 64  # the fastest of 32, 64, 128 and 256


def write_texts(path: Path, count: int) -> None:
    """Write seeded texts with a log-normal number of words, each of which is one token."""
    random, words = np.random.default_rng(0), WORDS.split()
    with path.open("w") as file:
        for number, length in enumerate(np.ceil(random.lognormal(1.8, 0.5, count))):
            text = " ".join(random.choice(words, int(length)))
            print(json.dumps({"id": number, "text": text}), file=file)


def embed_with_peer(source: str, out: str, processes: int, batch: int) -> None:
    """Embed a file with sentence-transformers, which sorts the texts by length."""
    from sentence_transformers import SentenceTransformer

    texts = [json.loads(line)["text"] for line in Path(source).read_text().splitlines()]
    model = SentenceTransformer(MODEL, device="cpu", local_files_only=True)
    device = ["cpu"] * processes if processes > 1 else "cpu"
    np.save(out, model.encode(texts, batch_size=batch, device=device))


def run(name: str, source: Path, batch: int) -> tuple[float, float, np.ndarray]:
    """Return a contender's seconds, the peak MiB of its largest process, and its embeddings."""
    import h5py

    if name == MPIDL:
        out, threads = source.with_suffix(".h5"), 1
        command = ["mpirun", "-n", "2", "mpidl", "predict", MODEL, source, "--out", out]
    else:
        out, threads = source.with_suffix(".npy"), 2 // PEERS[name]
        command = [sys.executable, __file__, "--peer", source, out, str(PEERS[name]), str(batch)]
    out.unlink(missing_ok=True)
    environment, log = os.environ | {"OMP_NUM_THREADS": str(threads)}, source.with_suffix(".log")
    with log.open("w") as file:
        start = time.perf_counter()
        process = subprocess.Popen(command, env=environment, stdout=file, stderr=file)
        _, status, usage = os.wait4(process.pid, 0)
        seconds = time.perf_counter() - start
    if status:
        sys.exit(f"{name} has failed:\n{log.read_text()[-2000:]}")
    if name != MPIDL:
        return seconds, usage.ru_maxrss / 1024, np.load(out)
    with h5py.File(out) as results:
        return seconds, usage.ru_maxrss / 1024, results["embedding"][...]


def main() -> None:
    from mpidl.models.pretrained.folder import open_folder
    from mpidl.report.table import markdown_table

    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--texts", type=int, default=20_000)
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--peer-batch", type=int, default=PEER_BATCH)
    args = parser.parse_args()
    open_folder(MODEL)  # downloads it
    names, counts = (MPIDL, *PEERS), (args.texts // 10, args.texts)
    results: dict[tuple[str, int], list[tuple[float, float]]] = {}
    embeddings = {}
    with tempfile.TemporaryDirectory() as folder:
        for count in counts:
            write_texts(source := Path(folder, "texts.jsonl"), count)
            for name in names * args.rounds:
                seconds, peak, embeddings[name] = run(name, source, args.peer_batch)
                results.setdefault((name, count), []).append((seconds, peak))
                print(f"{name}, {count:,} texts: {seconds:.1f} s, {peak:.0f} MiB", file=sys.stderr)
    rows = []
    for name in names:
        few, many = (
            [statistics.median(column) for column in zip(*results[name, count], strict=True)]
            for count in counts
        )
        difference = np.abs(embeddings[name] - embeddings[MPIDL]).max()
        rows.append(
            {
                "program": name,
                "seconds": many[0],
                "texts/s after start-up": round((counts[1] - counts[0]) / (many[0] - few[0])),
                f"MiB, {counts[0]:,} texts": round(few[1]),
                f"MiB, {counts[1]:,} texts": round(many[1]),
                "largest difference": "" if name == MPIDL else f"{difference:.0e}",
            }
        )
    print(markdown_table(rows))


if __name__ == "__main__":
    if sys.argv[1:2] == ["--peer"]:
        embed_with_peer(sys.argv[2], sys.argv[3], int(sys.argv[4]), int(sys.argv[5]))
    else:
        main()
