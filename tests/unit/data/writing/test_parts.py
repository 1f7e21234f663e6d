"""Parts are joined if they cover each value exactly once, whichever ranks hold them."""

import operator
import random
from itertools import pairwise, product
from unittest.mock import Mock

import numpy as np
import pytest

from mpidl.data import FieldPart, ShardWriter
from mpidl.data.prepare import writer
from mpidl.data.writing import transfer
from mpidl.data.writing.fields import FieldDeclaration
from mpidl.data.writing.parts import DecomposedSample
from mpidl.data.writing.stripes import BOXES_AHEAD, StripeRoute
from mpidl.errors import DataError
from tests.support.data.simulations import read_dataset
from tests.support.raising import raises
from tests.support.thread_ranks import on_ranks


def join(fields, context, owner=0):
    sample = DecomposedSample(fields, context)
    return sample.stream(FieldDeclaration((), False).build_schema(sample.empty), owner)


def draw_parts(rng, whole):
    cuts = [sorted({0, rng.randrange(size), size}) for size in whole.shape]
    for corners in product(*map(pairwise, cuts)):
        box = tuple(slice(*pair) for pair in corners)
        starts = np.array([span.start for span in box])
        at = rng.choice([box, starts, np.trim_zeros(starts, "b").tolist()])
        yield FieldPart(whole[box], at, whole.shape)


@pytest.mark.parametrize("size", [1, 3])
def test_drawn_tilings_are_joined_or_rejected(size, monkeypatch):
    def run(context):
        def select(parts):
            return {"u": [part for rank, part in parts if rank == context.rank], "t": 0.5}

        rng = random.Random(size)
        for axes, factor in product([1, 2, 3], [1, 1 + 2j]):
            whole = factor * np.random.default_rng(0).random(rng.choices([2, 3, 5], k=axes))
            parts = [(rng.randrange(size), part) for part in draw_parts(rng, whole)]
            owner = rng.randrange(size)
            joined = b"".join(box.tobytes() for box in join(select(parts), context, owner))
            expected = np.float64(0.5).tobytes() + whole.tobytes()
            assert joined == (expected if context.rank == owner else b"")
            rank, part = parts[-1]
            with raises(DataError, column="u", match=f"ranks {rank} and {rank} overlap"):
                join(select([*parts, parts[-1]]), context)
            term = f"gap of {part.values.size} " if parts[1:] else "no rank"
            with raises(DataError, column="u", match=term):
                join(select(parts[:-1]), context)
        with raises(DataError, match="no fields"):
            join({}, context)

    monkeypatch.setattr(writer, "MAX_CHUNK_BYTES", 64)
    on_ranks(size, run)


def test_a_misplaced_part_is_rejected_with_advice(context):
    for at, shape in [((0, 0), [2]), (0, [2, 1]), (0.0, [2]), (0, [2.0]), (-1, [2]), (1, [2])]:
        with raises(DataError, column="u", match="does not fit") as caught:
            join({"u": FieldPart(np.ones(2), at, shape)}, context)
        assert "ghost cells" in caught.value.remedy
    with raises(DataError, column="u", match="numbers"):
        join({"u": [FieldPart([1], 0, [2]), FieldPart(["a"], 1, [2])]}, context)


def test_no_rank_sends_more_than_a_few_boxes_ahead(monkeypatch):
    def run(context):
        def barrier(original=context.comm.Barrier):
            sent.append(len(context.comm.sent))
            original()

        sent = []
        boxes = join({"u": np.ones((20, 8)) if context.rank else None}, context)
        context.comm.Barrier = barrier
        context.comm.sent.clear()
        return len(list(boxes)), sent

    monkeypatch.setattr(writer, "MAX_CHUNK_BYTES", 64)
    (count, _), (_, sent) = on_ranks(2, run)
    assert count == 20 and sent == list(range(BOXES_AHEAD, count + 1, BOXES_AHEAD))


@pytest.mark.parametrize("seed", range(4))
def test_scattered_rows_are_joined_along_any_axis(seed, monkeypatch):
    def run(context):
        rng = np.random.default_rng(seed)
        whole = rng.random(rng.integers(1, 9, 1 + seed % 3)) * (1 + 2j if seed == 1 else 1)
        for axis, length in enumerate(whole.shape):
            lists = np.split(rng.permutation(length), np.sort(rng.integers(length, size=3)))
            parts = [
                FieldPart(whole.take(rows, axis), (*[0] * axis, form(rows)), whole.shape)
                for rows, form in zip(lists, [np.uint8, np.int32, list, np.int64], strict=True)
                if rng.integers(3) == context.rank
            ]
            joined = b"".join(box.tobytes() for box in join({"u": parts}, context, 1))
            assert joined == whole.tobytes() * (context.rank == 1)

    monkeypatch.setattr(writer, "MAX_CHUNK_BYTES", 40)
    on_ranks(3, run, seed)


