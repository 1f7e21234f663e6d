"""The samples and batches of `ShardDataset`, from shards and from an index."""

import torch
from _common import command, report, summarize
from _files import shard_images

from mpidl.torch import ShardDataset


def describe(folder, **options):
    dataset = ShardDataset(folder, **options)
    batch = next(iter(torch.utils.data.DataLoader(dataset, 3, sampler=[20, 2, 7])))
    tensors = [[str(t.dtype), [*t.shape], summarize(t)] for t in (*dataset[5], *batch)]
    return [len(dataset), dataset.fields, tensors]


shard_images()
command("index images.h5 --feature x --label y --out index")
report(
    shards=describe("data", transform=torch.abs),
    index=describe("index"),
    selected=describe("data", fields=["y", "x"], channels_first=False),
)
