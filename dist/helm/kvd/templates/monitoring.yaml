{{- if .Values.monitoring.podMonitor }}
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
      {{- if .Values.tls.secretName }}
      scheme: https
      tlsConfig:
        serverName: {{ include "kvd.name" . }}.{{ .Release.Namespace }}.svc
        ca:
          secret: {name: {{ .Values.tls.secretName }}, key: ca.crt}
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
