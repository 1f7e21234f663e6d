"""Texts that resemble totals, headers, comments or ids are samples; pandas' header is none."""

import json

from _common import report
from _records import predict

TEXTS = [
    "text\ngood\ntext\nAverage\n",
    "text\n1 star\n2 stars\n5 stars\nTotal\n",
    "text,stars\ngood,5\nbad,2\nAverage,3\n",
    "text,stars\n1 star,1\n# 1 seller,5\n2 of them,2\n#great,5\n3 days late,1\nAverage,3\n",
]
long_id = json.dumps({"id": 1, "text": "ab", "text_id": "kata " * 300})
report(
    texts=[predict("Length", "a.csv", text) for text in TEXTS],
    pandas=predict("Sum", "a.csv", "0,1,2\n0.5,1.5,2.5\n3.5,4.5,5.5\n"),
    long_id=predict("Length", "a.jsonl", long_id),
)
