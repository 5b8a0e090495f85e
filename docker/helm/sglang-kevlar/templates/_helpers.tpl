{{/*
The templates also generate docker/kubernetes, with their YAML comments: run scripts/render_manifests.py after a change.
That script sets the value `plainManifests`, which leaves out what ties an object to a release or would break an overlay.

A helper that takes a list gets the root context first. `pod` is the values of `frontend`, `groups` or `router`.
*/}}

{{- define "kevlar.name" -}}
{{ .Values.fullnameOverride | default .Release.Name }}
{{- end }}

{{/* The name of the clients' Service, and the label `app` of all pods but siblings. */}}
{{- define "kevlar.app" -}}
{{ include "kevlar.name" . }}{{ if ne .Values.mode "server" }}-router{{ end }}
{{- end }}

{{/* The name of the replicas' Deployment. It is the label `app` of siblings. */}}
{{- define "kevlar.replicasName" -}}
{{- if eq .Values.mode "server" }}{{ include "kevlar.name" . }}-group
{{- else if .Values.plainManifests }}llm
{{- else }}{{ include "kevlar.name" . }}-llm
{{- end }}
{{- end }}

{{- define "kevlar.replicasSelector" -}}
{{- if eq .Values.mode "server" -}}
{app: {{ include "kevlar.name" . }}, role: group}
{{- else -}}
{app: {{ include "kevlar.replicasName" . }}}
{{- end }}
{{- end }}

{{/* Selects the pods that serve clients. */}}
{{- define "kevlar.httpSelector" -}}
{app: {{ include "kevlar.app" . }}{{ if eq .Values.mode "server" }}, role: frontend{{ end }}}
{{- end }}

{{- define "kevlar.secretName" -}}
{{ .Values.auth.existingSecret | default (printf "%s-keys" (include "kevlar.name" .)) | toYaml }}
{{- end }}

{{/* (root, name[, more labels[, namespace]]) */}}
{{- define "kevlar.metadata" -}}
{{- $root := first . }}
{{- $replicas := include "kevlar.replicasName" $root }}
{{- $isOfSiblings := and (eq $root.Values.mode "siblings") (hasPrefix $replicas (index . 1)) }}
{{- $labels := merge (dict "app" (ternary $replicas (include "kevlar.app" $root) $isOfSiblings)) (slice . 2 | first | default dict) -}}
metadata:
  name: {{ index . 1 }}
  {{- if $root.Values.plainManifests }}
  labels: { {{- toYaml $labels | replace "\n" ", " -}} }
  {{- else }}
  namespace: {{ ternary (last .) $root.Release.Namespace (eq (len .) 4) | quote }}
  labels:
    {{- toYaml $labels | nindent 4 }}
    app.kubernetes.io/name: {{ $root.Chart.Name }}
    app.kubernetes.io/instance: {{ quote $root.Release.Name }}
    app.kubernetes.io/managed-by: {{ $root.Release.Service }}
  {{- end }}
{{- end }}

{{/* (YAML value, indentation): the value on new lines, or nothing if it is empty. */}}
{{- define "kevlar.append" -}}
{{ if first . }}{{ toYaml (first .) | nindent (last .) }}{{ end }}
{{- end }}

{{/* (map, indentation): the entries that are not empty, on new lines. */}}
{{- define "kevlar.optional" -}}
{{- $indent := last . }}
{{- range $key, $value := first . }}
{{- if $value }}{{ toYaml (dict $key $value) | nindent $indent }}{{ end }}
{{- end }}
{{- end }}

{{/* (root, pod, selector, weight of a preferred anti-affinity): a pod template up to its tolerations. */}}
{{- define "kevlar.pod" -}}
{{- $values := (first .).Values }}{{ $pod := index . 1 }}{{ $selector := index . 2 -}}
metadata:
  labels: {{ with $pod.podLabels }}{{ merge (fromYaml $selector) . | toJson }}{{ else }}{{ $selector }}{{ end }}
  {{- include "kevlar.optional" (list (dict "annotations" $pod.podAnnotations) 2) }}
