{{- define "kvd.name" -}}
{{- ternary .Release.Name (printf "%s-kvd" .Release.Name) (contains "kvd" .Release.Name) | trunc 45 | trimSuffix "-" -}}
{{- end -}}

{{- define "kvd.selector" -}}
app.kubernetes.io/name: kvd
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- define "kvd.labels" -}}
{{ include "kvd.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end -}}

{{- define "kvd.secretName" -}}
{{- .Values.auth.existingSecret | default (include "kvd.name" .) -}}
{{- end -}}

{{/* The Secret with the certificate of the client ports, or nothing if they use plain text. */}}
{{- define "kvd.tlsSecretName" -}}
{{- if ne (toString .Values.tls.enabled) "false" -}}
{{- .Values.tls.secretName | default (printf "%s-generated-tls" (include "kvd.name" .)) -}}
{{- else if .Values.tls.secretName -}}
{{- fail "tls.enabled is false, but tls.secretName is set. Set tls.enabled=true for TLS, or tls.secretName= for plain text" -}}
{{- end -}}
{{- end -}}

{{/* The domain of the headless service, in which each pod has a name. */}}
{{- define "kvd.nodeDomain" -}}
{{ include "kvd.name" . }}-nodes.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end -}}

{{- define "kvd.nodes" -}}
{{- printf "%s-{0..%d}.%s:7490" (include "kvd.name" .) (sub (int .Values.replicas) 1) (include "kvd.nodeDomain" .) -}}
{{- end -}}

{{/* The names of the service and of the pods, as a JSON array. */}}
{{- define "kvd.hosts" -}}
{{- $name := include "kvd.name" . -}}
{{- $service := printf "%s.%s" $name .Release.Namespace -}}
{{- list $name $service (printf "%s.svc" $service) (printf "%s.svc.%s" $service .Values.clusterDomain)
  (printf "*.%s" (include "kvd.nodeDomain" .)) | toJson
-}}
{{- end -}}

{{/* All settings except the list of nodes, which changes without a restart. */}}
{{- define "kvd.settings" -}}
{{- $wildcard := ternary "[::]" "0.0.0.0" (.Values.ipv6 | default false) -}}
{{- $scheme := ternary "" "tls:" (empty (include "kvd.tlsSecretName" .)) -}}
{{- $listen := printf "%s%s" $scheme $wildcard -}}
{{- $hosts := include "kvd.hosts" . | fromJsonArray -}}
{{- $settings := dict
  "server.listen" (printf "%s:7480" $listen)
  "resp.listen" (printf "%s:6679" $listen)
  "storage.dir" "/var/lib/kvd/data"
  "memory.max" "75%"
-}}
{{- if .Values.auth.enabled -}}
  {{- $_ := set $settings "security.admin_token_file" "/etc/kvd-secrets/admin.token" -}}
{{- else -}}
  {{- $_ := set $settings "security.insecure_no_auth" true -}}
  {{- $_ := set $settings "security.tokens" "none" -}}
{{- end -}}
{{- if include "kvd.tlsSecretName" . -}}
  {{- $_ := merge $settings (dict "tls.cert" "/etc/kvd-tls/tls.crt" "tls.key" "/etc/kvd-tls/tls.key") -}}
  {{- /* kvcli in the pod uses the second address, because the certificate need not be valid for localhost. */ -}}
  {{- $_ := set $settings "server.listen" (list (printf "%s:7480" $listen) "127.0.0.1:7479") -}}
{{- else -}}
  {{- $_ := set $settings "security.insecure_no_tls" true -}}
{{- end -}}
{{- if (.Values.sentinel).enabled -}}
  {{- if and .Values.sentinel.auth (not .Values.auth.enabled) }}{{ fail "sentinel.auth needs auth.enabled=true" }}{{ end -}}
  {{- $_ := set $settings "sentinel.listen" (printf "%s:26679" $listen) -}}
  {{- $_ := set $settings "sentinel.names" (.Values.sentinel.names | default (list "mymaster")) -}}
  {{- $_ := set $settings "sentinel.auth" (.Values.sentinel.auth | default false) -}}
  {{- /* A member is reported under its pod's name. A standalone server would be reported under its IP address, which changes. */ -}}
  {{- if eq .Values.mode "standalone" -}}
    {{- $_ := set $settings "resp.advertise" (printf "%s%s.%s.svc:6679" $scheme (include "kvd.name" .) .Release.Namespace) -}}
  {{- end -}}
{{- end -}}
{{- if ne .Values.mode "standalone" -}}
  {{- $_ := set $settings "cluster.secret_file" "/etc/kvd-secrets/cluster.secret" -}}
  {{- $_ := set $settings "cluster.extra_secret_file" "/etc/kvd-secrets/cluster.secret.extra" -}}
  {{- if .Values.ipv6 -}}
    {{- $_ := set $settings "cluster.listen" "[::]:7490" -}}
  {{- end -}}
{{- end -}}
{{- if eq .Values.mode "partitioned" -}}
  {{- $installed := dig "data" "kvd.toml" "" (lookup "v1" "ConfigMap" .Release.Namespace (include "kvd.name" .)) -}}
  {{- $_ := set $settings "cluster.partitions" (.Values.partitions | default (include "kvd.partitionsIn" $installed | int) | default 12 | int) -}}
{{- end -}}
{{- if .Values.backup.to -}}
  {{- $_ := merge $settings (dict "backup.to" .Values.backup.to "backup.every" .Values.backup.every "backup.keep" (int .Values.backup.keep)) -}}
{{- end -}}
{{- /* `--set settings.log.level=debug` gives a nested table, and a values file may have the key "log.level". */ -}}
{{- range $key, $value := .Values.settings -}}
  {{- if kindIs "map" $value -}}
    {{- range $inner, $own := $value }}{{ $_ := set $settings (printf "%s.%s" $key $inner) $own }}{{ end -}}
  {{- else -}}
    {{- $_ := set $settings $key $value -}}
  {{- end -}}
{{- end -}}
{{- $added := get $settings "http.allowed_hosts" | default list -}}
{{- $_ := set $settings "http.allowed_hosts" (concat $hosts (kindIs "string" $added | ternary (splitList "," (toString $added)) $added)) -}}
{{- range $key, $value := $settings }}
{{ $key }} = {{ toJson $value }}
{{- end }}
{{- end -}}

{{/* The number of partitions in the given text of kvd.toml, or 0 if there are none. */}}
{{- define "kvd.partitionsIn" -}}
{{- regexFind "(?m)^cluster[.]partitions = .*" . | regexFind "[0-9]+" | default "0" -}}
{{- end -}}

{{/* The fields that the pods of the StatefulSet and of the hook share. */}}
{{- define "kvd.pod" -}}
{{ with .Values.serviceAccountName -}}
serviceAccountName: {{ quote . }}
{{ end -}}
automountServiceAccountToken: false
# Service links would define variables such as KVD_PORT.
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  {{- /* `helm upgrade --reuse-values` does not add the defaults of values that the installed chart lacks. */}}
  {{- $userId := .Values.userId | default 65532 }}
  {{- if ne (toString $userId) "auto" }}
  runAsUser: {{ int64 $userId }}
  runAsGroup: {{ int64 $userId }}
  fsGroup: {{ int64 $userId }}
  {{- end }}
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
{{- end -}}

{{- define "kvd.container" -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion | toString) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
{{- end -}}
