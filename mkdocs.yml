# The documentation site. `make docs` builds it into build/site.
site_name: reknit
site_description: Elastic, fault-tolerant PyTorch training
site_dir: build/site
use_directory_urls: false # Links also work when the site is opened from the file system.
strict: true

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false # Use system fonts, so that the site makes no requests to other hosts.
  features:
    - content.code.copy
    - navigation.footer
    - navigation.sections
    - navigation.tabs
    - search.highlight
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: { icon: material/weather-night, name: Switch to dark mode }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: { icon: material/weather-sunny, name: Switch to light mode }

markdown_extensions:
  - admonition
  - attr_list
  - footnotes
  - pymdownx.highlight
  - pymdownx.superfences
  - toc: { permalink: true, toc_depth: 4 }

nav:
  - Get started:
      - Overview: index.md
      - quickstart.md
      - what-happens-when.md
      - troubleshooting.md
      - comparison.md
      - benchmarks.md
  - How-to guides:
      - Restart mode:
          - how-to/torchrun-scripts.md
          - how-to/resume-with-state.md
          - how-to/state-recipes.md
          - how-to/resize.md
          - how-to/roll-back.md
          - how-to/change-a-run.md
          - how-to/gpu-nodes.md
      - Ring mode:
          - how-to/ring-trainer.md
          - how-to/ring-mode.md
          - how-to/ring-recipes.md
          - how-to/leases.md
      - Frameworks:
          - how-to/training-tools.md
          - how-to/transformers.md
          - how-to/lightning.md
          - how-to/frameworks.md
          - how-to/horovod.md
      - Operations:
          - how-to/run-again.md
          - how-to/checkpoints.md
          - how-to/monitor-a-job.md
      - Clusters:
          - how-to/spot-instances.md
          - how-to/multi-node.md
          - how-to/secure-cluster.md
          - how-to/slurm.md
          - how-to/kubernetes.md
          - how-to/slow-networks.md
  - Reference:
      - reference/python-api.md
      - reference/cli.md
      - reference/settings.md
      - reference/torchrun-flags.md
      - reference/slurm.md
      - reference/limits.md
      - reference/resume-checks.md
      - reference/messages.md
      - reference/events.md
      - reference/alerts.md
      - reference/metrics.md
      - reference/traces.md
      - reference/report.md
      - reference/history.md
      - reference/output.md
      - reference/stored-formats.md
      - reference/glossary.md
  - Design:
      - architecture.md
      - design/restart-mode.md
      - design/state.md
      - design/checkpoints.md
      - design/membership.md
      - design/event-log.md
      - design/monitor.md
      - design/ring.md
      - design/security.md
      - design/integrations.md
