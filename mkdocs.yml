# The documentation as a site: `mkdocs serve`, or `mkdocs build`. test/unit/test_documentation_site.py builds it too.
site_name: SGLang-Kevlar
site_description: Fault-tolerant LLM serving for SGLang
site_dir: build/site
strict: true

theme:
  name: material
  font: false
  features: [navigation.sections, navigation.footer, content.code.copy, search.highlight]

plugins: [search]
hooks: [tools/docs_site.py]

markdown_extensions:
  - pymdownx.superfences
  - toc:
      permalink: true
      # The anchors of GitHub, so that one link works in both places.
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

# Reports that scripts/watch_upstream.py writes.
not_in_nav: /upstream/

nav:
  - Overview: README.md
  - Getting started:
      - getting-started/install.md
      - getting-started/docker.md
  - How-to guides:
      - guides/clients.md
      - guides/hybrid-models.md
      - guides/kubernetes.md
      - guides/migrate-from-sglang-router.md
      - guides/multi-host.md
      - guides/multimodal.md
      - guides/pd-disaggregation.md
      - guides/rl-rollouts.md
      - guides/router.md
      - guides/run-a-server.md
      - guides/security.md
      - guides/speculative-decoding.md
      - guides/spot-instances.md
      - guides/troubleshooting.md
      - guides/tuning.md
      - guides/upgrade-sglang.md
  - Reference:
      - reference/api.md
      - reference/conformance.md
      - reference/flags.md
      - reference/gpu-status.md
      - reference/limits.md
      - reference/performance.md
      - reference/router-failover.md
      - reference/signals.md
  - Design:
      - design/architecture.md
      - design/kv-cache.md
      - design/recovery.md
