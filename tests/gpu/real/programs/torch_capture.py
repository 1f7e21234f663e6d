"""Require that the watchdog lets a script capture a CUDA graph after an all-reduce."""

import time

import torch
import torch.distributed as dist

import mpidl.torch  # noqa: F401

dist.init_process_group("mpidl")
values = torch.ones(1024, device="cuda")
(values * 2).sum().item()


def capture(mode, *, reduces):
    graph = torch.cuda.CUDAGraph()
    values.fill_(1)
    dist.all_reduce(values)  # the watchdog queries its event
    torch.cuda.synchronize()
    with torch.cuda.stream(torch.cuda.Stream()):
        graph.capture_begin(capture_error_mode=mode)
        result = values * 2
        if reduces:
            dist.all_reduce(result)
        time.sleep(2.2)  # two rounds of the watchdog
        result += 1
        graph.capture_end()
    graph.replay()
    assert result[0].item() == (9 if reduces else 5)


capture("thread_local", reduces=True)
capture("global", reduces=False)
capture("global", reduces=True)
dist.destroy_process_group()
