"""Parsers of data, configurations, weights and reports."""

from __future__ import annotations

import gzip
import hashlib
import json
import tarfile
from collections.abc import Callable
from io import BytesIO
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest

from mpidl.data.schema.manifest import IndexLocation
from mpidl.data.storage.arrays.array_header import ArrayHeader
from mpidl.data.storage.arrays.shard_index import ShardIndex, read_index
from mpidl.importers.formats import open_source
from mpidl.migrations.stamps import add_version, read_versioned
from tests.fuzz.target import TARGETS, Target, by_file, target
from tests.support.data.formats import idx
from tests.support.data.workbooks import write_workbook

RUN = b"""[data]
train = ["a", "b"]
[model]
name = "cnn"
channels = [4, 8]
[optim]
lr = 0.1
[privacy]
clip = 1.0
noise = 2.0
"""
OLD_RUN = b"""[data]
train = "a"
[model]
options = { hidden = [4], synchronised = true }
[train]
label_smoothing = 0.1
[sync]
strategy = "gossip"
compression = "none"
topk_ratio = 0.1
[sync.gossip]
mode = "async"
"""


def read_all(path: Path) -> None:
    """All samples of a raw file, as `mpidl shard` reads them."""
    source = open_source([path])
    for low in range(0, min(source.samples, 1000), 100):
        source.read(low, min(low + 100, source.samples))


def _raw(name: str, module: str, suffix: str, make: Callable[[], bytes]) -> None:
    @target(name, f"mpidl.importers.formats.{module}")
    def _make(folder: Path) -> Target:
        return Target([make()], by_file(folder / f"a{suffix}", read_all))


def npz() -> bytes:
    found = BytesIO()
    np.savez(found, x=np.arange(12.0).reshape(4, 3), label=np.arange(4))
    return found.getvalue()


def mat() -> bytes:
    from scipy.io import savemat

    found = BytesIO()
    savemat(found, {"x": np.arange(12.0).reshape(4, 3), "label": np.arange(4)})
    return found.getvalue()


def encrypted(archive: bytes) -> bytes:
    """A zip archive that says that its last member is encrypted."""
    raw = bytearray(archive)
    raw[raw.rfind(b"PK\x03\x04") + 6] |= 1
    raw[raw.rfind(b"PK\x01\x02") + 8] |= 1
    return bytes(raw)


def tar(array: bytes) -> bytes:
    """A WebDataset of two samples with this .npy file."""
    found = BytesIO()
    with tarfile.open(fileobj=found, mode="w") as archive:
        for number in range(2):
            parts = {"npy": array, "cls": b"1", "json": b'{"a": 1}'}
            for suffix, content in parts.items():
                member = tarfile.TarInfo(f"{number}.{suffix}")
                member.size = len(content)
                archive.addfile(member, BytesIO(content))
    return found.getvalue()


def _npy() -> bytes:
    found = BytesIO()
    np.save(found, np.arange(3.0))
    return found.getvalue()


_raw(
    "IDX file",
    "numpy_arrays",
    "-ubyte",
    lambda: idx(np.arange(24, dtype=np.uint8).reshape(4, 3, 2), 8),
)
_raw("NumPy file", "numpy_arrays", ".npz", npz)
_raw("MATLAB file", "matlab", ".mat", mat)
_raw("WebDataset", "webdataset", ".tar", lambda: tar(_npy()))
_raw("text", "text", ".txt", lambda: "one text\n\nanother é\n".encode() * 50)
_raw("JSONL file", "tabular", ".jsonl", lambda: b'{"a": {"b": 1.5}, "v": [1, 2], "y": "u"}\n' * 3)


@target(
    "Hugging Face file", "mpidl.importers.formats.huggingface", "mpidl.importers.records.binary"
)
def _huggingface(folder: Path) -> Target:
    from tests.support.data.columnar import photos

    seed = photos(folder / "a.arrow", 2)[0].read_bytes()
    return Target([seed], by_file(folder / "b.arrow", read_all))