spec:
  # A Service named sglang would set SGLANG_PORT to a URL.
  enableServiceLinks: false
  {{- $servesClients := eq $selector (include "kevlar.httpSelector" (first .)) }}
  {{- if and $servesClients (include "kevlar.discoversWorkers" (first .)) }}
  serviceAccountName: {{ $values.serviceAccountName | default (include "kevlar.app" (first .)) }}
  {{- else if not $values.plainManifests }}
  automountServiceAccountToken: false
  {{- include "kevlar.optional" (list (pick $values "serviceAccountName") 2) }}
  {{- end }}
  # The image runs as any uid.
  securityContext:
    {{- toYaml $values.podSecurityContext | nindent 4 }}
  {{- include "kevlar.optional" (list (pick $values "imagePullSecrets") 2) }}
  {{- $fields := pick $pod "nodeSelector" "priorityClassName" "runtimeClassName" "topologySpreadConstraints" "initContainers" }}
  {{- include "kevlar.optional" (list $fields 2) }}
  affinity:
    {{- include "kevlar.append" (list $pod.affinity 4) }}
    {{- if not (hasKey ($pod.affinity | default dict) "podAntiAffinity") }}
    podAntiAffinity:
      {{- if eq ($pod.antiAffinity | default "preferred") "required" }}
      requiredDuringSchedulingIgnoredDuringExecution:
        - topologyKey: kubernetes.io/hostname
          labelSelector:
            matchLabels: {{ $selector }}
      {{- else }}
      # Preferred: two pods on one node are better than one pod.
      preferredDuringSchedulingIgnoredDuringExecution:
        - weight: {{ last . }}
          podAffinityTerm:
            topologyKey: kubernetes.io/hostname
            labelSelector:
              matchLabels: {{ $selector }}
      {{- end }}
    {{- end }}
{{- end }}

{{- define "kevlar.discoversWorkers" -}}
{{ if and (ne .Values.mode "server") (not .Values.router.workers.urls) }}true{{ end }}
{{- end }}

