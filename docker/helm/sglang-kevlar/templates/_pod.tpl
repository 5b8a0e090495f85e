{{/*
Computes the parts of a pod that follow from several values: its resources, and its spec after `podSpec`.
Templates have no return values, so a helper here prints its result or changes an argument.
*/}}

{{/* A Kubernetes quantity as a plain number. */}}
{{- define "kevlar.quantity" -}}
{{- $factors := dict "n" 1e-9 "u" 1e-6 "m" 1e-3 "" 1 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "P" 1e15 "E" 1e18
  "Ki" 0x1p10 "Mi" 0x1p20 "Gi" 0x1p30 "Ti" 0x1p40 "Pi" 0x1p50 "Ei" 0x1p60 }}
{{- $number := regexFind "^\\+?[0-9.]+([eE][-+]?[0-9]+)?" (toString .) }}
{{- $suffix := trimPrefix $number (toString .) }}
{{- if not (and $number (hasKey $factors $suffix)) }}
  {{- fail (printf "resources: %v is not a quantity such as 500m or 64Gi" .) }}
{{- end }}
{{- mulf $number (get $factors $suffix) }}
{{- end }}

{{/* (request, limit): not empty if both are set, and the request is larger. */}}
{{- define "kevlar.exceeds" -}}
{{- if and (first .) (last .) }}
  {{- if gt (float64 (include "kevlar.quantity" (first .))) (float64 (include "kevlar.quantity" (last .))) }}true{{ end }}
{{- end }}
{{- end }}

{{/*
(resources, defaults): replaces each `auto` by its default, and removes it if there is none.
A default yields to a given value: a request is lowered to a given limit, and a limit is raised to a given request.
*/}}
{{- define "kevlar.resolveResources" -}}
{{- $resources := first . }}{{ $given := deepCopy $resources }}
{{- range $kind, $defaults := last . }}
  {{- $entries := get $resources $kind | default dict }}
  {{- $opposite := get $given (ternary "limits" "requests" (eq $kind "requests")) | default dict }}
  {{- range $name, $value := $entries }}
    {{- if eq (toString $value) "auto" }}
      {{- $default := get $defaults $name }}{{ $bound := get $opposite $name }}
      {{- $pair := ternary (list $default $bound) (list $bound $default) (eq $kind "requests") }}
      {{- if not $default }}
        {{- $_ := unset $entries $name }}
      {{- else if and (ne (toString $bound) "auto") (include "kevlar.exceeds" $pair) }}
        {{- $_ := set $entries $name $bound }}
      {{- else }}
        {{- $_ := set $entries $name $default }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}

{{/*
(target, patch): merges maps, and null removes a field. Containers are merged by name. An entry of `env`, `volumes` or
`volumeMounts` replaces the entry with the same key, or is appended. Any other list replaces the target's.
*/}}
{{- define "kevlar.patch" -}}
{{- $target := first . }}
{{- $keys := dict "containers" "name" "initContainers" "name" "env" "name" "volumes" "name" "volumeMounts" "mountPath" }}
{{- range $field, $value := last . }}
  {{- $old := get $target $field }}{{ $key := get $keys $field }}
  {{- if kindIs "invalid" $value }}
    {{- $_ := unset $target $field }}
  {{- else if and (kindIs "map" $value) (kindIs "map" $old) }}
    {{- include "kevlar.patch" (list $old $value) }}
  {{- else if and $key (kindIs "slice" $value) (kindIs "slice" $old) }}
    {{- range $entry := $value }}
      {{- $match := dict }}
      {{- range $old }}{{ if eq (get . $key) (get $entry $key) }}{{ $match = . }}{{ end }}{{ end }}
      {{- if not $match }}
        {{- $old = append $old $match }}
      {{- else if not (has $field (list "containers" "initContainers")) }}
        {{- range keys $match }}{{ $_ := unset $match . }}{{ end }}
      {{- end }}
      {{- include "kevlar.patch" (list $match $entry) }}
    {{- end }}
    {{- $_ := set $target $field $old }}
  {{- else }}
    {{- $_ := set $target $field $value }}
  {{- end }}
{{- end }}
{{- end }}

