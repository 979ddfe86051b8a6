apiVersion: v2
name: shop
description: The chart that helm.py installs and upgrades.
version: 1.0.0
