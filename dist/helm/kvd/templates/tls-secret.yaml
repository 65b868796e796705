{{- $secret := include "kvd.tlsSecretName" . }}
{{- if and $secret (not .Values.tls.secretName) }}
{{- $name := include "kvd.name" . }}
{{- $files := (lookup "v1" "Secret" .Release.Namespace $secret).data }}

{{- /* No existing client trusts a new certificate, so only a new release gets one without being asked. */}}
{{- if and (not $files) (not .Values.tls.enabled) }}
  {{- $choices := "Set tls.secretName to use your own certificate, tls.enabled=true to generate one, or tls.enabled=false for plain text" }}
  {{- if lookup "v1" "ConfigMap" .Release.Namespace $name }}
    {{- fail (printf "this release has no generated certificate, so its clients would fail if the upgrade switched to one. %s" $choices) }}
  {{- end }}
  {{- /* Tools that only render the chart need auth.existingSecret, and their lookups find nothing. */}}
  {{- if and .Values.auth.existingSecret (not (lookup "v1" "Secret" .Release.Namespace .Values.auth.existingSecret)) }}
    {{- fail (printf "cannot find the Secret %s. If Helm only renders the chart, as in Argo CD, each rendering would generate another certificate. %s" .Values.auth.existingSecret $choices) }}
  {{- end }}
{{- end }}

{{- if not $files }}
  {{- $days := 3650 }}
  {{- $authority := genCA (printf "%s CA" $name) $days }}
  {{- /* Clients use localhost through `kubectl port-forward`. */}}
  {{- $hosts := append (include "kvd.hosts" . | fromJsonArray) "localhost" }}
  {{- $server := genSignedCert $name (list "127.0.0.1" "::1") $hosts $days $authority }}
  {{- $files = dict "ca.crt" (b64enc $authority.Cert) "tls.crt" (b64enc $server.Cert) "tls.key" (b64enc $server.Key) }}
{{- end }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $secret }}
  labels: {{- include "kvd.labels" . | nindent 4 }}
type: kubernetes.io/tls
data: {{- toYaml $files | nindent 2 }}
{{- end }}
