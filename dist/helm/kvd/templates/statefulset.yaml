{{- $name := include "kvd.name" . }}
{{- $isCluster := ne .Values.mode "standalone" }}
{{- $tlsSecret := include "kvd.tlsSecretName" . }}
{{- $scheme := ternary "HTTP" "HTTPS" (empty $tlsSecret) }}
{{- $installed := dig "metadata" "annotations" "kvd/mode" .Values.mode (lookup "apps/v1" "StatefulSet" .Release.Namespace $name) }}
{{- if ne $installed .Values.mode }}
{{- fail (printf "this release has the mode %s, which cannot be changed. Install a new release, and copy the data with kvcli export and import" $installed) }}
{{- end }}
{{- /* The values of a release that the chart of 0.6 installed have 64 in every mode. */}}
{{- if and (ne .Values.mode "partitioned") .Values.partitions (ne (int .Values.partitions) 64) }}
{{- fail "partitions applies only with mode=partitioned" }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "kvd.labels" . | nindent 4 }}
  annotations:
    kvd/mode: {{ .Values.mode }}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ ternary (int .Values.replicas) 1 $isCluster }}
  # No pod of a new cluster becomes ready before all of them run.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "kvd.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "kvd.selector" . | nindent 8 }}
      annotations:
        {{- merge (dict "kvd/settings" (include "kvd.settings" . | sha256sum)) .Values.podAnnotations | toYaml | nindent 8 }}
    spec:
      {{- include "kvd.pod" . | nindent 6 }}
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "kvd.selector" . | nindent 14 }}
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: {{ ternary "DoNotSchedule" "ScheduleAnyway" .Values.zones }}
          labelSelector:
            matchLabels: {{- include "kvd.selector" . | nindent 14 }}
      containers:
        - name: kvd
          {{- include "kvd.container" . | nindent 10 }}
          env:
            - {name: KVD_CONFIG, value: /etc/kvd/kvd.toml}
            {{- if .Values.auth.enabled }}
            - {name: KVD_TOKEN_FILE, value: /etc/kvd-secrets/admin.token}
            {{- end }}
            {{- if $tlsSecret }}
            - {name: KVD_URL, value: "http://127.0.0.1:7479"}
            {{- end }}
            {{- if .Values.zones }}
            - name: KVD_CLUSTER__ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
            {{- end }}
            {{- if .Values.backup.caConfigMap }}
            - {name: SSL_CERT_FILE, value: /etc/kvd-backup/ca.crt}
            {{- end }}
          {{- with .Values.backup.existingSecret }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          ports:
            - {name: http, containerPort: 7480}
            - {name: redis, containerPort: 6679}
            {{- if (.Values.sentinel).enabled }}
            - {name: sentinel, containerPort: 26679}
            {{- end }}
            - {name: peer, containerPort: 7490}
          # The server answers this probe while it loads its data, so it needs no startup probe.
          livenessProbe:
            httpGet: {path: /healthz, port: http, scheme: {{ $scheme }}}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # A full disk does not fail this probe, unless the node has fallen behind the others.
          readinessProbe:
            httpGet: {path: "/readyz?reads", port: http, scheme: {{ $scheme }}}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 3
          {{- if $isCluster }}
          lifecycle:
            preStop:
              exec:
                # The delay lets the service stop sending new connections to this pod.
                command: [/bin/kvd, cluster, drain, --delay, "3"]
          {{- end }}
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/kvd}
            - {name: config, mountPath: /etc/kvd, readOnly: true}
            - {name: secrets, mountPath: /etc/kvd-secrets, readOnly: true}
            {{- if $tlsSecret }}
            - {name: tls, mountPath: /etc/kvd-tls, readOnly: true}
            {{- end }}
            {{- if .Values.backup.caConfigMap }}
            - {name: backup-ca, mountPath: /etc/kvd-backup, readOnly: true}
            {{- end }}
      volumes:
        - name: config
          configMap:
            name: {{ $name }}
        - name: secrets
          secret:
            secretName: {{ include "kvd.secretName" . }}
            defaultMode: 0440
        {{- if $tlsSecret }}
        - name: tls
          secret:
            secretName: {{ $tlsSecret }}
            defaultMode: 0440
        {{- end }}
        {{- with .Values.backup.caConfigMap }}
        - name: backup-ca
          configMap:
            name: {{ quote . }}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}