@target("JSON array", "mpidl.importers.tables.arrow_file")
def _json_array(folder: Path) -> Target:
    seed = b'[{"a": {"b": 1.5}, "y": "u"},\n {"a": {"b": 2}, "y": "v"}]'
    return Target([seed], by_file(folder / "a.json", read_all))


@target("TIFF file", "mpidl.importers.common.tiff")
def _tiff(folder: Path) -> Target:
    pytest.importorskip("tifffile").imwrite(folder / "a.tif", np.ones((2, 5, 6), np.uint16))
    return Target([(folder / "a.tif").read_bytes()], by_file(folder / "b.tif", read_all))


@target("NetCDF-3 file", "mpidl.importers.formats.netcdf")
def _netcdf3(folder: Path) -> Target:
    dataset = pytest.importorskip("xarray").Dataset({"u": (("time", "x"), np.ones((3, 2)))})
    return Target([bytes(dataset.to_netcdf(engine="scipy"))], by_file(folder / "a.nc", read_all))


@target("CSV file", "mpidl.importers.tables.text.dialect", "mpidl.importers.tables.text.content")
def _csv(folder: Path) -> Target:
    text = b'a,"b c",label\n1,2.5,x\n-3e2,0,"y"\n4,5,x\n'
    spaces = b"# t   p label\n 1.5  2   a b\n 2.5  3   y\n 3.5  4   y\n"
    titles = b"sep=;\r\nPets;;\r\n\r\na;b;label\r\nm;kg;\r\n1,5;2;x\r\n3;4;y\r\nTotal;6;\r\n"
    seeds = [text, spaces, titles, text.decode().encode("utf-16"), gzip.compress(text)]
    return Target(seeds, by_file(folder / "a.csv", read_all))


@target(
    "records",
    "mpidl.importers.records.files",
    "mpidl.importers.records.json_text",
    "mpidl.importers.records.delimited",
    "mpidl.importers.records.template",
)
def _records(folder: Path) -> Target:
    from mpidl.importers.records.files import RecordFiles

    def read(path: Path) -> None:
        with RecordFiles([path]) as files:
            files.scan().read(0, len(files))

    def parse(content: bytes) -> None:
        by_file(folder / ("a.jsonl" if content[:1] in b"{[" else "a.csv"), read)(content)

    table = b'id,text\n007,"a\n""b"""\r\n8,c\n'
    lines = b'{"id": 1, "text": "a\\u00e9"}\n\n{"id": "x", "messages": [{"role": null}]}\n'
    array = b'[{"text": "a\\"]"},\n {"id": [1, {}]}]'
    return Target(
        [table, lines, array, table.decode().encode("utf-16"), gzip.compress(table)], parse
    )


@target("workbook", "mpidl.importers.tables.text.content", "mpidl.importers.tables.text.sheet_area")
def _workbook(folder: Path) -> Target:
    pytest.importorskip("python_calamine")
    made = write_workbook(folder / "a.xlsx", [[["a", "label"], [1, "x"], [2.5, "y"]]])
    return Target([made.read_bytes()], by_file(folder / "b.xlsx", read_all))


@target("manifest.json", "mpidl.data.schema.manifest")
def _manifest(folder: Path) -> Target:
    from mpidl.comm.context import init
    from mpidl.data.prepare.writer import WriteOptions, write_dataset
    from mpidl.data.schema.manifest import parse_manifest
    from mpidl.data.sources.source import Source

    arrays = {"x": np.arange(12.0).reshape(4, 3), "label": np.arange(4)}
    source = Source(4, lambda low, high: {n: a[low:high] for n, a in arrays.items()})
    write_dataset(source, folder / "data", WriteOptions(2), init(), lambda count: None)
    path = folder / "data" / "manifest.json"
    return Target([path.read_bytes()], lambda content: parse_manifest(content, path))


