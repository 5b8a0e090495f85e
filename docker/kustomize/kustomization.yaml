# An example of your own changes to docker/kubernetes. Copy this folder, and: kubectl apply -k FOLDER
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../kubernetes]
images:
  - {name: sglang-kevlar, newName: registry.example.com/sglang-kevlar, newTag: 0.6.0-sglang1.0}
replicas:
  - {name: kevlar-group, count: 4}
patches:
  # Flags of the model belong to the frontends, and groups take them over.
  - target: {kind: StatefulSet, name: kevlar-frontend}
    patch: |
      - {op: add, path: /spec/template/spec/containers/0/args/-, value: --served-model-name=qwen}
      - {op: add, path: /spec/template/spec/containers/0/args/-, value: --tp-size=2}
  - target: {kind: Deployment, name: kevlar-group}
    patch: |
      - {op: replace, path: /spec/template/spec/containers/0/resources/limits/nvidia.com~1gpu, value: "2"}
  # Each pod fetches the model, in place of a claim that all read.
  - {target: {kind: StatefulSet, name: kevlar-frontend}, path: fetch-model.yaml}
  - {target: {kind: Deployment, name: kevlar-group}, path: fetch-model.yaml}
  # Copies of KV go to another zone. Pods know theirs from Kubernetes 1.35 on.
  - target: {name: kevlar-(frontend|group), kind: StatefulSet|Deployment}
    patch: |
      - op: replace
        path: /spec/template/spec/containers/0/env/0
        value: {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}}
