{{- /* Rules that span several values, or that need a better message than values.schema.json can give. */}}
{{- $name := include "kevlar.name" . }}
{{- $model := .Values.model }}{{ $groups := .Values.groups }}{{ $workers := .Values.router.workers }}
{{- $hasReplicas := ne .Values.mode "router" }}
{{- $sources := compact (list $workers.selector $workers.urls (or $workers.prefillSelector $workers.decodeSelector)) }}

{{- /* A pod's name adds up to 23 characters, and has to fit into 63. */}}
{{- if not (regexMatch "^[a-z]([-a-z0-9]{0,38}[a-z0-9])?$" $name) }}
  {{- fail (printf "the name %q must begin with a letter, and have at most 40 lowercase letters, digits and hyphens. Change the release name, or set fullnameOverride" $name) }}
{{- end }}
{{- if not (or .Values.image.tag .Values.image.digest) }}
  {{- fail "image.tag is required. No image is published: build one (docs/getting-started/docker.md), and set image.repository and image.tag" }}
{{- end }}
{{- if and (hasSuffix "-router" .Values.image.tag) (or $hasReplicas (eq .Values.router.mode "token")) }}
  {{- fail "image.tag names the router image, which has no SGLang. That image needs mode=router and router.mode=relay" }}
{{- end }}
{{- if and (hasSuffix "-router" (.Values.router.imageTag | default "")) (eq .Values.router.mode "token") }}
  {{- fail "router.imageTag names the router image, which has no SGLang. That image needs router.mode=relay" }}
{{- end }}
{{- if and .Values.ingress.enabled (not .Values.ingress.host) }}
  {{- fail "ingress.host is required with ingress.enabled" }}
{{- end }}

{{- if eq .Values.mode "siblings" }}
  {{- if eq (ternary $groups.autoscaling.minReplicas $groups.replicas ($groups.autoscaling.enabled | default false) | int) 1 }}
    {{- fail "a single pod has no sibling. Set groups.replicas, or groups.autoscaling.minReplicas, to 2 or more" }}
  {{- end }}
  {{- if .Values.frontend.extraArgs }}
    {{- fail "frontend.extraArgs has no effect on siblings, which have no separate frontends. Set groups.extraArgs" }}
  {{- end }}
  {{- if or $workers.namespace $workers.apiKey.name }}
    {{- fail "router.workers has no effect with mode=siblings, whose routers find the chart's own pods. Remove it" }}
  {{- end }}
{{- end }}
{{- if $hasReplicas }}
  {{- if $sources }}
    {{- fail "router.workers has no effect while the chart starts the replicas. Set mode=router" }}
  {{- end }}
  {{- if not $model.path }}
    {{- fail "model.path is required: a name on the Hugging Face hub, or a path below /models with model.existingClaim" }}
  {{- end }}
  {{- $ranks := mul $model.tpSize $model.ppSize }}
  {{- if and (int $groups.gpus) (lt (int $groups.gpus) $ranks) }}
    {{- fail (printf "groups.gpus is %v, but model.tpSize x model.ppSize needs %d GPUs" $groups.gpus $ranks) }}
  {{- end }}
  {{- range $groups.resources }}
    {{- if and (kindIs "map" .) (hasKey . $groups.gpuResource) }}
      {{- fail (printf "groups.resources must not contain %s. Set groups.gpus" $groups.gpuResource) }}
    {{- end }}
  {{- end }}
  {{- if not (add $groups.maxUnavailable $groups.maxSurge) }}
    {{- fail "groups.maxUnavailable and groups.maxSurge are both 0, so no replica could be upgraded" }}
  {{- end }}
  {{- if $groups.autoscaling.enabled }}
    {{- if gt (int $groups.autoscaling.minReplicas) (int $groups.autoscaling.maxReplicas) }}
      {{- fail "groups.autoscaling.minReplicas exceeds maxReplicas" }}
    {{- end }}
    {{- if not .Values.monitoring.serviceMonitor.enabled }}
      {{- fail "groups.autoscaling reads the release's metrics. Set monitoring.serviceMonitor.enabled" }}
    {{- end }}
  {{- end }}
{{- else }}
  {{- if or (ne (len $sources) 1) (ne (empty $workers.prefillSelector) (empty $workers.decodeSelector)) }}
    {{- fail "router.workers needs exactly one of: selector, urls, or both prefillSelector and decodeSelector" }}
  {{- end }}
  {{- if or $model.path $model.args $groups.autoscaling.enabled }}
    {{- fail "model.path, model.args and groups.autoscaling have no effect on a router, which starts no replicas. Remove them, or set mode=siblings" }}
  {{- end }}
{{- end }}

{{- $reserved := dict
  "model|model-path" "Set model.path"
  "tp|tp-size|tensor-parallel-size" "Set model.tpSize"
  "pp|pp-size|pipeline-parallel-size" "Set model.ppSize"
  "worker-groups" "Set groups.replicas"
  "port" "Set service.port"
  "drain-timeout" "Set drainTimeoutSeconds"
  "router-mode" "Set router.mode"
  "api-key|admin-api-key|cluster-key-file" "Put the key into auth.existingSecret"
  "worker-api-key" "Set router.workers.apiKey"
  "host|listen|peers|join|name|frontend-name|admin-port|ssl-certfile" "The chart's Services and probes would not work with it"
  "nnodes" "For multi-node replicas, use docker/kubernetes/several-nodes"
}}
{{- $lists := dict "model.args" $model.args }}
{{- range $part, $pod := pick .Values "frontend" "groups" "router" }}
  {{- $_ := set $lists (printf "%s.extraArgs" $part) $pod.extraArgs }}
  {{- if pick ($pod.podLabels | default dict) "app" "role" }}
    {{- fail (printf "%s.podLabels must not contain app or role, which the selectors use" $part) }}
  {{- end }}
{{- end }}
{{- range $path, $arguments := $lists }}
  {{- range $argument := $arguments }}
    {{- $flag := regexFind "^--[^= ]+" $argument }}
    {{- if regexMatch "^--[^= ]+ " $argument }}
      {{- fail (printf "%s has a space after %s. Write %s=VALUE" $path $flag $flag) }}
    {{- end }}
    {{- range $names, $advice := $reserved }}
      {{- if regexMatch (printf "^--(%s)$" $names) $flag }}
        {{- fail (printf "%s must not contain %s. %s" $path $flag $advice) }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}
