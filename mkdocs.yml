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

nav:
  - Overview: README.md
  - Get started:
      - Quick start: getting-started/quickstart.md
      - Concepts: getting-started/concepts.md
      - Install: getting-started/install.md
      - Docker: getting-started/docker.md
  - Deploy:
      - Run a server: guides/run-a-server.md
      - Let pods cover for each other: guides/siblings.md
      - Use the router: guides/router.md
      - Migrate from sglang-router: guides/migrate-from-sglang-router.md
      - Run on multiple hosts: guides/multi-host.md
      - Deploy on Kubernetes or Ray: guides/kubernetes.md
      - Gateways and multiple models: guides/gateways.md
      - Serve on spot instances: guides/spot-instances.md
      - Secure a deployment: guides/security.md
      - Connect clients: guides/clients.md
  - Operate:
      - Verify a deployment: guides/verify.md
      - Test failover: guides/test-failover.md
      - Monitor a server: guides/monitoring.md
      - Troubleshoot: guides/troubleshooting.md
      - Poison requests: guides/poison-requests.md
      - Drain and roll out updates: guides/rolling-updates.md
      - Upgrade SGLang: guides/upgrade-sglang.md
      - Tune: guides/tuning.md
      - Recovery: design/recovery.md
      - Survive the loss of a GPU or node: guides/gpu-failures.md
  - Features:
      - KV cache: design/kv-cache.md
      - Check and switch optional features: guides/optional-features.md
      - Detect silent corruption: guides/silent-corruption.md
      - PD disaggregation: guides/pd-disaggregation.md
      - Speculative, multimodal and hybrid models: guides/model-features.md
      - Serve RL rollouts: guides/rl-rollouts.md
  - Reference:
      - Flags: reference/flags.md
      - Public API: reference/api.md
      - Status, metrics and events: reference/metrics.md
      - Limits: reference/limits.md
      - Router: reference/router.md
      - Relay mode: reference/relay-mode.md
      - Signals and debuggers: reference/signals.md
      - Upgrade notes: reference/changelog.md
      - Conformance: reference/conformance.md
      - GPU status: reference/gpu-status.md
      - Architecture: design/architecture.md
