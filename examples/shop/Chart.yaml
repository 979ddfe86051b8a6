apiVersion: v2
name: shop
description: An autoscaled web tier behind an HTTPS Ingress, and a Redis database on a volume
version: 0.1.0
