site_name: meshcache
theme:
  name: readthedocs
  highlightjs: false
markdown_extensions:
  - pymdownx.highlight:
      noclasses: true
  - pymdownx.superfences:
      relaxed_headers: true
validation:
  omitted_files: warn
  anchors: warn
plugins:
  - search
nav:
  - index.md
  - tutorial.md
  - how-to/replace-redis.md
  - Frameworks:
      - how-to/django.md
      - how-to/flask.md
      - how-to/fastapi.md
      - how-to/litestar.md
      - how-to/dogpile.md
      - how-to/workers.md
      - how-to/serve-redis-clients.md
  - Caching:
      - how-to/replace-lru-cache.md
      - how-to/ttls-and-tags.md
      - how-to/orm-invalidation.md
      - how-to/counters-and-locks.md
      - how-to/testing.md
  - Operations:
      - how-to/deploy.md
      - how-to/memory.md
      - how-to/run-a-server.md
      - how-to/monitoring.md
      - how-to/dashboard.md
      - how-to/tracing.md
      - how-to/troubleshooting.md
  - Reference:
      - reference/api.md
      - reference/configuration.md
      - reference/cli.md
      - reference/errors.md
      - reference/metrics.md
      - reference/gateways.md
      - reference/migration.md
      - reference/platforms.md
      - reference/glossary.md
  - Design:
      - explanation/consistency.md
      - explanation/recovery.md
      - explanation/security.md
      - explanation/performance.md
      - explanation/memoize.md
      - explanation/single-flight.md
      - explanation/store.md
      - explanation/eviction.md
      - explanation/membership.md
  - changelog.md
  - For contributors:
      - contributing.md
      - internals/architecture.md
      - internals/protocol.md
      - reference/wire.md
