# The same with another version.
resources: [../groups]
images:
  - {name: sglang-kevlar, newTag: next}
