{{- if .Values.monitoring.podMonitor }}
{{- $tlsSecret := include "kvd.tlsSecretName" . }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "kvd.name" . }}
  labels: {{- merge (include "kvd.labels" . | fromYaml) .Values.monitoring.labels | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "kvd.selector" . | nindent 6 }}
  podMetricsEndpoints:
    - port: http
      path: /metrics
      {{- if $tlsSecret }}
      scheme: https
      {{- if .Values.monitoring.tlsConfig }}
      tlsConfig: {{ toJson .Values.monitoring.tlsConfig }}
      {{- else }}
      {{- /* Without a CA, Prometheus trusts the server's own certificate. The Secret may not exist yet. */}}
      {{- $files := (lookup "v1" "Secret" .Release.Namespace $tlsSecret).data | default dict }}
      {{- $lacksCa := and (hasKey $files "tls.crt") (empty (get $files "ca.crt")) }}
      tlsConfig:
        serverName: {{ include "kvd.name" . }}.{{ .Release.Namespace }}.svc
        ca:
          secret: {name: {{ $tlsSecret }}, key: {{ ternary "tls.crt" "ca.crt" $lacksCa }}}
      {{- end }}
      {{- end }}
      {{- if .Values.auth.enabled }}
      authorization:
        credentials: {{ .Values.monitoring.tokenSecret | default (dict "name" (include "kvd.secretName" .) "key" "admin.token") | toJson }}
      {{- end }}
{{- end }}
{{- with .Values.monitoring.rules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "kvd.name" $ }}
  labels: {{- merge (include "kvd.labels" $ | fromYaml) $.Values.monitoring.labels | toYaml | nindent 4 }}
spec: {{- fromYaml . | toYaml | nindent 2 }}
{{- end }}
