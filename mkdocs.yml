site_name: yrnode
site_dir: build/manual
strict: true
# So that the pages open from a directory, without a server or a network.
use_directory_urls: false
theme: {name: readthedocs, highlightjs: false, navigation_depth: 2}
hooks: [docs/site/hooks.py]
extra_css: [site/manual.css]
exclude_docs: |
  *.py
  __pycache__
  site/search.js
  page-headings.txt
validation: {omitted_files: warn, unrecognized_links: warn, anchors: warn}
plugins:
  - search
  - redirects:
      # Pages of earlier releases that are now part of another page.
      redirect_maps:
        explanation/how-it-works.md: explanation/restarts.md
        guides/containers.md: guides/install.md
        guides/machine-died.md: guides/nodes.md
        guides/new-image.md: guides/changing.md
        guides/recovery.md: guides/slow.md
        guides/replicas.md: guides/changing.md
        guides/uninstall.md: guides/deploy.md
        reference/blockers.md: reference/checks.md
        reference/connectors.md: reference/ranks.md
        reference/deprecated.md: guides/upgrading.md
        reference/init.md: reference/deploy.md
        reference/limits.md: reference/hosts.md
        reference/test-requests.md: reference/checks.md
        tutorials/several-machines.md: guides/deploy.md
        tutorials/several-machines.zh.md: guides/deploy.zh.md
nav:
  - index.md
  - Tutorials:
      - tutorials/demo.md
      - tutorials/real-model.md
      - tutorials/trial.md
      - tutorials/first-machine.md
  - How-to guides:
      - guides/deploy.md
      - guides/install.md
      - guides/certificates.md
      - guides/migrating.md
      - guides/changing.md
      - guides/routers.md
      - guides/cache.md
      - guides/prefill-decode.md
      - guides/services.md
      - guides/backup.md
      - guides/etcd.md
      - guides/upgrading.md
      - guides/nodes.md
      - guides/slow.md
      - guides/usage.md
      - guides/notifications.md
      - guides/clients.md
      - runbook.md
  - Reference:
      - reference/commands.md
      - reference/cluster-file.md
      - reference/import.md
      - reference/deploy.md
      - reference/operations.md
      - reference/ranks.md
      - reference/hosts.md
      - reference/status.md
      - reference/examples.md
      - reference/errors.md
      - reference/events.md
      - reference/metrics.md
      - reference/api.md
      - reference/checks.md
      - reference/failures.md
      - reference/routers.md
      - reference/glossary.md
      - not-verified.md
  - Explanation:
      - explanation/restarts.md
      - explanation/relay.md
      - explanation/security.md
      - explanation/measurements.md
  - CHANGELOG.md
  - 中文:
      - tutorials/demo.zh.md
      - tutorials/real-model.zh.md
      - tutorials/trial.zh.md
      - tutorials/first-machine.zh.md
      - guides/deploy.zh.md
      - guides/migrating.zh.md
      - guides/cache.zh.md
      - guides/prefill-decode.zh.md
      - guides/clients.zh.md
      - runbook.zh.md
      - reference/errors.zh.md
