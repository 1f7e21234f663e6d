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
not_in_nav: /decisions/

nav:
  - Contents: index.md
  - Start:
      - Install: start/installation.md
      - First run: start/first-run.md
      - Your own data: start/own-data.md
  - How to:
      - Clusters: how-to/clusters.md
      - Resume, and survive failures: how-to/resuming.md
      - PyTorch models: how-to/pytorch.md
      - Check a job: how-to/check.md
      - Python, and loops of your own: how-to/python.md
      - Predict: how-to/prediction.md
      - Serve: how-to/serving.md
      - Protect data, models and jobs: how-to/protection.md
      - Large models: how-to/large-models.md
      - When it is slow: how-to/slow.md
      - When a run does not learn: how-to/not-learning.md
  - Reference:
      - Commands: reference/commands.md
      - Settings: reference/settings.md
      - Formats: reference/formats.md
      - Tasks, metrics, models, losses: reference/models.md
      - Strategies: reference/strategies.md
      - Callbacks and trackers: reference/callbacks.md
      - LightningModules: reference/lightning.md
      - Compatibility: reference/compatibility.md
  - Why it works:
      - The flat buffer: why/flat-buffer.md
      - Schedules of collectives: why/schedules.md
      - Kernels: why/kernels.md
      - Promises: why/promises.md
  - Evidence:
      - Performance: evidence/performance.md
      - Reliability: evidence/reliability.md
  - Architecture: architecture.md
