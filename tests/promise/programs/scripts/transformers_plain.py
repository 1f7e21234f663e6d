"""`generate` continues lines of text with a run that was trained without the chat template."""

import os
from unittest import mock

from _common import report, write
from _language import fine_tune, generate

fine_tune([[2 + (start + k) % 6 for k in range(3)] for start in range(6)])
write("lines.csv", "a b\nc , d\ne\n")
write("words.tsv", "a\nb\nc\nd\n")
greedy = generate("--prompts lines.csv --temperature 0")
with mock.patch.dict(os.environ, MPIDL_COMPAT="0.4.0"):
    options = "--seed 3 --temperature 1.5 --top-k 6 --top-p 0.9 --repetition-penalty 1.3 --stop c"
    report(greedy=greedy, sampled=generate(f"--prompts words.tsv {options}"))
