"""Compare the collectives and DDP of the torch.distributed backend "mpidl" with one process."""

import torch
import torch.distributed as dist

import mpidl.torch  # noqa: F401

dist.init_process_group("mpidl")
rank, size = dist.get_rank(), dist.get_world_size()


def check(actual, expected):
    torch.testing.assert_close(actual.detach().cpu(), expected.detach())


def check_collectives(dtype):
    parts = [(torch.arange(6) + 3 * r).to(dtype) for r in range(size)]
    summed, largest, sent, passed = (parts[rank].to("cuda", copy=True) for _ in range(4))
    dist.all_reduce(summed)
    check(summed, sum(parts))
    dist.all_reduce(largest, dist.ReduceOp.MAX, async_op=True).wait()
    check(largest, parts[-1])
    gathered = sent.new_empty(6 * size)
    dist.all_gather_into_tensor(gathered, sent)
    check(gathered, torch.cat(parts))
    block = sent.new_empty(6 // size)
    dist.reduce_scatter_tensor(block, sent)
    check(block, sum(parts).chunk(size)[rank])
    received = torch.empty_like(sent)
    dist.all_to_all_single(received, sent)
    check(received, torch.cat([part.chunk(size)[rank] for part in parts]))
    dist.broadcast(sent, 1)
    check(sent, parts[1])
    if rank == 0:
        dist.send(passed, 1)
    else:
        dist.recv(passed, 0)
    check(passed, parts[0])


def build():
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(8, 300), torch.nn.Tanh(), torch.nn.Linear(300, 1))


def train(model, batches):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    for batch in batches:
        optimizer.zero_grad()
        model(batch).square().mean().backward()
        optimizer.step()
    return torch.nn.utils.parameters_to_vector(model.parameters())


for dtype in (torch.float32, torch.bfloat16, torch.int64):
    check_collectives(dtype)
ddp = torch.nn.parallel.DistributedDataParallel(build().to("cuda"), bucket_cap_mb=0.001)
samples = torch.randn(3, size, 16, 8)
check(train(ddp, samples[:, rank].to("cuda")), train(build(), samples.flatten(1, 2)))
dist.destroy_process_group()
