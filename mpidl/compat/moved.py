"""Module paths of earlier releases that have been moved or merged.

A row has the form "PACKAGE: MODULE MODULE ...", and "OLD>NEW" marks a package or a module whose
name has changed. For example, "mpidl.train>mpidl.fault: watching>limits" moves
`mpidl.train.watching` to `mpidl.fault.limits`. A module that was split appears once for each part.
"""

# By the release that moved the modules, in ascending order. A later release may move them again.
MOVED = {
    "0.2.0": """
mpidl.cluster>mpidl.comm: signals
mpidl.data: importers>sources.source importers>formats importers>formats.idx
mpidl.nn>mpidl: activation>nn attention>nn composite>nn conv>nn dense>nn embedding>nn loss>nn
mpidl.nn>mpidl: norm>nn pool>nn recurrent>nn reshape>nn spectral>nn
mpidl.optim>mpidl: layerwise>optim
mpidl.sync>mpidl: allreduce>sync async_gossip>sync gossip>sync hogwild>sync independent>sync
mpidl.sync>mpidl: local_sgd>sync parameter_server>sync remote_server>sync replicas>sync zero>sync
mpidl.train>mpidl: config
""",
    "0.3.0": """
mpidl: settings>environment
mpidl.backend>mpidl.backend.tables: augment_table>augment
mpidl.backend.cuda>mpidl.backend.cuda.products: gemm>cublas
mpidl.cli: renew_root>key_actions
mpidl.data.formats>mpidl.data.series: series>windows
mpidl.train>mpidl.report: runs
mpidl.comm: own_environment>context
mpidl.data>mpidl.data.order: drawing loader members poisson sampler strata training
mpidl.data>mpidl.data.prepare: apart fields index look split validate views writer
mpidl.data>mpidl.data.schema: manifest manifest>field meaning missing moments part>field
mpidl.data>mpidl.data.sources: alike>examine in_place>examine in_place>attributes
mpidl.data>mpidl.data.storage: chunks direct folder hdf5 mixture native reader sealed_rows
mpidl.data>mpidl.data.storage: shard_file written_file
mpidl.data.staging>mpidl.data.storage: copy>node_copy partial stream>pieces
mpidl.data.staging: worker>holding
mpidl.data.formats>mpidl.data.sources: channels image_files masks source words>labels
mpidl.fault: roll>presence seats>assignment
mpidl.inference>mpidl.inference.inputs: ids raw samples
mpidl.inference>mpidl.inference.jobs: job sharded shares watch
mpidl.inference>mpidl.inference.quantization: fold int8 quantize quantized
mpidl.inference>mpidl.inference.results: output sealed_store store
mpidl.parallel>mpidl.parallel.losses: cross_entropy relative_l2
mpidl.parallel>mpidl.parallel.pipeline: cut lending neighbors schedule simulate wire
mpidl.security>mpidl.security.audit: journal
mpidl.security>mpidl.security.authority: enrolment requests succession
mpidl.security>mpidl.security.channel: aead credentials encrypted_ranks handshake records
mpidl.security>mpidl.security.channel: sealed_messages>messages secure_comm>comm session
mpidl.security>mpidl.security.identity: certificates der former jws keystore names revocation
mpidl.security>mpidl.security.identity: subject validation
mpidl.security>mpidl.security.policy: access objects signed_policy tokens
mpidl.security>mpidl.security.sealing: key_files sealed_file>reader sealed_format>format
mpidl.security>mpidl.security.sealing: sealed_writer>writer sealing_keys>keys
mpidl.security>mpidl.checkpoint: code
mpidl.security>mpidl.security.signing: envelope signer statement trusted
mpidl.serving>mpidl.serving.access: limits login secured tls
mpidl.serving>mpidl.serving.client: folder_client>folder query
mpidl.serving>mpidl.serving.endpoints: channel grpc http http_access intake json_body metrics
mpidl.serving>mpidl.serving.endpoints: text_body write
mpidl.serving>mpidl.serving.load: load_client>client load_grpc>grpc load_rest>rest
mpidl.serving>mpidl.serving.models: describe repository versions
mpidl.serving>mpidl.serving.protocol: endpoint errors messages tensors
mpidl.serving>mpidl.serving.scheduling: batcher latency outliers queue stats
mpidl.serving>mpidl.serving.workers: bell>transport dispatch generation line>transport
mpidl.serving>mpidl.serving.workers: link>transport model texts worker
mpidl.task: statistics>spec
mpidl.train>mpidl: checkpoint
mpidl.train>mpidl.assembly: build divided_forward evaluate inputs own_rows
mpidl.train>mpidl.checkpoint: origin
mpidl.train>mpidl.comm: signals
mpidl.train>mpidl.fault: watching>limits
mpidl.train>mpidl.checkpoint.snapshot: placing>placement run_arrays
mpidl.train>mpidl.data: admission
mpidl.train>mpidl.train.feed: augmented>augmentation shares staged>data_sets teacher
mpidl.train>mpidl.train.observers: audited>audit events recorded>flight simulated>faults
mpidl.train>mpidl.train.observers: usual>defaults
mpidl.train>mpidl.train.recovery: copies>snapshots memory>snapshots remembering>snapshots
mpidl.train>mpidl.train.state: course>folder position restoring>restorer saving>saver
mpidl.train>mpidl.train.step: accumulation apart>asynchronous divided engine passes shared_state
mpidl.train.checkpoint>mpidl.checkpoint: attempts>restarts interval>retention restarts retention
mpidl.train.checkpoint>mpidl.checkpoint.file: blocks format layout loader reader sealed writer
mpidl.train.checkpoint>mpidl.checkpoint.snapshot: selection snapshot
mpidl.train.checkpoint>mpidl.checkpoint.stores: node_files>node_memory partners>partner
""",
    "0.4.0": """
mpidl.api.inputs: columns>arrays ranks>storing
mpidl.api: words>rendering
mpidl: assembly>modeling former>compat own>usercode toml>files
mpidl.assembly>mpidl.modeling: build divided_forward>model_parallel evaluate inputs
mpidl.assembly>mpidl.modeling: own_model>model_source own_rows>model_parallel
mpidl.assembly>mpidl.modeling: rank_samples>model_parallel
mpidl.augment: crop>transforms cutmix>mixing cutout>transforms flip>transforms jitter>transforms
mpidl.augment: mixup>mixing noise>transforms patch>transforms roll>transforms rotate>transforms
mpidl.augment>mpidl: registry>augment
mpidl.backend: bfloat16>numpy_ops binder>signature headers>kernels recording>numpy_ops
mpidl.backend: tables>layer_table
mpidl.backend.contract: base>basic batch_norm>normalization dense>basic group_norm>normalization
mpidl.backend.contract: loss>basic norm>normalization pointwise>basic
mpidl.backend.cuda: batch_norm>normalization group_norm>normalization numbers>staging
mpidl.backend.cuda: products>matmul
mpidl.backend.cuda.checks>mpidl.backend: problems>select
mpidl.backend.cuda>mpidl.comm.device: links>nccl
mpidl.backend.cuda.products>mpidl.backend.cuda.matmul: cublas>gemm cublaslt dense gemm plan stacks
mpidl.backend.cuda.products>mpidl.backend.cuda.matmul: strips sums>strips
mpidl.backend.examples: arguments>cases
mpidl.backend.plain: loss>basic norm>basic pointwise>basic
mpidl.backend.tables>mpidl.backend: augment>table conv>layer_table optim>table segment>layer_table
mpidl.backend.tables>mpidl.backend: sequence>layer_table
mpidl.checkpoint: code>origin progress>restarts
mpidl.checkpoint.file: blocks>layout
mpidl.checkpoint.lock>mpidl.fault: file>lock
mpidl.checkpoint.snapshot: placement>run_arrays selection>pieces snapshot>pieces
mpidl.checkpoint.stores: complete>partner
mpidl.cli: completion>main plan_machine>plan
mpidl.cluster: mpirun>script sweep>sizing
mpidl.cluster.probe: folders>facts login>examine measure>job node>job versions>advice
mpidl.collectives.algorithms>mpidl.collectives: hierarchical>algorithms native>algorithms
mpidl.collectives.algorithms>mpidl.collectives: nccl>algorithms pairwise>algorithms
mpidl.collectives.algorithms>mpidl.collectives: rabenseifner>algorithms
mpidl.collectives.algorithms>mpidl.collectives: recursive_doubling>algorithms ring tree>algorithms
mpidl.collectives>mpidl: engine>collectives safety>collectives
mpidl.collectives.engine>mpidl.collectives: device execute node_memory>shared plans>group reduction
mpidl.collectives.engine>mpidl.collectives: route>device select>dispatch shared simulate
mpidl.collectives: point_to_point>api window>api
mpidl.collectives.safety>mpidl.collectives: checks
mpidl.collectives.safety>mpidl.comm: watchdog
mpidl.comm: channels>protected clocks>context thread>transport
mpidl.comm.device>mpidl.comm: queued>activity streams>transport transport
mpidl.comm>mpidl: monitoring>comm startup>comm
mpidl.comm.monitoring>mpidl.comm: activity journal losses phases spans>journal
mpidl.comm>mpidl.collectives: progress>shared
mpidl.comm.startup>mpidl.comm: arrival>context binding launcher mpi_init>mpi own_environment>context
mpidl.comm.startup>mpidl.comm: patience>mpi vendor
mpidl.compression>mpidl: choice>compression compressor>compression
mpidl.compression: former>error_feedback half>quantization int8>quantization quantized>quantization
mpidl.compression: sign>quantization
mpidl.config: beside>inputs
mpidl.config.suggest: forecast>collect
mpidl.config.suggest>mpidl.config: toml>suggest
mpidl.data: conventions>schema order>loading reading>schema series>sources
mpidl.data.conventions>mpidl.data.sources: axes axis_names>axes cf_time>variables
mpidl.data.conventions>mpidl.data.schema: marks>missing packing
mpidl.data.formats: csv>tabular hdf5_table>tabular idx>numpy_arrays parquet>tabular
mpidl.data.order>mpidl.data.loading: dealing>drawing drawing former_order>legacy_sampler loader
mpidl.data.order>mpidl.data.loading: members>training poisson sampler strata>drawing training
mpidl.data.prepare: apart>isolation likeness>matching look>inspection views>inspection
mpidl.data.prepare>mpidl.data.sources.layout: index_views>hdf5_unpacking
mpidl.data.prepare>mpidl.data.loading: validate
mpidl.data.reading>mpidl.data.schema: plan plan_file>plan_options words>plan_options
mpidl.data.schema: meaning>field stored_windows>manifest
mpidl.data.series>mpidl.data.sources: clock>series_order cut>series_windows order>series_order
mpidl.data.series>mpidl.data.sources: windows>series_windows
mpidl.data.sources: attributes>hdf5_attributes examine>hdf5_discovery held_arrays>array_files
mpidl.data.sources: image_files>image_decoding masks>image_decoding parts>array_files
mpidl.data.sources>mpidl.data.formats: text_tokens>text
mpidl.data.staging>mpidl.data.storage: garbage>gc_control section>locations sources>locations
mpidl.data.staging: holding>receiver original>store queue>broadcast spread>broadcast
mpidl.data.storage: direct>row_readers node_copy>staged_copy partial>staged_copy pieces>staged_copy
mpidl.data.storage: sealed_rows>row_readers
mpidl.data.tables.columns: day_or_month>dates encode>encoding fields>encoding numbers>profile
mpidl.data.tables: frame>stored united>union
mpidl.data.tables.text: scan>table workbook>content
mpidl.distributed: handles>groups
mpidl.doctor: compute>examine extras>examine libraries>examine
mpidl.fault: assignment>pool grammar>injection monitor>survive presence>survive stacks>flight
mpidl.fault>mpidl: section>fault
mpidl.fleet: described>saving former>ranks passes>optimizer
mpidl.former>mpidl.compat: calls>names modules names rows tables warning>names
mpidl.former.tables>mpidl.compat: backend>tables checkpoint>tables collectives>tables comm>tables
mpidl.former.tables>mpidl.compat: compression>tables data>tables distributed>tables fleet>tables
mpidl.former.tables>mpidl.compat: models>tables nn>tables optim>tables sync>tables task>tables
mpidl.former.tables>mpidl.compat: testing>tables
mpidl.generation: blocks>engine
mpidl.inference.export: experts>composite joined>composite sequence>composite spectral>composite
mpidl.inference.inputs: grid>samples raw>samples
mpidl.inference.jobs: shares>sharded
mpidl.inference.quantization: int8>fold
mpidl.migrations>mpidl: data_set_3>migrations
mpidl.migrations: releases>opening
mpidl.models: added>defaults cnn>architectures experts>architectures fno>architectures
mpidl.models: mlp>architectures own>custom recurrent>architectures resnet>architectures
mpidl.models: transformer>architectures unet>architectures
mpidl.models>mpidl: base>models
mpidl.models.weights: gpt2>pretrained torchvision>pretrained
mpidl.nn: activations>layer described>model init>specs slab>specs storage>parameters tied>parameters
mpidl.nn>mpidl.nn.layers: fuse>containers
mpidl.nn.layers: along>reshape batch_norm>norm composite>containers coordinates>constant joins>graph
mpidl.nn.layers: per_field>containers pool>conv recompute>containers
mpidl.nn.losses: bce>builtin cross_entropy>builtin h1>builtin huber>builtin mae>builtin mse>builtin
mpidl.nn.losses: own>custom relative_l2>builtin
mpidl.nn.torch: arguments>tensors norm>batch_norm
mpidl.nn.torch.convert: einsum>rewrites joined>joins layout>context made>context major>rewrites
mpidl.nn.torch.convert: operations>conversion own>factory parts>axes plain>unary replay>trace
mpidl.nn.torch>mpidl.nn.torch.binding: gradients
mpidl.observe: confusion>plot
mpidl.optim: adam>algorithms clipping>gradients lamb>algorithms lars>algorithms lbfgs>algorithms
mpidl.optim: one_cycle>schedules plateau>schedules scaling>gradients sgd>algorithms state>optimizer
mpidl.optim: tensors>algorithms
mpidl.own>mpidl.usercode: allowed code registry signature source
mpidl.parallel: exchange>samples losses>loss
mpidl.parallel.layers: heads>sharded linear>sharded vocabulary>sharded wrapper>sharded
mpidl.parallel.losses>mpidl.parallel: cross_entropy>loss relative_l2>loss
mpidl.parallel.pipeline: wire>neighbors
mpidl.performance: links>split spread>step traffic>stages
mpidl.privacy: accounting>section noise>steps norms>passes
mpidl.report.advice>mpidl.report: cost>advice leaks>advice learning>advice overlap>advice
mpidl.report.advice>mpidl.report: rule>advice samples>advice
mpidl.report: curves>charts defaults>page runs>facts screen>status speed>facts timing>page
mpidl.security.audit>mpidl.storage: journal
mpidl.security.audit: lines>log record>chain
mpidl.security.authority: browser_root>authority succession>authority
mpidl.security.channel: credentials>encrypted_ranks
mpidl.security.channel>mpidl.storage: section>settings
mpidl.security.identity: der>certificates former>identity key_pair>keystore
mpidl.security.policy: objects>policy signed_policy>access
mpidl.security>mpidl.storage: section>settings
mpidl.serving.access: limits>rules login>tls server_tls>secured
mpidl.serving.endpoints: http_answer>http_access intake>grpc text_body>generate write>generate
mpidl.serving>mpidl.serving.workers: garbage>worker
mpidl.serving.models: versions>repository
mpidl.serving.scheduling: latency>stats queue>batcher
mpidl.serving.workers: model>worker texts>worker
mpidl.sync.asynchronous.parameter_server: clocks>protocol messages>protocol server>protocol
mpidl.sync.asynchronous.parameter_server: worker>protocol
mpidl.sync.asynchronous.parameter_server>mpidl.sync.asynchronous: one_sided>parameter_server
mpidl.sync.asynchronous.parameter_server>mpidl.sync.asynchronous: roles>parameter_server
mpidl.sync.asynchronous.parameter_server>mpidl.sync.asynchronous: strategy>parameter_server
mpidl.sync.synchronous.robust>mpidl.sync.synchronous: screening>robust strategy>robust
mpidl.sync.synchronous.zero: layout>storage
mpidl.task: multilabel>classification segmentation>classification
mpidl.torch>mpidl.torch.gradients: exchange
mpidl.torch: grouped>collectives operations>collectives
mpidl.train.observers: flight>defaults report>defaults stopping>defaults
mpidl.train>mpidl.cli: provenance
mpidl.train.state: folder>saver
mpidl.train.step>mpidl.train.optimization: rates>build
""",
    "0.5.0": """
mpidl.backend.cuda.checks: ways>fast_paths
mpidl.distributed>mpidl.comm: values>codec
mpidl.fault>mpidl.files: lock
mpidl.generation: pretrained>transformers_engine
mpidl>mpidl.pretrained: hub
mpidl.inference.custom>mpidl.inference.jobs: job
mpidl.inference.export: adapter>folder
mpidl.nn.torch: cuda>device
mpidl.nn.torch.snapshot>mpidl.usercode: generators
mpidl>mpidl.files: paths sharedfs
mpidl.sharedfs>mpidl.files.sharedfs: kinds lookup pages
mpidl>mpidl.options: synonyms
mpidl.torch.backend>mpidl.patches: untraced
""",
    "0.9.0": """
mpidl.collectives>mpidl.comm: watchdog
""",
    "0.13.0": """
mpidl.train.step.parts: results>execution update>execution
""",
}
