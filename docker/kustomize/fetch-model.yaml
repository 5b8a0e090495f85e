# Frontends, too, compare the whole model with that of the groups.
- op: replace
  path: /spec/template/spec/volumes/0
  value: {name: models, emptyDir: {}}
- op: add
  path: /spec/template/spec/initContainers
  value:
    - name: fetch-model
      image: sglang-kevlar    # `images` in kustomization.yaml adds the registry and the tag
      securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
      command: [hf, download, Qwen/Qwen3-8B, --local-dir=/models/model]
      volumeMounts:
        - {name: models, mountPath: /models}
