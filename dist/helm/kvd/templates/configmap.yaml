{{- with dig "data" "kvd.toml" "" (lookup "v1" "ConfigMap" .Release.Namespace (include "kvd.name" .)) }}
{{- $installed := include "kvd.partitionsIn" . }}
{{- $requested := include "kvd.partitionsIn" (include "kvd.settings" $) }}
{{- if ne $installed $requested }}
{{- fail (printf "this release has %s partitions, which cannot be changed to %s. Keep the number, or install a new release and copy the data with kvcli export and import" $installed $requested) }}
{{- end }}
{{- end }}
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