@target("manifest.json of 0.1.0", "mpidl.migrations.data_set_1")
def _old_manifest(folder: Path) -> Target:
    from mpidl.data.schema.manifest import parse_manifest

    numbers = {"mean": 0.5, "std": 2.0}
    fields = {
        "a/b": {"dtype": "uint8", "shape": [2], "meaning": "feature", "statistics": numbers},
        "y": {"dtype": "int64", "shape": [], "meaning": "label", "classes": 3},
    }
    shard = {"file": "shard-00000.h5", "samples": 4, "bytes": 99, "sha256": "0" * 64}
    tree = {"format": "mpidl-shards", "version": 1, "layout": "shards", "samples": 4}
    seed = json.dumps(tree | {"fields": fields, "shards": [shard]}).encode()
    return Target([seed], lambda content: parse_manifest(content, folder / "manifest.json"))


@target("origins.bin", "mpidl.data.storage.described.origins_file")
def _origins(folder: Path) -> Target:
    from mpidl.cli.main import main
    from mpidl.data.schema.manifest import load_manifest
    from mpidl.data.storage.described.origins_file import ORIGINS, load_origins, with_origins

    table, dataset = folder / "table.csv", folder / "set"
    table.write_text("event_id,x,y\n" + "".join(f"e{n},{n / 7},{n % 2}\n" for n in range(12)))
    assert main(["shard", str(table), "--label", "y", "--shuffle", "--out", str(dataset)]) == 0
    manifest = load_manifest(dataset)

    def read(path: Path) -> Any:
        digest = hashlib.sha256(path.read_bytes()).hexdigest()
        return load_origins(dataset, with_origins(manifest, digest))

    return Target([(dataset / ORIGINS).read_bytes()], by_file(dataset / ORIGINS, read))


@target("mpidl-grids.bin", "mpidl.data.schema.grids_file")
def _grids(folder: Path) -> Target:
    from mpidl.data import ShardWriter
    from mpidl.data.schema.grids_file import GRIDS, load_grids_file, save_grids_file

    with ShardWriter(folder / "set") as writer:
        writer.describe(axes={"u": ("node",)}, coordinates={"node": np.arange(4.0) ** 2})
        writer.append(u=np.eye(4))
    save_grids_file(folder, writer.manifest.grids, None)

    def read(path: Path) -> Any:
        return load_grids_file(folder, hashlib.sha256(path.read_bytes()).hexdigest())

    return Target([(folder / GRIDS).read_bytes()], by_file(folder / GRIDS, read))


@target("run.toml", "mpidl.config.load", "mpidl.migrations.settings_1")
def _config(folder: Path) -> Target:
    from mpidl.config import load_config

    return Target([RUN, OLD_RUN], by_file(folder / "run.toml", load_config))


@target("setting of the command line", "mpidl.options")
def _override(folder: Path) -> Target:
    from mpidl.config import load_config

    path = folder / "run.toml"
    path.write_bytes(RUN)

    def parse(content: bytes) -> Any:
        return load_config(path, [content.decode("utf-8", "replace")])

    return Target([b"optim.lr=0.1", b"augment.flip={vertical = 0.5}"], parse)


@target("safetensors", "mpidl.models.weights.safetensors", "mpidl.models.weights.formats")
def _weights(folder: Path) -> Target:
    from safetensors.numpy import save

    from mpidl.models.weights.safetensors import read_settings, read_tensors

    def parse(path: Path) -> None:
        read_settings(path)
        read_tensors(path)

    tensors = {"a": np.arange(6, dtype=np.float32), "b": np.ones((2, 2), np.float16)}
    seeds = [save(tensors, {"model": '{"name": "mlp", "hidden": [4]}'})]
    for name in ("h.0.attn.c_attn.weight", "layer1.0.conv1.weight"):
        seeds.append(save({name: np.ones((2, 2), np.float32)}))
    return Target(seeds, by_file(folder / "a.safetensors", parse))


