"""Data-parallel training from mpidl's three parts: parallel HDF5, kernels and a ring all-reduce.

    make data
    mpirun -n 2 python examples/minimal/train.py

Every rank runs this program. In each step it takes its part of a global batch of Fashion-MNIST,
computes the gradients of an MLP, sums them with the other ranks, and applies the same update.
run.toml configures the same training for `mpidl train`, which adds checkpoints and a report.
"""

import argparse
import itertools
import math

import numpy as np

import mpidl
from mpidl.collectives import all_reduce
from mpidl.data import LaneSampler, Loader, Reader
from mpidl.nn import CrossEntropy, Dense, Model
from mpidl.optim import SGD

GLOBAL_BATCH = 128
LEARNING_RATE = 0.05
PIXELS = 28 * 28
MEAN = 73.0  # of the training set's pixels
STD = 90.0


def choose_driver(context: mpidl.Context) -> str:
    """Return the HDF5 driver: MPI-IO if h5py was built with MPI, else POSIX."""
    import h5py  # after mpidl, so that both use the same MPI library

    if h5py.get_config().mpi:
        return "mpio"
    if context.is_root:
        print("note: h5py is a serial build, so the ranks read with POSIX instead of MPI-IO")
    return "posix"


def normalize(images: np.ndarray) -> np.ndarray:
    """Return images as standardized rows of shape (n, PIXELS)."""
    return (images.reshape(-1, PIXELS).astype(np.float32) - MEAN) / STD


def train(model: Model, reader: Reader, context: mpidl.Context, steps: int) -> None:
    """Take `steps` steps of synchronous SGD."""
    ops = model.ops
    loss = CrossEntropy(ops)
    optimizer = SGD(model.parameters, ops, momentum=0.9)

    # 1. Parallel IO. The sampler assigns random blocks of the file to each rank, and the loader
    # reads only those. The global batches are the same on any number of ranks.
    sampler = LaneSampler(len(reader), GLOBAL_BATCH, comm=context, order="blocks")
    loader = Loader(reader, sampler, comm=context)
    batches = (batch for epoch in itertools.count() for batch in loader.epoch(epoch))

    for step, batch in enumerate(itertools.islice(batches, steps)):
        images = ops.to_device(normalize(batch.arrays["image"]))
        labels = ops.to_device(batch.arrays["label"].astype(np.int64))

        # 2. Kernels. The backward pass writes the gradients of all layers into one flat buffer.
        # The loss is divided by the global batch size, so the sum over the ranks is the mean.
        logits, backward = model.forward(images, train=True)
        result = loss(logits, labels, batch.global_count)
        backward(result.gradient)

        # 3. The ring. In 2 (P - 1) rounds of Sendrecv, each of the P ranks passes a block of the
        # buffer to its neighbor. algorithm="native" calls MPI's Allreduce instead.
        all_reduce(model.parameters.gradients, comm=context.comm, algorithm="ring")

        # All ranks now have identical gradients, so their parameters stay identical.
        cosine = (1 + math.cos(math.pi * step / steps)) / 2
        optimizer.step(LEARNING_RATE * cosine)

        if step % 200 == 0:
            total = np.array([float(result.total)])
            all_reduce(total, comm=context.comm, algorithm="native")
            if context.is_root:
                print(f"step {step}: loss {total[0] / batch.global_count:.4f}", flush=True)
    loader.close()


def evaluate(model: Model, reader: Reader, context: mpidl.Context) -> float:
    """Return the accuracy on a dataset. Each rank classifies its part."""
    start = len(reader) * context.rank // context.size
    stop = len(reader) * (context.rank + 1) // context.size
    arrays = reader.read([(start, stop)])
    logits, _ = model.forward(model.ops.to_device(normalize(arrays["image"])), train=False)
    predictions = model.ops.to_host(logits).argmax(axis=1)
    correct = np.array([np.count_nonzero(predictions == arrays["label"])])
    all_reduce(correct, comm=context.comm, algorithm="native")
    return int(correct[0]) / len(reader)


def main() -> None:
    """Train the MLP, and print its validation accuracy."""
    parser = argparse.ArgumentParser(description=main.__doc__)
    parser.add_argument("--data", default="data/fashion-mnist/shared", help="from `make data`")
    parser.add_argument("--steps", type=int, default=938, help="469 steps are one epoch")
    args = parser.parse_args()

    context = mpidl.init()
    # CuPy kernels on this rank's GPU; without a GPU, NumPy and C kernels on its cores
    ops = mpidl.create_ops()
    model = Model([Dense(128, relu=True), Dense(10)], (PIXELS,), ops)
    model.parameters.initialize(0)  # the same seed on all ranks, so no broadcast is needed
    driver = choose_driver(context)
    if context.is_root:
        print(f"{context.size} rank(s), {ops.name} kernels, {driver} driver")

    # Each dataset is one HDF5 file, which all ranks open together.
    with Reader(f"{args.data}/train", comm=context, driver=driver) as reader:
        train(model, reader, context, args.steps)
    with Reader(f"{args.data}/test", comm=context, driver=driver) as reader:
        accuracy = evaluate(model, reader, context)
    if context.is_root:
        print(f"validation accuracy {100 * accuracy:.2f} %")


if __name__ == "__main__":
    main()