def test_bad_indices_are_one_error_and_good_ones_are_checked_once(tmp_path, monkeypatch):
    def connect(*arguments, original=StripeRoute.connect):
        checks.append(arguments)
        original(*arguments)

    def run(context):
        def select(rows, count=None):
            return FieldPart(np.ones((count or len(rows), 2)), (rows,), whole.shape)

        owned = np.array([[4, 0, 2], [3, 1], [5]][context.rank])
        with ShardWriter(tmp_path / "set", comm=context) as opened:
            for expected in (3, 3, 6):
                opened.append_parts(u=FieldPart(whole[owned], owned, whole.shape))
                opened.commit()
                assert len(checks) == expected
                if len(read_dataset(tmp_path / "set")[0]["u"]) == 2:
                    owned.sort()  # in place
            for term, part in [
                ("1 repeats", select([1, 1])),
                (r"ranks 0 and 1 overlap at \[4, 0\]", select([4, 1])),
                ("gap of 2", select([3])),
                ("6 of 'u' is out of range", select([6, 1])),
                ("-3 of 'u' is out of range", select([-3, 1])),
                ("integers", select([3.0, 1.0])),
                ("integers", select([True, False])),
                ("as many", select([3, 1], 3)),
                ("one axis", FieldPart(np.ones((2, 2)), ([3, 1], [0, 1]), whole.shape)),
            ]:
                with raises(DataError, column="u", match=term):
                    opened.append_parts(u=part if context.rank == 1 else select(owned))

    checks = []
    whole = np.arange(12.0).reshape(6, 2)
    monkeypatch.setattr(StripeRoute, "connect", connect)
    on_ranks(3, run)
    np.testing.assert_equal(read_dataset(tmp_path / "set")[0]["u"], [whole] * 3)


@pytest.mark.parametrize("is_aligned", [False, True])
def test_each_rank_gets_its_slab_of_stripes_and_waits_only_if_values_move(is_aligned, monkeypatch):
    def run(context):
        start = rows * (context.rank if is_aligned else 1 - context.rank)
        part = FieldPart(whole[start : start + rows], start, whole.shape)
        sample = DecomposedSample({"u": part}, context)
        context.comm.Barrier = barrier = Mock(wraps=context.comm.Barrier)
        for count, (_, box, values) in enumerate(sample.exchange()):
            assert box[0].start == rows * context.rank + count and (values == whole[box]).all()
            assert np.shares_memory(values, whole) == is_aligned
            assert barrier.call_count == (not is_aligned) * count // BOXES_AHEAD
        return count + 1, barrier.call_count

    rows = 2 * BOXES_AHEAD - 1
    whole = np.arange(16.0 * rows).reshape(-1, 8)
    monkeypatch.setattr(writer, "MAX_CHUNK_BYTES", 64)
    assert on_ranks(2, run) == [(rows, not is_aligned)] * 2


def test_small_fields_go_to_different_ranks_and_an_overlap_names_its_place(monkeypatch):
    def run(context):
        rows = [slice(0, 6), slice(5, 7), slice(7, 8)][context.rank]
        with raises(DataError, match=r"ranks 0 and 1 overlap at \[5, 0\]"):
            join({"u": FieldPart(np.ones((8, 2))[rows], rows, (8, 2))}, context)
        fields = dict.fromkeys("abcd", np.ones(8)[::2]) | {"e": np.ones(16), "f": np.ones(16)}
        stripes = list(DecomposedSample(fields, context).exchange())
        assert all(values.flags.c_contiguous for *_, values in stripes)
        return "".join(name for name, *_ in stripes)

    monkeypatch.setattr(writer, "MAX_CHUNK_BYTES", 64)
    assert on_ranks(3, run) == ["ade", "bef", "cf"]


def test_typed_values_reach_any_of_ten_ranks_and_are_joined_in_order():
    def run(context):
        rank = context.rank
        incoming = transfer.exchange_typed(context, {rank: -1, 9 - rank: rank}, int)
        assert incoming == {rank: -1, 9 - rank: 9 - rank}
        return transfer.reduce_typed(context, str(rank), str, operator.add)

    assert on_ranks(10, run)[0] == "0123456789"
