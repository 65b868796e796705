apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "kvd.name" . }}
  labels: {{- include "kvd.labels" . | nindent 4 }}
data:
  kvd.toml: |
    {{- include "kvd.settings" . | trim | nindent 4 }}
    {{- if ne .Values.mode "standalone" }}
    cluster.nodes = [{{ include "kvd.nodes" . | quote }}]
    {{- end }}
