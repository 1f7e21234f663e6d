"""Module paths of release 0.3.0 that 0.4.0 has moved or merged."""

# One row for each module: its deprecated path and its current path
_ROWS = """
mpidl.api.words mpidl.api.rendering
mpidl.backend.bfloat16 mpidl.backend.numpy_ops
mpidl.backend.binder mpidl.backend.signature
mpidl.backend.contract.base mpidl.backend.contract.basic
mpidl.backend.contract.batch_norm mpidl.backend.contract.normalization
mpidl.backend.contract.dense mpidl.backend.contract.basic
mpidl.backend.contract.group_norm mpidl.backend.contract.normalization
mpidl.backend.contract.loss mpidl.backend.contract.basic
mpidl.backend.contract.norm mpidl.backend.contract.normalization
mpidl.backend.contract.pointwise mpidl.backend.contract.basic
mpidl.backend.cuda.batch_norm mpidl.backend.cuda.normalization
mpidl.backend.cuda.checks.problems mpidl.backend.select
mpidl.backend.cuda.group_norm mpidl.backend.cuda.normalization
mpidl.backend.cuda.numbers mpidl.backend.cuda.staging
mpidl.backend.cuda.products.cublas mpidl.backend.cuda.products.gemm
mpidl.backend.cuda.products.sums mpidl.backend.cuda.products.strips
mpidl.backend.examples.arguments mpidl.backend.examples.cases
mpidl.backend.headers mpidl.backend.kernels
mpidl.backend.plain.loss mpidl.backend.plain.basic
mpidl.backend.plain.norm mpidl.backend.plain.basic
mpidl.backend.plain.pointwise mpidl.backend.plain.basic
mpidl.backend.recording mpidl.backend.numpy_ops
mpidl.backend.tables mpidl.backend.layer_table
mpidl.backend.tables.augment mpidl.backend.table
mpidl.backend.tables.conv mpidl.backend.layer_table
mpidl.backend.tables.optim mpidl.backend.table
mpidl.backend.tables.segment mpidl.backend.layer_table
mpidl.backend.tables.sequence mpidl.backend.layer_table
mpidl.doctor.compute mpidl.doctor.examine
mpidl.doctor.extras mpidl.doctor.examine
mpidl.doctor.libraries mpidl.doctor.examine
mpidl.nn.torch.gradients mpidl.nn.torch.binding.gradients
mpidl.performance.links mpidl.performance.split
mpidl.performance.spread mpidl.performance.step
mpidl.performance.traffic mpidl.performance.stages
mpidl.torch.exchange mpidl.torch.gradients.exchange
mpidl.train.provenance mpidl.cli.provenance
"""

MOVED_IN_FOURTH: dict[str, str] = dict(row.split() for row in _ROWS.strip().splitlines())
