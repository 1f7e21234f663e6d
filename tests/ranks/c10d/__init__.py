"""Tests of the "mpidl" backend of `torch.distributed`."""
