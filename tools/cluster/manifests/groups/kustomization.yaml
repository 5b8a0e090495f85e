# docker/kubernetes for a tiny model on a CPU.
resources: [../../../../docker/kubernetes]
patches:
  - target: {kind: StatefulSet, name: kevlar-frontend}
    patch: |
      - {op: replace, path: /spec/template/spec/containers/0/resources, value: {requests: {cpu: 100m, memory: 1Gi}}}
      - {op: add, path: /spec/template/spec/containers/0/args/-, value: --dtype=float32}
      - {op: add, path: /spec/template/spec/containers/0/args/-, value: --random-seed=7}
      - {op: add, path: /spec/template/spec/containers/0/args/-, value: --max-total-tokens=200000}
  - target: {kind: Deployment, name: kevlar-group}
    patch: |
      - op: replace
        path: /spec/template/spec/containers/0/resources
        value: {requests: {cpu: 200m, memory: 1Gi}, limits: {nvidia.com/gpu: "1"}}
      # The nodes only pretend to have GPUs. The last --device counts.
      - {op: add, path: /spec/template/spec/containers/0/args/-, value: --device=cpu}
