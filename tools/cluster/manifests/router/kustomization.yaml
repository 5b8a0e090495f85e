# docker/kubernetes/router-token-mode in front of SGLang's own servers.
resources: [servers.yaml, ../../../../docker/kubernetes/router-token-mode]
patches:
  - target: {kind: Deployment, name: kevlar-router}
    patch: |
      - {op: replace, path: /spec/template/spec/containers/0/resources, value: {requests: {cpu: 100m, memory: 1Gi}}}
      - op: add
        path: /spec/template/spec/volumes/-
        value: {name: models, persistentVolumeClaim: {claimName: kevlar-models, readOnly: true}}
      - op: add
        path: /spec/template/spec/containers/0/volumeMounts/-
        value: {name: models, mountPath: /models, readOnly: true}
