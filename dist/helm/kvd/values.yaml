# docs/kubernetes.md explains these values.

image:
  # `make image` builds the image. Push it to your registry, and name it here.
  repository: localhost/kvd
  # The default is the chart's version.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# standalone, cluster or partitioned. The mode cannot be changed after the installation.
mode: cluster
# The number of nodes. A standalone server always has one.
replicas: 3
# The number of partitions in the mode `partitioned`. It cannot be changed after the installation. Choose twice the most nodes
# that you expect, because each further partition makes writes more expensive. By default, a new release gets 12, and an
# installed release keeps its number.
partitions: null
# Whether each node reports the label topology.kubernetes.io/zone of its pod as its zone, and the pods must spread over zones.
zones: false

auth:
  # If false, everyone who can reach the pods can read and change all data.
  enabled: true
  # A Secret with the keys admin.token and cluster.secret. By default, the chart generates one.
  existingSecret: ""

tls:
  # All client ports use TLS unless this is false, which sends tokens and data unencrypted. An installed release switches to a
  # generated certificate only if this is true.
  enabled: null
  # A Secret of the type kubernetes.io/tls. By default, the chart generates a certificate, and keeps it across upgrades.
  secretName: ""

sentinel:
  # Whether Redis Sentinel clients can find the leader on port 26679.
  enabled: false
  # The master names that the clients use.
  names: [mymaster]
  # Whether Sentinel clients need a token. Without one, they learn only the addresses of the pods.
  auth: false

# kvd keeps its data within 75% of the memory limit. With a limit below 1Gi, also set settings.memory.max to auto.
resources:
  requests:
    cpu: 500m
    memory: 1Gi
  limits:
    cpu: "2"
    memory: 1Gi

storage:
  # To change the size after the installation, follow "Grow the volumes" in docs/kubernetes.md.
  size: 8Gi
  className: ""

backup:
  # s3://BUCKET/PREFIX. If it is set, the leader backs up the store on a schedule.
  to: ""
  every: 24h
  keep: 7
  # A Secret with the keys AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, and optionally AWS_REGION and AWS_ENDPOINT_URL.
  # Without these keys, kvd uses the AWS role of `serviceAccountName` or of the machine.
  existingSecret: ""
  # A ConfigMap whose key ca.crt has the certificate authorities to trust. HTTPS needs it, because the image contains none.
  caConfigMap: ""

# Further settings of kvd.toml, such as `history.versions: 10`. Changing them restarts the pods one at a time.
settings: {}

# How long a pod may wait for the leader's permission to stop.
terminationGracePeriodSeconds: 300

# These resources need the Prometheus Operator.
monitoring:
  podMonitor: false
  # The Secret with the token that Prometheus sends. The default is the admin token.
  tokenSecret: {}
  # The tlsConfig of the PodMonitor. By default, Prometheus trusts ca.crt of the TLS Secret, or tls.crt if there is no ca.crt.
  tlsConfig: {}
  # Alert rules, as in `--set-file monitoring.rules=dist/monitoring/alerts.yml`.
  rules: ""
  # The labels by which Prometheus selects the resources.
  labels: {}

# An existing service account for the pods. The default is the namespace's default account.
serviceAccountName: ""
# The user and group ID of the pods. With `auto`, the platform assigns them, as OpenShift requires.
userId: 65532
# Whether kvd listens on IPv6 as well as on IPv4. Pods that have only an IPv6 address need this.
ipv6: false

clusterDomain: cluster.local
podAnnotations: {}
nodeSelector: {}
tolerations: []
