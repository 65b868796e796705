{{- if not .Values.auth.existingSecret }}
{{- $existing := (lookup "v1" "Secret" .Release.Namespace (include "kvd.name" .)).data | default dict }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "kvd.name" . }}
  labels: {{- include "kvd.labels" . | nindent 4 }}
data:
  {{- range list "admin.token" "cluster.secret" }}
  {{ . }}: {{ get $existing . | default (randAlphaNum 48 | b64enc) | quote }}
  {{- end }}
{{- end }}