{{- define "kevlar.nodeLossTolerations" -}}
- {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
- {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
{{- end }}

{{/* (root, pod, defaults of the security context): the fields that all containers share. */}}
{{- define "kevlar.container" -}}
{{- $values := (first .).Values }}{{ $image := $values.image }}
{{- with (index . 1).imageTag }}{{ $image = merge (dict "tag" .) (omit $image "digest") }}{{ end -}}
image: {{ $image.repository }}{{ with $image.tag }}:{{ . }}{{ end }}{{ with $image.digest }}@{{ . }}{{ end }}
{{- include "kevlar.optional" (list (dict "imagePullPolicy" $image.pullPolicy "envFrom" (index . 1).envFrom) 0) }}
# So that `kubectl describe pod` shows why the container exited.
terminationMessagePolicy: FallbackToLogsOnError
{{- $security := mergeOverwrite (last .) ($values.securityContext | default dict) }}
{{- include "kevlar.reconcileSecurity" $security }}
securityContext:
  {{- toYaml $security | nindent 2 }}
{{- end }}

{{/*
The helpers below continue lists of a container, and carry their indentation because they may be empty.

Groups get the model's flags too, although they inherit them: during an upgrade, a new group starts while only old
frontends run. Overlays of the plain manifests patch only the frontends, so their groups must inherit everything.
*/}}
{{- define "kevlar.modelArgs" }}
            - {{ printf "--model-path=%s" .Values.model.path | toYaml }}
            {{- if not .Values.plainManifests }}
            - --tp-size={{ .Values.model.tpSize }}
            - --pp-size={{ .Values.model.ppSize }}
            {{- end }}
            {{- include "kevlar.append" (list .Values.model.args 12) }}
{{- end }}

{{/* (root, pod) */}}
{{- define "kevlar.httpArgs" }}
            # A connection cannot move to another pod, so its response has to finish here.
            - --drain-timeout={{ int (last .).drainTimeoutSeconds }}
            - --enable-metrics
            {{- include "kevlar.append" (list (last .).extraArgs 12) }}
{{- end }}

{{- define "kevlar.adminKeyEnv" }}
            - name: SGLANG_KEVLAR_ADMIN_API_KEY
              valueFrom: {secretKeyRef: {name: {{ include "kevlar.secretName" . }}, key: admin-key}}
{{- end }}

{{/* (root, pod) */}}
{{- define "kevlar.env" }}
            {{- $values := (first .).Values }}
            {{- if $values.auth.requireApiKey }}
            - name: SGLANG_KEVLAR_API_KEY
              valueFrom: {secretKeyRef: {name: {{ include "kevlar.secretName" (first .) }}, key: api-key}}
            {{- end }}
            {{- if $values.model.hfToken.name }}
            - name: HF_TOKEN
              valueFrom: {secretKeyRef: {{ toJson $values.model.hfToken }}}
            {{- end }}
            {{- if $values.model.cacheClaim }}
            - {name: HF_HOME, value: /cache}
            {{- end }}
            {{- include "kevlar.append" (list (last .).extraEnv 12) }}
{{- end }}

{{/* (root, pod, size of /dev/shm or ""): the last field of the container, and the last field of the pod. */}}
{{- define "kevlar.volumes" }}
{{- $model := (first .).Values.model }}{{ $pod := index . 1 }}{{ $shmSize := last . }}
{{- if or $model.existingClaim $model.cacheClaim $shmSize $pod.extraVolumes $pod.extraVolumeMounts }}
          volumeMounts:
            {{- if $model.existingClaim }}
            - {name: models, mountPath: /models, readOnly: true}
            {{- end }}
            {{- if $model.cacheClaim }}
            - {name: hub-cache, mountPath: /cache}
            {{- end }}
            {{- if $shmSize }}
            - {name: shm, mountPath: /dev/shm}
            {{- end }}
            {{- include "kevlar.append" (list $pod.extraVolumeMounts 12) }}
      volumes:
        {{- with $model.existingClaim }}
        - name: models
          persistentVolumeClaim: {claimName: {{ toYaml . }}, readOnly: true}
        {{- end }}
        {{- with $model.cacheClaim }}
        - name: hub-cache
          persistentVolumeClaim: {claimName: {{ toYaml . }}}
        {{- end }}
        {{- with $shmSize }}
        - name: shm
          emptyDir: {medium: Memory, sizeLimit: {{ . }}}
        {{- end }}
        {{- include "kevlar.append" (list $pod.extraVolumes 8) }}
{{- end }}
{{- end }}

{{- define "kevlar.preStop" -}}
lifecycle:
  preStop:
    # Wait until no Service routes here. After SIGTERM the process exits with its last response.
    exec: {command: [sleep, "10"]}
{{- end }}

{{- define "kevlar.service" -}}
apiVersion: v1
kind: Service
{{ include "kevlar.metadata" (list . (include "kevlar.app" .)) }}
  {{- include "kevlar.optional" (list (pick .Values.service "annotations") 2) }}
spec:
  {{- if ne .Values.service.type "ClusterIP" }}
  type: {{ .Values.service.type }}
  {{- end }}
  selector: {{ include "kevlar.httpSelector" . }}
  ports:
    - {name: http, port: {{ .Values.service.port }}, targetPort: http}
{{- end }}

{{/* (root, name, selector) */}}
{{- define "kevlar.disruptionBudget" }}
{{- if (first .).Values.podDisruptionBudget.enabled }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
{{ include "kevlar.metadata" (initial .) }}
spec:
  maxUnavailable: 1
  # Otherwise `kubectl drain` would hang while too few pods are ready.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {{ last . }}
{{- end }}
{{- end }}

{{/* (root, file name) */}}
{{- define "kevlar.monitoringFile" -}}
{{- $path := printf "monitoring/%s" (last .) }}
{{- (first .).Files.Get $path | required (printf "the chart lacks %s" $path) }}
{{- end }}