@target("metrics.jsonl", "mpidl.report.metrics")
def _metrics(folder: Path) -> Target:
    from mpidl.report.metrics import read_metrics

    seed = b'{"kind": "step", "step": 1, "loss": 2.5}\n{"kind": "resume", "step": 0}\n'
    return Target([seed], by_file(folder / "metrics.jsonl", read_metrics))


@target("table of measured algorithms", "mpidl.collectives.tuning")
def _table(folder: Path) -> Target:
    from mpidl.collectives.tuning import TABLE_VERSION, load_table

    rows = {"2x1": [[1024, "ring"], [4096, "rabenseifner"]]}
    seed = json.dumps({"version": TABLE_VERSION, "all_reduce": rows}).encode()
    return Target([seed], by_file(folder / "table.json", load_table.__wrapped__))


@target("report of watched files", "mpidl.inference.jobs.watch")
def _report(folder: Path) -> Target:
    from mpidl.inference.jobs.watch import read_report

    seed = b'{"file": "a.h5", "samples": 3, "status": "done", "time": "now"}\n'
    return Target([seed], by_file(folder / "report.jsonl", read_report))


@target("metadata of a checkpoint", "mpidl.checkpoint.file.reader", "mpidl.cli.provenance")
def _meta(folder: Path) -> Target:
    import msgspec

    from mpidl.checkpoint.file.format import VERSION, Meta
    from mpidl.checkpoint.file.reader import decode_meta

    meta = Meta(VERSION, 1, 0, 1, {"a": 1}, {"b": 2}, {"w": (0, [2, 2])}, {"loss": 0.5}, None)
    return Target([msgspec.json.encode(meta)], lambda content: decode_meta(content, folder / "a"))


@target("metadata of a checkpoint of 0.1.0", "mpidl.migrations.checkpoint_1")
def _old_meta(folder: Path) -> Target:
    from mpidl.checkpoint.file.reader import decode_meta
    from mpidl.config import build_config

    inputs = {"feature": "x", "label": "y", "field_shape": [4], "classes": 3, "mean": 0, "std": 1}
    config = {
        "data": {"train": "a", "test": None},
        "model": {"name": "mlp", "options": {"hidden": [4]}, "weights": None},
        "train": {"label_smoothing": 0.0, "precision": "float16", "max_steps": 0},
        "sync": {"strategy": "local_sgd", "local_sgd": {"steps": 4}, "zero": {"stage": 2}},
    }
    tree = {
        "version": 1,
        "step": 3,
        "epoch": 0,
        "epoch_step": 3,
        "config": config,
        "inputs": inputs,
        "parameters": {"conv1.weight": [0, [2, 2]]},
        "metrics": {"loss": 0.5, "accuracy": 0.5, "samples": 10},
        "best_accuracy": 0.5,
        "loss_scale": 2.0,
        "parts": [],
    }

    def parse(content: bytes) -> None:
        path = folder / "a"
        build_config(decode_meta(content, path).config, str(path))

    return Target([json.dumps(tree).encode()], parse)


__all__ = ["TARGETS"]


@target("index of a shard", "mpidl.data.storage.arrays.shard_index")
def _shard_index(folder):
    def parse(content):
        location = IndexLocation(0, len(content), hashlib.sha256(content).hexdigest())
        return read_index(lambda offset, size: np.frombuffer(content, np.uint8), location)

    header = ArrayHeader((8, 3), "<f4", "btree", 96, chunks=(2, 3), filters=(2, 1))
    seed = msgspec.json.encode(ShardIndex(4096, bytes(32), {"x": header}))
    return Target([seed], parse, (OSError,))


@target("version of a launch record", "mpidl.migrations.stamps")
def _launch_version(folder):
    seed = msgspec.json.encode(add_version({"step": 3}))
    return Target([seed], by_file(folder / "a.json", read_versioned))
