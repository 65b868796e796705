# Three kvd nodes on one machine. docs/compose.md explains how to use them.
name: kvd

x-node: &node
  image: ${KVD_IMAGE:-localhost/kvd:latest}
  command: ["--nodes", "kvd-{0..2}:7490"]
  environment: &environment
    KVD_CLUSTER__SECRET_FILE: /run/secrets/cluster.secret
    KVD_CLUSTER__PARTITIONS: ${KVD_PARTITIONS:-0}
    KVD_SENTINEL__LISTEN: 0.0.0.0:26679
    KVD_SECURITY__ADMIN_TOKEN_FILE: /run/secrets/admin.token
    # The ports are published only on the machine's loopback interface.
    KVD_SECURITY__INSECURE_NO_TLS: "true"
    KVD_HTTP__ALLOWED_HOSTS: kvd-0,kvd-1,kvd-2
    KVD_TOKEN_FILE: /run/secrets/admin.token
  depends_on:
    secrets:
      condition: service_completed_successfully
  mem_limit: ${KVD_MEMORY:-1g}
  read_only: true
  cap_drop: [ALL]
  restart: unless-stopped
  stop_grace_period: 1m

services:
  # Creates the secrets at the first start. The volume takes its owner from this directory of the image.
  secrets:
    image: ${KVD_IMAGE:-localhost/kvd:latest}
    entrypoint: ["/bin/kvd", "cluster", "secret", "/var/lib/kvd/cluster.secret", "/var/lib/kvd/admin.token"]
    healthcheck:
      disable: true
    volumes: ["secrets:/var/lib/kvd"]
  # Clients are given the names of the services, or the published ports if KVD_PUBLISHED_HOST is set.
  kvd-0:
    <<: *node
    environment:
      <<: *environment
      KVD_RESP__ADVERTISE: ${KVD_PUBLISHED_HOST:+${KVD_PUBLISHED_HOST}:6679}
      KVD_SENTINEL__ADVERTISE: ${KVD_PUBLISHED_HOST:+${KVD_PUBLISHED_HOST}:26679}
    ports: ["127.0.0.1:7480:7480", "127.0.0.1:6679:6679", "127.0.0.1:26679:26679"]
    volumes: ["data-0:/var/lib/kvd", "secrets:/run/secrets:ro"]
  kvd-1:
    <<: *node
    environment:
      <<: *environment
      KVD_RESP__ADVERTISE: ${KVD_PUBLISHED_HOST:+${KVD_PUBLISHED_HOST}:6680}
      KVD_SENTINEL__ADVERTISE: ${KVD_PUBLISHED_HOST:+${KVD_PUBLISHED_HOST}:26680}
    ports: ["127.0.0.1:7481:7480", "127.0.0.1:6680:6679", "127.0.0.1:26680:26679"]
    volumes: ["data-1:/var/lib/kvd", "secrets:/run/secrets:ro"]
  kvd-2:
    <<: *node
    environment:
      <<: *environment
      KVD_RESP__ADVERTISE: ${KVD_PUBLISHED_HOST:+${KVD_PUBLISHED_HOST}:6681}
      KVD_SENTINEL__ADVERTISE: ${KVD_PUBLISHED_HOST:+${KVD_PUBLISHED_HOST}:26681}
    ports: ["127.0.0.1:7482:7480", "127.0.0.1:6681:6679", "127.0.0.1:26681:26679"]
    volumes: ["data-2:/var/lib/kvd", "secrets:/run/secrets:ro"]

volumes:
  secrets:
  data-0:
  data-1:
  data-2:
