"""Module paths of release 0.3.0 that 0.4.0 has moved or merged."""

# One row for each module: its deprecated path and its current path
_ROWS = """
mpidl.api.words mpidl.api.rendering
mpidl.nn.torch.gradients mpidl.nn.torch.binding.gradients
mpidl.torch.exchange mpidl.torch.gradients.exchange
mpidl.train.provenance mpidl.cli.provenance
"""

MOVED_IN_FOURTH: dict[str, str] = dict(row.split() for row in _ROWS.strip().splitlines())
