{{- /* The replicas' pods: worker groups that join frontends, or whole servers with the parts of siblings.yaml. */}}
{{- if ne .Values.mode "router" }}
{{- $pod := .Values.groups }}
{{- $name := include "kevlar.replicasName" . }}
{{- $selector := include "kevlar.replicasSelector" . -}}
apiVersion: apps/v1
kind: Deployment
{{ include "kevlar.metadata" (list . $name (fromYaml $selector)) }}
  {{- with and (eq .Values.mode "server") .Values.model.args }}
  # The next upgrade warns if it removes one of these flags.
  annotations: {sglang-kevlar/model-args: {{ toJson . | quote }}}
  {{- end }}
spec:
  {{- if not $pod.autoscaling.enabled }}
  replicas: {{ $pod.replicas }}
  {{- end }}
  strategy:
    type: RollingUpdate
    # With free GPUs for one more group, 0 and 1 keep the full capacity.
    rollingUpdate: {maxUnavailable: {{ $pod.maxUnavailable }}, maxSurge: {{ $pod.maxSurge }}}
  # A large model takes longer to load than the default of 600 s.
  progressDeadlineSeconds: 3600
  selector:
    matchLabels: {{ $selector }}
  template:
    {{- include "kevlar.podTemplate" (list . "groups") }}
{{- include "kevlar.disruptionBudget" (list . $name $selector) }}
{{- if .Values.networkPolicy.enabled }}
---
# Only groups connect to groups, for KV cache replication.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
{{ include "kevlar.metadata" (list . $name) }}
spec:
  podSelector:
    matchLabels: {{ $selector }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {{ $selector }}
    {{- if eq .Values.mode "siblings" }}{{ include "kevlar.sibling.ingress" . }}{{ end }}
{{- end }}
{{- end }}

{{- define "kevlar.pod.groups" }}
{{- $pod := .Values.groups }}{{ $model := .Values.model }}
{{- $app := include "kevlar.name" . }}
{{- $selector := include "kevlar.replicasSelector" . }}
{{- $isSibling := eq .Values.mode "siblings" }}
{{- $module := ternary "sglang_kevlar.launch_server" "sglang_kevlar.launch_worker_group" $isSibling }}
{{- $gpus := ternary (mul $model.tpSize $model.ppSize) $pod.gpus (eq (toString $pod.gpus) "auto") | int }}
{{- $givenEnv := dict }}
{{- range $pod.extraEnv }}{{ $_ := set $givenEnv .name true }}{{ end }}
{{- $keepsKernels := and $model.cacheClaim (not $givenEnv.SGLANG_CACHE_DIR) }}
{{- $volumes := pick $pod "extraVolumes" "extraVolumeMounts" }}
{{- if $keepsKernels }}
  {{- $volume := dict "name" "compiled-kernels" "emptyDir" dict }}
  {{- $mount := dict "name" $volume.name "mountPath" "/compiled-kernels" }}
  {{- $_ := set $volumes "extraVolumes" (append ($pod.extraVolumes | default list) $volume) }}
  {{- $_ := set $volumes "extraVolumeMounts" (append ($pod.extraVolumeMounts | default list) $mount) }}
{{- end }}

{{- $requests := dict "cpu" (max 8 (mul 4 $gpus) | toString) "memory" (max 64 (mul 32 $gpus) | printf "%dGi") }}
{{- $isOnHub := regexMatch "^\\w[\\w.-]*(/[\\w.-]+)?$" ($model.path | default "") }}
{{- $downloadsToNode := and $isOnHub (not (or $model.cacheClaim $givenEnv.HF_HOME $givenEnv.HF_HUB_CACHE)) }}
{{- /* With a limit alone, Kubernetes requests that limit. */}}
{{- if and $downloadsToNode (not (get (($pod.resources | default dict).limits | default dict) "ephemeral-storage")) }}
  {{- $_ := set $requests "ephemeral-storage" (max 1 $gpus | mul 20 | printf "%dGi") }}
{{- end }}
{{- $resources := deepCopy ($pod.resources | default dict) }}
{{- $defaults := dict "requests" $requests "limits" (dict "memory" (max 1 $gpus | mul 64 | printf "%dGi")) }}
{{- include "kevlar.resolveResources" (list $resources $defaults) }}
{{- if and $gpus $pod.gpuResource }}
  {{- $_ := set $resources "limits" (set ($resources.limits | default dict) $pod.gpuResource (toString $gpus)) }}
{{- end }}
    {{- include "kevlar.pod" (list . $pod $selector 100) | nindent 4 }}
      {{- if $isSibling }}{{ include "kevlar.sibling.affinity" . }}{{ end }}
      tolerations:
        {{- if $gpus }}
        - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
        {{- end }}
        {{- include "kevlar.nodeLossTolerations" . | nindent 8 }}
        {{- include "kevlar.append" (list $pod.tolerations 8) }}
      # --drain-timeout, and time to exit. Usually the requests migrate, and the group exits, within seconds.
      terminationGracePeriodSeconds: {{ add $pod.drainTimeoutSeconds 40 }}
      containers:
        - name: {{ ternary "sglang" "group" $isSibling }}
          {{- include "kevlar.container" (list . $pod dict) | nindent 10 }}
          {{- if $keepsKernels }}
          {{- $script := list "sh" "-c" (.Files.Get "files/kernel-cache.sh") "kernel-cache" "/cache/kernels" }}
          command: {{ list (printf "/cache/kernels/snapshots/%s" $app) "python" "-m" $module | concat $script | toJson }}
          {{- else }}
          command: [python, -m, {{ $module }}]
          {{- end }}
          args:
            {{- if $isSibling }}
            {{- include "kevlar.modelArgs" . }}
            {{- include "kevlar.sibling.args" . }}
            {{- else }}
            - --join={{ $app }}-frontend:31000
            - --name=$(POD_NAME)
            - --host-label=$(NODE_NAME)
            - --advertise=$(POD_IP)
            # How long the group keeps serving a frontend that has no other group.
            {{- end }}
            - --drain-timeout={{ int $pod.drainTimeoutSeconds }}
            {{- $givenArgs := concat ($model.args | default list) (.Values.frontend.extraArgs | default list) ($pod.extraArgs | default list) }}
            {{- /* PyTorch calls AMD's GPUs cuda too. Other vendors' devices are left to SGLang's detection. */}}
            {{- if and $gpus (regexMatch "^$|^(nvidia|amd)\\.com/" $pod.gpuResource) (not (regexMatch "(?m)^--device(=|$)" (join "\n" $givenArgs))) }}
            # A pod that sees no GPU fails, instead of serving on the CPU.
            - --device=cuda
            {{- end }}
            {{- if not (or $isSibling .Values.plainManifests) }}
            {{- include "kevlar.modelArgs" . }}
            {{- end }}
            {{- include "kevlar.append" (list $pod.extraArgs 12) }}
          env:
            {{- if $isSibling }}
            {{- include "kevlar.sibling.env" . }}
            {{- else }}
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            {{- end }}
            - name: SGLANG_KEVLAR_CLUSTER_KEY
              valueFrom: {secretKeyRef: {name: {{ include "kevlar.secretName" . }}, key: key}}
            {{- if $keepsKernels }}
            - {name: SGLANG_CACHE_DIR, value: /compiled-kernels}
            {{- if not $givenEnv.SGLANG_JIT_CACHE_DIR }}
            - {name: SGLANG_JIT_CACHE_DIR, value: /compiled-kernels/jit}
            {{- end }}
            {{- end }}
            {{- include "kevlar.env" (list . $pod) }}
          {{- if $isSibling }}
          {{- include "kevlar.sibling.probes" . }}
          {{- else }}
          readinessProbe:
            exec:
              # Through a shell, because the kubelet does not expand $(POD_NAME) here.
              command:
                - sh
                - -c
                - >-
                  exec python -m sglang_kevlar.cluster.serving --name="$POD_NAME"
                  --frontend=http://{{ $app }}-frontend:30000
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 3
          {{- end }}
          # Memory: what loading takes, and /dev/shm. Replicated KV takes up to half of the limit.
          # A part of a GPU (MIG) has a name such as nvidia.com/mig-3g.40gb. Some clusters need
          # `runtimeClassName: nvidia` for the pod.
          resources:
            {{- toYaml $resources | nindent 12 }}
          {{- include "kevlar.volumes" (list . $volumes $pod.shmSize) }}
{{- end }}
