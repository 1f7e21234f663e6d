"""The "mpidl" backend of `torch.distributed`: process groups, their queues and tensor collectives.

`mpidl.torch.processes` initializes the backend.
"""
