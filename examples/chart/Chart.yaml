apiVersion: v2
name: tripod
description: An etcd-compatible key-value store
type: application
version: 0.1.0
appVersion: 0.1.0