{{/* Changes a security context, so that the chart's restrictions do not contradict what the values ask for. */}}
{{- define "kevlar.reconcileSecurity" -}}
{{- if eq (toString .runAsUser) "0" }}
  {{- $_ := set . "runAsNonRoot" false }}
{{- end }}
{{- if or .privileged (has "CAP_SYS_ADMIN" ((.capabilities | default dict).add | default list)) }}
  {{- $_ := unset . "allowPrivilegeEscalation" }}
{{- end }}
{{- end }}

{{/*
(root, "frontend", "groups" or "router", a container that serves HTTP): makes an image fail that would ignore its API keys.
The check is part of the command, so that it also covers a command or an image from `podSpec` or `kubectl set image`.
*/}}
{{- define "kevlar.checkKeys" -}}
{{- $root := first . }}{{ $part := index . 1 }}{{ $container := last . }}
{{- if or $root.Values.auth.requireApiKey $root.Values.router.workers.apiKey.name }}
  {{- if not $container.command }}
    {{- fail (printf "%s.podSpec must not remove the command, which checks that the image reads its keys. Set it to the image's entrypoint" $part) }}
  {{- end }}
  {{- $_ := set $container "command" (concat (list "python" "-c" ($root.Files.Get "files/check-keys.py")) $container.command) }}
{{- end }}
{{- end }}

{{/* (root, "frontend", "groups" or "router", a pod's spec): applies that part's `podSpec`, and checks the result. */}}
{{- define "kevlar.finishSpec" -}}
{{- $values := (first .).Values }}{{ $part := index . 1 }}{{ $spec := last . }}
{{- $security := $spec.securityContext | default dict }}
{{- /* A new volume belongs to root. OpenShift, which wants no runAsUser, chooses the fsGroup itself. */}}
{{- if and $values.model.cacheClaim $security.runAsUser (not (hasKey $security "fsGroup")) }}
  {{- $_ := merge $security (dict "fsGroup" $security.runAsUser "fsGroupChangePolicy" "OnRootMismatch") }}
{{- end }}
{{- include "kevlar.patch" (list $spec (deepCopy ((get $values $part | default dict).podSpec | default dict))) }}
{{- if or (ne $part "groups") (eq $values.mode "siblings") }}
  {{- include "kevlar.checkKeys" (list (first .) $part (first $spec.containers)) }}
{{- end }}
{{- /* The node's own resolver does not know the Services. */}}
{{- if $spec.hostNetwork }}{{ $_ := merge $spec (dict "dnsPolicy" "ClusterFirstWithHostNet") }}{{ end }}
{{- include "kevlar.reconcileSecurity" ($spec.securityContext | default dict) }}
{{- range $container := concat $spec.containers ($spec.initContainers | default list) }}
  {{- if not .image }}
    {{- fail (printf "%s.podSpec adds the container %q without an image. The chart's own container is named %q" $part (toString .name) (first $spec.containers).name) }}
  {{- end }}
  {{- include "kevlar.reconcileSecurity" (.securityContext | default dict) }}
  {{- $resources := .resources | default dict }}
  {{- range $name, $request := $resources.requests }}
    {{- $limit := get ($resources.limits | default dict) $name }}
    {{- if include "kevlar.exceeds" (list $request $limit) }}
      {{- fail (printf "%s: the container %q requests %v of %s, which exceeds its limit of %v" $part $container.name $request $name $limit) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}

{{/* (root, "frontend", "groups" or "router"): the pod template that "kevlar.pod.PART" defines, on new lines. */}}
{{- define "kevlar.podTemplate" -}}
{{- $text := include (printf "kevlar.pod.%s" (last .)) (first .) }}
{{- if (first .).Values.plainManifests }}
  {{- /* Parsing would drop the comments. */}}
  {{- $text }}
{{- else }}
  {{- $pod := fromYaml $text }}
  {{- with $pod.Error }}{{ fail (printf "the values of %s give invalid YAML: %s" (last $) .) }}{{ end }}
  {{- include "kevlar.finishSpec" (append . $pod.spec) }}
  {{- toYaml $pod | nindent 4 }}
{{- end }}
{{- end }}
