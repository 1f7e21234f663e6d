"""A generation job that a signal stops: it ends at once, and keeps its finished answers."""

import os
import signal
from pathlib import Path

import pytest

from mpidl.cli.main import main
from mpidl.errors import STOPPED
from mpidl.generation.completion import RunningCompletions
from tests.support.inference.jsonl import read_jsonl, write_jsonl
from tests.support.tiny_decoders import save_decoder
from tests.support.tiny_models import draw_texts

pytestmark = [pytest.mark.peer, pytest.mark.slow]
LINE = "generate base --prompts in.jsonl --max-tokens 40 --stop a --batch-size 8 --out"


class Passes:
    """Counts the passes and the finished answers, and sends SIGUSR1 after `limit` answers."""

    def __init__(self, monkeypatch):
        self.limit = None
        self.answers = self.late = 0
        original = RunningCompletions.step

        def step(running):
            self.late += self.limit is not None and self.answers >= self.limit
            completions = original(running)
            self.answers += len(completions)
            if self.limit is not None and self.answers >= self.limit:
                os.kill(os.getpid(), signal.SIGUSR1)
            return completions

        monkeypatch.setattr(RunningCompletions, "step", step)


@pytest.fixture
def records(command):
    save_decoder("base", "llama")
    records = [{"prompt": text} for text in draw_texts(20)]
    write_jsonl("in.jsonl", records)
    return records


@pytest.mark.parametrize("engine", ["auto", "transformers"])
def test_a_stop_changes_no_text(command, records, monkeypatch, capsys, engine):
    command(f"{LINE} whole.jsonl --engine {engine}")
    passes = Passes(monkeypatch)
    for passes.limit in 3, 12:
        assert main(f"{LINE} out.jsonl --engine {engine}".split()) == STOPPED
    capsys.readouterr()
    passes.limit = None
    command(f"{LINE} out.jsonl --engine {engine}")
    assert read_jsonl("out.jsonl") == read_jsonl("whole.jsonl") and not passes.late
    # The fallback repeats a whole batch, because its rounding depends on the batch.
    assert (passes.answers == len(records)) == (engine == "auto")
    assert not list(Path().glob("out.jsonl.*"))


def test_a_kept_answer_is_dropped_if_its_prompt_has_changed(command, records, monkeypatch, capsys):
    passes = Passes(monkeypatch)
    passes.limit = 3
    assert main(f"{LINE} out.jsonl".split()) == STOPPED
    capsys.readouterr()
    passes.limit = None
    write_jsonl("in.jsonl", records[::-1])
    command(f"{LINE} out.jsonl")
    command(f"{LINE} whole.jsonl")
    assert read_jsonl("out.jsonl") == read_jsonl("whole.jsonl")
