# `make docs` builds the manual as a site.
site_name: elastic
site_description: Fault-tolerant, elastic training for PyTorch
strict: true
use_directory_urls: false
hooks: [scripts/docs_hooks.py]

theme:
  name: material
  # The site loads nothing from other hosts.
  font: false
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
  features:
    - content.code.copy
    - navigation.footer
    - navigation.sections
    - navigation.tabs
    - search.highlight
    - toc.follow
extra_css: [site.css]
extra_javascript: [site.js]

plugins:
  - search:
      # Finds `min_nodes` in `elastic.min_nodes`, and `fresh` in `--fresh`.
      separator: '[\s\-,:!=\[\]()"`/]+|\.(?!\d)'

markdown_extensions:
  - mdx_truly_sane_lists
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      toc_depth: 3

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

exclude_docs: /plot_loss.py

nav:
  - Start:
      - Overview: README.md
      - quickstart.md
      - guides/from-trl-or-axolotl.md
      - limits.md
      - reference/benchmarks.md
  - Train:
      - A job file:
          - guides/finetune.md
          - guides/preferences-and-images.md
          - guides/pretrain.md
      - Your own script:
          - guides/trainer.md
          - guides/grpo.md
          - guides/accelerate.md
          - guides/own-loop.md
          - guides/torchrun.md
      - Any job:
          - guides/out-of-memory.md
          - guides/use-the-result.md
  - Run:
      - running/costs.md
      - running/spot.md
      - running/clusters.md
      - running/operating.md
      - running/monitoring.md
      - concepts/failures.md
      - running/troubleshooting.md
  - Reference:
      - Interfaces:
          - reference/commands.md
          - reference/configuration.md
          - reference/python-api.md
          - reference/environment.md
          - concepts/glossary.md
      - Built-in engine:
          - reference/data.md
          - reference/finetuning.md
          - reference/models.md
          - reference/experts.md
          - reference/recipes.md
          - reference/parallelism.md
      - Python scripts:
          - reference/python.md
          - reference/python-sharding.md
          - reference/script-state.md
          - reference/trainer.md
          - reference/accelerator.md
      - Operations:
          - reference/fleets.md
          - reference/clusters.md
          - reference/gpus.md
          - reference/fault-tolerance.md
          - reference/checkpoints.md
          - reference/buckets.md
          - reference/monitoring.md
          - reference/security.md
          - reference/chaos.md
      - Migrating and upgrading:
          - reference/migrating.md
          - reference/compatibility.md
          - CHANGELOG.md
  - Internals:
      - Contributing:
          - ARCHITECTURE.md
          - CONTRIBUTING.md
      - Design:
          - internals/protocol.md
          - internals/recovery.md
          - internals/storage.md
          - internals/layouts.md
          - internals/arithmetic.md
          - internals/collectives.md
          - internals/data.md
          - internals/models.md
          - internals/imports.md
          - internals/scripts.md
          - internals/clusters.md
          - internals/fleets.md
          - internals/monitoring.md
          - internals/security.md
          - internals/compatibility.md
      - Evidence:
          - internals/testing.md
          - internals/chaos.md
          - internals/benchmarks.md
