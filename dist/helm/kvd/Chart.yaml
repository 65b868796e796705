apiVersion: v2
name: kvd
description: An in-memory key-value store that serves REST and the Redis protocol
type: application
version: 0.7.0
appVersion: 0.7.0
kubeVersion: ">=1.27.0-0"
