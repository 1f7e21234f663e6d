# The manual as a site: make docs
site_name: mpidl
site_description: Distributed deep learning on HPC clusters over MPI
docs_dir: docs
site_dir: build/site
use_directory_urls: false # pages can be read as files, without a server

theme:
  name: readthedocs
  navigation_depth: 2
  highlightjs: false # its files come from elsewhere
extra_css: [site.css]

markdown_extensions:
  - toc:
      permalink: true

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

nav:
  - Contents: index.md
  - Getting started:
      - Install: start/installation.md
      - Tutorial: start/tutorial.md
      - First run and examples: start/first-run.md
  - I have a training script:
      - Start here: start/script.md
      - Launch an unchanged script: how-to/scripts.md
      - Check a script: how-to/check-scripts.md
      - Exact resume with State: how-to/loops/resume.md
      - Lightning and transformers: how-to/loops/trainers.md
      - Distribute a single-process loop: how-to/loops/pytorch.md
      - Horovod scripts: how-to/loops/horovod.md
      - PaddlePaddle: how-to/loops/paddle.md
      - torch.distributed over MPI: how-to/loops/torch-distributed.md
  - I have a model:
      - Start here: start/model.md
      - PyTorch modules: how-to/pytorch.md
      - Custom steps and datasets: how-to/custom-training.md
      - Check a job: how-to/check.md
      - Large models: how-to/large-models.md
      - Large embedding tables: how-to/embeddings.md
      - mpidl.fit: how-to/python.md
  - I have data or a pretrained model:
      - Start here: start/own-data.md
      - HDF5 layouts: how-to/hdf5.md
      - Weather and ocean fields: how-to/weather.md
      - Large datasets: how-to/large-datasets.md
      - Predict and generate: how-to/prediction.md
      - Export: how-to/export.md
      - Fine-tuning: how-to/fine-tuning.md
      - Serve: how-to/serving.md
  - I have an mpi4py program:
      - Start here: start/mpi4py.md
      - Keep the samples of a simulation: how-to/simulations.md
      - Collectives: how-to/loops/collectives.md
      - Loops with mpidl's layers: how-to/loops/fleet.md
      - Surrogate models: how-to/loops/surrogates.md
      - In situ training: how-to/loops/in-situ.md
  - Running jobs:
      - Clusters: how-to/clusters.md
      - HPC centers: how-to/hpc-centers.md
      - Containers: how-to/containers.md
      - Multi-GPU training: how-to/multi-gpu.md
      - Checkpoints and fault tolerance: how-to/resuming.md
  - Security:
      - Overview: how-to/protection.md
      - Encrypted files: how-to/security/encrypted-files.md
      - Encrypted MPI traffic: how-to/security/encrypted-mpi.md
      - Signatures: how-to/security/signatures.md
      - Audit log: how-to/security/audit-log.md
      - Differential privacy: how-to/security/differential-privacy.md
      - Keys and certificates: how-to/security/keys.md
      - Access policy: how-to/security/policy.md
  - Troubleshooting:
      - The run does not learn: how-to/not-learning.md
      - The run is slow: how-to/slow.md
  - Reference:
      - Commands: reference/commands.md
      - Settings: reference/settings.md
      - Formats: reference/formats.md
      - ShardWriter: reference/writer.md
      - Recipes for other formats: reference/recipes.md
      - Tasks, metrics, models, losses: reference/models.md
      - Custom steps: reference/custom-steps.md
      - Custom datasets: reference/datasets.md
      - Optimizers: reference/optimization.md
      - Strategies: reference/strategies.md
      - Plan of a run, conflicts: reference/combinations.md
      - Special cases of scripts: reference/scripts.md
      - Jobs on several nodes: reference/nodes.md
      - Callbacks and trackers: reference/callbacks.md
      - LightningModules: reference/lightning.md
      - Inference: reference/inference.md
      - Records and templates: reference/records.md
      - The server: reference/server.md
      - What mpidl changes in a process: reference/process.md
      - Compatibility: reference/compatibility.md
  - Python API reference:
      - Overview: reference/api.md
      - Training and prediction: reference/api/training.md
      - PyTorch loops: reference/api/torch.md
      - Collectives and custom loops: reference/api/distributed.md
      - Layers, losses and models: reference/api/nn.md
      - Optimizers and strategies: reference/api/optim.md
      - Data, augmentation and tasks: reference/api/data.md
      - Backends and extension points: reference/api/extending.md
      - Deprecated names: reference/api/deprecated.md
  - Design:
      - The flat buffer: why/flat-buffer.md
      - Collective schedules: why/schedules.md
      - Kernels: why/kernels.md
      - Guarantees: why/promises.md
  - Decision records:
      - Overview: decisions/README.md
      - The PyTorch bridge: decisions/pytorch.md
      - Training: decisions/training.md
      - Data loading: decisions/data.md
      - Checkpoints and failures: decisions/checkpoints.md
      - Parallelism: decisions/parallelism.md
      - Kernels: decisions/kernels.md
      - Inference and serving: decisions/inference.md
  - Measurements:
      - Performance: evidence/performance.md
      - Training steps: evidence/steps.md
      - Data loading: evidence/data.md
      - Communication: evidence/communication.md
      - Strategies: evidence/strategies.md
      - Model parallelism and memory: evidence/parallelism.md
      - Checkpoints: evidence/checkpoints.md
      - Inference and serving: evidence/inference.md
      - Cost of encryption: evidence/encryption.md
      - Accuracy of mpidl plan: evidence/cost-model.md
      - Reliability: evidence/reliability.md
  - Architecture: architecture.md
