# The other version with one more flag, which has to be equal at frontends and groups.
resources: [../upgrade]
patches:
  - target: {kind: StatefulSet, name: kevlar-frontend}
    patch: |
      - {op: add, path: /spec/template/spec/containers/0/args/-, value: --context-length=16384}
