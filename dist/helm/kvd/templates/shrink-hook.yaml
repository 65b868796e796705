{{- $name := include "kvd.name" . }}
{{- $installed := dig "spec" "replicas" 0 (lookup "apps/v1" "StatefulSet" .Release.Namespace $name) }}
{{- if and (ne .Values.mode "standalone") (gt (int $installed) (int .Values.replicas)) }}
# Removes the surplus nodes from the cluster before their pods are deleted.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-shrink
  labels: {{- include "kvd.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 0
  template:
    spec:
      {{- include "kvd.pod" . | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: shrink
          {{- include "kvd.container" . | nindent 10 }}
          command: [/bin/kvd, cluster, shrink, --nodes, {{ include "kvd.nodes" . | quote }}]
          env:
            - {name: KVD_CLUSTER__SECRET_FILE, value: /etc/kvd-secrets/cluster.secret}
            - {name: KVD_CLUSTER__EXTRA_SECRET_FILE, value: /etc/kvd-secrets/cluster.secret.extra}
          resources:
            requests: {cpu: 10m, memory: 64Mi}
            limits: {cpu: 500m, memory: 64Mi}
          volumeMounts:
            - {name: secrets, mountPath: /etc/kvd-secrets, readOnly: true}
      volumes:
        - name: secrets
          secret:
            secretName: {{ include "kvd.secretName" . }}
            defaultMode: 0440
{{- end }}
