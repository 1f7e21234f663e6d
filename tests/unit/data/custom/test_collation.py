"""Stored fields as the batch of a custom step."""

import numpy as np
import pytest

from mpidl.data.custom.collation import FieldCollator
from mpidl.data.schema.field import Field
from mpidl.data.schema.ragged import Ragged

torch = pytest.importorskip("torch")

EDGES = [np.array([[0, 1], [1, 0]], "i4"), np.zeros((2, 0), "i4"), np.array([[4], [5]], "i4")]
ARRAYS = {
    "edges": Ragged.from_samples(EDGES, (1,)),
    "pairs": Ragged.from_samples([np.ones((1, 2)), np.ones((2, 1)), np.ones((1, 1))], (0, 1)),
    "name": Ragged.from_samples([np.frombuffer(text, "u1") for text in (b"a", b"", b"cc")]),
    "flag": np.array([1, 0, 1], "u1"),
}
FIELDS = {
    name: Field(array.dtype.name, (), "other", **({"encoded": encoded} if encoded else {}))
    for (name, array), encoded in zip(ARRAYS.items(), ("", "", "text", "bool"), strict=True)
}


def collate(*options):
    return FieldCollator(FIELDS, "data", *options)(ARRAYS, np.arange(3))


def test_padding_gives_lengths_and_masks():
    batch = collate("pad")
    assert batch["edges"].tolist() == [[[0, 1], [1, 0]], [[0, 0], [0, 0]], [[4, 0], [5, 0]]]
    assert batch["edges_mask"].tolist() == [[True, True], [False, False], [True, False]]
    assert batch["edges_lengths"].tolist() == [2, 0, 1]
    assert torch.equal(batch["pairs_mask"], batch["pairs"] == 1)
    assert (batch["edges"].dtype, batch["flag"].dtype) == (torch.int32, torch.bool)
    assert batch["name"] == ["a", "", "cc"]


def test_concatenation_gives_offsets_and_the_sample_of_each_row():
    batch = collate("concatenate")
    assert batch["edges"].tolist() == [[0, 1, 4], [1, 0, 5]]
    assert batch["edges_offsets"].tolist() == [0, 2, 2, 3]
    assert batch["edges_batch"].tolist() == [0, 0, 2]


def test_a_collate_function_gets_unpadded_copies():
    samples = collate("pad", list)
    assert [sample["edges"].tolist() for sample in samples] == [edges.tolist() for edges in EDGES]
    assert (samples[2]["name"], samples[2]["flag"].item()) == ("cc", True)
    samples[0]["edges"] += 1
    assert ARRAYS["edges"][0][0, 0] == 0
