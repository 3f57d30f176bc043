# `make docs` builds the site with Zensical, after scripts/build_site.py has collected the pages in docs_dir.
site_name: Celeriac
docs_dir: build/site-source
site_dir: build/site
use_directory_urls: false
theme:
  font: false
  features: [navigation.sections, content.code.copy, search.highlight]
markdown_extensions:
  - tables
  - toc:
      permalink: true
      # Use the same anchors as GitHub.
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}
  - pymdownx.highlight
  - pymdownx.superfences:
      custom_fences:
        - {name: mermaid, class: mermaid, format: !!python/name:pymdownx.superfences.fence_code_format ""}
nav:
  - Start:
      - Overview: README.md
      - Contents: docs/index.md
      - docs/getting-started.md
      - docs/concepts.md
      - docs/adopt.md
      - docs/why.md
      - docs/systems.md
  - Write tasks:
      - docs/how-to/tasks.md
      - docs/how-to/sending.md
      - docs/how-to/schedules.md
      - docs/how-to/limits.md
      - docs/how-to/testing.md
      - docs/how-to/web-frameworks.md
  - Run:
      - docs/how-to/brokers.md
      - docs/how-to/postgresql.md
      - docs/how-to/rabbitmq.md
      - docs/how-to/workers.md
      - docs/how-to/deploy.md
      - docs/how-to/releases.md
      - docs/how-to/secure-tasks.md
      - docs/upgrading.md
  - Operate:
      - docs/how-to/console.md
      - docs/how-to/troubleshoot.md
      - docs/how-to/dead-letters.md
      - docs/how-to/monitoring.md
      - docs/runbooks.md
  - How it works:
      - docs/lifecycle.md
      - docs/reliability.md
      - docs/performance.md
      - docs/architecture.md
  - Reference:
      - docs/reference/plan.md
      - docs/reference/cli.md
      - docs/reference/api.md
      - docs/reference/settings.md
      - docs/reference/metrics.md
      - docs/reference/events.md
      - docs/reference/errors.md
      - docs/reference/doctor.md
      - docs/reference/conformance.md
  - Project:
      - CHANGELOG.md
      - CONTRIBUTING.md
      - SECURITY.md
