# Groups on spot machines, and frontends and a standby on others. docs/guides/spot-instances.md says more.
# For your cloud change the label in the two files with a node's affinity, and: kubectl apply -k docker/spot
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../kubernetes, standby]
patches:
  # By label, because a target's name also stands for what was renamed.
  - {target: {kind: Deployment, labelSelector: standby!=true}, path: on-spot.yaml}
  - {target: {kind: Deployment, labelSelector: standby=true}, path: on-others.yaml}
  - {target: {kind: StatefulSet}, path: on-others.yaml}
