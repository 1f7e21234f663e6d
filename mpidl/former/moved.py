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
mpidl.privacy.accounting mpidl.privacy.section
mpidl.privacy.noise mpidl.privacy.steps
mpidl.privacy.norms mpidl.privacy.passes
mpidl.security.audit.journal mpidl.storage.journal
mpidl.security.audit.lines mpidl.security.audit.log
mpidl.security.audit.record mpidl.security.audit.chain
mpidl.security.authority.browser_root mpidl.security.authority.authority
mpidl.security.authority.succession mpidl.security.authority.authority
mpidl.security.channel.credentials mpidl.security.channel.encrypted_ranks
mpidl.security.channel.section mpidl.storage.settings
mpidl.security.identity.der mpidl.security.identity.certificates
mpidl.security.identity.former mpidl.security.identity.identity
mpidl.security.identity.key_pair mpidl.security.identity.keystore
mpidl.security.policy.objects mpidl.security.policy.policy
mpidl.security.policy.signed_policy mpidl.security.policy.access
mpidl.security.section mpidl.storage.settings
mpidl.serving.access.limits mpidl.serving.access.rules
mpidl.serving.access.login mpidl.serving.access.tls
mpidl.serving.access.server_tls mpidl.serving.access.secured
mpidl.serving.endpoints.intake mpidl.serving.endpoints.grpc
mpidl.serving.endpoints.text_body mpidl.serving.endpoints.generate
mpidl.serving.endpoints.write mpidl.serving.endpoints.generate
mpidl.serving.garbage mpidl.serving.workers.worker
mpidl.serving.models.versions mpidl.serving.models.repository
mpidl.serving.scheduling.latency mpidl.serving.scheduling.stats
mpidl.serving.scheduling.queue mpidl.serving.scheduling.batcher
mpidl.serving.workers.model mpidl.serving.workers.worker
mpidl.serving.workers.texts mpidl.serving.workers.worker
mpidl.torch.exchange mpidl.torch.gradients.exchange
mpidl.train.provenance mpidl.cli.provenance
"""

MOVED_IN_FOURTH: dict[str, str] = dict(row.split() for row in _ROWS.strip().splitlines())
