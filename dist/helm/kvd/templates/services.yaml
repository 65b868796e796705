apiVersion: v1
kind: Service
metadata:
  name: {{ include "kvd.name" . }}
  labels: {{- include "kvd.labels" . | nindent 4 }}
spec:
  {{- if eq .Values.mode "standalone" }}
  # A server with a failed disk is not ready, but it still serves reads, and no other pod can take over.
  publishNotReadyAddresses: true
  {{- end }}
  selector: {{- include "kvd.selector" . | nindent 4 }}
  ports:
    - {name: http, port: 7480, targetPort: http}
    - {name: redis, port: 6679, targetPort: redis}
    {{- if (.Values.sentinel).enabled }}
    - {name: sentinel, port: 26679, targetPort: sentinel}
    {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "kvd.name" . }}-nodes
  labels: {{- include "kvd.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # The nodes must find each other before any of them can become ready.
  publishNotReadyAddresses: true
  selector: {{- include "kvd.selector" . | nindent 4 }}
  ports:
    - {name: peer, port: 7490, targetPort: peer}
    {{- if (.Values.sentinel).enabled }}
    - {name: redis, port: 6679, targetPort: redis}
    - {name: sentinel, port: 26679, targetPort: sentinel}
    {{- end }}
