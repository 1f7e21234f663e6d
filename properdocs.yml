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
  - Guide:
      - "1. Install": guide/install.md
      - "2. Tutorial: from login to results": guide/tutorial.md
      - "3. From a table to predictions": guide/table.md
      - "4. How a run works": guide/how-it-works.md
      - "5. Your mpi4py program": guide/mpi4py.md
      - "6. Your PyTorch script": guide/script.md
      - "7. Your model": guide/model.md
      - "8. Your data": guide/data.md
      - "9. Jobs that survive": guide/jobs.md
      - "10. GPUs and large models": guide/gpus.md
      - "11. Using a model": guide/inference.md
      - "12. When something goes wrong": guide/troubleshooting.md
      - "13. Security": guide/security.md
      - "14. Strategies": guide/strategies.md
  - "Reference: general":
      - "Commands": reference/commands.md
      - "Settings": reference/settings.md
      - "Timeouts": reference/timeouts.md
      - "When results are equal bit for bit": reference/reproducibility.md
      - "Packages and versions": reference/installation.md
      - "Maturity": reference/maturity.md
      - "Compatibility": reference/compatibility.md
      - "What mpidl changes in a process": reference/process.md
  - "Reference: mpi4py programs":
      - "Recipes for simulations": reference/simulations.md
      - "Collectives and communicators": reference/collectives.md
      - "ShardWriter": reference/writer.md
      - "Loops with mpidl's layers": reference/fleet.md
      - "Saved models and their derivatives": reference/surrogates.md
  - "Reference: scripts":
      - "Scripts under launch and submit": reference/scripts.md
      - "State": reference/state.md
      - "mpidl check": reference/check.md
      - "Single-process loops: use_all_ranks": reference/use-all-ranks.md
      - "Lightning and the transformers Trainer": reference/trainers.md
      - "Port a Horovod script": reference/horovod.md
      - "Run a PaddlePaddle script": reference/paddle.md
      - "Run torch.distributed over MPI": reference/torch-distributed.md
  - "Reference: models and training":
      - "PyTorch modules": reference/pytorch.md
      - "Custom steps": reference/custom-steps.md
      - "LightningModules": reference/lightning.md
      - "mpidl.fit": reference/fit.md
      - "Tasks, metrics and models": reference/models.md
      - "Optimizers, parameter groups and EMA": reference/optimization.md
      - "Callbacks and experiment trackers": reference/callbacks.md
      - "The plan of a run, and conflicting settings": reference/combinations.md
      - "Baselines and the verdict": reference/baselines.md
  - "Reference: data":
      - "Formats": reference/formats.md
      - "The format of datasets and checkpoints": reference/dataset-format.md
      - "HDF5 layouts": reference/hdf5.md
      - "Grids, coordinates and volumes": reference/grids.md
      - "Large datasets": reference/large-datasets.md
      - "Custom datasets": reference/datasets.md
      - "Records and templates": reference/records.md
      - "Read files with a function": reference/open.md
      - "Recipes for other layouts and formats": reference/recipes.md
  - "Reference: jobs":
      - "Batch systems: SLURM, PBS, LSF, Flux": reference/clusters.md
      - "Checkpoints, restarts and fault tolerance": reference/checkpoints.md
      - "Jobs on several nodes": reference/nodes.md
      - "HPC centers: a shared installation, Cray MPICH and Lustre": reference/hpc-centers.md
      - "Run in a container: Apptainer, Singularity, Pyxis": reference/containers.md
  - "Reference: scaling":
      - "Strategies": reference/strategies.md
      - "Multi-GPU training": reference/gpus.md
      - "Large models: FSDP and model parallelism": reference/large-models.md
      - "Large embedding tables": reference/embeddings.md
      - "Tuning and planning": reference/tuning.md
  - "Reference: inference":
      - "Predict, evaluate, generate and quantize": reference/prediction.md
      - "The generation engine": reference/generation.md
      - "Export: PyTorch, safetensors, ONNX, C and Fortran": reference/export.md
      - "Fine-tuning and transfer learning": reference/fine-tuning.md
      - "Serving: OpenAI's API, REST and gRPC": reference/serving.md
      - "Server protocols and errors": reference/server.md
  - "Reference: security":
      - "Threat model and a complete setup": reference/security/overview.md
      - "Keys and certificates": reference/security/keys.md
      - "Encrypt datasets and checkpoints": reference/security/encrypted-files.md
      - "Encrypt MPI traffic": reference/security/encrypted-mpi.md
      - "Sign datasets and models": reference/security/signatures.md
      - "Access policy": reference/security/policy.md
      - "Audit log": reference/security/audit-log.md
      - "Differential privacy (DP-SGD)": reference/security/differential-privacy.md
  - Python API reference:
      - Overview: reference/api.md
      - The core: reference/api/core.md
      - Layers, losses and models: reference/api/nn.md
      - Optimizers: reference/api/optim.md
      - Training and prediction: reference/api/training.md
      - PyTorch loops: reference/api/torch.md
      - Collectives with the names of other libraries: reference/api/distributed.md
      - Strategies, tasks and backends: reference/api/extending.md
  - Measurements:
      - "Measurements": evidence/summary.md
      - "Tables of measurements": evidence/tables.md
  - Design:
      - "Design": design/README.md
      - "Guarantees and how they are implemented": design/guarantees.md
      - "The flat buffer": design/flat-buffer.md
      - "Collective schedules": design/schedules.md
      - "The PyTorch bridge": design/pytorch.md
      - "Training": design/training.md
      - "Data loading": design/data.md
      - "Checkpoints and failures": design/checkpoints.md
      - "Parallelism": design/parallelism.md
      - "Kernels": design/kernels.md
      - "Inference and serving": design/inference.md
  - Architecture: architecture.md
  - For contributors: contributors.md
